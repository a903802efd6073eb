"""Imports the project in this process, with only the packages that its component will have."""

import ast
import importlib
import importlib.util
import inspect
import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from .._module import Module
from .._trace import Trace, chain
from . import BuildError
from ._files import directories, is_native, is_private, is_test, walk

_FOREIGN = ("vendor", "node_modules")


@dataclass(frozen=True)
class Project:
    paths: list[Path]
    """The project's part of `sys.path`."""
    module: str
    class_name: str
    module_class: type[Module]
    preload: dict[str, str]
    """What its functions import unconditionally, each with the `file:line` of one import."""
    files: set[Path]
    watched: set[Path]
    """The directories and missing paths at which a new file would become part of the component."""


@dataclass(frozen=True)
class _Import:
    module: str
    names: tuple[str, ...]
    line: int
    is_conditional: bool


def load(root: Path, entry: str, site_packages: Path, native: dict[str, str]) -> Project:
    """Changes `sys.path` and `sys.modules` for the rest of the process."""
    file_name, _, wanted = entry.partition(":")
    file = Path(os.path.normpath(root / file_name))
    if not file.is_file() or file.suffix != ".py" or not file.is_relative_to(root):
        raise BuildError(f"the entry must be a Python file in the package root, got {file_name}")
    base = file.parent
    while base != root and (base / "__init__.py").is_file():
        base = base.parent
    name = ".".join(file.relative_to(base).with_suffix("").parts).removesuffix(".__init__")
    top = name.partition(".")[0]
    if top in sys.stdlib_module_names or top == "logmill":
        raise BuildError(f"{file_name} has the name of the module `{top}`; rename it")
    paths = [path for path in dict.fromkeys([base, root / "src", root]) if path.is_dir()]
    _isolate(paths, site_packages)
    with _opened_files(root) as opened, redirect_stdout(sys.stderr):
        with _explained(root, native):
            module = importlib.import_module(name)
        preload = _import_lazy_modules(root, native)
    _reject_private(root, opened)
    class_name = _find_class(module, file_name, wanted)
    reachable, watched = _reachable(paths, top)
    files = {file, *opened, *reachable, *map(_file_of, _own_modules(root))}
    watched |= directories(files, root) - set(paths)
    return Project(paths, name, class_name, getattr(module, class_name), preload, files, watched)


def _isolate(paths: list[Path], site_packages: Path) -> None:
    stdlib = Path(sysconfig.get_path("stdlib"))
    standard = [
        path
        for path in sys.path
        if Path(path).is_relative_to(stdlib) or Path(path).name == "DLLs"
        if Path(path).name not in ("site-packages", "dist-packages")
    ]
    sys.path[:] = [*map(str, paths), *standard, str(site_packages)]
    for name in list(sys.modules):
        if name.partition(".")[0] in ("packaging", "tomli"):
            del sys.modules[name]
    importlib.invalidate_caches()


@contextmanager
def _opened_files(root: Path) -> Iterator[set[Path]]:
    """Collects the project's files that are read at import, such as a list of rules."""
    opened: set[Path] = set()
    names: list[str] | None = []

    def audit(event: str, arguments: tuple[object, ...]) -> None:
        if event == "open" and names is not None and isinstance(arguments[0], (str, Path)):
            names.append(os.path.abspath(arguments[0]))

    sys.addaudithook(audit)
    yield opened
    # A hook cannot be removed.
    found, names = map(Path, names or []), None
    opened.update(path for path in found if _is_own(root, path) and path.suffix != ".pyc")


def _reject_private(root: Path, opened: set[Path]) -> None:
    for file in sorted(path.relative_to(root) for path in opened):
        if any(map(is_private, [file, *file.parents])):
            raise BuildError(
                f"the module reads {file.as_posix()} at import, which would put that file into the "
                "component; pass settings as config and credentials as secrets, or rename the file"
            )


@contextmanager
def _explained(root: Path, native: dict[str, str], location: str | None = None) -> Iterator[None]:
    """Converts an exception at import. `location` is that of an import in a function."""
    try:
        yield
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt):
            raise
        trace = Trace(error, root=str(root))
        own = [f"{frame.file}:{frame.line}" for frame in trace.frames if frame.is_authors]
        for cause in chain(error):
            if problem := _native_problem(cause, native):
                where = own[-1] if own else location
                raise BuildError(f"{problem} (imported by {where})") from None
        text = trace.brief()
        if location and not own:
            heading, newline, stack = text.partition("\n")
            text = f"{heading} ({location}){newline}{stack}"
        if isinstance(error, ModuleNotFoundError) and "." not in (error.name or "."):
            text += "\nIf it is a package, add it to `dependencies` in pyproject.toml."
        raise BuildError(text) from None


def _native_problem(error: BaseException, native: dict[str, str]) -> str | None:
    if not isinstance(error, ImportError):
        return None
    for module, problem in native.items():
        package, _, last = module.rpartition(".")
        if error.name == module or (error.name == package and repr(last) in str(error)):
            return problem
    return None


