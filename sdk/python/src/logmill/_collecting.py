"""Collecting windows, which keep each of their values, an *element*, as a state entry of its own.
The entries are the same as in the Rust SDK.

| name of the entry | value | purpose |
|---|---|---|
| `NAME/values/TIME/NUMBER` | its delay, and the value | an element |
| `NAME/END` | the start | the timer of a window; a session has the timer of `Sessions` instead |
| `NAME/open/END` | | a *hold*: keeps a hopping window's elements until its timer is done |
| `NAME/late/END/NUMBER` | the start, and the value | the timer of a late result |
| `NAME/sweep/END/TIME/NUMBER` | the rest of a selection | a timer that deletes later elements |

Elements are deleted only when the timers of all their windows are done, so a redriven timer still
finds them. Meanwhile, other windows may get elements in the same range of time. An element's
*arrival*, which is its time plus its delay, tells them apart. The arrival is before the end of each
window that the element belongs to, and not before the end of any window that it was too late for.
"""

from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from typing import Generic, NamedTuple, TypeVar

from . import _host, _layout, keyed
from ._calendar import Period, Periods
from ._codec import Codec, Integers, codec_for, decode, split_fields
from ._convert import wrong_type
from ._owner import INTEGER_KEYS, Owner, clock_ms, current_ms, padded
from ._verdict import DONE, Done, Drop, Verdict
from ._window import REJECTIONS, Late, Sessions, Window, last_end_ms, length_ms
from .keyed import Due, TimeDomain, Timer

T = TypeVar("T")
V = TypeVar("V")

# The most hopping windows that may contain the same time. One call may have to open them all.
_OVERLAP_MAX = 2000
# A call stops deleting elements after this many bytes, which leaves most of the broker's limit on
# its changes to the module.
_STEP_BYTES_MAX = 256 << 10
# The bytes that the broker counts for a state change, besides its record key, name and value.
_OVERHEAD_BYTES = 128
# The codecs for the values of a sweep's timer, and of a window's timer.
_SWEEP = Integers(3)
_START = codec_for(int)


class _Fixed(NamedTuple):
    """The shape of hopping windows, or of tumbling windows if the slide equals the size."""

    size_ms: int
    slide_ms: int


class _SessionTimers(Sessions[tuple[int, ...]]):
    """The sessions that keep the timers of collecting windows, which declare the layout of both."""

    def _declare(self) -> None:
        self._declared_in = _host.batch


class _Selection(NamedTuple):
    """A set of stored elements, such as those of one window."""

    prefix: str
    """The start of the entry names of all elements: `NAME/values/`."""
    after: str
    """Only elements whose names sort after this one, without the prefix, are selected. A time alone
    sorts before all names with that time.
    """
    end_ms: int
    """Only elements with an earlier time are selected."""
    first_ms: int
    """The earliest selected arrival."""
    last_ms: int
    """The latest selected arrival."""

    def entries(self) -> Iterator[tuple[_host.Scanned, bytes | None]]:
        """Yields each entry in the selection's range of time with its encoded value, or with None
        if its arrival is outside of the selection.
        """
        prefix, after, end_ms, first_ms, last_ms = self
        time_digits = slice(len(prefix), len(prefix + padded(0)))
        for entry in keyed._read_between(prefix, prefix + after, prefix + padded(end_ms)):
            delay, _, data = entry.value.partition(b"|")
            arrival_ms = int(entry.name[time_digits]) + int(delay)
            yield entry, (data if first_ms <= arrival_ms <= last_ms else None)


class _Elements(Generic[T]):
    """Lazily reads the values of a window. They can only be read until `is_closed` is set, since
    they are deleted afterward.
    """

    def __init__(self, selection: _Selection, codec: Codec[T]) -> None:
        self._selection = selection
        self._codec = codec
        self.is_closed = False

    def __iter__(self) -> Iterator[T]:
        entries = self._selection.entries()
        while not self.is_closed and (found := next(entries, None)):
            entry, data = found
            if data is not None:
                yield decode(self._codec, data, entry.name)
        if self.is_closed:
            raise RuntimeError("the values of a window can only be read until emit returns")


