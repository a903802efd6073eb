"""The test host's imitation of a stream module's lane: its state entries, tables and clocks, with
the broker's limits.

An entry may be *due* at a time, when it expires or fires as a timer. A timer that sets another one
in the past could loop forever. So each timer has a *depth*: the number of timers in a row before it
that have done so.
"""

from bisect import bisect_left, bisect_right, insort
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple, NoReturn

from ..keyed import SCAN_ENTRIES_MAX, Due, Entry, TimeDomain, Timer

KEY_BYTES_MAX = 4 << 10
NAME_BYTES_MAX = 1 << 10
_VALUE_BYTES_MAX = 1 << 20
# The limit on the total size of the state changes of one handler call.
_CALL_BYTES_MAX = 2 << 20
# The bytes that a state change counts toward that limit besides its key, name and value.
_OVERHEAD_BYTES = 128
# A page of a scan ends once it has reached this size.
_PAGE_BYTES = 1 << 20
# The most timers in a row that may each set the next to a time that has passed.
_DEPTH_MAX = 65_536
# Timers that are catching up with the clock do not count toward that limit if, at their current
# interval, they would reach it within this many steps.
_CATCH_UP_MAX = 1 << 24

_EntryId = tuple[bytes, str]
"""The identity of a state entry: its record key and its name."""


@dataclass(frozen=True)
class Failure:
    """The cause of a failed attempt at a record or timer."""

    reason: str
    """The broker's name for the cause: `error`, `invalid-record`, `missing-key`, and others."""
    detail: str
    """A description of the cause. For an exception, this is the text of its dead letter."""
    exception: BaseException | None = field(default=None, compare=False, repr=False)
    """The exception that the module raised, if the reason is `error`."""


class Abort(BaseException):
    """Aborts the handler, as the broker does. The attempt fails even if the module catches this."""


class _Stored(NamedTuple):
    value: bytes
    due: Due | None
    depth: int


@dataclass
class Attempt:
    """The effects and limits of the attempt in progress. Each of its runs starts with a new one."""

    key: bytes | None
    event_time_ms: int
    timer: Timer | None = None
    depth: int = 0
    failure: Failure | None = None
    undo: list[tuple[_EntryId, _Stored | None]] = field(default_factory=list)
    """The previous contents of each entry that the run has changed, in the order of the changes."""
    _changes: dict[str, int] = field(default_factory=dict)
    _changed_bytes: int = 0

    def fail(self, reason: str, detail: str) -> NoReturn:
        self.failure = self.failure or Failure(reason, detail)
        raise Abort(f"{reason}: {detail}")

    def check_size(self, what: str, size: int, size_max: int) -> None:
        if size > size_max:
            self.fail("state-limit", f"{what} must have at most {size_max} bytes, got {size}")

    def count_change(self, id: str, key_bytes: int, value: bytes) -> None:
        """Counts a state change toward the limits of a call, and fails the attempt if it exceeds
        one. A later change with the same `id` replaces the earlier one in that count.
        """
        self.check_size("a value", len(value), _VALUE_BYTES_MAX)
        size = key_bytes + len(value) + _OVERHEAD_BYTES
        self._changed_bytes += size - self._changes.get(id, 0)
        self._changes[id] = size
        self.check_size("the changes of one call", self._changed_bytes, _CALL_BYTES_MAX)