def _import_lazy_modules(root: Path, native: dict[str, str]) -> dict[str, str]:
    """Imports what the project's functions would, so that a mistake fails the build."""
    found: dict[str, str] = {}
    scanned: set[str] = set()
    while pending := [module for module in _own_modules(root) if module.__name__ not in scanned]:
        for module in pending:
            scanned.add(module.__name__)
            file = _file_of(module)
            for each in _imports(file):
                if each.is_conditional:
                    continue
                location = f"{file.relative_to(root).as_posix()}:{each.line}"
                with _explained(root, native, location):
                    imported = importlib.import_module(each.module, module.__package__)
                    __import__(imported.__name__, fromlist=each.names)
                name = importlib.util.resolve_name(each.module, module.__package__)
                children = (f"{name}.{child}" for child in each.names)
                for loaded in (name, *(child for child in children if child in sys.modules)):
                    found.setdefault(loaded, location)
    return found


def _own_modules(root: Path) -> list[ModuleType]:
    return [
        module
        for name, module in list(sys.modules.items())
        if name != "__main__" and name.partition(".")[0] != "logmill"
        if isinstance(module, ModuleType) and isinstance(vars(module).get("__file__"), str)
        if _file_of(module).suffix == ".py" and _is_own(root, _file_of(module))
    ]


def _file_of(module: ModuleType) -> Path:
    return Path(vars(module)["__file__"])


def _is_own(root: Path, path: Path) -> bool:
    # The environment or the interpreter may be inside of the project.
    prefixes = [Path(prefix) for prefix in (sys.prefix, sys.base_prefix)]
    is_installed = any(path.is_relative_to(each) for each in prefixes if each.is_relative_to(root))
    return path.is_relative_to(root) and not is_installed and path.is_file()


def _reachable(paths: list[Path], first: str) -> tuple[set[Path], set[Path]]:
    """The files of the top-level modules and packages that the entry may import, and the paths at
    which a further one could appear.
    """
    files: set[Path] = set()
    watched: set[Path] = set()
    names = [first]
    for name in names:
        tops = [top for path in paths for top in (path / name, path / f"{name}.py")]
        found = [file for top in tops if _is_code(top) for file in walk(top) if not is_native(file)]
        files.update(found)
        for file in (file for file in found if file.suffix == ".py"):
            imports = [(each.module.partition(".")[0], each) for each in _imports(file)]
            imported = {stem for stem, _ in imports}
            optional = {stem for stem, each in imports if stem and each.is_conditional}
            for stem in optional - sys.stdlib_module_names:
                watched.update(path / end for path in paths for end in (stem, f"{stem}.py"))
            if any(call in file.read_bytes() for call in (b"import_module", b"__import__")):
                siblings = (top for path in paths for top in path.iterdir() if not is_test(top))
                imported.update(top.stem for top in siblings if top.name not in _FOREIGN)
                watched.update(paths)
            names += sorted(name for name in imported - set(names) if name.isidentifier())
    return files, watched


def _is_code(top: Path) -> bool:
    if not top.is_dir():
        return top.suffix == ".py"
    return any(file.suffix == ".py" for file in walk(top))


def _imports(file: Path) -> Iterator[_Import]:
    try:
        pending: list[tuple[ast.AST, bool]] = [(ast.parse(file.read_bytes()), False)]
    except (SyntaxError, ValueError):
        return  # Importing the file reports this.
    for node, is_conditional in pending:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield _Import(alias.name, (), node.lineno, is_conditional)
        elif isinstance(node, ast.ImportFrom):
            names = tuple(alias.name for alias in node.names)
            module = "." * node.level + (node.module or "")
            yield _Import(module, names, node.lineno, is_conditional)
        # `with` may be `contextlib.suppress`.
        is_branch = isinstance(node, (ast.If, ast.Try, ast.Match, ast.With))
        pending += [(child, is_conditional or is_branch) for child in ast.iter_child_nodes(node)]


def _find_class(module: ModuleType, file_name: str, wanted: str) -> str:
    classes = {
        name: value
        for name, value in vars(module).items()
        if inspect.isclass(value) and issubclass(value, Module)
        if not value.__module__.startswith("logmill.")
        if name == wanted or (not wanted and value.__module__ == module.__name__)
    }
    concrete = {value: name for name, value in classes.items() if not inspect.isabstract(value)}
    names = list(concrete.values())
    if len(names) > 1:
        raise BuildError(
            f"{file_name} defines several modules: {', '.join(names)}; "
            f'choose one, as in entry = "{file_name}:{names[0]}"'
        )
    if not names:
        for name, value in classes.items():
            missing = ", ".join(sorted(vars(value)["__abstractmethods__"]))
            raise BuildError(f"{name} in {file_name} must define the method {missing}")
        named = f" named {wanted}" if wanted else ""
        raise BuildError(
            f"{file_name} defines no subclass of Consumer, StreamModule, Router or Filter{named}"
        )
    try:
        inspect.signature(classes[names[0]]).bind("config")
    except TypeError:
        raise BuildError(
            f"{names[0]}.__init__ in {file_name} must take the arguments (self, config)"
        ) from None
    return names[0]
