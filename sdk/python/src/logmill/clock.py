"""The current time. It stands still during an attempt, except when `http.fetch` has a result.

`time.time()` and `datetime.now()` return the same time.
"""

from datetime import datetime

from . import _host
from ._convert import to_datetime

__all__ = ["now", "now_ms"]


def now() -> datetime:
    """The current time, in UTC."""
    return to_datetime(_host.current.now_ms())


def now_ms() -> int:
    """The current time, in milliseconds since the Unix epoch."""
    return _host.current.now_ms()
