"""Tumbling, hopping and session windows, with the entries of the Rust SDK.

An open window is a timer at its last millisecond, whose value is its aggregate.

| kind | name | value |
|---|---|---|
| tumbling | `NAME/END` | the aggregate |
| hopping | `NAME/END` | a list of panes: the end of its last window, and its aggregate |
| session | `NAME/SLOT` | the start, the end and the aggregate |

A late record that is emitted is such a timer under `NAME/late/END`, which is due at once.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum
from typing import Generic, TypeVar

from . import keyed
from ._codec import Codec, codec_for, decode, join_fields, join_items, split_fields, split_items
from ._convert import U64_MAX, duration_ms, to_datetime, wrong_type
from ._owner import Owner, clock_ms, current_ms
from ._verdict import DeadLetter, Done, Drop, Verdict
from .keyed import Due, TimeDomain, Timer

T = TypeVar("T")

_OPEN = ""
_LATE = "late/"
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
    """The record causes separate results, which have `is_late` set. If a join has none for it, it
    is reported as a dead letter.
    """


REJECTIONS: dict[Late, Verdict] = {Late.DEAD_LETTER: DeadLetter("late"), Late.DROP: Drop("late")}


@dataclass(frozen=True)
class Window(Generic[T]):
    """A window that has closed."""

    start_ms: int
    end_ms: int
    value: T
    """The aggregate of its records."""
    is_late: bool = False
    """Whether this is a separate result of a late record; see `Late.EMIT`."""

    @property
    def start(self) -> datetime:
        """Its first millisecond."""
        return to_datetime(self.start_ms)

    @property
    def end(self) -> datetime:
        """The millisecond after its last."""
        return to_datetime(self.end_ms)


class _Windows(Owner, Generic[T]):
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
        self._codec = codec_for(type)
        self._reduce = reduce
        self._rejection = REJECTIONS.get(Late(late))
        self._domain = domain

    def _load(self, section: str, end_ms: int) -> tuple[str, bytes | None]:
        name = self._entry(section, int, end_ms)
        return name, keyed.get(name)

    def _store(self, name: str, data: bytes, end_ms: int) -> Verdict:
        keyed.set(name, data, Due(self._domain, end_ms - 1, True))
        return Done()

    def _is_late(self, timer: Timer) -> bool:
        """Raises `ValueError` if the timer is of another owner."""
        is_late = timer.name.startswith(f"{self.name}/{_LATE}")
        self._key(_LATE if is_late else _OPEN, int, timer.name)
        return is_late


class Tumbling(_Windows[T]):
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
        self._size_ms = _length_ms("size", size)

    def add(self, value: T) -> Verdict:
        """Adds a value to the window of the current record. Returns `Done()`, or the verdict of
        the `Late` policy if the window has closed.
        """
        return self._update(lambda: value, lambda aggregate: self._reduce(aggregate, value))

    def aggregate(self, change: Callable[[T], T], default: T) -> Verdict:
        """Like `add`, but replaces the aggregate with the result of `change` for it, or for
        `default` in a new window.
        """
        return self._update(lambda: change(default), change)

    def close(self, timer: Timer) -> Window[T]:
        """Returns the window that a timer closes. Raises `ValueError` for another owner's timer."""
        is_late = self._is_late(timer)
        end_ms = timer.at_ms + 1
        value = decode(self._codec, timer.value, timer.name)
        return Window(max(end_ms - self._size_ms, 0), end_ms, value, is_late)

    def _update(self, first: Callable[[], T], change: Callable[[T], T]) -> Verdict:
        end_ms = _last_end_ms(current_ms(self._domain), self._size_ms, self._size_ms)
        name, data = self._load(_OPEN, end_ms)
        if data is None and end_ms <= clock_ms(self._domain):
            if self._rejection:
                return self._rejection
            name, data = self._load(_LATE, end_ms)
        value = first() if data is None else change(decode(self._codec, data, name))
        return self._store(name, self._codec.encode(value), end_ms)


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
        self._size_ms = _length_ms("size", size)
        self._slide_ms = _length_ms("slide", slide)
        if self._slide_ms > self._size_ms:
            raise ValueError(f"slide must not exceed the size of {size}, got {slide}")

    def add(self, value: T) -> Verdict:
        """Adds a value to the open windows of the current record. Returns `Done()`, or the verdict
        of the `Late` policy if all have closed.
        """
        time_ms = current_ms(self._domain)
        last_ms = _last_end_ms(time_ms, self._size_ms, self._slide_ms)
        data = self._codec.encode(value)

        def first_end_after(ms: int) -> int:
            return last_ms - (last_ms - ms - 1) // self._slide_ms * self._slide_ms

        end_ms = first_end_after(time_ms)
        entry = self._load(_OPEN, end_ms)
        if entry[1] is None and end_ms <= (now_ms := clock_ms(self._domain)):
            if not self._rejection:
                for closed_ms in range(end_ms, min(last_ms, now_ms) + 1, self._slide_ms):
                    self._add_panes(self._load(_LATE, closed_ms), closed_ms, {closed_ms: data})
            if last_ms <= now_ms:
                return self._rejection or Done()
            end_ms = first_end_after(now_ms)
            entry = self._load(_OPEN, end_ms)
        return self._add_panes(entry, end_ms, {last_ms: data})

    def close(self, timer: Timer) -> Window[T]:
        """Returns the window that a timer closes, and passes its panes on.

        Call it once for each timer and return `Done`, even without outputs: any other verdict takes
        the panes from the following windows. Raises `ValueError` for another owner's timer.
        """
        is_late = self._is_late(timer)
        end_ms = timer.at_ms + 1
        panes = _split_panes(timer.name, timer.value)
        if not panes:
            raise self._foreign(timer.name)
        if passed := {last_ms: data for last_ms, data in panes.items() if last_ms > end_ms}:
            next_ms = end_ms + self._slide_ms
            self._add_panes(self._load(_OPEN, next_ms), next_ms, passed)
        values = (decode(self._codec, data, timer.name) for data in panes.values())
        value = functools.reduce(self._reduce, values)
        return Window(max(end_ms - self._size_ms, 0), end_ms, value, is_late)

    def _add_panes(
        self, entry: tuple[str, bytes | None], end_ms: int, added: dict[int, bytes]
    ) -> Verdict:
        name, stored = entry
        panes = _split_panes(name, stored or b"")
        for last_ms, data in added.items():
            if last_ms in panes:
                earlier = decode(self._codec, panes[last_ms], name)
                data = self._codec.encode(self._reduce(earlier, decode(self._codec, data, name)))
            panes[last_ms] = data
        items = [join_fields(b"%d" % last_ms, data) for last_ms, data in sorted(panes.items())]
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
        self._gap_ms = _length_ms("gap", gap)

    def add(self, value: T) -> Verdict:
        """Adds a value to the session of the current record. Returns `Done()`, or the verdict of
        the `Late` policy if that session would have closed.
        """
        time_ms = current_ms(self._domain)
        own = Window(time_ms, _last_end_ms(time_ms, self._gap_ms, 1), value)
        merged = self._overlapping(own)
        sessions = [*merged.values(), own]
        start_ms = min(session.start_ms for session in sessions)
        end_ms = max(session.end_ms for session in sessions)
        name = self._entry(_OPEN, int, self._slot(end_ms))
        for old_name in merged:
            if old_name != name:
                keyed.delete(old_name)
        if not merged and end_ms <= clock_ms(self._domain):
            if self._rejection:
                return self._rejection
            name, data = self._load(_LATE, end_ms)
            if data is not None:
                sessions.insert(0, self._session(name, data))
        total = functools.reduce(self._reduce, (session.value for session in sessions))
        data = join_fields(b"%d" % start_ms, b"%d" % end_ms, self._codec.encode(total))
        return self._store(name, data, end_ms)

    def close(self, timer: Timer) -> Window[T]:
        """Returns the session that a timer closes. Raises `ValueError` for another owner's."""
        return self._session(timer.name, timer.value, self._is_late(timer))

    def _overlapping(self, own: Window[T]) -> dict[str, Window[T]]:
        """The open sessions that overlap a record's own, by name; at most two."""
        slot = self._slot(own.start_ms)
        after = self._entry(_OPEN, int, slot - 1) if slot else None
        found = {}
        for name, data in keyed.entries(f"{self.name}/", after=after):
            if name.startswith(f"{self.name}/{_LATE}"):
                break
            session = self._session(name, data)
            if session.start_ms >= own.end_ms:
                break
            if session.end_ms > own.start_ms:
                found[name] = session
        return found

    def _slot(self, end_ms: int) -> int:
        # The ends of two sessions are at least a gap apart, so rounding keeps names unique and
        # sorted, and most records don't rename their session.
        return end_ms - end_ms % self._gap_ms

    def _session(self, name: str, data: bytes, is_late: bool = False) -> Window[T]:
        start, end, value = split_fields(name, data, 3)
        start_ms = decode(_INTEGER, start, name)
        end_ms = decode(_INTEGER, end, name)
        return Window(start_ms, end_ms, decode(self._codec, value, name), is_late)


def _length_ms(what: str, length: timedelta) -> int:
    if (ms := duration_ms(what, length)) == 0:
        raise ValueError(f"{what} must be at least 1 ms, got {length}")
    return ms


def _last_end_ms(time_ms: int, size_ms: int, slide_ms: int) -> int:
    """The end of the last window that contains a time, if one begins at each `slide_ms`."""
    end_ms = time_ms - time_ms % slide_ms + size_ms
    if end_ms > U64_MAX:
        raise ValueError(f"time {time_ms} is too large for a window")
    return end_ms


def _split_panes(name: str, data: bytes) -> dict[int, bytes]:
    panes = (split_fields(name, item, 2) for item in split_items(name, data))
    return {decode(_INTEGER, last, name): aggregate for last, aggregate in panes}
