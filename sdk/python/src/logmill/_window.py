"""Tumbling, hopping and session windows, which keep an aggregate of their records for each record
key. The state entries are the same as in the Rust SDK.

An open window is stored as a timer at its last millisecond, whose value is its aggregate.

| kind | name of the entry | value |
|---|---|---|
| tumbling | `NAME/END` | the aggregate |
| hopping | `NAME/END` | a list of panes |
| session | `NAME/SLOT` or `NAME/last` | the start, the end and the aggregate |

A *pane* is the aggregate of the records that have the same last hopping window, together with the
end of that window. A session's *slot* is its end, rounded down to a multiple of the gap.

A late record that is emitted is such a timer under `NAME/late/END`, which is due at once.

No open session is later than `NAME/last`, so a record within that session needs no scan. The
converse does not hold: the latest session may be under its slot, where a scan finds it.
"""

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum
from typing import Generic, TypeVar

from . import _host, _layout, keyed
from ._codec import (
    WAYS_OUT,
    Codec,
    codec_for,
    copy_default,
    decode,
    join_items,
    split_fields,
    split_items,
)
from ._convert import U64_MAX, duration_ms, to_datetime, wrong_type
from ._owner import INTEGER_KEYS, Owner, clock_ms, current_ms, padded
from ._verdict import DONE, DeadLetter, Drop, Verdict
from .json import DecodeError
from .keyed import Due, TimeDomain, Timer

T = TypeVar("T")

# The size of the largest session that is stored under `NAME/last`. A larger one stays under its
# slot, because moving it there later would count toward the limit on the changes of a call.
_LAST_BYTES_MAX = 4096
_SESSION = b"%d|%d|%b"
_INTEGER = codec_for(int)


class Late(Enum):
    """The policy for a record that arrives after the watermark has closed its window, or has
    expired records that it could have joined.
    """

    DEAD_LETTER = "dead-letter"
    """The verdict is a dead letter with the reason `late`."""
    DROP = "drop"
    """The verdict is a drop with the reason `late`."""
    EMIT = "emit"
    """The late record is processed, and causes separate results that have `is_late` set. If a join
    has no result for the record, it becomes a dead letter.
    """


REJECTIONS: dict[Late, Verdict] = {Late.DEAD_LETTER: DeadLetter("late"), Late.DROP: Drop("late")}
"""The verdict for a late record under each policy that rejects it."""


@dataclass(frozen=True)
class Window(Generic[T]):
    """A window that has closed."""

    start_ms: int
    end_ms: int
    value: T
    """The aggregate of the window's records, or the values of a `Collecting` window."""
    is_late: bool = False
    """Whether this is a separate result of a late record; see `Late.EMIT`."""

    @property
    def start(self) -> datetime:
        """The start of the window (inclusive)."""
        return to_datetime(self.start_ms)

    @property
    def end(self) -> datetime:
        """The end of the window (exclusive)."""
        return to_datetime(self.end_ms)


class _Windows(Owner, Generic[T]):
    """The settings and the storage logic that all windows with an aggregate share."""

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        reduce: Callable[[T, T], T],
        late: Late,
        domain: TimeDomain,
    ) -> None:
        super().__init__(name)
        if not isinstance(domain, TimeDomain):
            raise wrong_type("domain", "a TimeDomain", domain)
        self._type = type
        self._codec = codec_for(type)
        self._reduce = reduce
        self._rejection = REJECTIONS.get(Late(late))
        self._domain = domain
        self._late_prefix = f"{self.name}/late/"

    def _describe_shape(self) -> list[str]:
        """Returns the lines of the layout that say how these windows divide time."""
        raise NotImplementedError

    def _describe(self) -> Iterator[str]:
        yield from self._describe_shape()
        yield _layout.clock(self._domain)
        yield from _layout.of_value("value", self._type)

    def _load(self, prefix: str, end_ms: int) -> tuple[str, bytes | None]:
        """Returns the entry name of the window that ends at `end_ms`, and its value if
        it exists.
        """
        name = prefix + padded(end_ms)
        return name, _host.current.keyed_get(name)

    def _store(self, name: str, data: bytes, end_ms: int) -> Verdict:
        """Stores an encoded value as the timer of the window that ends at `end_ms`."""
        _host.current.keyed_set(name, data, Due(self._domain, end_ms - 1, True))
        return DONE

    def _is_late(self, timer: Timer) -> bool:
        """Returns whether a timer holds the separate result of a late record. Raises `ValueError`
        if these windows did not set the timer.
        """
        is_late = timer.name.startswith(self._late_prefix)
        self._key(self._late_prefix if is_late else self._prefix, INTEGER_KEYS, timer.name)
        return is_late


