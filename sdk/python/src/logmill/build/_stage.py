"""Prepares the directory from which componentize-py builds the component.

| path | contents |
|---|---|
| `project/` | the project's files |
| `site-packages/` | its dependencies, and the SDK |
| `wit/` | the WIT package, and the world `python-module` |
| `plan.json` | what `logmill._guest.main` imports |
"""

import json
import tempfile
from dataclasses import dataclass
from pathlib import Path

from .._module import Consumer, Filter, Module, Router, StreamModule
from . import BuildError, _dependencies, _project
from ._files import copy, describe_data, is_hidden, walk

_SDK = Path(__file__).parent.parent
# In a wheel, or else next to the sources.
_WIT = _SDK / "build/wit" if (_SDK / "build/wit").is_dir() else _SDK.parent.parent / "wit"


@dataclass(frozen=True)
class Stage:
    directory: Path
    inputs: set[Path]
    """The paths that the component depends on: files, which may be missing, and directories, of
    which the names of their entries count.
    """
    note: str
    """Lines for the author, about the project's data files."""


def prepare(root: Path, entry: str, directory: Path) -> Stage:
    manifest = root / "pyproject.toml"
    site_packages = directory / "site-packages"
    dependencies = _dependencies.collect(manifest)
    copy(dependencies.files, site_packages)
    with tempfile.TemporaryDirectory(prefix="logmill-host-") as host_packages:
        copy(dependencies.host_files, Path(host_packages))
        packages = [site_packages, Path(host_packages)]
        project = _project.load(root, entry, packages, dependencies.native)
    copy({file.relative_to(root).as_posix(): file for file in project.files}, directory / "project")
    # An installer may have linked these files to a cache in a hidden directory.
    sdk = {file.relative_to(_SDK).as_posix(): file for file in walk(_SDK, is_hidden)}
    wit = {file.name: file for file in walk(_WIT, is_hidden)}
    runtime = {name: sdk[name] for name in sdk if not name.startswith(("build/", "testing/"))}
    copy(runtime, site_packages / "logmill")
    plan = {
        "paths": [path.relative_to(root).as_posix() for path in project.paths],
        "module": project.module,
        "class": project.class_name,
        "preload": project.preload,
        "unavailable": dependencies.host_only | dependencies.native,
    }
    (directory / "plan.json").write_text(json.dumps(plan), encoding="utf-8")
    copy(wit, directory / "wit")
    includes = "".join(f"include {world}; " for world in _worlds(project.module_class))
    (directory / "wit/python.wit").write_text(f"world python-module {{ {includes}}}\n")
    inputs = {manifest, *project.files, *dependencies.inputs, *sdk.values(), *wit.values()}
    return Stage(directory, inputs | project.watched, describe_data(project.files, root))


def _worlds(module: type[Module]) -> list[str]:
    kinds = [kind.__name__ for kind in (Consumer, Router, Filter) if issubclass(module, kind)]
    if len(kinds) != 1:
        raise BuildError(f"{module.__name__} must be of one kind, got {' and '.join(kinds)}")
    if not issubclass(module, Consumer):
        return [f"{kinds[0].lower()}-module"]
    world = "stream-module" if issubclass(module, StreamModule) else "consumer-module"
    return [world, "batch-calls"]
