"""A stream module's raw state: the entries of the current record key, and the clocks of its lane.

An *entry* is a name and a value. It belongs to the key of the record or timer that is being
handled. It may have a *due time*, at which it expires or fires as a timer. A *lane* is the share of
a deployment's keys that is processed in one sequence; each has its own clocks.

Only a `StreamModule` has entries. If the record has no key, accessing an entry fails the attempt as
`missing-key`. It fails as `state-limit` if the key has more than 4 KiB, a name more than 1 KiB, a
value more than 1 MiB, or the changes of one call more than 2 MiB.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from typing import NamedTuple

from . import _host
from ._convert import (
    U64_MAX,
    Data,
    time_ms,
    to_bytes,
    to_datetime,
    to_text,
    to_unsigned,
    wrong_type,
)
from ._frozen import private_slots

__all__ = [
    "SCAN_ENTRIES_MAX",
    "Due",
    "Entry",
    "TimeDomain",
    "Timer",
    "delete",
    "entries",
    "event_time",
    "event_time_ms",
    "get",
    "processing_time",
    "processing_time_ms",
    "scan",
    "set",
    "watermark",
    "watermark_ms",
]

SCAN_ENTRIES_MAX = 1000
"""The most entries that a `scan` returns."""
# The number of entries in the first page of an iteration. Later pages are larger, so that a short
# range reads little past its end and a long one needs few scans.
_FIRST_PAGE = 8
# How far in the past the first timer of a task with several steps is set. Each further timer must
# be later, and is so by 1 ms. While in the past, they fire before any record is handled or expires.
_STEP_LEAD_MS = 10_000


class TimeDomain(Enum):
    """The clock that a due time refers to: `processing_time` or `watermark`."""

    PROCESSING = "processing"
    EVENT = "event"


# A cached member, since the interpreter has no fast path for the attributes of an enum.
_EVENT = TimeDomain.EVENT


@private_slots
@dataclass(init=False, frozen=True)
class Due:
    """The due time of a state entry. Once its clock is later than `at`, the entry is removed,
    before the next record is handled.
    """

    __slots__ = ("_at_ms", "_domain", "_is_timer")

    domain: TimeDomain
    at_ms: int
    is_timer: bool
    """Whether the removed entry is passed to `on_timer`. Otherwise it just expires."""

    def __init__(self, domain: TimeDomain, at_ms: int, is_timer: bool) -> None:
        if not isinstance(domain, TimeDomain):
            raise wrong_type("domain", "a TimeDomain", domain)
        self._domain = domain
        is_valid = type(at_ms) is int and 0 <= at_ms <= U64_MAX
        self._at_ms = at_ms if is_valid else to_unsigned("a due time", at_ms)
        self._is_timer = is_timer

    @staticmethod
    def timer(domain: TimeDomain, at: datetime | int) -> "Due":
        """Creates the due time of a timer. A timer that sets itself again on the same clock must
        choose a later time.
        """
        return Due(domain, time_ms("a due time", at), True)

    @staticmethod
    def expiry(domain: TimeDomain, at: datetime | int) -> "Due":
        """Creates a due time at which the entry expires, without a call of the module."""
        return Due(domain, time_ms("a due time", at), False)

    @property
    def at(self) -> datetime:
        """The last millisecond in which the entry exists."""
        return to_datetime(self.at_ms)


class Entry(NamedTuple):
    """An entry of a stream module's state: a named value that belongs to one record key."""

    name: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Timer:
    """A timer that has fired: a state entry whose due time has passed, as passed to `on_timer`."""

    key: bytes
    """The record key that the entry belonged to."""
    name: str
    value: bytes
    domain: TimeDomain
    at_ms: int
    attempt: int = 1
    """The number of the current attempt at this timer, starting at 1."""
    is_last_attempt: bool = False
    """Whether the timer becomes a dead letter if this attempt fails."""

    @property
    def at(self) -> datetime:
        """The due time."""
        return to_datetime(self.at_ms)

    @property
    def owner(self) -> str:
        """The name of the state, window or join that set the timer: the part of the timer's name
        before the first `/`.
        """
        return self.name.partition("/")[0]


def get(name: str) -> bytes | None:
    """Returns the value of an entry of the current key, including the changes of this call, or None
    if there is no such entry.
    """
    return _host.current.keyed_get(to_text("an entry name", name))


