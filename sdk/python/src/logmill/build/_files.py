"""Selects the files of a package that go into a component, and copies them. Files that may hold
secrets are *private*, and are left out.
"""

import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

# sdk/typescript/test/builder.test.ts compares this with the pattern of the TypeScript builder.
_SECRET_NAME = re.compile(
    r".*\.env(\..*)?|.*\.(key|pem|p8|p12|pfx|ppk|jks|keystore|tfvars|tfstate)"
    r"|id_(rsa|dsa|ecdsa|ed25519)"
    r"|(.*[._-])?(credentials|secrets?|service[_-]?account)"
    r"(([._-].*)?\.(json|ya?ml|toml|ini|cfg|conf|txt))?",
    re.IGNORECASE,
)
# The most files that a note for the user lists.
_LISTED_MAX = 30


def is_hidden(path: Path) -> bool:
    return path.name.startswith(".")


def is_private(path: Path) -> bool:
    """Whether a file or directory is hidden, has a name that is usual for one with secrets, or is a
    link that leads through such a name.
    """
    if is_hidden(path):
        return True
    if _SECRET_NAME.fullmatch(path.name) and path.suffix != ".py" and not any(path.rglob("*.py")):
        return True
    # A cycle of links does not exist.
    if not (path.is_symlink() and path.exists()):
        return False
    directory = path.parent.resolve()
    target = directory / path.readlink()
    # The project itself may be in a hidden directory.
    steps = (step for step in (target, *target.parents) if step.name != "..")
    return any(is_private(step) for step in steps if not directory.is_relative_to(step.resolve()))


def walk(path: Path, skip: Callable[[Path], bool] = is_private) -> Iterator[Path]:
    """Yields `path` if it is a file, or else the files below it. Leaves out tests, caches, virtual
    environments and the paths for which `skip` is true.
    """
    return (each for each in tree(path, skip) if each.is_file())


def tree(path: Path, skip: Callable[[Path], bool] = is_private) -> Iterator[Path]:
    """Yields the same files as `walk`, and also the directories that it searches."""
    if path.is_file():
        yield path
    elif path.is_dir() and not (path / "pyvenv.cfg").exists():
        yield path
        for child in sorted(path.iterdir()):
            is_generated = child.name in ("__pycache__", "node_modules") or child.suffix == ".wasm"
            if not (is_generated or skip(child) or is_test(child)):
                yield from tree(child, skip)


def directories(files: Iterable[Path], root: Path) -> set[Path]:
    """Returns the directories below `root` that contain any of the files, at any depth."""
    return {parent for file in files for parent in file.parents if root in parent.parents}


def describe_data(files: set[Path], root: Path) -> str:
    """Returns a note for the user that lists the included files that are not code, and the files
    next to them that were left out as private.
    """
    data = (file for file in files if file.suffix not in (".py", ".pyi", ".typed"))
    nearby = (child for directory in directories(files, root) for child in directory.iterdir())
    private = (path for path in nearby if is_private(path) and not is_hidden(path))
    included = _listing("the component includes these data files, unencrypted:", data, root)
    return included + _listing("these files may hold secrets, and are left out:", private, root)


def _listing(heading: str, paths: Iterable[Path], root: Path) -> str:
    """Formats paths under a heading, with links and their targets first. Empty without paths."""
    links = []
    others = []
    for path in sorted(paths):
        inside = path.relative_to(root)
        if path.resolve() == root.resolve() / inside:
            others.append(inside.as_posix())
        else:
            links.append(f"{inside.as_posix()} -> {path.resolve()}")
    lines = links + others
    if len(lines) > _LISTED_MAX:
        lines[_LISTED_MAX:] = [f"and {len(lines) - _LISTED_MAX} more"]
    return "\n  ".join([heading, *lines]) + "\n" if lines else ""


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
