"""A list for each record key, in the state of a stream module. The entries are the same as in the
Rust SDK.

Each element is the entry `NAME/NUMBER`, numbered from 1. The entry `NAME` is the list's *head*,
which has the range of the numbers in use. *Removing* elements only moves the start of that range.
Their entries are *deleted* afterward, as many as one call may, and the rest by the timer
`NAME/sweep`.
"""

from collections.abc import Iterator
from typing import NamedTuple, TypeVar

from . import _host, _layout, keyed
from ._codec import Integers, decode
from ._convert import U64_MAX, to_unsigned
from ._owner import INTEGER_KEYS, clock_ms, current_ms, padded
from ._typed import _State
from ._verdict import DONE, Verdict
from .keyed import Due, Timer

T = TypeVar("T")

# The most entries that one call deletes. With the longest record key, that is about half of the
# broker's limit on the changes of a call.
_STEP_ENTRIES_MAX = 256
# A call stops deleting once it has read this many bytes of values.
_STEP_BYTES_MAX = 4 << 20
_HEAD = Integers(4)


class _Head(NamedTuple):
    """The numbers of a list's last elements that were deleted, removed and added, or 0 for none."""

    deleted: int = 0
    removed: int = 0
    last: int = 0
    expiry_ms: int = 0
    """The time at which the last element and the head expire, or 0 if they never do."""


class ListState(_State[T]):
    """A list for each record key: `ListState("cart", str)`. It supports `len` and iteration.

    Each element is an entry, so the cost of adding one does not depend on the list's length. With
    `ttl`, each expires as in `ValueState`, but not before those that precede it.

    Removed elements leave the list at once, but one call deletes at most 256 entries or 4 MiB. The
    rest follows in timers, so pass the list's timers to `resume`.
    """

    def push(self, value: T) -> None:
        """Adds an element at the end."""
        deleted, removed, last, expiry_ms = self._head()
        if self._ttl_ms is None:
            expiry_ms = 0
        elif expiry_ms or not last:  # A list that has a permanent element stays permanent.
            from_ms = max(current_ms(self._domain), clock_ms(self._domain))
            expiry_ms = max(min(from_ms + self._ttl_ms, U64_MAX), expiry_ms, 1)
        head = _Head(deleted, removed, last + 1, expiry_ms)
        keyed.set(self._prefix + padded(head.last), self._codec.encode(value), self._expiry(head))
        self._set_head(head)

    def keep_last(self, count: int) -> None:
        """Removes all but the newest `count` elements."""
        head = self._head()
        if (removed := head.last - to_unsigned("count", count)) > head.removed:
            self._delete_removed(head._replace(removed=removed), None)

    def clear(self) -> None:
        """Removes all elements."""
        self.keep_last(0)

    def resume(self, timer: Timer) -> Verdict:
        """Continues to delete the entries of removed elements, and returns `Done()`. Raises
        `ValueError` if this list did not set the timer.
        """
        if timer.name != f"{self.name}/sweep":
            raise self._foreign(timer.name)
        self._delete_removed(self._head(), timer)
        return DONE

    def __len__(self) -> int:
        head = self._head()
        first = next(self._entries(head.removed, head.last), None)
        return 0 if first is None else head.last + 1 - self._number(first)

    def __iter__(self) -> Iterator[T]:
        head = self._head()
        for entry in self._entries(head.removed, head.last):
            yield decode(self._codec, entry.value, entry.name)

    def _delete_removed(self, head: _Head, timer: Timer | None) -> None:
        """Deletes as many entries of removed elements as one call may, sets a timer for the rest,
        and stores the head. `timer` is the current such timer, if this call is one.
        """
        size = 0
        for count, entry in enumerate(self._entries(head.deleted, head.removed)):
            if count == _STEP_ENTRIES_MAX or size >= _STEP_BYTES_MAX:
                keyed.set(f"{self.name}/sweep", b"", keyed._next_step(timer))
                self._set_head(head._replace(deleted=self._number(entry) - 1))
                return
            size += len(entry.value)
            keyed.delete(entry.name)

        if head.removed == head.last:
            keyed.delete(self.name)
        else:
            self._set_head(head._replace(deleted=head.removed))

    def _entries(self, after: int, last: int) -> Iterator[_host.Scanned]:
        """Iterates over the entries of the elements numbered from `after + 1` to `last`."""
        prefix = self._prefix
        return keyed._read_between(prefix, prefix + padded(after), prefix + padded(last + 1))

    def _number(self, entry: _host.Scanned) -> int:
        return int(self._key(self._prefix, INTEGER_KEYS, entry.name))

    def _expiry(self, head: _Head) -> Due | None:
        if self._ttl_ms is None or not head.expiry_ms:
            return None
        return Due(self._domain, head.expiry_ms, False)

    def _describe(self) -> Iterator[str]:
        yield "kind: list"
        yield from _layout.of_value("value", self._type)

    def _head(self) -> _Head:
        # Each method begins with the head, so none reads an element without this.
        if self._declared_in is not _host.batch:
            self._declare()
        data = keyed.get(self.name)
        return _Head() if data is None else _Head(*decode(_HEAD, data, self.name))

    def _set_head(self, head: _Head) -> None:
        keyed.set(self.name, _HEAD.encode(head), self._expiry(head))
