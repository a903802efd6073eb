"""Converts typed values to the bytes of entries, and back. These encodings are stored formats."""

import re
from types import NoneType
from typing import Any, Generic, Protocol, TypeVar, cast

from . import json
from ._convert import to_bytes, to_text, wrong_type
from .json import DecodeError

T = TypeVar("T")


class Codec(Protocol[T]):
    """An encoding of your own. Pass one instead of a type to a state, window, join or table.

    With a type, `str` and `bytes` are stored as they are, `None` as no bytes, and all else as JSON.
    A value that would not be read back equal is then rejected.
    """

    def encode(self, value: T, /) -> bytes:
        """Returns the value's bytes."""

    def decode(self, data: bytes, /) -> T:
        """Reads a value from all of `data`. Raises `ValueError` if it is not one."""


class _Default(Generic[T]):
    def __init__(self, hint: Any) -> None:
        self._hint = NoneType if hint is None else hint

    def encode(self, value: T) -> bytes:
        if self._hint is int and type(value) is int:
            return str(value).encode()
        if self._hint is str:
            return to_text("the value", value).encode()
        if self._hint is bytes:
            if isinstance(value, str):
                raise wrong_type("the value", "bytes", value)
            return to_bytes("the value", value)
        if self._hint is NoneType:
            if value is not None:
                raise wrong_type("the value", "None", value)
            return b""
        return json.encode(value, self._hint)

    def decode(self, data: bytes) -> Any:
        if self._hint is int and data.isdigit():
            return int(data)
        if self._hint is str:
            return data.decode()
        if self._hint is bytes:
            return data
        if self._hint is NoneType:
            if data:
                raise DecodeError("expected no bytes")
            return None
        return json.decode(data, self._hint)


def codec_for(kind: type[T] | Codec[T]) -> Codec[T]:
    # A class such as `str` has these methods too, but for its instances.
    is_codec = not isinstance(kind, type) and hasattr(type(kind), "decode")
    return cast(Codec[T], kind) if is_codec else _Default(kind)


def decode(codec: Codec[T], data: bytes, name: str, place: str = "entry") -> T:
    """Decodes a value, and names its entry or table in an error."""
    try:
        return codec.decode(data)
    except ValueError as error:
        raise DecodeError(f"invalid value in {place} {name}: {error}") from None


def join_fields(*fields: bytes) -> bytes:
    """Separates fields by `|`, like a tuple in the Rust SDK. The last one is not escaped."""
    return b"".join(_escape(field, b"|") for field in fields[:-1]) + fields[-1]


def split_fields(name: str, data: bytes, count: int) -> list[bytes]:
    fields = []
    start = 0
    for _ in range(count - 1):
        field, start = _take(name, data, start, b"|")
        fields.append(field)
    return [*fields, data[start:]]


def join_items(items: list[bytes]) -> bytes:
    """Ends each item with `;`, like a list in the Rust SDK."""
    return b"".join(_escape(item, b";") for item in items)


def split_items(name: str, data: bytes) -> list[bytes]:
    items = []
    start = 0
    while start < len(data):
        item, start = _take(name, data, start, b";")
        items.append(item)
    return items


_PARTS = {
    end: re.compile(rb"([^\\%b]*(?:\\.[^\\%b]*)*)[%b]" % (end, end, end), re.DOTALL)
    for end in (b"|", b";")
}
_ESCAPED = re.compile(rb"\\(.)", re.DOTALL)


def _escape(part: bytes, end: bytes) -> bytes:
    return part.replace(b"\\", b"\\\\").replace(end, b"\\" + end) + end


def _take(name: str, data: bytes, start: int, end: bytes) -> tuple[bytes, int]:
    match = _PARTS[end].match(data, start)
    if not match:
        raise DecodeError(f"invalid value in entry {name}: expected `{end.decode()}`")
    part = match[1]
    return _ESCAPED.sub(rb"\1", part) if b"\\" in part else part, match.end()
