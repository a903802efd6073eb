"""Imports the user's project in this process, with only the packages that its component will have.

That finds the module's class, reports most mistakes early, and reveals which of the project's own
files the component needs. A *top* is a top-level module or package.
"""

import ast
import importlib
import importlib.util
import inspect
import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass, field
from importlib import machinery
from pathlib import Path
from types import ModuleType
from typing import Any

from .._module import Module
from .._trace import Trace, chain
from . import BuildError
from ._files import directories, is_native, is_private, is_test, tree, walk

# Directories of the project that a dynamic import is not assumed to load.
_FOREIGN = ("vendor", "node_modules")


@dataclass(frozen=True)
class Project:
    """The result of importing a user's project."""

    paths: list[Path]
    """The project's own directories in `sys.path`."""
    module: str
    class_name: str
    module_class: type[Module]
    preload: dict[str, str]
    """The modules that the project imports unconditionally, also within functions, each with the
    `file:line` of one such import.
    """
    libraries: list[str]
    """The modules of dependencies and of the standard library that the project imports directly."""
    files: set[Path]
    watched: set[Path]
    """The directories and missing paths at which a new file would become part of the component."""


@dataclass(frozen=True)
class _Import:
    """An `import` statement in a source file. It is conditional inside `if`, `try`, `match` or
    `with`.
    """

    module: str
    names: tuple[str, ...]
    line: int
    is_conditional: bool


@dataclass
class _Accesses:
    """The files, directories and modules that importing the project has tried to access."""

    opened: set[Path] = field(default_factory=set)
    listed: set[Path] = field(default_factory=set)
    tested: set[Path] = field(default_factory=set)
    modules: set[str] = field(default_factory=set)

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        self.modules.add(fullname.partition(".")[0])


def load(root: Path, entry: str, packages: list[Path], native: dict[str, str]) -> Project:
    """Imports the project in `root`, whose `entry` is `FILE` or `FILE:CLASS`. `packages` are the
    directories of its dependencies, and `native` has the error for each native extension.

    This changes the state of the import system for the rest of the process.
    """
    file_name, _, wanted = entry.partition(":")
    file = Path(os.path.normpath(root / file_name))
    if not file.is_file() or file.suffix != ".py" or not file.is_relative_to(root):
        raise BuildError(f"the entry must be a Python file in the package root, got {file_name}")

    # The entry's module name starts at the outermost package that contains it.
    base = file.parent
    while base != root and (base / "__init__.py").is_file():
        base = base.parent
    name = ".".join(file.relative_to(base).with_suffix("").parts).removesuffix(".__init__")
    top = name.partition(".")[0]
    if top in sys.stdlib_module_names or top == "logmill":
        raise BuildError(f"{file_name} has the name of the module `{top}`; rename it")

    searched = list(dict.fromkeys([base, root / "src", root]))
    paths = [path for path in searched if path.is_dir()]
    _isolate(paths, packages)
    with _recorded() as accesses, redirect_stdout(sys.stderr):
        with _explained(root, native):
            module = importlib.import_module(name)
        preload = _import_lazy_modules(root, native)

    opened = {path for path in accesses.opened if _is_own(root, path) and path.suffix != ".pyc"}
    _reject_private(root, opened)
    class_name = _find_class(module, file_name, wanted)
    reachable, names, watched = _reachable(paths, top)
    files = {file, *opened, *reachable, *map(_file_of, _own_modules(root))}

    watched |= directories(files, root) - set(paths)
    # A file of the project takes precedence over a dependency and the standard library.
    tops = (top for name in names | accesses.modules for top in _tops(searched, name))
    watched.update(path for top in tops for path in (top, *tree(top)) if not path.is_file())
    if base != root:
        watched.add(base / "__init__.py")
    missing = {path for path in accesses.opened | accesses.tested if not path.exists()}
    watched.update(
        path
        for path in missing | accesses.listed
        if path.is_relative_to(root) and "__pycache__" not in path.parts
    )
    module_class = getattr(module, class_name)
    return Project(paths, name, class_name, module_class, preload, _libraries(root), files, watched)


def _libraries(root: Path) -> list[str]:
    own = _own_modules(root)
    tops = {module.__name__.partition(".")[0] for module in own}
    imports = (each for module in own for each in _imports(_file_of(module)))
    names = (
        name
        for each in imports
        for name in (each.module, *(f"{each.module}.{child}" for child in each.names))
    )
    return [
        name
        for name in dict.fromkeys(names)
        if name in sys.modules and name.partition(".")[0] not in tops
    ]


