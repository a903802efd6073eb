"""As-of joins, which pair each *left* record with the *right* record of the same key that was
current at its event time. The state entries are the same as in the Rust SDK.

A left record waits until the watermark has passed it, as the timer
`NAME/left/TIME/TOPIC/PARTITION/OFFSET`.

A right record is stored as a *version*, which is current from its own event time until that of the
next version. Its entry is named after that end: `NAME/right/END`, or `NAME/right/last` for the
latest. So the first name that sorts after a time is the version of that time. A version expires at
its end, after the timers before that time have fired.
"""

from collections.abc import Callable, Iterator
from typing import Generic, NamedTuple, TypeVar

from . import _host, _layout, keyed, log
from ._codec import Codec, codec_for, decode, split_fields
from ._join import Pair, Unmatched
from ._message import Message, Output
from ._owner import INTEGER_KEYS, Owner, padded
from ._verdict import DONE, Done, Verdict
from ._window import REJECTIONS, Late
from .keyed import _EVENT, Due, Timer

L = TypeVar("L")
R = TypeVar("R")


class _Version(NamedTuple):
    """A stored right record, with the range of event time in which it is current."""

    start_ms: int
    end_ms: int | None
    """The event time of the next version, or None for the latest version."""
    offset: int
    is_first: bool
    """Whether the key never had an earlier version. Otherwise, a missing one has expired."""
    data: bytes


class AsOfJoin(Owner, Generic[L, R]):
    """Pairs each left record with the latest right one of its key that is not later in event time.

    A left record waits in a timer until the watermark has passed it, so pass the join's timers to
    `resume`. A right record is stored until the watermark has reached the next; the latest stays.

    `emit` returns the output for a pair, or None to skip it. `unmatched` makes it a left join, and
    is called for each left record that has no pair with an output.

    A left record is late if it is behind the watermark, and a right one if the watermark has
    reached a later one. With `Late.EMIT`, a left record is paired if its partner is still stored. A
    late record without an output is the dead letter `late`.
    """

    def __init__(
        self,
        name: str,
        left: type[L] | Codec[L],
        right: type[R] | Codec[R],
        *,
        emit: Callable[[Pair[L, R]], Output | None],
        unmatched: Callable[[Unmatched[L]], Output | None] | None = None,
        late: Late = Late.DEAD_LETTER,
    ) -> None:
        super().__init__(name)
        self._left_type = left
        self._right_type = right
        self._left_codec = codec_for(left)
        self._right_codec = codec_for(right)
        self._timers = f"{self.name}/left/"
        self._versions = f"{self.name}/right/"
        self._emit = emit
        self._unmatched = unmatched
        self._late = Late(late)
        self._rejection = REJECTIONS.get(self._late, REJECTIONS[Late.DEAD_LETTER])

    def left(self, message: Message, value: L) -> Verdict:
        """Stores a value for the current record on the left side. Returns `Done()`, or the verdict
        of the `Late` policy. Call it at most once for each record.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        time_ms = keyed.event_time_ms()
        if time_ms < keyed.watermark_ms():
            if self._late is not Late.EMIT:
                return self._rejection
            return self._pair(message.key or b"", value, time_ms, is_late=True)

        id = f"{padded(time_ms)}/{message.topic}/{message.partition}/{padded(_offset(message))}"
        keyed.set(self._timers + id, self._left_codec.encode(value), Due(_EVENT, time_ms, True))
        return DONE

    def right(self, message: Message, value: R) -> Verdict:
        """Stores a value for the current record on the right side. Returns `Done()`, or the verdict
        of the `Late` policy. Call it at most once for each record.

        Among right records with equal event times, the one with the highest offset applies. Storing
        a record that is behind the watermark logs a warning.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        start_ms = keyed.event_time_ms()
        new = _Version(start_ms, None, _offset(message), True, self._right_codec.encode(value))

        old = self._find(start_ms)
        if old is None:
            self._store(new)
        elif old.start_ms < start_ms:
            # The new version splits the one that was current at its time.
            self._store(new._replace(end_ms=old.end_ms, is_first=False))
            self._store(old._replace(end_ms=start_ms))
        elif old.start_ms == start_ms:
            if old.offset <= new.offset:
                self._store(old._replace(offset=new.offset, data=new.data))
        elif old.start_ms <= keyed.watermark_ms():
            # The new version precedes all stored ones, and the watermark has reached its end.
            return self._rejection
        else:
            self._store(new._replace(end_ms=old.start_ms))
            self._store(old._replace(is_first=False))

        if start_ms < (watermark_ms := keyed.watermark_ms()):
            log.warn(
                f"join {self.name} has a late right record: the left records of its key "
                f"from {start_ms} to {watermark_ms} ms were paired without it"
            )
        return DONE

    def resume(self, timer: Timer) -> Verdict:
        """Pairs the left record that has waited in a timer, and returns `Done` with its output. A
        timer that is redriven after its partner has expired is late. Raises `ValueError` if this
        join did not set the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        if not timer.name.startswith(self._timers):
            raise self._foreign(timer.name)
        left = decode(self._left_codec, timer.value, timer.name)
        return self._pair(timer.key, left, timer.at_ms, is_late=False)

    def _describe(self) -> Iterator[str]:
        yield "kind: as-of join"
        yield from _layout.of_value("left", self._left_type)
        yield from _layout.of_value("right", self._right_type)

    def _pair(self, key: bytes, left: L, time_ms: int, *, is_late: bool) -> Verdict:
        """Pairs a left record with the version of its event time, and returns the verdict."""
        output = None
        version = self._find(time_ms)
        if version and version.start_ms <= time_ms:
            right = decode(self._right_codec, version.data, self._name(version))
            output = self._emit(Pair(key, left, right, time_ms, version.start_ms, is_late))
        elif version and not version.is_first:
            # The version of that time has expired.
            return self._rejection

        if output is None and self._unmatched:
            output = self._unmatched(Unmatched(key, left, time_ms, is_late))
        if output is None:
            return self._rejection if is_late else DONE
        return Done(output)

    def _find(self, time_ms: int) -> _Version | None:
        """Returns the earliest stored version that ends after `time_ms`, if any. That version is
        current at this time, unless it also starts later.
        """
        found = _host.current.keyed_scan(self._versions, self._versions + padded(time_ms), 1)
        if not found:
            return None
        start, offset, is_first, data = split_fields(found[0].name, found[0].value, 4)
        end_ms = INTEGER_KEYS.parse(found[0].name.removeprefix(self._versions))
        return _Version(int(start), end_ms, int(offset), is_first == b"true", data)

    def _name(self, version: _Version) -> str:
        return self._versions + ("last" if version.end_ms is None else padded(version.end_ms))

    def _store(self, version: _Version) -> None:
        start_ms, end_ms, offset, is_first, data = version
        value = b"%d|%d|%b|%b" % (start_ms, offset, b"true" if is_first else b"false", data)
        expiry = None if end_ms is None else Due(_EVENT, end_ms - 1, False)
        keyed.set(self._name(version), value, expiry)


def _offset(message: Message) -> int:
    if message.offset is None:
        raise ValueError("the record has no offset")
    return message.offset
