"""The time of the call. It does not advance during the call.

`time.time()` and `datetime.now()` return the same time.
"""

from datetime import datetime

from . import _host
from ._convert import to_datetime

__all__ = ["now", "now_ms"]


def now() -> datetime:
    """The time of the call, in UTC."""
    return to_datetime(_host.current.now_ms())


def now_ms() -> int:
    """The time of the call, in milliseconds since the Unix epoch."""
    return _host.current.now_ms()
