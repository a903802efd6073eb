"""Keeps files in memory, so that imports and `importlib.resources` work without a file system."""

import importlib.abc
import importlib.util
import io
import linecache
import marshal
import os
import posixpath
import sys
import warnings
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from types import CodeType, ModuleType
from typing import IO, Any


class Archive:
    """A set of compressed files in memory, by absolute path. Python modules are compiled in
    advance, so that a lazy import takes little of a call's deadline.
    """

    def __init__(self, importing: Callable[[str], AbstractContextManager[None]]) -> None:
        self.importing = importing
        """Given a module's name, returns the context in which that module's code is executed."""
        self.files: dict[str, bytes] = {}
        self.code: dict[str, bytes] = {}
        """The compiled code of each Python file, as compressed `marshal` data."""
        self.directories: dict[str, list[str]] = {}
        """The sorted names in each directory."""

    def add_tree(self, root: str, *, skip: frozenset[str] = frozenset()) -> None:
        """Adds all files below `root`, except for those whose relative path is in `skip`."""
        for directory, children, names in os.walk(root):
            inside = directory[len(root) + 1 :]
            for found in (children, names):
                kept = (name for name in found if posixpath.join(inside, name) not in skip)
                found[:] = sorted(name for name in kept if name != "__pycache__")
            self.directories[directory] = sorted(children + names)
            for name in names:
                with open(f"{directory}/{name}", "rb") as file:
                    # An extension is linked into the component, and needs only its name here.
                    data = b"" if name.endswith(EXTENSION_SUFFIXES[0]) else file.read()
                self._add_file(f"{directory}/{name}", data, None)

    def add_project(self, root: str, files: dict[str, bytes]) -> None:
        """Adds the files of the user's project below `root`, given by their relative paths. Stack
        traces show their source lines.
        """
        listed: dict[str, set[str]] = {root: set()}
        for name, data in files.items():
            path = f"{root}/{name}"
            self._add_file(path, data, name)
            while path != root:
                path, child = posixpath.split(path)
                listed.setdefault(path, set()).add(child)
        self.directories |= {directory: sorted(names) for directory, names in listed.items()}

    def install(self) -> None:
        """Serves all imports from the archive's directories from now on."""
        sys.path_hooks.insert(0, lambda path: _Finder(self, path))
        sys.path_importer_cache.clear()
        sys.meta_path.insert(0, _Distributions(self))

    def read(self, path: str) -> bytes:
        try:
            return zlib.decompress(self.files[posixpath.normpath(path)])
        except KeyError:
            raise FileNotFoundError(f"the component has no file {path}") from None

    def _add_file(self, path: str, data: bytes, authors_name: str | None) -> None:
        """Adds a file, and compiles it if it is Python. `authors_name` is the relative path of a
        file of the user's project. Of any other Python file, only the compiled code is kept.
        """
        if path.endswith(".py"):
            try:
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")
                    code = compile(data, authors_name or path, "exec", dont_inherit=True)
            except (SyntaxError, ValueError):
                pass  # It is kept as a file, and importing it reports the error.
            else:
                self.code[path] = zlib.compress(marshal.dumps(code))
                if not authors_name:
                    return
                lines = [f"{line}\n" for line in importlib.util.decode_source(data).split("\n")]
                linecache.cache[authors_name] = (len(data), None, lines, authors_name)
        self.files[path] = zlib.compress(data)


class _Finder:
    """The import system's finder for the modules in one directory of the archive."""

    def __init__(self, archive: Archive, path: str) -> None:
        self._archive = archive
        self._path = posixpath.normpath(path)
        if self._path not in archive.directories:
            raise ImportError("not a directory of the component")

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        base = f"{self._path}/{fullname.rpartition('.')[2]}"
        native = base + EXTENSION_SUFFIXES[0]
        for path, locations in (
            (f"{base}/__init__.py", [base]),
            (native, None),
            (f"{base}.py", None),
        ):
            if path in self._archive.code or path in self._archive.files:
                is_native = path == native
                loader = (
                    ExtensionFileLoader(fullname, path)
                    if is_native
                    else _Loader(self._archive, path)
                )
                spec = ModuleSpec(fullname, loader, origin=path)
                spec.submodule_search_locations = locations
                spec.has_location = True
                return spec
        if base not in self._archive.directories:
            return None
        namespace = ModuleSpec(fullname, None)
        namespace.submodule_search_locations = [base]
        return namespace

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """Yields the name of each module in the directory and whether it is a package, for
        `pkgutil`.
        """
        for name in self._archive.directories[self._path]:
            if f"{self._path}/{name}/__init__.py" in self._archive.code:
                yield prefix + name, True
            elif name.endswith(".py") and name != "__init__.py":
                yield prefix + name.removesuffix(".py"), False


class _Loader(importlib.abc.Loader):
    def __init__(self, archive: Archive, path: str) -> None:
        self._archive = archive
        self._path = path

    def exec_module(self, module: ModuleType) -> None:
        with self._archive.importing(module.__name__):
            exec(self.get_code(module.__name__), vars(module))

    def get_code(self, fullname: str) -> CodeType:
        if self._path not in self._archive.code:
            return compile(self._archive.read(self._path), self._path, "exec", dont_inherit=True)
        code: CodeType = marshal.loads(zlib.decompress(self._archive.code[self._path]))
        return code

    def get_data(self, path: str) -> bytes:
        """Returns the contents of a file in the archive, for `pkgutil`."""
        return self._archive.read(path)

    def get_resource_reader(self, fullname: str) -> "_Loader":
        """Returns the object on which `importlib.resources` calls `files`, which is this loader."""
        return self

    def files(self) -> "_Path":
        return _Path(self._archive, posixpath.dirname(self._path))


class _Path:
    """A path in the archive, which implements `Traversable` of `importlib.resources`."""

    def __init__(self, archive: Archive, path: str) -> None:
        self._archive = archive
        self._path = posixpath.normpath(path)
        self.name = posixpath.basename(self._path)

    def __str__(self) -> str:
        return self._path

    @property
    def parent(self) -> "_Path":
        return self.joinpath("..")

    def joinpath(self, *parts: str) -> "_Path":
        return _Path(self._archive, posixpath.join(self._path, *parts))

    __truediv__ = joinpath

    def is_dir(self) -> bool:
        return self._path in self._archive.directories

    def is_file(self) -> bool:
        return self._path in self._archive.files

    def exists(self) -> bool:
        return self.is_dir() or self.is_file()

    def iterdir(self) -> Iterator["_Path"]:
        return map(self.joinpath, self._archive.directories[self._path])

    def open(self, mode: str = "r", *args: Any, **options: Any) -> IO[Any]:
        data = io.BytesIO(self.read_bytes())
        return data if "b" in mode else io.TextIOWrapper(data, *args, **options)

    def read_bytes(self) -> bytes:
        return self._archive.read(self._path)

    def read_text(self, encoding: str | None = None, errors: str | None = None) -> str:
        return self.read_bytes().decode(encoding or "utf-8", errors or "strict")


class _Distributions:
    """Finds the metadata of dependencies for `importlib.metadata`."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        return None

    def find_distributions(self, context: Any) -> Iterator[object]:
        from importlib.metadata import PathDistribution

        wanted = (context.name or "").lower().replace("-", "_").replace(".", "_")
        for directory in self._archive.directories:
            name = posixpath.basename(directory).partition("-")[0].lower().replace(".", "_")
            if directory.endswith(".dist-info") and wanted in ("", name):
                path: Any = _Path(self._archive, directory)
                yield PathDistribution(path)
