"""Serves the in-memory archive of files as a read-only file system while `init` imports the user's
project, so that its top level can read its own data files.
"""

import builtins
import errno
import io
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

from .archive import Archive


class _Files:
    """Replacements for `open` and the functions of `os`, which read from an archive."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive

    def stat(self, path: Any, **options: object) -> os.stat_result:
        name = self._find(path)
        if name in self._archive.directories:
            return os.stat_result((stat.S_IFDIR | 0o555, *[0] * 9))
        size = len(self._archive.read(name)) if name in self._archive.files else 0
        return os.stat_result((stat.S_IFREG | 0o444, 0, 0, 1, 0, 0, size, 0, 0, 0))

    def open(
        self, file: Any, mode: str = "r", buffering: int = -1, *args: Any, **options: Any
    ) -> IO[Any]:
        if set(mode) - set("rbt"):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), file)
        data = io.BytesIO(self._archive.read(self._find(file)))
        data.name = os.fspath(file)
        return data if "b" in mode else io.TextIOWrapper(data, *args, **options)

    def access(self, path: Any, mode: int, **options: object) -> bool:
        try:
            permissions = self.stat(path).st_mode
        except FileNotFoundError:
            return False
        # `os.R_OK` and its siblings have the values of the lowest three bits.
        return permissions & mode == mode

    def listdir(self, path: Any = ".") -> list[str]:
        names = self._archive.directories.get(self._find(path))
        if names is None:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return list(names)

    def scandir(self, path: Any = ".") -> "_Entries":
        return _Entries([_Entry(os.path.join(path, name)) for name in self.listdir(path)])

    def _find(self, path: Any) -> str:
        """Returns the absolute form of a path in the archive, or raises `FileNotFoundError`."""
        name = os.path.abspath(os.fsdecode(path))
        archive = self._archive
        if name in archive.files or name in archive.code or name in archive.directories:
            return name
        # The ancestors of the archive's directories exist too, so that paths can be resolved.
        if any(each.startswith(name.rstrip("/") + "/") for each in archive.directories):
            archive.directories[name] = []
            return name
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


class _Entry:
    """A stand-in for `os.DirEntry`, for a file or directory of the archive."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.name = os.path.basename(path)

    def __fspath__(self) -> str:
        return self.path

    def stat(self, **options: object) -> os.stat_result:
        return os.stat(self.path)

    def is_dir(self, **options: object) -> bool:
        return stat.S_ISDIR(self.stat().st_mode)

    def is_file(self, **options: object) -> bool:
        return not self.is_dir()

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink


class _Entries:
    """A stand-in for the result of `os.scandir`: an iterator that is also a context manager."""

    def __init__(self, entries: list[_Entry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> "_Entries":
        return self

    def __next__(self) -> _Entry:
        return next(self._entries)

    def close(self, *exception: object) -> None:
        pass

    __enter__ = __iter__
    __exit__ = close


@contextmanager
def mounted(archive: Archive, directory: str) -> Iterator[None]:
    """Redirects file access to the archive within a `with` block, with `directory` as the working
    directory.
    """
    files = _Files(archive)
    replacements: dict[tuple[object, str], object] = {
        (builtins, "open"): files.open,
        (io, "open"): files.open,
        (os, "stat"): files.stat,
        (os, "lstat"): files.stat,
        (os, "access"): files.access,
        (os, "listdir"): files.listdir,
        (os, "scandir"): files.scandir,
        (os, "getcwd"): lambda: directory,
    }
    originals = {place: getattr(*place) for place in replacements}
    try:
        for place, replacement in replacements.items():
            setattr(*place, replacement)
        yield
    finally:
        for place, original in originals.items():
            setattr(*place, original)
