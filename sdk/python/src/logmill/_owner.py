"""The names of a stream module's state entries.

A name begins with its *owner*, which is the name that the module has given to a state, window or
join. After a slash follows a *key*, whose text sorts like its value.
"""

import typing
from collections.abc import Iterable
from typing import Any, Protocol, runtime_checkable

from . import _host
from ._convert import to_text, to_unsigned, wrong_type
from .keyed import _EVENT, TimeDomain, Timer


@runtime_checkable
class MapKey(Protocol):
    """A custom key type for a `MapState`: a class with the methods `format_key` and `parse_key`.

    The key's text becomes a part of an entry's name, so it is a stored format.
    """

    def format_key(self) -> str:
        """Returns the key's text. The texts of two keys must sort like the keys."""

    @classmethod
    def parse_key(cls, text: str, /) -> "MapKey":
        """Parses a key from all of `text`. Raises `ValueError` if the text is invalid."""


class KeyFormat(Protocol):
    """Converts the keys of one type to their part of a name, and back."""

    def format(self, key: object, /) -> str: ...
    def parse(self, text: str, /) -> object | None: ...


class Owner:
    """The base class of states, windows and joins, which own the entries that begin with their
    name. Their names and their codecs' results are already checked, so they may pass them directly
    to the host.
    """

    def __init__(self, name: str) -> None:
        name = to_text("name", name)
        if "/" in name:
            raise ValueError(f"a name must not contain `/`, got {name!r}")
        self.name = name
        """The name of this state, window or join, which must be unique within the module. The names
        of its entries begin with it.
        """
        self._prefix = f"{name}/"
        self._layout = ""
        self._declared_in: object = None
        """The batch for which the broker has accepted the layout. A method that reads or writes a
        value calls `_declare` unless this is the current one.
        """

    def _describe(self) -> Iterable[str]:
        """Returns the lines of the layout."""
        raise NotImplementedError

    def _declare(self) -> None:
        """Raises `ValueError` if an earlier version has stored this name with another layout."""
        # A type may refer to a class that is defined after this object was created.
        self._layout = self._layout or "\n".join(self._describe())
        if _host.current.keyed_declare(self.name, self._layout):
            self._declared_in = _host.batch

    def owns(self, timer: Timer) -> bool:
        """Returns whether this state, window or join set the timer."""
        return timer.owner == self.name

    def _key(self, prefix: str, keys: KeyFormat, name: str) -> Any:
        """Parses the key that follows `prefix` in the entry name `name`. Raises `ValueError` if the
        entry has another prefix, or its key is invalid.
        """
        key = keys.parse(name[len(prefix) :]) if name.startswith(prefix) else None
        if key is None:
            raise self._foreign(name)
        return key

    def _foreign(self, name: str) -> ValueError:
        return ValueError(f'entry {name} does not belong to "{self.name}"')


def padded(number: int) -> str:
    """Formats an unsigned 64-bit integer as 20 digits, so that the texts sort like the numbers."""
    return str(number).zfill(20)


class _IntegerKeys:
    def format(self, key: object) -> str:
        return padded(to_unsigned("a key", key))

    def parse(self, text: str) -> int | None:
        return int(text) if text.isascii() and text.isdigit() else None


class _TextKeys:
    def format(self, key: object) -> str:
        return to_text("a key", key)

    def parse(self, text: str) -> str:
        return text


class _CustomKeys:
    def __init__(self, kind: type[MapKey]) -> None:
        self._kind = kind

    def format(self, key: object) -> str:
        if not isinstance(key, self._kind):
            raise wrong_type("a key", self._kind.__name__, key)
        return to_text("the result of format_key", key.format_key())

    def parse(self, text: str) -> MapKey | None:
        try:
            return self._kind.parse_key(text)
        except ValueError:
            return None


class _PairKeys:
    def __init__(self, second: KeyFormat) -> None:
        self._second = second

    def format(self, key: object) -> str:
        if not isinstance(key, tuple) or len(key) != 2:
            raise wrong_type("a key", "a pair", key)
        return f"{INTEGER_KEYS.format(key[0])}/{self._second.format(key[1])}"

    def parse(self, text: str) -> tuple[int, object] | None:
        head, slash, rest = text.partition("/")
        first = INTEGER_KEYS.parse(head)
        second = self._second.parse(rest)
        if not slash or first is None or second is None:
            return None
        return first, second


INTEGER_KEYS = _IntegerKeys()


def key_format(key_type: object) -> KeyFormat:
    """Returns the format for a type of map keys. Raises `TypeError` for an unsupported type."""
    origin = typing.get_origin(key_type)
    parts = typing.get_args(key_type)
    if key_type is int:
        return INTEGER_KEYS
    if key_type is str:
        return _TextKeys()
    if origin is tuple and len(parts) == 2 and parts[0] is int:
        return _PairKeys(key_format(parts[1]))
    if origin is None and isinstance(key_type, type) and issubclass(key_type, MapKey):
        return _CustomKeys(key_type)
    raise TypeError(
        "the keys of a map must be int, str, tuple[int, ...] or a class with format_key and "
        f"parse_key, got {key_type}"
    )


def current_ms(domain: TimeDomain) -> int:
    """Returns the time of the current record or timer: its event time, or the processing time."""
    host = _host.current
    return host.event_time_ms() if domain is _EVENT else host.processing_time_ms()


def clock_ms(domain: TimeDomain) -> int:
    """Returns the clock that makes entries of a domain due: the watermark or the
    processing time.
    """
    host = _host.current
    return host.watermark_ms() if domain is _EVENT else host.processing_time_ms()
