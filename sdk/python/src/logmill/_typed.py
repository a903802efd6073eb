"""Typed state for each record key of a stream module: a single value, or a sorted map.

Each value is stored as one *entry*, which may have a *due time* at which it expires or fires as a
timer.
"""

from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import chain
from typing import Any, Generic, TypeVar, overload

from . import _host, _layout, keyed
from ._codec import Codec, codec_for, copy_default, decode, invalid_value
from ._convert import U64_MAX, duration_ms, wrong_type
from ._owner import Owner, clock_ms, key_format
from .keyed import Due, Entry, TimeDomain, Timer

T = TypeVar("T")
K = TypeVar("K")
D = TypeVar("D")


class _State(Owner, Generic[T]):
    """The common base of value, map and list states: a codec and an optional time to live."""

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        *,
        ttl: timedelta | None = None,
        domain: TimeDomain = TimeDomain.PROCESSING,
    ) -> None:
        super().__init__(name)
        if not isinstance(domain, TimeDomain):
            raise wrong_type("domain", "a TimeDomain", domain)
        self._type = type
        self._codec = codec_for(type)
        self._ttl_ms = None if ttl is None else duration_ms("ttl", ttl)
        self._domain = domain

    def _load(self, name: str, default: D) -> T | D:
        if self._declared_in is not _host.batch:
            self._declare()
        data = _host.current.keyed_get(name)
        if data is None:
            return copy_default(default)
        # This is `decode`, without the cost of its call.
        try:
            return self._codec.decode(data)
        except ValueError as error:
            raise invalid_value(error, name) from None

    def _store(self, name: str, value: T, due: Due | None) -> T:
        """Writes an entry, with `due` or else a renewed time to live. Returns `value`."""
        if self._declared_in is not _host.batch:
            self._declare()
        if due is not None:
            keyed.set(name, self._codec.encode(value), due)  # Checks `due`.
            return value
        if self._ttl_ms is not None:
            from_ms = clock_ms(self._domain)
            if self._domain is TimeDomain.EVENT:
                # An out-of-order record must not write an entry that has already expired.
                from_ms = max(keyed.event_time_ms(), from_ms)
            due = Due(self._domain, min(from_ms + self._ttl_ms, U64_MAX), False)
        _host.current.keyed_set(name, self._codec.encode(value), due)
        return value


class ValueState(_State[T]):
    """One value for each record key: `ValueState("balance", int)`.

    With `ttl`, the value expires that long after it was last written, in the time of `domain`. In
    event time, that counts from the record's time, or from the watermark if that is later.
    """

    @overload
    def get(self) -> T | None: ...
    @overload
    def get(self, default: T) -> T: ...
    def get(self, default: Any = None) -> Any:
        """Returns a copy of the value, or of `default`. To change the value, call `set`."""
        return self._load(self.name, default)

    def set(self, value: T, due: Due | None = None) -> None:
        """Sets the value of the current record key. `due` is a timer or expiry that replaces the
        time to live.
        """
        self._store(self.name, value, due)

    def update(self, change: Callable[[T], T], default: T) -> T:
        """Calls `change` with the value, or with `default` if there is none. Sets the value to the
        result, and returns it.
        """
        return self._store(self.name, change(self._load(self.name, default)), None)

    def delete(self) -> None:
        """Removes the value, which cancels its timer."""
        keyed.delete(self.name)

    def fired(self, timer: Timer) -> T:
        """Returns the value that was stored with a timer. Raises `ValueError` if this state did not
        set the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        if timer.name != self.name:
            raise self._foreign(timer.name)
        return decode(self._codec, timer.value, timer.name)

    def _describe(self) -> Iterator[str]:
        yield "kind: value"
        yield from _layout.of_value("value", self._type)


class MapState(_State[T], Generic[K, T]):
    """A sorted map for each record key: `MapState("cart", str, int)`.

    Keys are `str`, non-negative `int`, instances of a `MapKey` class, or pairs of an `int` and
    another key. Each value is an entry with its own due time, so the cost of an access does not
    depend on the map's size. `ttl` and `domain` apply to each value as in `ValueState`.
    """

    def __init__(
        self,
        name: str,
        key_type: type[K],
        type: type[T] | Codec[T],
        *,
        ttl: timedelta | None = None,
        domain: TimeDomain = TimeDomain.PROCESSING,
    ) -> None:
        super().__init__(name, type, ttl=ttl, domain=domain)
        self._key_type = key_type
        self._keys = key_format(key_type)

    @overload
    def get(self, key: K) -> T | None: ...
    @overload
    def get(self, key: K, default: T) -> T: ...
    def get(self, key: K, default: Any = None) -> Any:
        """Returns a copy of the value of a key, or of `default`."""
        return self._load(self._name(key), default)

    def set(self, key: K, value: T, due: Due | None = None) -> None:
        """Replaces the value of a key. `due` is a timer or expiry instead of the time to live."""
        self._store(self._name(key), value, due)

    def set_if_absent(self, key: K, value: T) -> bool:
        """Sets a key unless it has a value, and returns whether it did."""
        if key in self:
            return False
        self.set(key, value)
        return True

    def update(self, key: K, change: Callable[[T], T], default: T) -> T:
        """Calls `change` with the value of a key, or with `default` if it has none. Sets the key to
        the result, and returns it.
        """
        name = self._name(key)
        return self._store(name, change(self._load(name, default)), None)

    def delete(self, key: K) -> None:
        """Removes a key, if it exists, which cancels its timer."""
        keyed.delete(self._name(key))

    def items(self, start: K | None = None, stop: K | None = None) -> Iterator[tuple[K, T]]:
        """Iterates over the keys and values from `start` up to but not including `stop`, in
        ascending order. It reads pages as it goes.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        after = None if start is None else self._name(start)
        end = None if stop is None else self._name(stop)
        # A scan begins after a name, so the start needs a read of its own.
        first = []
        if after is not None and (data := keyed.get(after)) is not None:
            first.append(Entry(after, data))
        for entry in chain(first, keyed._read_entries(self._prefix, after)):
            if end is not None and entry.name >= end:
                return
            yield self._pair(entry.name, entry.value)

    def fired(self, timer: Timer) -> tuple[K, T]:
        """Returns the map key and the value that were stored with a timer. Raises `ValueError` if
        this map did not set the timer.
        """
        if self._declared_in is not _host.batch:
            self._declare()
        return self._pair(timer.name, timer.value)

    def __contains__(self, key: K) -> bool:
        if self._declared_in is not _host.batch:
            self._declare()
        return keyed.get(self._name(key)) is not None

    def __iter__(self) -> Iterator[K]:
        return (key for key, _ in self.items())

    def _describe(self) -> Iterator[str]:
        yield "kind: map"
        yield from _layout.of_key("key", self._key_type)
        yield from _layout.of_value("value", self._type)

    def _name(self, key: K) -> str:
        return self._prefix + self._keys.format(key)

    def _pair(self, name: str, data: bytes) -> tuple[K, T]:
        return self._key(self._prefix, self._keys, name), decode(self._codec, data, name)
