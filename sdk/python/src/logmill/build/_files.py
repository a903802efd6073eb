"""Selects and copies the files of a package."""

import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path


def walk(path: Path) -> Iterator[Path]:
    """A file, or the files below a directory except for tests, caches and environments."""
    return (each for each in tree(path) if each.is_file())


def tree(path: Path) -> Iterator[Path]:
    """Like `walk`, with the directories that it searches."""
    if path.is_file():
        yield path
    elif path.is_dir() and not (path / "pyvenv.cfg").exists():
        yield path
        for child in sorted(path.iterdir()):
            is_generated = child.name in ("__pycache__", "node_modules") or child.suffix == ".wasm"
            if not (is_generated or is_private(child) or is_test(child)):
                yield from tree(child)


def directories(files: Iterable[Path], root: Path) -> set[Path]:
    """The directories below `root` that lead to the files."""
    return {parent for file in files for parent in file.parents if root in parent.parents}


def is_private(path: Path) -> bool:
    """Whether a file or directory is hidden, or has a name that is usual for one with secrets."""
    return path.name.startswith(".") or path.suffix == ".env"


def is_test(path: Path) -> bool:
    name = path.name
    is_module = path.suffix == ".py" and (name.startswith("test_") or name.endswith("_test.py"))
    return is_module or name in ("tests", "conftest.py")


def is_native(path: Path) -> bool:
    return not {".so", ".pyd", ".dylib", ".dll"}.isdisjoint(path.suffixes)


def copy(files: Mapping[str, Path], to: Path) -> None:
    for inside, source in files.items():
        target = to / inside
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, target)