class DisjointWindows(_Windows[T]):
    """Windows that do not overlap, so that exactly one contains each time."""

    def _start_ms(self, end_ms: int) -> int:
        """Returns the start of the window that ends at `end_ms`."""
        raise NotImplementedError

    def _end_ms(self, time_ms: int) -> int:
        """Returns the end of the window that contains `time_ms`."""
        raise NotImplementedError

    def add(self, value: T) -> Verdict:
        """Adds a value to the window of the current record. Returns `Done()`, or the verdict of
        the `Late` policy if the window has closed.
        """
        return self._update(value, None)

    def aggregate(self, change: Callable[[T], T], default: T) -> Verdict:
        """Replaces the aggregate of the current record's window with the result of `change`, which
        gets the aggregate, or `default` in a new window. Returns the same verdicts as `add`.
        """
        return self._update(default, change)

    def close(self, timer: Timer) -> Window[T]:
        """Returns the window that a timer closes. Raises `ValueError` if these windows did not set
        the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        is_late = self._is_late(timer)
        end_ms = timer.at_ms + 1
        value = decode(self._codec, timer.value, timer.name)
        return Window(self._start_ms(end_ms), end_ms, value, is_late)

    def _update(self, value: T, change: Callable[[T], T] | None) -> Verdict:
        """Updates the current record's window. Without `change`, reduces its aggregate with
        `value`. Otherwise applies `change` to the aggregate, which defaults to `value`.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        end_ms = self._end_ms(current_ms(self._domain))
        name, data = self._load(self._prefix, end_ms)
        if data is None and end_ms <= clock_ms(self._domain):
            if self._rejection:
                return self._rejection
            name, data = self._load(self._late_prefix, end_ms)

        if change is not None:
            value = change(copy_default(value) if data is None else decode(self._codec, data, name))
        elif data is not None:
            value = self._reduce(decode(self._codec, data, name), value)
        return self._store(name, self._codec.encode(value), end_ms)


class Tumbling(DisjointWindows[T]):
    """Windows of a fixed size that don't overlap, aligned to the Unix epoch.

    `reduce` combines a window's aggregate with the next value. With `TimeDomain.PROCESSING`, the
    windows ignore the deployment's `event_time`, and no record is late.
    """

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        *,
        size: timedelta,
        reduce: Callable[[T, T], T],
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> None:
        super().__init__(name, type, reduce, late, domain)
        self._size_ms = length_ms("size", size)

    def close(self, timer: Timer) -> Window[T]:
        """Returns the window that a timer closes. Raises `ValueError` if these windows did not set
        the timer.
        """
        window = super().close(timer)
        _check_end(timer, self._size_ms, self._size_ms)
        return window

    def _describe_shape(self) -> list[str]:
        return ["kind: tumbling windows", _layout.length("size", self._size_ms)]

    def _start_ms(self, end_ms: int) -> int:
        return max(end_ms - self._size_ms, 0)

    def _end_ms(self, time_ms: int) -> int:
        if (end_ms := time_ms - time_ms % self._size_ms + self._size_ms) > U64_MAX:
            raise too_large(time_ms)
        return end_ms


