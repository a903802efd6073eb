"""Adapts the standard library to a component: connects `random`, `logging` and `print` to the
current call of the module, and replaces the compression codecs that are missing.
"""

import codecs
import io
import logging
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any, NoReturn

from .. import _entropy, _host, log
from .._convert import to_random_count
from ..log import Level

# An unfinished line of output is logged once it is longer than this.
_LINE_CHARACTERS_MAX = 64 << 10


class _CallRandom(random.Random):
    """The generator behind the functions of `random`. It is seeded at its first use in a call,
    since seeding takes as long as a small call.
    """

    is_stale = True
    """Whether the generator has to be seeded from the broker before its next use."""
    gauss_next: float | None

    def seed(self, a: Any = None, version: int = 2) -> None:
        # componentize-py calls this without a seed before `init`, when there is no broker yet.
        self.is_stale = a is None
        self.gauss_next = None
        if a is not None:
            super().seed(a, version)

    def setstate(self, state: tuple[Any, ...]) -> None:
        self.is_stale = False
        super().setstate(state)

    def getstate(self) -> tuple[Any, ...]:
        self._refresh()
        return super().getstate()

    def random(self) -> float:
        self._refresh()
        return super().random()

    def getrandbits(self, k: int, /) -> int:
        self._refresh()
        return super().getrandbits(k)

    def _refresh(self) -> None:
        if self.is_stale:
            self.seed(int.from_bytes(_urandom(32), "big"))


class _Buffer(io.BufferedIOBase):
    """The `buffer` of a text stream: decodes bytes, and writes them to that stream."""

    def __init__(self, text: io.TextIOBase) -> None:
        self._text = text
        self.name = "<log>"
        self.rest = b""
        """The bytes of an incomplete UTF-8 character at the end of the last write."""

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        view = memoryview(data)
        self.decode(view.tobytes(), is_final=False)
        return view.nbytes

    def close(self) -> None:
        """Stays open for later calls, also when a wrapper around it is collected."""

    def decode(self, data: bytes, *, is_final: bool) -> None:
        data = self.rest + data
        text, used = codecs.utf_8_decode(data, "backslashreplace", is_final)
        self.rest = data[used:]
        self._text.write(text)


class _Lines(io.TextIOBase):
    """A replacement for `sys.stdout` or `sys.stderr`, which writes each line to the
    module's log.
    """

    encoding = "utf-8"

    def __init__(self, level: Level) -> None:
        self._level = level
        self.rest = ""
        self.buffer = _Buffer(self)

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        global _has_written
        _has_written = True
        *lines, self.rest = (self.rest + text).split("\n")
        for line in lines:
            self._log(line)
        if len(self.rest) > _LINE_CHARACTERS_MAX:
            self.end_line()
        return len(text)

    def end_line(self) -> None:
        line, self.rest = self.rest, ""
        self._log(line)

    def _log(self, line: str) -> None:
        # The builder has already shown what the module prints at import.
        if _is_running:
            log.write(self._level, line)


def _missing_codec(name: str, functions: str, **others: object) -> ModuleType:
    """Creates a stand-in for the native part of a compression module, whose `functions` raise
    `NotImplementedError`. Libraries import these modules even if they use another codec.
    """

    def fail(*arguments: object, **options: object) -> NoReturn:
        raise NotImplementedError(f"{name} is not available in a module; use zlib or gzip")

    module = ModuleType(f"_{name}")
    vars(module).update(dict.fromkeys(functions.split(), fail), **others)
    return module


_MISSING_CODECS = (
    _missing_codec("bz2", "BZ2Compressor BZ2Decompressor"),
    _missing_codec(
        "lzma",
        "LZMACompressor LZMADecompressor is_check_supported "
        "_encode_filter_properties _decode_filter_properties",
        LZMAError=type("LZMAError", (Exception,), {}),
        FORMAT_AUTO=0,
        FORMAT_XZ=1,
        FORMAT_ALONE=2,
        FORMAT_RAW=3,
    ),
)
_generator = _CallRandom(0)
_streams = (_Lines(Level.INFO), _Lines(Level.WARN))
_import_sources: list[random.Random] = []
"""The fixed source of random bytes for each module that is being imported, innermost last."""
_is_running = False
_has_written = False
"""Whether the current call has written to `sys.stdout` or `sys.stderr`."""


def install() -> None:
    """Installs the replacements in the standard library. Call it before user code is imported."""
    _entropy.redirect(_urandom)
    sys.modules.update({module.__name__: module for module in _MISSING_CODECS})
    for name in random.__all__:
        if isinstance(getattr(getattr(random, name), "__self__", None), random.Random):
            setattr(random, name, getattr(_generator, name))
    sys.stdout, sys.stderr = _streams
    logging.root.setLevel(logging.INFO)
    logging.lastResort = log.Handler()


def start() -> None:
    """Starts passing printed lines to the module's log. Call it once the broker is available."""
    global _is_running
    _is_running = True


def adopt_logging() -> None:
    """Replaces the root logger's handlers for standard streams, so that lines keep their level.

    Call it after the module's `__init__`: `logging.basicConfig` does nothing if there is a handler.
    """
    handler = log.Handler()
    for old in list(logging.root.handlers):
        if isinstance(old, logging.StreamHandler) and old.stream in _streams:
            logging.root.removeHandler(old)
            handler.setLevel(old.level)
            handler.filters = old.filters
            if old.formatter and old.formatter._fmt != logging.BASIC_FORMAT:
                handler.setFormatter(old.formatter)
    logging.root.addHandler(handler)


def end_call() -> None:
    """Ends a call of the module, or its import: resets the random state and logs
    unfinished lines.
    """
    global _has_written
    if not _generator.is_stale:
        _generator.seed()
    _entropy.forget()
    if _has_written:
        for stream in _streams:
            if stream.buffer.rest:
                stream.buffer.decode(b"", is_final=True)
            if stream.rest:
                stream.end_line()
        _has_written = False


@contextmanager
def importing(name: str) -> Iterator[None]:
    """Gives a module fixed random numbers while it is imported.

    Otherwise they would differ between builds, and a lazy import would shift the numbers of the
    one call in which it happens.
    """
    state = random.Random.getstate(_generator)
    was_stale = _generator.is_stale
    _generator.seed()
    _import_sources.append(random.Random(name))
    try:
        yield
    finally:
        _import_sources.pop()
        _generator.setstate(state)
        _generator.is_stale = was_stale


def _urandom(size: int, /) -> bytes:
    size = to_random_count(size)
    if _import_sources:
        return _import_sources[-1].randbytes(size)
    return _host.current.random_bytes(size)
