"""Finds the files of the installed distributions that the project's `dependencies` require.

The *component* runs Python 3.14 on WASI, while the *host* is the interpreter that runs the builder.
Environment markers may select different dependencies for the two.
"""

import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path, PurePosixPath
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from . import BuildError, _wheels
from ._files import is_native, is_test, tree, walk

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

# The values of environment markers in a component.
_COMPONENT = {
    "implementation_name": "cpython",
    "implementation_version": "3.14.0",
    "os_name": "posix",
    "platform_machine": "wasm32",
    "platform_python_implementation": "CPython",
    "platform_release": "0.0.0",
    "platform_system": "wasi",
    "platform_version": "0.0.0",
    "python_full_version": "3.14.0",
    "python_version": "3.14",
    "sys_platform": "wasi",
}
_TARGET = f"Python {_COMPONENT['python_version']} on {_COMPONENT['sys_platform']}"

# The oldest working versions. Older ones import on the component's Python without an error, but do
# not work: pydantic's models have no fields.
_VERSIONS_MIN = {"pydantic": Version("1.10.25")}

# Replacements in pure Python to suggest for common packages with native extensions.
_VALIDATION = "pydantic<2 or a dataclass with message.json(MyClass)"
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
    """The files that a project's dependencies contribute to its component and to its build."""

    files: dict[str, Path] = field(default_factory=dict)
    """The files for the component, by their path in site-packages, without native extensions."""
    native: dict[str, str] = field(default_factory=dict)
    """The error message for importing each module that is a native extension."""
    host_files: dict[str, Path] = field(default_factory=dict)
    """The files that only the host needs to import the project: backports for an older Python, and
    the packages that WASI wheels replace in the component.
    """
    host_only: dict[str, str] = field(default_factory=dict)
    """The error message for importing each top-level module that an environment marker excludes
    from the component.
    """
    wheels: list[Path] = field(default_factory=list)
    """The WASI wheels that the project supplies for its native dependencies."""
    inputs: set[Path] = field(default_factory=set)
    """The paths whose change needs a rebuild: the files, and the directories in which a new file
    would become one of them.
    """


@dataclass(frozen=True)
class _Required:
    """A direct or indirect requirement, with the installed distribution of its name, if any."""

    name: str
    requirement: Requirement
    declared: str
    """The name of the project's own dependency that leads to this requirement."""
    distribution: metadata.Distribution | None

    def __str__(self) -> str:
        is_direct = self.name == self.declared
        return self.name if is_direct else f"{self.name} (required by {self.declared})"


def collect(manifest: Path) -> Dependencies:
    """Finds the dependencies of the project with this `pyproject.toml`. Raises `BuildError` if the
    installed packages do not match it.
    """
    declared, sources = _read(manifest)
    required = _resolve(declared, _COMPONENT)
    sources |= {each.name for each in required if each.requirement.url}
    wheels_directory = manifest.parent / _wheels.DIRECTORY
    wheels = _wheels.find(wheels_directory)

    found = Dependencies(inputs={wheels_directory})
    seen = set()
    for each in required:
        distribution = _check(each, sources)
        if each.name in seen:
            continue
        seen.add(each.name)
        if each.name in wheels:
            found.wheels.append(_check_wheel(each, distribution, *wheels[each.name]))
            found.host_files.update(_files(distribution, set()))
            continue
        for inside, path in _files(distribution, found.inputs).items():
            if is_native(path):
                module = inside.partition(".")[0].replace("/", ".")
                found.native[module] = _native_problem(module, each)
            else:
                found.files[inside] = path
    if unused := sorted(wheels.keys() - seen):
        raise BuildError(
            f"{_wheels.DIRECTORY} has a wheel of {unused[0]}, which the project does not require; "
            "add it to `dependencies` in pyproject.toml, or remove the wheel"
        )

    found.inputs.update(found.files.values(), found.wheels)
    _add_host_only(found, declared, seen)
    return found


def _add_host_only(found: Dependencies, declared: list[Requirement], seen: set[str]) -> None:
    """Adds the dependencies that markers select for the host but not for the component. `seen` has
    the names of those that are already added.
    """
    for required in _resolve(declared, {}):
        if not required.distribution or required.name in seen:
            continue
        seen.add(required.name)
        files = _files(required.distribution, set())
        found.host_files.update(files)
        for top in {inside.partition("/")[0].removesuffix(".py") for inside in files}:
            if top.isidentifier():
                found.host_only[top] = (
                    f"{required} is not in the component, because an environment marker excludes "
                    f'it for {_TARGET}; add "{required.name}" to `dependencies` without a marker'
                )


def _read(manifest: Path) -> tuple[list[Requirement], set[str]]:
    """Reads the project's dependencies, to which it adds `tzdata`, and the names of the packages
    that `[tool.uv.sources]` takes from somewhere other than the index.
    """
    try:
        tables = tomllib.loads(manifest.read_text(encoding="utf-8-sig"))
        lines = [*tables.get("project", {}).get("dependencies", []), "tzdata"]
        declared = [Requirement(line) for line in lines]
    except FileNotFoundError:
        raise BuildError("the working directory has no pyproject.toml") from None
    except (tomllib.TOMLDecodeError, InvalidRequirement) as error:
        raise BuildError(f"invalid pyproject.toml: {error}") from None
    sources = tables.get("tool", {}).get("uv", {}).get("sources", {})
    return declared, set(map(canonicalize_name, sources))