class Hopping(_Windows[T]):
    """Windows of a fixed size that overlap: one begins at each multiple of `slide`.

    `reduce` combines two aggregates; it must be associative and commutative. A record is added to
    a *pane* of its first open window, and each window passes its panes on when it closes. So while
    a window's timer is a dead letter, the following windows lack its records; a redrive adds them.
    """

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        *,
        size: timedelta,
        slide: timedelta,
        reduce: Callable[[T, T], T],
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> None:
        super().__init__(name, type, reduce, late, domain)
        self._size_ms = length_ms("size", size)
        self._slide_ms = length_ms("slide", slide)
        if self._slide_ms > self._size_ms:
            raise ValueError(f"slide must not exceed the size of {size}, got {slide}")

    def add(self, value: T) -> Verdict:
        """Adds a value to the open windows of the current record. Returns `Done()`, or the verdict
        of the `Late` policy if all have closed.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        time_ms = current_ms(self._domain)
        last_ms = last_end_ms(time_ms, self._size_ms, self._slide_ms)
        data = self._codec.encode(value)

        end_ms = self._first_end_ms(time_ms)
        entry = self._load(self._prefix, end_ms)
        if entry[1] is None and end_ms <= (now_ms := clock_ms(self._domain)):
            # The record's first window has closed, and perhaps others too.
            if not self._rejection:
                for closed_ms in range(end_ms, min(last_ms, now_ms) + 1, self._slide_ms):
                    self._add_panes(
                        self._load(self._late_prefix, closed_ms), closed_ms, [(closed_ms, data)]
                    )
            if last_ms <= now_ms:
                return self._rejection or DONE
            end_ms = self._first_end_ms(now_ms)
            entry = self._load(self._prefix, end_ms)
        return self._add_panes(entry, end_ms, [(last_ms, data)])

    def close(self, timer: Timer) -> Window[T]:
        """Returns the window that a timer closes, and passes its panes on to the next window.

        Call this once for each timer and return `Done`, even without outputs. Any other verdict
        discards that change, so the following windows would lack this window's records. Raises
        `ValueError` if these windows did not set the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        is_late = self._is_late(timer)
        end_ms = timer.at_ms + 1
        _check_end(timer, self._size_ms, self._slide_ms)
        panes = [_split_pane(timer.name, item) for item in split_items(timer.name, timer.value)]
        if not panes:
            raise self._foreign(timer.name)
        if passed := [pane for pane in panes if pane[0] > end_ms]:
            next_ms = end_ms + self._slide_ms
            self._add_panes(self._load(self._prefix, next_ms), next_ms, passed)
        values = [decode(self._codec, data, timer.name) for _, data in panes]
        value = functools.reduce(self._reduce, values)
        return Window(max(end_ms - self._size_ms, 0), end_ms, value, is_late)

    def _describe_shape(self) -> list[str]:
        size = _layout.length("size", self._size_ms)
        return ["kind: hopping windows", size, _layout.length("slide", self._slide_ms)]

    def _first_end_ms(self, time_ms: int) -> int:
        """Returns the end of the earliest window that ends after `time_ms`."""
        return time_ms + self._slide_ms - (time_ms - self._size_ms) % self._slide_ms

    def _add_panes(
        self, entry: tuple[str, bytes | None], end_ms: int, added: list[tuple[int, bytes]]
    ) -> Verdict:
        """Merges sorted panes into the entry of the window that ends at `end_ms`. The search starts
        at the last stored pane, which is usually a record's own, so the others need not be parsed.
        """
        name, stored = entry
        items = split_items(name, stored) if stored else []
        at = len(items)
        for last_ms, data in reversed(added):
            while at and (pane := _split_pane(name, items[at - 1]))[0] >= last_ms:
                at -= 1
                if pane[0] == last_ms:
                    del items[at]
                    earlier = decode(self._codec, pane[1], name)
                    total = self._reduce(earlier, decode(self._codec, data, name))
                    data = self._codec.encode(total)
                    break
            items.insert(at, b"%d|%b" % (last_ms, data))
        return self._store(name, join_items(items), end_ms)


