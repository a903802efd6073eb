"""Write Logmill modules in Python.

A module is a subclass of `Consumer`, `StreamModule`, `Router` or `Filter`. `logmill.testing` runs
it in unit tests, and `logmill module deploy` builds it into a WebAssembly component.
"""

from . import clock, http, idempotency, json, keyed, log, random, state
from ._as_of import AsOfJoin
from ._calendar import Calendar, Period
from ._codec import Codec
from ._collecting import Collecting
from ._config import Config, ConfigError
from ._join import IntervalJoin, Pair, Unmatched
from ._list import ListState
from ._message import InvalidRecord, Message, Output
from ._module import Consumer, Filter, Router, StreamModule
from ._owner import MapKey
from ._table import Table
from ._typed import MapState, ValueState
from ._verdict import DeadLetter, Done, Drop, Retry, Verdict
from ._window import Hopping, Late, Sessions, Tumbling, Window
from .idempotency import Claim, Position
from .json import DecodeError
from .keyed import Due, Entry, TimeDomain, Timer

__all__ = [
    "AsOfJoin",
    "Calendar",
    "Claim",
    "Codec",
    "Collecting",
    "Config",
    "ConfigError",
    "Consumer",
    "DeadLetter",
    "DecodeError",
    "Done",
    "Drop",
    "Due",
    "Entry",
    "Filter",
    "Hopping",
    "IntervalJoin",
    "InvalidRecord",
    "Late",
    "ListState",
    "MapKey",
    "MapState",
    "Message",
    "Output",
    "Pair",
    "Period",
    "Position",
    "Retry",
    "Router",
    "Sessions",
    "StreamModule",
    "Table",
    "TimeDomain",
    "Timer",
    "Tumbling",
    "Unmatched",
    "ValueState",
    "Verdict",
    "Window",
    "clock",
    "http",
    "idempotency",
    "json",
    "keyed",
    "log",
    "random",
    "state",
]