def _resolve(declared: list[Requirement], environment: dict[str, str]) -> list[_Required]:
    """Lists the direct and indirect requirements whose markers apply. `environment` overrides the
    marker values of this interpreter.
    """
    pending = [(each, each.name) for each in declared if _applies(each, environment, "")]
    found = []
    seen = set()
    for requirement, origin in pending:
        name = canonicalize_name(requirement.name)
        if name == "logmill-module":
            continue
        distribution = next(iter(metadata.distributions(name=name)), None)
        found.append(_Required(name, requirement, canonicalize_name(origin), distribution))
        for extra in sorted({"", *requirement.extras}):
            if distribution and (name, extra) not in seen:
                seen.add((name, extra))
                try:
                    needed = [Requirement(line) for line in distribution.requires or []]
                except InvalidRequirement as error:
                    raise BuildError(f"{found[-1]} has an invalid requirement: {error}") from None
                pending += [(each, origin) for each in needed if _applies(each, environment, extra)]
    return found


def _applies(requirement: Requirement, environment: dict[str, str], extra: str) -> bool:
    marker = requirement.marker
    return marker is None or marker.evaluate({**environment, "extra": extra})


def _check(required: _Required, sources: set[str]) -> metadata.Distribution:
    """Returns the installed distribution of a requirement. Raises `BuildError` unless a fresh
    installation of the project could select it too, and it works in a component.
    """
    name, requirement, distribution = required.name, required.requirement, required.distribution
    if distribution is None or not _satisfies(distribution, requirement):
        extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
        source = f" @ {requirement.url}" if requirement.url else requirement.specifier
        state = f"has version {distribution.version}" if distribution else "is not installed"
        raise BuildError(
            f'{required} {state}, but the component requires "{requirement}"\n'
            f"Environment markers apply to {_TARGET} in the component, and to this machine when "
            f'installing. Add "{name}{extras}{source}" to the dependency group `dev` in '
            "pyproject.toml, and remove any requirement that contradicts it."
        )
    if name in _VERSIONS_MIN and Version(distribution.version) < _VERSIONS_MIN[name]:
        raise BuildError(
            f"{required} has version {distribution.version}, which does not work with {_TARGET}; "
            f'add "{name}>={_VERSIONS_MIN[name]}" to `dependencies`'
        )
    origin = _origin(distribution)
    if origin and name not in sources:
        raise BuildError(
            f"{required} is installed from {origin['url']}, which pyproject.toml does not name; "
            f"add it to [tool.uv.sources], or run `.venv/bin/python -m pip uninstall {name}`"
        )
    if "dir_info" in origin and not origin["dir_info"].get("editable"):
        raise BuildError(
            f"{required} is installed as a copy of {origin['url']}, which may be out of date; "
            "give it a `path` and `editable = true` in [tool.uv.sources]"
        )
    return distribution


def _check_wheel(
    required: _Required, installed: metadata.Distribution, version: Version, wheel: Path
) -> Path:
    """Returns a WASI wheel after checking that it has the installed version, which unit tests and
    the builder's own import use in its place.
    """
    if Version(installed.version).public != version.public:
        raise BuildError(
            f"{required} has version {installed.version}, but {_wheels.DIRECTORY}/{wheel.name} has "
            f'{version}; add "{required.name}=={version.public}" to `dependencies`'
        )
    return wheel


def _satisfies(distribution: metadata.Distribution, requirement: Requirement) -> bool:
    try:
        return requirement.specifier.contains(distribution.version, prereleases=True)
    except InvalidVersion:
        return not requirement.specifier


def _origin(distribution: metadata.Distribution) -> dict[str, Any]:
    """Returns where a distribution was installed from, as in PEP 610. Empty for a package index."""
    return dict(json.loads(distribution.read_text("direct_url.json") or "{}"))


def _files(distribution: metadata.Distribution, searched: set[Path]) -> dict[str, Path]:
    """Returns a distribution's files by their path in site-packages. Adds the directories that an
    editable installation is read from to `searched`.
    """
    return dict([*_installed_files(distribution), *_editable_files(distribution, searched)])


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


def _editable_files(
    distribution: metadata.Distribution, searched: set[Path]
) -> Iterator[tuple[str, Path]]:
    if not _origin(distribution).get("dir_info", {}).get("editable"):
        return
    tops: list[Path] = []
    for file in distribution.files or []:
        if file.suffix == ".pth":
            directories = (Path(line) for line in file.read_text().splitlines())
            for directory in (each for each in directories if each.is_absolute()):
                searched.add(directory)
                tops += [top for top in directory.iterdir() if _is_importable(top)]
    # setuptools installs an import hook instead of a path.
    for name in (distribution.read_text("top_level.txt") or "").split():
        if spec := find_spec(name):
            tops += map(Path, spec.submodule_search_locations or [spec.origin or ""])
    for top in tops:
        searched.update(tree(top))
        for path in walk(top):
            yield path.relative_to(top.parent).as_posix(), path


def _is_importable(path: Path) -> bool:
    is_code = path.suffix == ".py" or (path.is_dir() and any(path.rglob("*.py")))
    return path.stem.isidentifier() and not is_test(path) and is_code


def _native_problem(module: str, required: _Required) -> str:
    alternative = _ALTERNATIVES.get(required.name, "a package in pure Python")
    return (
        f"{required} needs the native extension {module}, which cannot run in WebAssembly; "
        f"use {alternative}, or put its wheel for WASI into the directory {_wheels.DIRECTORY}"
    )