class Sessions(_Windows[T]):
    """Windows of activity: records that are less than `gap` apart are in the same session, which
    lasts from its first record until the gap after its last.

    `reduce` combines two aggregates; it must be associative and commutative. An out-of-order record
    extends a session, or merges two. A session that has closed is not reopened.
    """

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        *,
        gap: timedelta,
        reduce: Callable[[T, T], T],
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> None:
        super().__init__(name, type, reduce, late, domain)
        self._gap_ms = length_ms("gap", gap)
        # The entry name of the latest session. It sorts after all slots, and before late results.
        self._last = f"{self.name}/last"

    def add(self, value: T) -> Verdict:
        """Adds a value to the session of the current record. Returns `Done()`, or the verdict of
        the `Late` policy if that session would have closed.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        time_ms = current_ms(self._domain)
        own_end_ms = last_end_ms(time_ms, self._gap_ms, 1)

        # Most records extend the latest session, which needs no scan.
        last = self._last
        if (data := _host.current.keyed_get(last)) is not None:
            start_ms, end_ms, data = _split_session(last, data)
            if start_ms <= time_ms < end_ms:
                data = self._codec.encode(self._reduce(decode(self._codec, data, last), value))
                end_ms = max(end_ms, own_end_ms)
                return self._store_open([last], start_ms, end_ms, data, is_latest=True)
        return self._merge(time_ms, own_end_ms, value)

    def close(self, timer: Timer) -> Window[T]:
        """Returns the session that a timer closes. Raises `ValueError` if these sessions did not
        set the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        is_late = timer.name != self._last and self._is_late(timer)
        start_ms, end_ms, data = _split_session(timer.name, timer.value)
        return Window(start_ms, end_ms, decode(self._codec, data, timer.name), is_late)

    def _describe_shape(self) -> list[str]:
        return ["kind: sessions", _layout.length("gap", self._gap_ms)]

    def _merge(self, time_ms: int, own_end_ms: int, value: T) -> Verdict:
        """Merges a record's own session, from `time_ms` to `own_end_ms`, with the open sessions
        that overlap it, which are at most two. Applies the `Late` policy if the record is late.
        """
        start_ms = time_ms
        end_ms = own_end_ms
        merged = {}
        is_latest = True
        slot = self._slot(time_ms)
        after = self._prefix + padded(slot - 1) if slot else None
        for name, data in keyed.entries(self._prefix, after=after):
            if name > self._last:
                break
            other_start_ms, other_end_ms, data = _split_session(name, data)
            if other_start_ms >= own_end_ms:
                is_latest = False
                break
            if other_end_ms > time_ms:
                start_ms = min(start_ms, other_start_ms)
                end_ms = max(end_ms, other_end_ms)
                merged[name] = decode(self._codec, data, name)
            elif name == self._last:
                # The record begins a later session, so this one moves to its slot.
                self._store_open([name], other_start_ms, other_end_ms, data, is_latest=False)

        if merged or end_ms > clock_ms(self._domain):
            data = self._codec.encode(functools.reduce(self._reduce, [*merged.values(), value]))
            return self._store_open([*merged], start_ms, end_ms, data, is_latest=is_latest)

        # The record joins no open session, and its own would already have closed.
        if self._rejection:
            return self._rejection
        name, stored = self._load(self._late_prefix, end_ms)
        if stored is not None:
            _, _, earlier = _split_session(name, stored)
            value = self._reduce(decode(self._codec, earlier, name), value)
        return self._store(name, _SESSION % (start_ms, end_ms, self._codec.encode(value)), end_ms)

    def _store_open(
        self, old_names: list[str], start_ms: int, end_ms: int, aggregate: bytes, is_latest: bool
    ) -> Verdict:
        """Stores an open session in place of the entries `old_names`: under `NAME/last` if it is
        the latest and is small, and otherwise under its slot.
        """
        data = _SESSION % (start_ms, end_ms, aggregate)
        name = self._last
        if not is_latest or len(data) > _LAST_BYTES_MAX:
            name = self._prefix + padded(self._slot(end_ms))
        for old_name in old_names:
            if old_name != name:
                keyed.delete(old_name)
        return self._store(name, data, end_ms)

    def _slot(self, end_ms: int) -> int:
        # The ends of two sessions are at least a gap apart, so rounding keeps names unique and
        # sorted, and most records don't rename their session.
        return end_ms - end_ms % self._gap_ms


def _check_end(timer: Timer, size_ms: int, slide_ms: int) -> None:
    """Raises `ValueError` unless a timer closes one of the windows of `size_ms` that begin at each
    multiple of `slide_ms`. This reveals another length of a version that has not declared its
    layouts.
    """
    if (timer.at_ms + 1 - size_ms) % slide_ms:
        raise ValueError(f"window {timer.name} does not have the declared length; {WAYS_OUT}")


def _split_session(name: str, data: bytes) -> tuple[int, int, bytes]:
    """Splits the value of a session's entry into its start, its end and its encoded aggregate."""
    try:
        start, end, aggregate = data.split(b"|", 2)
        return int(start), int(end), aggregate
    except ValueError:
        raise DecodeError(f"invalid value in entry {name}: expected a session") from None


def length_ms(what: str, length: timedelta) -> int:
    if (ms := duration_ms(what, length)) == 0:
        raise ValueError(f"{what} must be at least 1 ms, got {length}")
    return ms


def last_end_ms(time_ms: int, size_ms: int, slide_ms: int) -> int:
    """Returns the end of the last window that contains `time_ms`, if a window of `size_ms` begins
    at each multiple of `slide_ms`.
    """
    end_ms = time_ms - time_ms % slide_ms + size_ms
    if end_ms > U64_MAX:
        raise too_large(time_ms)
    return end_ms


def too_large(time_ms: int) -> ValueError:
    return ValueError(f"time {time_ms} is too large for a window")


def _split_pane(name: str, item: bytes) -> tuple[int, bytes]:
    """Splits an encoded pane into the end of its last window, and its encoded aggregate."""
    last, aggregate = split_fields(name, item, 2)
    return decode(_INTEGER, last, name), aggregate
