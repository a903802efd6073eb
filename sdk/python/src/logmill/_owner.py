"""The names of entries: that of their owner, a slash, and a key that sorts like its value."""

import typing
from typing import Any

from . import keyed
from ._convert import to_text, to_unsigned, wrong_type
from .keyed import TimeDomain, Timer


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
    elif key_type not in (int, str):
        raise TypeError(f"the keys of a map must be int, str or tuple[int, ...], got {key_type}")


def _format_key(key_type: object, key: object) -> str:
    if key_type is int:
        return f"{to_unsigned('a key', key):020}"
    if key_type is str:
        return to_text("a key", key)
    if not isinstance(key, tuple) or len(key) != 2:
        raise wrong_type("a key", "a pair", key)
    return f"{_format_key(int, key[0])}/{_format_key(typing.get_args(key_type)[1], key[1])}"


def _parse_key(key_type: object, text: str) -> object:
    if key_type is int:
        return int(text) if text.isascii() and text.isdigit() else None
    if key_type is str:
        return text
    first, slash, rest = text.partition("/")
    pair = (_parse_key(int, first), _parse_key(typing.get_args(key_type)[1], rest))
    return pair if slash and None not in pair else None


def current_ms(domain: TimeDomain) -> int:
    """The time of the current record or timer."""
    return keyed.event_time_ms() if domain is TimeDomain.EVENT else keyed.processing_time_ms()


def clock_ms(domain: TimeDomain) -> int:
    """The clock that makes entries due."""
    return keyed.watermark_ms() if domain is TimeDomain.EVENT else keyed.processing_time_ms()