class Collecting(Owner, Generic[T]):
    """Windows that keep all their values, for results such as a median. Declare them with
    `tumbling`, `hopping`, `sessions` or `calendar`.

    Each value is stored once, as an entry of its own. One call reads a window, within its deadline.
    If it fails, the values stay until a retry or a redrive is done; other windows are not affected.
    """

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        shape: _Fixed | Periods | Sessions[tuple[int, ...]],
        late: Late,
        domain: TimeDomain,
    ) -> None:
        super().__init__(name)
        if not isinstance(domain, TimeDomain):
            raise wrong_type("domain", "a TimeDomain", domain)
        self._type = type
        self._codec = codec_for(type)
        self._shape = shape
        self._rejection = REJECTIONS.get(Late(late))
        self._domain = domain
        # These sort after the names that `Sessions` scans.
        self._values = f"{self.name}/values/"
        self._holds = f"{self.name}/open/"
        self._late = f"{self.name}/late/"
        self._sweeps = f"{self.name}/sweep/"

    @staticmethod
    def tumbling(
        name: str,
        type: type[V] | Codec[V],
        *,
        size: timedelta,
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> "Collecting[V]":
        """Declares windows of a fixed size that do not overlap, like those of `Tumbling`."""
        return Collecting.hopping(name, type, size=size, slide=size, late=late, domain=domain)

    @staticmethod
    def hopping(
        name: str,
        type: type[V] | Codec[V],
        *,
        size: timedelta,
        slide: timedelta,
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> "Collecting[V]":
        """Declares overlapping windows, like those of `Hopping`. The size must be 1 to 2,000
        slides.
        """
        shape = _Fixed(length_ms("size", size), length_ms("slide", slide))
        if not shape.slide_ms <= shape.size_ms <= shape.slide_ms * _OVERLAP_MAX:
            raise ValueError(f"size must be 1 to {_OVERLAP_MAX} slides of {slide}, got {size}")
        return Collecting(name, type, shape, late, domain)

    @staticmethod
    def sessions(
        name: str,
        type: type[V] | Codec[V],
        *,
        gap: timedelta,
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> "Collecting[V]":
        """Declares session windows, like those of `Sessions`. Merging two sessions moves
        no values.
        """
        timers = _SessionTimers(name, Integers(2), gap=gap, reduce=_merge_arrivals, domain=domain)
        return Collecting(name, type, timers, late, domain)

    @staticmethod
    def calendar(
        name: str,
        type: type[V] | Codec[V],
        *,
        period: Period,
        zone: str,
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> "Collecting[V]":
        """Declares windows that follow the calendar of a time zone, like those of `Calendar`."""
        return Collecting(name, type, Periods(period, zone), late, domain)

    def add(self, value: T) -> Verdict:
        """Adds a value to the open windows of the current record. Returns `Done()`, or the verdict
        of the `Late` policy if all have closed. With `Late.EMIT`, each closed window gets a
        separate result with only this value.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        time_ms = current_ms(self._domain)
        data = self._codec.encode(value)

        shape = self._shape
        if isinstance(shape, _Fixed):
            arrival_ms = self._open(time_ms, last_end_ms(time_ms, *shape), *shape, data)
        elif isinstance(shape, Periods):
            start_ms, end_ms = shape.bounds_ms(time_ms)
            arrival_ms = self._open(time_ms, end_ms, end_ms - start_ms, end_ms - start_ms, data)
        else:
            arrival_ms = max(time_ms, clock_ms(self._domain))
            if not isinstance(shape.add((arrival_ms, arrival_ms)), Done):
                self._add_late(time_ms, time_ms + shape._gap_ms, data)
                arrival_ms = None

        if arrival_ms is None:
            return self._rejection or DONE
        keyed.set(_free_name(self._values, time_ms), b"%d|%b" % (arrival_ms - time_ms, data))
        return DONE

    def close(self, timer: Timer, emit: Callable[[Window[Iterable[T]]], Verdict]) -> Verdict:
        """Calls `emit` with the window that a timer closes, and returns its verdict, which the
        handler must return. The values are ordered by time and then arrival, and read page by page.

        If that verdict is `Done`, the values are deleted. For a large window, the deletion
        continues in further timers. For those, this method returns `Done()` without calling `emit`.

        Raises `ValueError` if these windows did not set the timer, or if `emit` returns a `Drop`,
        which would keep the values forever.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        name = timer.name
        end_ms = timer.at_ms + 1
        shape = self._shape
        if name.startswith(self._sweeps):
            after = name.removeprefix(self._sweeps).partition("/")[2]
            self._delete(_Selection(self._values, after, *decode(_SWEEP, timer.value, name)), timer)
            return DONE
        if name.startswith(self._late):
            start, data = split_fields(name, timer.value, 2)
            return emit(Window(int(start), end_ms, [decode(self._codec, data, name)], True))

        if isinstance(shape, Sessions):
            session = shape.close(timer)
            start_ms = session.start_ms
            arrivals = session.value
        else:
            self._key(self._prefix, INTEGER_KEYS, name)  # Raises for another owner's timer.
            start_ms = decode(_START, timer.value, name)
            arrivals = (0, timer.at_ms)
        selection = _Selection(self._values, padded(start_ms), end_ms, *arrivals)

        elements = _Elements(selection, self._codec)
        verdict = emit(Window(start_ms, end_ms, elements))
        elements.is_closed = True

        if not isinstance(verdict, Verdict):
            raise wrong_type("the result of emit", "a Verdict", verdict)
        if isinstance(verdict, Drop):
            raise ValueError("a drop would keep the window's values; return Done() instead")
        if isinstance(verdict, Done):
            if isinstance(shape, _Fixed) and shape.slide_ms < shape.size_ms:
                selection = self._release(end_ms, *shape)
            self._delete(selection, timer)
        return verdict

    def _describe(self) -> Iterator[str]:
        shape = self._shape
        if isinstance(shape, _Fixed):
            yield "kind: collecting windows"
            yield _layout.length("size", shape.size_ms)
            yield _layout.length("slide", shape.slide_ms)
        elif isinstance(shape, Periods):
            yield "kind: collecting calendar windows"
            yield from shape.layout
        else:
            yield "kind: collecting sessions"
            yield _layout.length("gap", shape._gap_ms)
        yield _layout.clock(self._domain)
        yield from _layout.of_value("value", self._type)

    def _open(
        self, time_ms: int, last_ms: int, size_ms: int, slide_ms: int, data: bytes
    ) -> int | None:
        """Sets the timers of the current record's windows, the last of which ends at `last_ms`.
        Adds a late result for each closed one, if the policy is to emit them.

        Returns the arrival of the record's element, or None if all its windows have closed.
        """
        arrival_ms = time_ms
        now_ms = clock_ms(self._domain)
        first_ms = last_ms - (last_ms - time_ms - 1) // slide_ms * slide_ms
        while first_ms <= now_ms and keyed.get(self._prefix + padded(first_ms)) is None:
            self._add_late(max(first_ms - size_ms, 0), first_ms, data)
            if first_ms == last_ms:
                return None
            arrival_ms = first_ms
            first_ms += slide_ms

        # An earlier element that is in both the first open window and the last has opened them all.
        if first_ms < last_ms:
            after = self._values + padded(last_ms - size_ms)
            found = _host.current.keyed_scan(self._values, after, 1)
            if found and found[0].name < self._values + padded(first_ms):
                return arrival_ms

        for end_ms in range(first_ms, last_ms + 1, slide_ms):
            if _host.current.keyed_get(name := self._prefix + padded(end_ms)) is None:
                due = Due.timer(self._domain, end_ms - 1)
                keyed.set(name, _START.encode(max(end_ms - size_ms, 0)), due)
                if slide_ms < size_ms:
                    keyed.set(self._holds + padded(end_ms), b"")
        return arrival_ms

    def _add_late(self, start_ms: int, end_ms: int, data: bytes) -> None:
        """Sets a timer that emits one value as a late result, if the policy is `Late.EMIT`."""
        if not self._rejection:
            due = Due.timer(self._domain, end_ms - 1)
            keyed.set(_free_name(self._late, end_ms), b"%d|%b" % (start_ms, data), due)

    def _release(self, end_ms: int, size_ms: int, slide_ms: int) -> _Selection:
        """Deletes the hold of the hopping window that ends at `end_ms`. Returns the elements of
        that window that no other window needs.
        """
        keyed.delete(self._holds + padded(end_ms))
        now_ms = max(clock_ms(self._domain), end_ms)
        # The ends of the nearest windows that are held, or that can still be opened.
        previous_ms = max(end_ms - size_ms, 0)
        next_ms = now_ms - (now_ms - end_ms) % slide_ms + slide_ms
        for hold in keyed._read_entries(self._holds, self._holds + padded(previous_ms)):
            if (held_ms := self._key(self._holds, INTEGER_KEYS, hold.name)) > end_ms:
                next_ms = min(next_ms, held_ms)
                break
            previous_ms = held_ms
        to_ms = min(max(next_ms - size_ms, 0), end_ms)
        return _Selection(self._values, padded(previous_ms), to_ms, 0, end_ms + size_ms)

    def _delete(self, selection: _Selection, timer: Timer) -> None:
        """Deletes as many of the selected elements as one call may, and sets a timer for
        the rest.
        """
        size = 0
        after = ""
        for entry, data in selection.entries():
            if size >= _STEP_BYTES_MAX:
                name = f"{self._sweeps}{padded(timer.at_ms + 1)}/{after.removeprefix(self._values)}"
                rest = (selection.end_ms, selection.first_ms, selection.last_ms)
                keyed.set(name, _SWEEP.encode(rest), Due.timer(timer.domain, timer.at_ms))
                return
            after = entry.name
            if data is not None:
                _host.current.keyed_delete(after)
            size += len(timer.key) + len(after) + len(entry.value) + _OVERHEAD_BYTES


def _merge_arrivals(a: tuple[int, ...], b: tuple[int, ...]) -> tuple[int, ...]:
    """Combines two sessions' ranges of arrivals, each of which is the earliest and the latest."""
    return min(a[0], b[0]), max(a[1], b[1])


def _free_name(section: str, time_ms: int) -> str:
    """Returns the entry name in `section` with the first unused number for a time.

    The used numbers start at 1 and have no gaps, so a binary search finds it. A search, unlike a
    counter, needs no write, and makes names independent of the order of records with other times.
    """
    prefix = f"{section}{padded(time_ms)}/"
    get = _host.current.keyed_get

    used = 0
    free = 1
    while get(prefix + padded(free)) is not None:
        used = free
        free *= 2
    while free - used > 1:
        middle = (used + free) // 2
        if get(prefix + padded(middle)) is None:
            free = middle
        else:
            used = middle
    return prefix + padded(free)
