"""Interval joins, which pair the *left* and *right* records of a key that are close in event time.
The state entries are the same as in the Rust SDK.

Each record is stored as the entry `NAME/SIDE/TIME/TOPIC/PARTITION/OFFSET`, and *scans* the entries
of the other side for its partners. If one call cannot finish the scan, the timer
`NAME/resume/SIDE/...` continues it in further *steps*. Meanwhile, the stored record has a *cursor*:
the last name that its scan has passed. Of two records, the one whose scan passes the other second
emits their pair. So each pair is emitted once, even if records arrive during a scan.

A late record without an output is *unpaired*. It sets the timer `NAME/unpaired/SIDE/...`, which
reports it as a dead letter, and has that name as its cursor, which sorts after the names of all
records. A later pair cancels the timer.

In a left join, a left record without an output sets the timer `NAME/unmatched/TIME/...` instead,
late or not. That timer has its own copy of the value, for a redrive. Any pair of the record cancels
it.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Generic, TypeVar

from . import _host, _layout, keyed
from ._codec import Codec, codec_for, decode, join_fields, split_fields
from ._convert import U64_MAX, duration_ms, to_datetime, wrong_type
from ._message import Message, Output, size_of
from ._owner import INTEGER_KEYS, Owner, key_format, padded
from ._verdict import DONE, Done, Verdict
from ._window import REJECTIONS, Late
from .keyed import _EVENT, Due, Timer

L = TypeVar("L")
R = TypeVar("R")

# The most stored records of the other side that one step of a scan reads.
_STEP_RECORDS_MAX = 1000
# A step ends once it has read and produced this many bytes, to stay well within a call's limits.
_STEP_BYTES_MAX = 1 << 20
# The empty cursor with which a stored record begins once its scan has finished.
_FINISHED = join_fields(b"", b"")
_IDS = key_format(tuple[int, str])


@dataclass(init=False, frozen=True)
class Pair(Generic[L, R]):
    """Two records with the same key that a join has matched."""

    key: bytes
    left: L
    right: R
    left_time_ms: int
    right_time_ms: int
    is_late: bool
    """Whether the record that caused the pair was late; see `Late.EMIT`."""

    def __init__(
        self, key: bytes, left: L, right: R, left_time_ms: int, right_time_ms: int, is_late: bool
    ) -> None:
        # The generated method would call `object.__setattr__` for each field, which is slow.
        fields = self.__dict__
        fields["key"] = key
        fields["left"] = left
        fields["right"] = right
        fields["left_time_ms"] = left_time_ms
        fields["right_time_ms"] = right_time_ms
        fields["is_late"] = is_late

    @property
    def left_time(self) -> datetime:
        """The event time of the left record."""
        return to_datetime(self.left_time_ms)

    @property
    def right_time(self) -> datetime:
        """The event time of the right record."""
        return to_datetime(self.right_time_ms)


@dataclass(frozen=True)
class Unmatched(Generic[L]):
    """A left record that has no pair with an output, as a left join passes it to `unmatched`."""

    key: bytes
    left: L
    left_time_ms: int
    is_late: bool
    """Whether the record was late, so that a partner may have expired; see `Late.EMIT`."""

    @property
    def left_time(self) -> datetime:
        """The event time of the left record."""
        return to_datetime(self.left_time_ms)


@dataclass(frozen=True)
class _Side:
    """The settings of a join's left or right side."""

    section: str
    """`left/` or `right/`, as it appears in entry names."""
    prefix: str
    """The start of the entry names of this side's records."""
    codec: Codec[Any]
    reach_ms: int
    """How much later than a record of this side its partners may be. `U64_MAX` is no bound."""


@dataclass(slots=True)
class _Scan:
    """A record's scan of the other side, at the start of one step."""

    own: _Side
    other: _Side
    key: bytes
    time_ms: int
    id: str
    """The record's event time and position, with which its entry names end."""
    data: bytes
    """The record's encoded value."""
    is_late: bool
    is_unpaired: bool
    """Whether the record is late, and the earlier steps of its scan had no output."""