def _isolate(paths: list[Path], packages: list[Path]) -> None:
    """Restricts imports to the project's `paths`, the standard library and `packages`. Hides all
    else that is installed: its directories, import hooks and loaded modules.
    """
    stdlib = Path(sysconfig.get_path("stdlib"))
    standard = [
        path
        for path in sys.path
        if Path(path).is_relative_to(stdlib) or Path(path).name == "DLLs"
        if {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)
    ]
    sys.path[:] = [*map(str, paths), *standard, *map(str, packages)]
    sys.meta_path[:] = [machinery.BuiltinImporter, machinery.FrozenImporter, machinery.PathFinder]
    kept = {*sys.stdlib_module_names, "__main__", "logmill"}
    for name in list(sys.modules):
        if name.partition(".")[0] not in kept:
            del sys.modules[name]
    importlib.invalidate_caches()


@contextmanager
def _recorded() -> Iterator[_Accesses]:
    """Records the accesses to files and modules within a `with` block, including failed ones, as
    when the project reads a list of rules only if it exists.
    """
    accesses = _Accesses()
    is_active = True
    stat = os.stat

    def add(paths: set[Path], path: object) -> None:
        if is_active and isinstance(path, (str, Path)):
            paths.add(Path(os.path.abspath(path)))

    def audit(event: str, arguments: tuple[object, ...]) -> None:
        if event == "open":
            add(accesses.opened, arguments[0])
        elif event in ("os.listdir", "os.scandir") and is_active:
            # The import system lists every directory of `sys.path`.
            is_import = sys._getframe(1).f_code.co_filename.startswith("<frozen importlib")
            if not is_import:
                add(accesses.listed, arguments[0] or ".")

    def recording_stat(path: Any, **options: Any) -> os.stat_result:
        add(accesses.tested, path)
        return stat(path, **options)

    sys.addaudithook(audit)
    sys.meta_path.insert(0, accesses)
    # `os.stat` raises no audit event.
    os.stat = recording_stat
    try:
        yield accesses
    finally:
        # An audit hook cannot be removed.
        is_active = False
        os.stat = stat
        sys.meta_path.remove(accesses)


def _reject_private(root: Path, opened: set[Path]) -> None:
    for file in sorted(path.relative_to(root) for path in opened):
        if any(is_private(root / step) for step in [file, *file.parents[:-1]]):
            raise BuildError(
                f"the module reads {file.as_posix()} at import, which would put that file into the "
                "component; pass settings as config and credentials as secrets, or, if it is not "
                "secret, rename the file or the target of its link"
            )


@contextmanager
def _explained(root: Path, native: dict[str, str], location: str | None = None) -> Iterator[None]:
    """Converts an exception from an import into a `BuildError` with advice. `location` is the
    `file:line` of the import, if the builder runs it on behalf of a function.
    """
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
        if isinstance(error, ModuleNotFoundError) and _may_be_distribution(error.name):
            text += (
                "\nIf it is a package, add it to `dependencies` in pyproject.toml. "
                "Other packages in .venv are not part of the component."
            )
        raise BuildError(text) from None


def _may_be_distribution(module: str | None) -> bool:
    """Returns whether a missing module could be an installable package: one at the top level, or in
    a namespace package.
    """
    parent = sys.modules.get((module or "").rpartition(".")[0])
    return module is not None and not getattr(parent, "__file__", None)


def _native_problem(error: BaseException, native: dict[str, str]) -> str | None:
    if not isinstance(error, ImportError):
        return None
    for module, problem in native.items():
        package, _, last = module.rpartition(".")
        if error.name == module or (error.name == package and repr(last) in str(error)):
            return problem
    return None


def _import_lazy_modules(root: Path, native: dict[str, str]) -> dict[str, str]:
    """Runs the imports within the project's functions, so that a mistake fails the build. Returns
    each module that is imported unconditionally, with the `file:line` of one such import.
    """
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


def _reachable(paths: list[Path], first: str) -> tuple[set[Path], set[str], set[Path]]:
    """Follows the imports in the source code, from the top-level module `first` on.

    Returns the project's files that may be imported, the names of all top-level modules that may be
    imported, and the directories from which a dynamic import may load any other module.
    """
    files: set[Path] = set()
    watched: set[Path] = set()
    names = [first]
    for name in names:
        tops = _tops(paths, name)
        found = [file for top in tops if _is_code(top) for file in walk(top) if not is_native(file)]
        files.update(found)
        for file in (file for file in found if file.suffix == ".py"):
            imported = {each.module.partition(".")[0] for each in _imports(file)}
            if any(call in file.read_bytes() for call in (b"import_module", b"__import__")):
                siblings = (top for path in paths for top in path.iterdir() if not is_test(top))
                imported.update(top.stem for top in siblings if top.name not in _FOREIGN)
                watched.update(paths)
            names += sorted(name for name in imported - set(names) if name.isidentifier())
    return files, set(names), watched


def _tops(paths: list[Path], name: str) -> list[Path]:
    """Returns the paths at which a top-level module or package of this name could be."""
    return [top for path in paths for top in (path / name, path / f"{name}.py")]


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
    """Returns the name of the module class in the entry file: `wanted`, or else the only one.
    Raises `BuildError` if there is none or several, or its `__init__` does not take a config.
    """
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
