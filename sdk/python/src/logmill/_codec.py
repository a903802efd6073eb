"""Converts typed values to the bytes of a stream module's state entries, and back. These encodings
are stored formats.

As in the Rust SDK, the *fields* of a tuple are separated by `|`, and each *item* of a list is
followed by `;`. A backslash escapes a separator or a backslash, except in the last field.
"""

import copy
import re
from types import MappingProxyType, NoneType
from typing import Any, Protocol, TypeGuard, TypeVar

from . import json
from ._convert import to_bytes, to_text, wrong_type
from .json import DecodeError

T = TypeVar("T")

WAYS_OUT = (
    "if an earlier version has stored it with another type or length, restore that declaration, "
    "give this one a new name, or rebuild the state with "
    "`logmill replay MODULE --from earliest --apply`"
)
"""The advice for an entry that does not fit its declaration."""


class Codec(Protocol[T]):
    """A custom encoding of values. Pass one instead of a type to a state, window, join or table.

    With a type, `str` and `bytes` are stored as they are, `None` as no bytes, and all else as JSON.
    A value that would not be read back equal is then rejected.
    """

    def encode(self, value: T, /) -> bytes:
        """Returns the value's bytes."""

    def decode(self, data: bytes, /) -> T:
        """Decodes a value from all of `data`. Raises `ValueError` if the bytes are invalid."""


class _Json:
    def __init__(self, hint: object) -> None:
        self._hint = hint

    def encode(self, value: object) -> bytes:
        return json.encode(value, self._hint)

    def decode(self, data: bytes) -> Any:
        return json.decode(data, self._hint)


class _Integer:
    def encode(self, value: int) -> bytes:
        return b"%d" % value if type(value) is int else json.encode(value, int)

    def decode(self, data: bytes) -> int:
        return int(data) if data.isdigit() else json.decode(data, int)


class _Text:
    def encode(self, value: str) -> bytes:
        return to_text("the value", value).encode()

    def decode(self, data: bytes) -> str:
        return data.decode()


class _Bytes:
    def encode(self, value: object) -> bytes:
        if isinstance(value, str):
            raise wrong_type("the value", "bytes", value)
        return to_bytes("the value", value)

    def decode(self, data: bytes) -> bytes:
        return data


class _Nothing:
    def encode(self, value: object) -> bytes:
        if value is not None:
            raise wrong_type("the value", "None", value)
        return b""

    def decode(self, data: bytes) -> None:
        if data:
            raise DecodeError("expected no bytes")


class _Custom:
    """Wraps a user's codec, and checks that it returns bytes."""

    def __init__(self, codec: Codec[Any]) -> None:
        self._codec = codec
        self.decode = codec.decode

    def encode(self, value: object) -> bytes:
        return to_bytes("an entry value", self._codec.encode(value))


_CODECS: dict[object, Codec[Any]] = {
    int: _Integer(),
    str: _Text(),
    bytes: _Bytes(),
    None: _Nothing(),
    NoneType: _Nothing(),
}


def is_codec(kind: object) -> TypeGuard[Codec[Any]]:
    """Returns whether `kind` is a codec rather than a type."""
    # A class such as `str` has these methods too, but for its instances.
    return not isinstance(kind, type) and hasattr(type(kind), "decode")


def codec_for(kind: type[T] | Codec[T]) -> Codec[T]:
    """Returns the codec for a type, or a checked wrapper if `kind` already is a codec."""
    if is_codec(kind):
        return _Custom(kind)
    return _CODECS.get(kind) or _Json(kind)


def decode(codec: Codec[T], data: bytes, name: str, place: str = "entry") -> T:
    """Decodes a stored value, or raises the error of `invalid_value`."""
    try:
        return codec.decode(data)
    except ValueError as error:
        raise invalid_value(error, name, place) from None


def invalid_value(cause: ValueError, name: str, place: str = "entry") -> DecodeError:
    """Returns the error for a stored value that cannot be decoded. It names the value's origin: the
    `place`, such as `entry` or `table`, and its `name`.
    """
    advice = f"; {WAYS_OUT}" if place == "entry" else ""
    return DecodeError(f"invalid value in {place} {name}: {cause}{advice}")


def join_fields(first: bytes, rest: bytes) -> bytes:
    """Encodes two fields, of which `rest` is the last and so is not escaped."""
    return _escape(first, b"|") + rest


def split_fields(name: str, data: bytes, count: int) -> list[bytes]:
    """Splits the value of the entry `name` into `count` unescaped fields. Raises `DecodeError` if
    it has fewer.
    """
    if _BACKSLASH not in data and len(fields := data.split(b"|", count - 1)) == count:
        return fields
    fields = []
    start = 0
    for _ in range(count - 1):
        field, start = _take(name, data, start, b"|")
        fields.append(field)
    return [*fields, data[start:]]


class Integers:
    """A codec for a tuple of a fixed number of integers, which it separates with `|`."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._format = b"|".join([b"%d"] * count)

    def encode(self, value: tuple[int, ...]) -> bytes:
        return self._format % value

    def decode(self, data: bytes) -> tuple[int, ...]:
        if len(fields := data.split(b"|")) != self._count:
            raise DecodeError(f"expected {self._count} integers")
        return tuple(map(int, fields))


def join_items(items: list[bytes]) -> bytes:
    """Encodes a list, in which each item is escaped and followed by `;`."""
    data = b";".join(items) + b";"
    if _BACKSLASH not in data and data.count(b";") == len(items):
        return data
    return b"".join([_escape(item, b";") for item in items])


def split_items(name: str, data: bytes) -> list[bytes]:
    """Splits the value of the entry `name` into the unescaped items of a list."""
    if _BACKSLASH not in data and data.endswith(b";"):
        return data[:-1].split(b";")
    items = []
    start = 0
    while start < len(data):
        item, start = _take(name, data, start, b";")
        items.append(item)
    return items


# `in` finds an integer in `bytes` much faster than `bytes` of length 1.
_BACKSLASH = ord("\\")
# For each separator, the pattern of one escaped field or item that ends with it.
_PARTS = {
    end: re.compile(rb"([^\\%b]*(?:\\.[^\\%b]*)*)[%b]" % (end, end, end), re.DOTALL)
    for end in (b"|", b";")
}
_ESCAPED = re.compile(rb"\\(.)", re.DOTALL)


def _escape(part: bytes, end: bytes) -> bytes:
    return part.replace(b"\\", b"\\\\").replace(end, b"\\" + end) + end


def _take(name: str, data: bytes, start: int, end: bytes) -> tuple[bytes, int]:
    """Reads the field or item at `start`, up to the separator `end`. Returns it unescaped, with the
    position after the separator.
    """
    match = _PARTS[end].match(data, start)
    if not match:
        raise DecodeError(f"invalid value in entry {name}: expected `{end.decode()}`")
    part = match[1]
    if b"\\" in part:
        part = _ESCAPED.sub(rb"\1", part)
    return part, match.end()


def copy_default(default: T) -> T:
    """Copies the value that stands in for a missing entry, if it is mutable.

    A default is often a constant. If a handler changed it in place, as it may change a stored
    value, the change would show in the state of other keys.
    """
    try:
        # As in `dataclasses`, a hashable value counts as immutable. That includes sentinels.
        hash(default)
    except TypeError:
        # A read-only view cannot be copied.
        if not isinstance(default, MappingProxyType):
            return copy.deepcopy(default)
    return default