class IntervalJoin(Owner, Generic[L, R]):
    """A join by key: pairs each left record with the right records from `before` earlier to
    `after` later in event time, inclusive. A bound of None keeps that side's partners forever.

    `emit` returns the output for a pair, or None to skip it. One call pairs at most 1,000 records
    or about 1 MiB. The rest follows in timers, so pass the join's timers to `resume`.

    `unmatched` makes it a left join, which needs a bound for `after`. It is called once for each
    left record that has no pair with an output, when the watermark has passed that bound.

    With `Late.EMIT`, a late record is paired with the records that are still stored, and with later
    ones. If that gives no output, it is reported as the dead letter `late`: at once, or by a timer
    when no further partner can arrive. A left join emits such a left record as unmatched instead.
    """

    def __init__(
        self,
        name: str,
        left: type[L] | Codec[L],
        right: type[R] | Codec[R],
        *,
        before: timedelta | None,
        after: timedelta | None,
        emit: Callable[[Pair[L, R]], Output | None],
        unmatched: Callable[[Unmatched[L]], Output | None] | None = None,
        late: Late = Late.DEAD_LETTER,
    ) -> None:
        super().__init__(name)
        if unmatched and after is None:
            raise ValueError("a left join needs a bound for after, got None")
        before_ms = U64_MAX if before is None else duration_ms("before", before)
        after_ms = U64_MAX if after is None else duration_ms("after", after)
        self._left = _Side("left/", f"{self.name}/left/", codec_for(left), after_ms)
        self._right = _Side("right/", f"{self.name}/right/", codec_for(right), before_ms)
        self._left_type = left
        self._right_type = right
        self._resume_prefix = f"{self.name}/resume/"
        self._unpaired_prefix = f"{self.name}/unpaired/"
        self._unmatched_prefix = f"{self.name}/unmatched/"
        self._emit = emit
        self._unmatched = unmatched
        self._rejection = REJECTIONS.get(Late(late))

    def left(self, message: Message, value: L) -> Verdict:
        """Stores a value for the current record on the left side. Returns `Done` with the outputs
        of its pairs, or the verdict of the `Late` policy. Call it at most once for each record.
        """
        return self._begin(self._left, self._right, message, value)

    def right(self, message: Message, value: R) -> Verdict:
        """Stores a value for the current record on the right side. Returns `Done` with the outputs
        of its pairs, or the verdict of the `Late` policy. Call it at most once for each record.
        """
        return self._begin(self._right, self._left, message, value)

    def resume(self, timer: Timer) -> Verdict:
        """Handles one of this join's timers. Returns `Done` with the outputs of a record's further
        pairs or of an unmatched record, or the dead letter `late` for a late record that got no
        output. Raises `ValueError` if this join did not set the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        if timer.name.startswith(self._unpaired_prefix):
            return REJECTIONS[Late.DEAD_LETTER]
        if timer.name.startswith(self._unmatched_prefix):
            time_ms, _ = self._key(self._unmatched_prefix, _IDS, timer.name)
            lateness, data = split_fields(timer.name, timer.value, 2)
            left = decode(self._left.codec, data, timer.name)
            record = Unmatched(timer.key, left, time_ms, lateness == b"true")
            output = self._unmatched(record) if self._unmatched else None
            return DONE if output is None else Done(output)

        is_left = timer.name.startswith(self._resume_prefix + self._left.section)
        own, other = (self._left, self._right) if is_left else (self._right, self._left)
        id = self._key(self._resume_prefix + own.section, _IDS, timer.name)
        lateness, cursor, data = split_fields(timer.name, timer.value, 3)
        is_late = lateness != b"false"
        is_unpaired = lateness == b"unpaired"
        scan = _Scan(own, other, timer.key, id[0], _IDS.format(id), data, is_late, is_unpaired)
        return self._step(scan, cursor.decode(), timer)

    def _describe(self) -> Iterator[str]:
        yield "kind: interval join"
        yield _layout.length("bound before", self._right.reach_ms)
        yield _layout.length("bound after", self._left.reach_ms)
        yield from _layout.of_value("left", self._left_type)
        yield from _layout.of_value("right", self._right_type)

    def _begin(self, own: _Side, other: _Side, message: Message, value: object) -> Verdict:
        """Runs the first step of the scan of the current record, which is on the `own` side."""
        if self._declared_in is not _host.batch:
            self._declare()
        time_ms = _host.current.event_time_ms()
        if message.offset is None:
            raise ValueError("the record has no offset")
        is_late = other.reach_ms != U64_MAX and time_ms < _host.current.watermark_ms()
        if is_late and self._rejection:
            return self._rejection

        id = f"{padded(time_ms)}/{message.topic}/{message.partition}/{message.offset}"
        data = own.codec.encode(value)
        # Without a key, the broker fails the attempt at the first access to an entry.
        scan = _Scan(own, other, message.key or b"", time_ms, id, data, is_late, is_late)
        # A time alone sorts before all names with that time.
        cursor = other.prefix + padded(max(time_ms - other.reach_ms, 0))
        if self._unmatched is None or own is self._right:
            return self._step(scan, cursor, None)

        # A left join reports a left record without an output as unmatched, even if it is late.
        scan.is_unpaired = False
        if (verdict := self._step(scan, cursor, None)) == DONE:
            copy = join_fields(b"true" if is_late else b"false", data)
            due = Due.timer(_EVENT, min(time_ms + own.reach_ms, U64_MAX))
            keyed.set(self._unmatched_prefix + id, copy, due)
        return verdict

    def _step(self, scan: _Scan, cursor: str, timer: Timer | None) -> Verdict:
        """Runs one step of a scan, from the entry name `cursor` on: pairs the record with as many
        of the other side as one call may. Stores the record, and sets a timer if the scan is
        unfinished. `timer` is None in the first step.
        """
        own = scan.own
        other = scan.other
        name = own.prefix + scan.id
        last_ms = scan.time_ms + own.reach_ms
        expiry = Due(_EVENT, last_ms, False) if last_ms < U64_MAX else None

        outputs: list[Output] = []
        size = 0
        for count, entry in enumerate(keyed._read_entries(other.prefix, cursor)):
            time, slash, _ = entry.name.removeprefix(other.prefix).partition("/")
            if not slash or (other_ms := INTEGER_KEYS.parse(time)) is None:
                raise self._foreign(entry.name)
            if other_ms > last_ms:
                break

            # The step is full, so a timer continues the scan.
            if count == _STEP_RECORDS_MAX or size >= _STEP_BYTES_MAX:
                stored = join_fields(cursor.encode(), scan.data)
                keyed.set(name, stored, expiry)
                lateness = b"true" if scan.is_late else b"false"
                if scan.is_unpaired and not outputs:
                    lateness = b"unpaired"
                resume = self._resume_prefix + own.section + scan.id
                keyed.set(resume, join_fields(lateness, stored), keyed._next_step(timer))
                return Done(*outputs)

            # If the partner's own scan has yet to pass this record, that scan will emit the pair.
            partner_cursor, data = split_fields(entry.name, entry.value, 2)
            if not partner_cursor or partner_cursor.decode() >= name:
                # Each pair gets its own copy, since `emit` may change it.
                value = decode(own.codec, scan.data, name)
                partner = decode(other.codec, data, entry.name)
                if (output := self._pair(scan, value, partner, other_ms)) is not None:
                    size += size_of(output)
                    outputs.append(output)
                    if partner_cursor and partner_cursor.decode().startswith(self._unpaired_prefix):
                        keyed.delete(partner_cursor.decode())
                    if self._unmatched:
                        left = name if own is self._left else entry.name
                        size += self._cancel_unmatched(scan.key, left)
            size += len(entry.value)
            cursor = entry.name

        if scan.is_unpaired and not outputs:
            # A dead letter discards the call's changes, also those of `emit`.
            if size == 0 and last_ms < keyed.watermark_ms():
                return REJECTIONS[Late.DEAD_LETTER]
            cursor = self._unpaired_prefix + own.section + scan.id
            keyed.set(cursor, b"", Due.timer(_EVENT, last_ms if expiry else scan.time_ms))
            keyed.set(name, join_fields(cursor.encode(), scan.data), expiry)
        else:
            _host.current.keyed_set(name, _FINISHED + scan.data, expiry)
        return Done(*outputs) if outputs else DONE

    def _pair(self, scan: _Scan, value: Any, partner: Any, other_ms: int) -> Output | None:
        if scan.own is self._left:
            pair = Pair(scan.key, value, partner, scan.time_ms, other_ms, scan.is_late)
        else:
            pair = Pair(scan.key, partner, value, other_ms, scan.time_ms, scan.is_late)
        output = self._emit(pair)
        if output is not None and not isinstance(output, Output):
            raise wrong_type("the result of emit", "an Output or None", output)
        return output

    def _cancel_unmatched(self, key: bytes, left: str) -> int:
        """Cancels the timer that would emit the left record with the entry name `left` as
        unmatched. Returns the bytes that this adds to the call's changes, or 0 if there is no such
        timer.
        """
        name = self._unmatched_prefix + left.removeprefix(self._left.prefix)
        if keyed.get(name) is None:
            return 0
        keyed.delete(name)
        return len(key) + len(name)
