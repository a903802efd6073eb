"""Prepares the inputs of a component: the *stage* and the source section.

The stage is the directory from which componentize-py builds a *base*: a cached component with the
interpreter and the dependencies. The user's own files are appended to a base as its source section.

| path in the stage | contents |
|---|---|
| `site-packages/` | the project's dependencies, and the SDK |
| `wit/` | the WIT package with its `deps/`, and the world `python-module` |
| `plan.json` | the libraries to import, and the errors for those that are unavailable |
"""

import hashlib
import json
import marshal
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from .._module import Consumer, Filter, Module, Router, StreamModule
from . import BuildError, _dependencies, _project, _wheels
from ._files import copy, describe_data, is_hidden, walk

_SDK = Path(__file__).parent.parent
# The WIT package is inside the builder in a wheel, and otherwise next to the sources.
_WIT = _SDK / "build/wit" if (_SDK / "build/wit").is_dir() else _SDK.parent.parent / "wit"


@dataclass(frozen=True)
class Stage:
    directory: Path
    inputs: set[Path]
    """The paths that the component depends on: files, which may be missing, and directories, of
    which only the names of the entries matter.
    """
    note: str
    """A note to print for the user, about the project's data files."""
    source: bytes
    """The project's files and what to import from them, as `marshal` data."""
    key: str
    """A hash of the stage's contents. Stages with the same key can share their base."""


def prepare(root: Path, entry: str, directory: Path) -> Stage:
    """Imports the project in `root`, and fills the empty `directory` as its stage."""
    manifest = root / "pyproject.toml"
    site_packages = directory / "site-packages"
    dependencies = _dependencies.collect(manifest)
    with tempfile.TemporaryDirectory(prefix="logmill-host-") as host_packages:
        copy(dependencies.files, site_packages)
        copy(dependencies.host_files, Path(host_packages))
        packages = [site_packages, Path(host_packages)]
        project = _project.load(root, entry, packages, dependencies.native)

    for wheel in dependencies.wheels:
        _wheels.unpack(wheel, site_packages)
    files = {file.relative_to(root).as_posix(): file for file in sorted(project.files)}
    # An installer may have linked these files to a cache in a hidden directory.
    sdk = {file.relative_to(_SDK).as_posix(): file for file in walk(_SDK, is_hidden)}
    wit = {file.relative_to(_WIT).as_posix(): file for file in walk(_WIT, is_hidden)}
    runtime = {name: sdk[name] for name in sdk if not name.startswith(("build/", "testing/"))}
    copy(runtime, site_packages / "logmill")
    copy(wit, directory / "wit")
    includes = "".join(f"include {world}; " for world in _worlds(project.module_class))

    (directory / "wit/python.wit").write_text(f"world python-module {{ {includes}}}\n")
    source = _encode_source(root, project, files)
    unavailable = dependencies.host_only | dependencies.native
    key = _key(directory, project, unavailable)
    plan = {"libraries": project.libraries, "unavailable": unavailable}
    (directory / "plan.json").write_text(json.dumps(plan), encoding="utf-8")
    inputs = {manifest, *project.files, *dependencies.inputs, *sdk.values(), *wit.values()}
    note = describe_data(project.files, root)
    return Stage(directory, inputs | project.watched, note, source, key)


def _encode_source(root: Path, project: _project.Project, files: dict[str, Path]) -> bytes:
    source = {
        "files": {name: file.read_bytes() for name, file in files.items()},
        "paths": [path.relative_to(root).as_posix() for path in project.paths],
        "module": project.module,
        "class": project.class_name,
        "preload": project.preload,
    }
    # Version 2 is deterministic. The output of later versions depends on reference counts.
    return marshal.dumps(source, 2)


def _key(directory: Path, project: _project.Project, unavailable: dict[str, str]) -> str:
    """Returns the cache key of the base for a stage.

    A base has imported the libraries of the first project that needed it, and each instance imports
    any others. That is quick for the standard library, but can take seconds for a dependency. So
    the key covers which dependencies the project imports.
    """
    own = {each.stem for path in project.paths for each in path.iterdir()}
    installed = {each.stem for each in (directory / "site-packages").iterdir()}
    # A library that is already imported would take precedence over the project's module.
    shadowed = sorted(own & (installed | sys.stdlib_module_names))
    imported = sorted({name.partition(".")[0] for name in project.libraries} & installed)
    digest = hashlib.sha256(repr((shadowed, imported, unavailable)).encode())
    for root in (directory, _SDK / "build"):
        for file in sorted(path for path in root.rglob("*") if path.is_file()):
            if file.suffix != ".pyc":
                content = file.read_bytes()
                digest.update(f"{file.relative_to(root)} {len(content)} ".encode() + content)
    return digest.hexdigest()[:32]


def _worlds(module: type[Module]) -> list[str]:
    """Returns the WIT worlds that a module's class implements."""
    kinds = [kind.__name__ for kind in (Consumer, Router, Filter) if issubclass(module, kind)]
    if len(kinds) != 1:
        raise BuildError(f"{module.__name__} must be of one kind, got {' and '.join(kinds)}")
    if not issubclass(module, Consumer):
        return [f"{kinds[0].lower()}-module"]
    world = "stream-module" if issubclass(module, StreamModule) else "consumer-module"
    return [world, "logmill:batch/batch-calls@0.1.0"]