def set(name: str, value: Data, due: Due | None = None) -> None:
    """Creates or replaces an entry of the current key, together with its due time. Without one, the
    entry stays until it is deleted.
    """
    if due is not None and not isinstance(due, Due):
        raise wrong_type("due", "Due.timer(...) or Due.expiry(...)", due)
    _host.current.keyed_set(to_text("an entry name", name), to_bytes("an entry value", value), due)


def delete(name: str) -> None:
    """Removes an entry of the current key. If the entry is a timer, this cancels it."""
    _host.current.keyed_delete(to_text("an entry name", name))


def scan(prefix: str = "", *, after: str | None = None, max: int = SCAN_ENTRIES_MAX) -> list[Entry]:
    """Returns one page of the current key's entries, sorted by name: those whose names begin with
    `prefix` and are greater than `after`.

    A page has at most `max` entries, at most `SCAN_ENTRIES_MAX`, and about 1 MiB. An empty page is
    the end.
    """
    if to_unsigned("max", max, 32) == 0:
        raise ValueError("max must be at least 1, got 0")
    after = None if after is None else to_text("after", after)
    page = _host.current.keyed_scan(to_text("prefix", prefix), after, max)
    return [Entry(entry.name, entry.value) for entry in page]


def entries(prefix: str = "", *, after: str | None = None) -> Iterator[Entry]:
    """Iterates over all entries that `scan` would return, page by page. A change to an entry that
    the iterator has not reached may or may not be seen.
    """
    after = None if after is None else to_text("after", after)
    for entry in _read_entries(to_text("prefix", prefix), after):
        yield Entry(entry.name, entry.value)


def _read_entries(prefix: str, after: str | None) -> Iterator[_host.Scanned]:
    """Iterates over entries like `entries`, but without checking or converting any value."""
    limit = _FIRST_PAGE
    while page := _host.current.keyed_scan(prefix, after, limit):
        yield from page
        # A short page is the last if it is far below the broker's limit in bytes, which saves
        # scanning for an empty one. The margin of 17 KiB covers an entry's name and the record's
        # key, which the broker may count for each entry.
        if len(page) < limit:
            size = len(page) * (17 << 10)
            for entry in page:
                size += len(entry.value)
            if size < 512 << 10:
                return
        after = page[-1].name
        limit = min(limit * 4, SCAN_ENTRIES_MAX)


def _read_between(prefix: str, after: str, before: str) -> Iterator[_host.Scanned]:
    """Iterates over the entries with `prefix` that sort strictly between `after` and `before`."""
    for entry in _read_entries(prefix, after):
        if entry.name >= before:
            return
        yield entry


def _next_step(timer: Timer | None) -> Due:
    """Returns the due time of a timer that continues a task at once, before the next record.
    `timer` is the task's current timer, or None in its first step.
    """
    if timer:
        return Due.timer(TimeDomain.PROCESSING, timer.at_ms + 1)
    # Due entries of both clocks fire by time, and the watermark may advance between the steps.
    return Due.timer(
        TimeDomain.PROCESSING, max(min(processing_time_ms(), event_time_ms()) - _STEP_LEAD_MS, 0)
    )


def event_time() -> datetime:
    """Returns the event time of the current record. For a timer in event time, this is its due
    time, and for any other timer the watermark. In a deployment without `event_time`, this is the
    processing time.
    """
    return to_datetime(event_time_ms())


def watermark() -> datetime:
    """Returns the lane's watermark: records with an earlier event time are late. In a deployment
    without `event_time`, this is the processing time.
    """
    return to_datetime(watermark_ms())


def processing_time() -> datetime:
    """Returns the lane's processing time: the append time of its oldest unread record, or the wall
    clock if it has none.

    Compute timeouts from this clock. Unlike `clock.now`, it stays with the records during a
    backlog.
    """
    return to_datetime(processing_time_ms())


def event_time_ms() -> int:
    """`event_time` in milliseconds since the Unix epoch."""
    return _host.current.event_time_ms()


def watermark_ms() -> int:
    """`watermark` in milliseconds since the Unix epoch."""
    return _host.current.watermark_ms()


def processing_time_ms() -> int:
    """`processing_time` in milliseconds since the Unix epoch."""
    return _host.current.processing_time_ms()
