"""Finds the files of the distributions that `[project] dependencies` requires."""

import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path, PurePosixPath

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from . import BuildError
from ._files import is_native, is_test, walk

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_VALIDATION = "a dataclass with message.json(MyClass), or pydantic<2"
_JSON = "logmill.json or the standard json"
_NUMBERS = "the standard math, statistics and array"
_ALTERNATIVES = {
    "cryptography": "the standard hashlib and hmac",
    "lxml": "the standard xml.etree",
    "msgspec": "a dataclass with message.json(MyClass)",
    "numpy": _NUMBERS,
    "orjson": _JSON,
    "pandas": "the standard csv and statistics",
    "pydantic-core": _VALIDATION,
    "regex": "the standard re",
    "rpds-py": "fastjsonschema instead of jsonschema",
    "scipy": _NUMBERS,
    "ujson": _JSON,
}


@dataclass
class Dependencies:
    files: dict[str, Path] = field(default_factory=dict)
    """By their path in site-packages; without native extensions."""
    native: dict[str, str] = field(default_factory=dict)
    """The error for each module that is a native extension."""
    editable: set[Path] = field(default_factory=set)
    """The files that are outside of the virtual environment, and their packages' directories."""


def collect(manifest: Path) -> Dependencies:
    found = Dependencies()
    for name, (distribution, declared) in _resolve(manifest).items():
        editable = dict(_editable_files(distribution))
        for inside, path in editable.items():
            found.editable.update([path, *path.parents[: inside.count("/")]])
        for inside, path in {**dict(_installed_files(distribution)), **editable}.items():
            if is_native(path):
                module = inside.partition(".")[0].replace("/", ".")
                found.native[module] = _native_problem(module, name, declared)
            else:
                found.files[inside] = path
    return found


def _resolve(manifest: Path) -> dict[str, tuple[metadata.Distribution, str]]:
    """Each required distribution, with the declared dependency that requires it."""
    try:
        project = tomllib.loads(manifest.read_text(encoding="utf-8")).get("project", {})
        declared = [Requirement(line) for line in [*project.get("dependencies", []), "tzdata"]]
    except FileNotFoundError:
        raise BuildError("the working directory has no pyproject.toml") from None
    except (tomllib.TOMLDecodeError, InvalidRequirement) as error:
        raise BuildError(f"invalid pyproject.toml: {error}") from None
    pending = [(each, each.name) for each in declared if _applies(each, "")]
    found: dict[str, tuple[metadata.Distribution, str]] = {}
    seen = set()
    for requirement, origin in pending:
        name = canonicalize_name(requirement.name)
        if name == "logmill-module":
            continue
        try:
            distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            raise BuildError(
                f"{name} is required but not installed; delete .venv and build again"
            ) from None
        found.setdefault(name, (distribution, canonicalize_name(origin)))
        for extra in sorted({"", *requirement.extras}):
            if (name, extra) not in seen:
                seen.add((name, extra))
                required = map(Requirement, distribution.requires or [])
                pending += [(each, origin) for each in required if _applies(each, extra)]
    return found


def _applies(requirement: Requirement, extra: str) -> bool:
    return requirement.marker is None or requirement.marker.evaluate({"extra": extra})


def _installed_files(distribution: metadata.Distribution) -> Iterator[tuple[str, Path]]:
    for file in distribution.files or []:
        top = file.parts[0]
        if top.endswith(".dist-info"):
            # The others are of no use at run time, and some name paths of this machine.
            is_used = file.name in ("METADATA", "entry_points.txt")
        else:
            is_used = top != ".." and not top.startswith("__editable__")
        if is_used and file.suffix not in (".pyc", ".pyi", ".pth", ".c", ".h", ".pyx"):
            path = Path(str(file.locate()))
            if path.is_file():
                yield str(PurePosixPath(file)), path


def _editable_files(distribution: metadata.Distribution) -> Iterator[tuple[str, Path]]:
    origin = json.loads(distribution.read_text("direct_url.json") or "{}")
    if not origin.get("dir_info", {}).get("editable"):
        return
    tops: list[Path] = []
    for file in distribution.files or []:
        if file.suffix == ".pth":
            directories = (Path(line) for line in file.read_text().splitlines())
            for directory in (each for each in directories if each.is_absolute()):
                tops += [top for top in directory.iterdir() if _is_importable(top)]
    # setuptools installs an import hook instead of a path.
    for name in (distribution.read_text("top_level.txt") or "").split():
        if spec := find_spec(name):
            tops += map(Path, spec.submodule_search_locations or [spec.origin or ""])
    for top in tops:
        for path in walk(top):
            yield path.relative_to(top.parent).as_posix(), path


def _is_importable(path: Path) -> bool:
    is_code = path.suffix == ".py" or (path.is_dir() and any(path.rglob("*.py")))
    return path.stem.isidentifier() and not is_test(path) and is_code


def _native_problem(module: str, distribution: str, declared: str) -> str:
    owner = distribution if distribution == declared else f"{distribution} (required by {declared})"
    alternative = _ALTERNATIVES.get(distribution, "a package in pure Python")
    return (
        f"{owner} needs the native extension {module}, which cannot run in WebAssembly; "
        f"use {alternative}"
    )
