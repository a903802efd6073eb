"""The records that a module gets and produces."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any, TypeVar, overload

from ._convert import Data, Headers, time_ms, to_bytes, to_datetime, to_headers, to_text, wrong_type
from ._frozen import private_slots
from .json import DecodeError, decode, encode

T = TypeVar("T")

UNSET: Any = object()
"""The default of an argument for which None is a value."""


class _Record:
    """The accessors of `Message` and `Output`."""

    __slots__ = ()

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]

    @property
    def value_bytes(self) -> bytes:
        """The value. Raises `DecodeError` for a tombstone."""
        if self.value is None:
            raise DecodeError("the record has no value")
        return self.value

    @property
    def text(self) -> str:
        """The value as text. Raises `DecodeError` for a tombstone, or if it is not UTF-8."""
        try:
            return self.value_bytes.decode()
        except UnicodeDecodeError:
            raise DecodeError("the value is not UTF-8") from None

    @overload
    def json(self) -> Any: ...
    @overload
    def json(self, type: type[T]) -> T: ...
    def json(self, type: Any = Any) -> Any:
        """The value as by `logmill.json.decode`. Raises `DecodeError` if it is not a `type`."""
        try:
            text = self.text if self.value is None else self.value.decode()
        except UnicodeDecodeError:
            raise DecodeError("the value is not UTF-8") from None
        return decode(text, type)

    @property
    def key_text(self) -> str | None:
        """The key as text; None if there is no key, or it is not UTF-8."""
        return _text_or_none(self.key)

    def header(self, name: str) -> bytes | None:
        """The value of the first header with this name."""
        for found, value in self.headers:
            if found == name:
                return value
        return None

    def header_text(self, name: str) -> str | None:
        """The first header with this name as text; None if there is none, or it is not UTF-8."""
        return _text_or_none(self.header(name))


@dataclass(init=False, slots=True)
class Message(_Record):
    """A record as passed to a module. In a test, create one: `Message("hello", key="ada")`."""

    topic: str
    partition: int
    offset: int | None
    """None for a router, which is called before the record has an offset."""
    key: bytes | None
    value: bytes | None
    """None in a tombstone."""
    headers: tuple[tuple[str, bytes], ...]
    """Names can repeat and keep their order."""
    create_time_ms: int
    append_time_ms: int | None
    attempt: int
    """1 for the first attempt at this record."""
    first_failed_time_ms: int | None

    def __init__(
        self,
        value: Data | None = None,
        *,
        json: object = UNSET,
        key: Data | None = None,
        headers: Headers = (),
        topic: str = "test",
        partition: int = 0,
        offset: int | None = 0,
        create_time: datetime | int = 0,
        append_time: datetime | int | None = 0,
        attempt: int = 1,
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.offset = offset
        self.key = None if key is None else to_bytes("key", key)
        self.value = to_value(value, json)
        self.headers = to_headers(headers)
        self.create_time_ms = time_ms("create_time", create_time)
        self.append_time_ms = None if append_time is None else time_ms("append_time", append_time)
        self.attempt = attempt
        self.first_failed_time_ms = self.create_time_ms if attempt > 1 else None

    @property
    def create_time(self) -> datetime:
        """When the producer created the record."""
        return to_datetime(self.create_time_ms)

    @property
    def append_time(self) -> datetime | None:
        """When the broker appended the record; None for a router."""
        return None if self.append_time_ms is None else to_datetime(self.append_time_ms)

    @property
    def first_failed_time(self) -> datetime | None:
        """When the first attempt failed; None in the first."""
        ms = self.first_failed_time_ms
        return None if ms is None else to_datetime(ms)


@private_slots
@dataclass(init=False, frozen=True)
class Output(_Record):
    """A record that a module produces, committed together with the outcome of its input.

    Its value is `value`, or `json` as by `logmill.json.encode`; with neither, it is a tombstone.
    `topic` is an alias or topic that the deployment grants, or None for its only output. Header
    names that begin with `dlq-` or `logmill-` are reserved. `deliver_at` delays the delivery by at
    most 365 days. `create_time` defaults to that time, or else to the time of the input.
    """

    __slots__ = ("_headers", "_key", "_topic", "_value")

    topic: str | None
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]

    def __init__(
        self,
        value: Data | None = None,
        *,
        json: object = UNSET,
        topic: str | None = None,
        key: Data | None = None,
        headers: Headers = (),
        deliver_at: datetime | int | None = None,
        create_time: datetime | int | None = None,
    ) -> None:
        pairs = to_headers(headers) if headers else ()
        if deliver_at is not None:
            pairs += (("deliver-at", b"%d" % time_ms("deliver_at", deliver_at)),)
        if create_time is not None:
            pairs += (("create-time", b"%d" % time_ms("create_time", create_time)),)
        self._topic = None if topic is None else to_text("topic", topic)
        self._key = None if key is None else to_bytes("key", key)
        self._value = encode(json) if value is None and json is not UNSET else to_value(value, json)
        self._headers = pairs


def size_of(output: Output) -> int:
    """The bytes of an output's topic, key, value and headers."""
    size = len((output._topic or "").encode()) + len(output._key or b"") + len(output._value or b"")
    for name, value in output._headers:
        size += len(name.encode()) + len(value)
    return size


def to_value(value: object, json: object) -> bytes | None:
    if json is not UNSET:
        if value is not None:
            raise TypeError("pass either a value or json, not both")
        return encode(json)
    if value is None or type(value) is bytes:
        return value
    if not isinstance(value, Data):
        raise wrong_type("value", "str or bytes (pass other values as json=...)", value)
    return to_bytes("value", value)


def _text_or_none(data: bytes | None) -> str | None:
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError:
        return None
