"""Finds and unpacks the WASI wheels that a project supplies for its native dependencies."""

import zipfile
from pathlib import Path

from packaging.utils import InvalidWheelFilename, parse_wheel_filename
from packaging.version import Version

from . import BuildError

DIRECTORY = "wasi-wheels"
"""The directory of a project's WASI wheels, relative to the package root."""
_INTERPRETER = "cp314"


def find(directory: Path) -> dict[str, tuple[Version, Path]]:
    """Returns the version and file of each wheel in a directory, by its canonical name. Raises
    `BuildError` for a wheel that is not for the component's Python, and for duplicates.
    """
    found: dict[str, tuple[Version, Path]] = {}
    for file in sorted(directory.glob("*.whl")):
        shown = f"{DIRECTORY}/{file.name}"
        try:
            name, version, _, tags = parse_wheel_filename(file.name)
        except InvalidWheelFilename as error:
            raise BuildError(f"{shown}: {error}") from None
        if not any(tag.abi == _INTERPRETER and tag.platform.startswith("wasi") for tag in tags):
            raise BuildError(
                f"{shown} is not for Python 3.14 on WASI; "
                f"its name must end like -{_INTERPRETER}-{_INTERPRETER}-wasi_0_0_0_wasm32.whl"
            )
        if name in found:
            raise BuildError(f"{DIRECTORY} has several wheels of {name}; keep one")
        found[name] = (version, file)
    return found


def unpack(wheel: Path, site_packages: Path) -> None:
    """Extracts a wheel. componentize-py then links its native extensions into the component."""
    try:
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(site_packages)
    except zipfile.BadZipFile as error:
        raise BuildError(f"{DIRECTORY}/{wheel.name} is damaged: {error}") from None