class Lane:
    """The state entries, tables and clocks of a stream module's only lane."""

    def __init__(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.watermark_ms: int | None = None
        """The watermark, or None if the deployment has no event time."""
        self.tables: dict[str, dict[bytes, bytes]] = {}
        self._entries: dict[_EntryId, _Stored] = {}
        self._ids: list[_EntryId] = []
        self._by_due: dict[TimeDomain, list[tuple[int, _EntryId]]] = {
            domain: [] for domain in TimeDomain
        }

    def clock_ms(self, domain: TimeDomain) -> int:
        if domain is TimeDomain.EVENT and self.watermark_ms is not None:
            return self.watermark_ms
        return self.now_ms

    def first_due_ms(self, domain: TimeDomain) -> int | None:
        return self._by_due[domain][0][0] if self._by_due[domain] else None

    def take_timer(self) -> tuple[Timer, int] | None:
        """Removes due entries until one of them is a timer, and returns that timer with its depth.
        Returns None once no entry is due.
        """
        for domain, due in self._by_due.items():
            while due and due[0][0] < self.clock_ms(domain):
                at_ms, id = due[0]
                stored = self._replace(id, None)
                if stored and stored.due and stored.due.is_timer:
                    return Timer(*id, stored.value, domain, at_ms), stored.depth
        return None

    def entries_of(self, key: bytes) -> dict[str, bytes]:
        return {id[1]: self._entries[id].value for id in self._ids if id[0] == key}

    def get(self, attempt: Attempt, name: str) -> bytes | None:
        stored = self._entries.get(_id(attempt, name))
        return stored.value if stored else None

    def change(self, attempt: Attempt, name: str, value: bytes | None, due: Due | None) -> None:
        depth = self._depth(attempt, name, due) if due and due.is_timer else 0
        id = _id(attempt, name)
        attempt.count_change(f"entry {name}", len(id[0]) + len(name.encode()), value or b"")
        new = None if value is None else _Stored(value, due, depth)
        attempt.undo.append((id, self._replace(id, new)))

    def scan(self, attempt: Attempt, prefix: str, after: str | None, limit: int) -> list[Entry]:
        first = _id(attempt, prefix)
        start = bisect_left(self._ids, first)
        if after is not None:
            start = max(start, bisect_right(self._ids, _id(attempt, after)))
        page = []
        size = 0
        for key, name in islice(self._ids, start, start + min(limit, SCAN_ENTRIES_MAX)):
            if key != first[0] or not name.startswith(prefix) or size >= _PAGE_BYTES:
                break
            value = self._entries[key, name].value
            size += len(key) + len(name.encode()) + len(value)
            page.append(Entry(name, value))
        return page

    def undo(self, attempt: Attempt) -> None:
        for id, old in reversed(attempt.undo):
            self._replace(id, old)

    def _replace(self, id: _EntryId, new: _Stored | None) -> _Stored | None:
        old = self._entries.pop(id, None)
        if old:
            del self._ids[bisect_left(self._ids, id)]
            if old.due:
                by_due = self._by_due[old.due.domain]
                del by_due[bisect_left(by_due, (old.due.at_ms, id))]
        if new:
            self._entries[id] = new
            insort(self._ids, id)
            if new.due:
                insort(self._by_due[new.due.domain], (new.due.at_ms, id))
        return old

    def _depth(self, attempt: Attempt, name: str, due: Due) -> int:
        """Returns the depth of a timer that the current call sets. Fails the attempt if the timer
        would continue an endless loop.
        """
        timer = attempt.timer
        if timer is None:
            return 0
        is_same_clock = timer.domain is due.domain
        if timer.name == name and is_same_clock and due.at_ms <= timer.at_ms:
            attempt.fail(
                "invalid-output",
                "a timer that sets itself again must choose a later time than "
                f"{timer.at_ms}, got {due.at_ms}",
            )
        step_ms = max(due.at_ms - timer.at_ms, 0) if is_same_clock else 0
        if self.clock_ms(due.domain) - due.at_ms <= step_ms * _CATCH_UP_MAX:
            return 0
        if attempt.depth >= _DEPTH_MAX:
            attempt.fail(
                "invalid-output",
                f"{_DEPTH_MAX} timers in a row have set the next one to a time that had passed",
            )
        return attempt.depth + 1


def _id(attempt: Attempt, name: str) -> _EntryId:
    if attempt.key is None:
        attempt.fail("missing-key", "the module keeps state per key, but the record has no key")
    attempt.check_size("a key", len(attempt.key), KEY_BYTES_MAX)
    attempt.check_size("a name", len(name.encode()), NAME_BYTES_MAX)
    return attempt.key, name
