"""The names of entries: that of their owner, a slash, and a key that sorts like its value."""

import typing
from typing import Any, Protocol, TypeGuard, runtime_checkable

from . import keyed
from ._convert import to_text, to_unsigned, wrong_type
from .keyed import TimeDomain, Timer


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


class Owner:
    """A state, window or join."""

    def __init__(self, name: str) -> None:
        if "/" in to_text("name", name):
            raise ValueError(f"a name must not contain `/`, got {name!r}")
        self.name = name
        """Unique within the module. The names of its entries begin with it."""

    def owns(self, timer: Timer) -> bool:
        """Whether this object set the timer."""
        return timer.owner == self.name

    def _entry(self, section: str, key_type: object, key: object) -> str:
        """The name of an entry. `section` is empty or ends with a slash."""
        return f"{self.name}/{section}{_format_key(key_type, key)}"

    def _key(self, section: str, key_type: object, name: str) -> Any:
        """The key in the name of an entry."""
        prefix = f"{self.name}/{section}"
        key = _parse_key(key_type, name[len(prefix) :]) if name.startswith(prefix) else None
        if key is None:
            raise self._foreign(name)
        return key

    def _foreign(self, name: str) -> ValueError:
        return ValueError(f'entry {name} does not belong to "{self.name}"')


def check_key_type(key_type: object) -> None:
    parts = typing.get_args(key_type)
    if typing.get_origin(key_type) is tuple and len(parts) == 2 and parts[0] is int:
        check_key_type(parts[1])
    elif key_type not in (int, str) and not _is_custom(key_type):
        raise TypeError(
            "the keys of a map must be int, str, tuple[int, ...] or a class with format_key and "
            f"parse_key, got {key_type}"
        )


def _is_custom(key_type: object) -> TypeGuard[type[MapKey]]:
    is_class = typing.get_origin(key_type) is None
    return is_class and isinstance(key_type, type) and issubclass(key_type, MapKey)


def _format_key(key_type: object, key: object) -> str:
    if key_type is int:
        return f"{to_unsigned('a key', key):020}"
    if key_type is str:
        return to_text("a key", key)
    if _is_custom(key_type):
        if not isinstance(key, key_type):
            raise wrong_type("a key", key_type.__name__, key)
        return to_text("the result of format_key", key.format_key())
    if not isinstance(key, tuple) or len(key) != 2:
        raise wrong_type("a key", "a pair", key)
    return f"{_format_key(int, key[0])}/{_format_key(typing.get_args(key_type)[1], key[1])}"


def _parse_key(key_type: object, text: str) -> object:
    if key_type is int:
        return int(text) if text.isascii() and text.isdigit() else None
    if key_type is str:
        return text
    if _is_custom(key_type):
        try:
            return key_type.parse_key(text)
        except ValueError:
            return None
    first, slash, rest = text.partition("/")
    pair = (_parse_key(int, first), _parse_key(typing.get_args(key_type)[1], rest))
    return pair if slash and all(part is not None for part in pair) else None


def current_ms(domain: TimeDomain) -> int:
    """The time of the current record or timer."""
    return keyed.event_time_ms() if domain is TimeDomain.EVENT else keyed.processing_time_ms()


def clock_ms(domain: TimeDomain) -> int:
    """The clock that makes entries due."""
    return keyed.watermark_ms() if domain is TimeDomain.EVENT else keyed.processing_time_ms()
