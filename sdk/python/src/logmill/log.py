"""The module's log, shown by `logmill module logs`. A call may write 64 KiB.

`logging` and `print` of the standard library write to it too.
"""

import logging
from enum import IntEnum

from . import _host
from ._convert import printable

__all__ = ["Handler", "Level", "debug", "error", "info", "trace", "warn", "write"]


class Level(IntEnum):
    """The severity of a log line. The numbers are those of `logging`."""

    TRACE = 5
    DEBUG = logging.DEBUG
    INFO = logging.INFO
    WARN = logging.WARNING
    ERROR = logging.ERROR


def write(level: Level, text: object) -> None:
    """Writes a line with this level to the module's log."""
    _host.current.write_log(Level(level), printable(str(text)))


def trace(text: object) -> None:
    """Writes a line about a single step."""
    write(Level.TRACE, text)


def debug(text: object) -> None:
    """Writes a line with details for debugging."""
    write(Level.DEBUG, text)


def info(text: object) -> None:
    """Writes a line about a normal event."""
    write(Level.INFO, text)


def warn(text: object) -> None:
    """Writes a line about something unexpected that was handled."""
    write(Level.WARN, text)


def error(text: object) -> None:
    """Writes a line about a failure."""
    write(Level.ERROR, text)


class Handler(logging.Handler):
    """Writes the records of `logging` to the module's log. The SDK adds one to the root logger."""

    def emit(self, record: logging.LogRecord) -> None:
        level = max((level for level in Level if level <= record.levelno), default=Level.TRACE)
        try:
            write(level, self.format(record))
        except Exception:
            self.handleError(record)
