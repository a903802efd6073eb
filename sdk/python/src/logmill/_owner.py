"""The names of entries: that of their owner, a slash, and a key that sorts like its value."""

import typing
from typing import Any, Protocol, runtime_checkable

from . import _host
from ._convert import to_text, to_unsigned, wrong_type
from .keyed import _EVENT, TimeDomain, Timer


@runtime_checkable
class MapKey(Protocol):
    """A key type of your own for a `MapState`: a class with these two methods.

    The text becomes a part of an entry's name, so it is a stored format.
    """

    def format_key(self) -> str:
        """Returns the key's text. The texts of two keys must sort like the keys."""

    @classmethod
    def parse_key(cls, text: str, /) -> "MapKey":
        """Reads a key from all of `text`. Raises `ValueError` if it is not one."""


class KeyFormat(Protocol):
    """Converts the keys of one type to their part of a name, and back."""

    def format(self, key: object, /) -> str: ...
    def parse(self, text: str, /) -> object | None: ...


class Owner:
    """A state, window or join. Its names and its codecs' results are checked, so it may pass them
    directly to the host.
    """

    def __init__(self, name: str) -> None:
        name = to_text("name", name)
        if "/" in name:
            raise ValueError(f"a name must not contain `/`, got {name!r}")
        self.name = name
        """Unique within the module. The names of its entries begin with it."""
        self._prefix = f"{name}/"

    def owns(self, timer: Timer) -> bool:
        """Whether this object set the timer."""
        return timer.owner == self.name

    def _key(self, prefix: str, keys: KeyFormat, name: str) -> Any:
        """The key in the name of an entry."""
        key = keys.parse(name[len(prefix) :]) if name.startswith(prefix) else None
        if key is None:
            raise self._foreign(name)
        return key

    def _foreign(self, name: str) -> ValueError:
        return ValueError(f'entry {name} does not belong to "{self.name}"')


def padded(number: int) -> str:
    """The text of an unsigned integer of 64 bits in a name."""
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
        first, second = INTEGER_KEYS.parse(head), self._second.parse(rest)
        return (first, second) if slash and first is not None and second is not None else None


INTEGER_KEYS = _IntegerKeys()


def key_format(key_type: object) -> KeyFormat:
    origin, parts = typing.get_origin(key_type), typing.get_args(key_type)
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
    """The time of the current record or timer."""
    host = _host.current
    return host.event_time_ms() if domain is _EVENT else host.processing_time_ms()


def clock_ms(domain: TimeDomain) -> int:
    """The clock that makes entries due."""
    host = _host.current
    return host.watermark_ms() if domain is _EVENT else host.processing_time_ms()
