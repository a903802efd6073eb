"""The records that a module gets and produces."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, ClassVar, NamedTuple, TypeVar, overload

from ._convert import (
    Data,
    Header,
    Headers,
    duration_ms,
    time_ms,
    to_bytes,
    to_datetime,
    to_headers,
    to_text,
    wrong_type,
)
from ._frozen import private_slots
from .json import DecodeError, decode, encode

T = TypeVar("T")

UNSET: Any = object()
"""The default value of an optional argument for which None is a meaningful value."""


class InvalidRecord(DecodeError):
    """The record that a module handles is malformed, so that another attempt cannot succeed.

    `Message.value_bytes`, `Message.text` and `Message.json` raise this exception. Raise it yourself
    for your own checks, with the field first: `InvalidRecord("cents: must not be negative")`.

    If it leaves `handle`, the record becomes a dead letter at once, with the reason
    `invalid-record`. In any other method, it is an ordinary exception.
    """


class _Record:
    """The methods for reading a record's key, value and headers, shared by `Message` and
    `Output`.
    """

    __slots__ = ()

    _decode_error: ClassVar[type[DecodeError]] = DecodeError
    """The class of the exception for a value that cannot be decoded."""

    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]

    @property
    def value_bytes(self) -> bytes:
        """The record's value. Raises `DecodeError` for a tombstone, which has none. For a
        `Message`, that error is an `InvalidRecord`.
        """
        if self.value is None:
            raise self._decode_error("the record has no value")
        return self.value

    @property
    def text(self) -> str:
        """The value as text. Raises `DecodeError` for a tombstone, or if it is not UTF-8. For a
        `Message`, that error is an `InvalidRecord`.
        """
        try:
            return self.value_bytes.decode()
        except UnicodeDecodeError:
            raise self._decode_error("the value is not UTF-8") from None

    @overload
    def json(self) -> Any: ...
    @overload
    def json(self, type: type[T]) -> T: ...
    def json(self, type: Any = Any) -> Any:
        """Parses the record's value as JSON, with `logmill.json.decode`. Raises `DecodeError` if
        the value is missing or is not a `type`. For a `Message`, that error is an `InvalidRecord`.
        """
        try:
            text = self.text if self.value is None else self.value.decode()
        except UnicodeDecodeError:
            raise self._decode_error("the value is not UTF-8") from None
        try:
            return decode(text, type)
        except DecodeError as error:
            raise self._decode_error(error.problem, error.path) from error.__cause__

    @property
    def key_text(self) -> str | None:
        """The key as text; None if there is no key, or it is not UTF-8."""
        return _text_or_none(self.key)

    def header(self, name: str) -> bytes | None:
        """Returns the value of the first header with this name, or None if there is no such header
        or its value is null.
        """
        for found, value in self.headers:
            if found == name:
                return value
        return None

    def header_text(self, name: str) -> str | None:
        """Returns the value of the first header with this name as text, or None if it is missing,
        null or not UTF-8.
        """
        return _text_or_none(self.header(name))


@dataclass(init=False, slots=True)
class Message(_Record):
    """A record as passed to a module. In a test, create one: `Message("hello", key="ada")`."""

    _decode_error = InvalidRecord

    topic: str
    partition: int
    offset: int | None
    """The record's offset, or None for a router, which is called before the record has one."""
    key: bytes | None
    value: bytes | None
    """The record's value, or None if the record is a tombstone."""
    headers: tuple[Header, ...]
    """The record's headers, as pairs of a name and a value, which is None if null. Names can repeat
    and keep their order.
    """
    create_time_ms: int
    append_time_ms: int | None
    attempt: int
    """The number of the current attempt at this record, starting at 1. Waiting for `http.fetch`
    does not begin a new attempt.
    """
    is_last_attempt: bool
    """Whether the record becomes a dead letter if this attempt fails."""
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
        is_last_attempt: bool = False,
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
        self.is_last_attempt = is_last_attempt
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
        """When the first attempt at this record failed; None during the first attempt."""
        ms = self.first_failed_time_ms
        return None if ms is None else to_datetime(ms)


class Options(NamedTuple):
    """The optional fields of an `Output`, in the order of the WIT record `output`. Few outputs have
    them, so they share one slot, which keeps the other outputs cheap.
    """

    create_time_ms: int | None = None
    deliver_at_ms: int | None = None
    ttl_ms: int | None = None
    idempotency_key: bytes | None = None


NO_OPTIONS = Options()


@private_slots
@dataclass(init=False, frozen=True)
class Output(_Record):
    """A record that a module produces, committed together with the outcome of its input.

    Its value is `value`, or `json` as by `logmill.json.encode`; with neither, it is a tombstone.
    """

    __slots__ = ("_headers", "_key", "_options", "_topic", "_value")

    topic: str | None
    """The alias or topic to write to, which the deployment must grant. None selects its only
    output.
    """
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]
    """The output's headers. They never delay, expire or deduplicate the output. Names that begin
    with `dlq-` or `logmill-` are reserved.
    """
    create_time: datetime | None
    """The output's create time. None uses `deliver_at` if that is set, or else the input's time."""
    deliver_at: datetime | None
    """Delays the output until this time, at most 365 days ahead."""
    ttl: timedelta | None
    """The output's time to live. Queues and modules skip the output once it has expired."""
    idempotency_key: bytes | None
    """The key by which a topic with a dedupe window discards duplicates: it stores only the first
    record with this key. The key must not be empty.
    """

    def __init__(
        self,
        value: Data | None = None,
        *,
        json: object = UNSET,
        topic: str | None = None,
        key: Data | None = None,
        headers: Headers = (),
        create_time: datetime | int | None = None,
        deliver_at: datetime | int | None = None,
        ttl: timedelta | None = None,
        idempotency_key: Data | None = None,
    ) -> None:
        self._topic = None if topic is None else to_text("topic", topic)
        self._key = None if key is None else to_bytes("key", key)
        self._value = encode(json) if value is None and json is not UNSET else to_value(value, json)
        self._headers = to_headers(headers) if headers else ()
        if create_time is None and deliver_at is None and ttl is None and idempotency_key is None:
            self._options = NO_OPTIONS
        else:
            self._options = Options(
                None if create_time is None else time_ms("create_time", create_time),
                None if deliver_at is None else time_ms("deliver_at", deliver_at),
                None if ttl is None else duration_ms("ttl", ttl),
                None if idempotency_key is None else to_bytes("idempotency_key", idempotency_key),
            )

    @property
    def create_time_ms(self) -> int | None:
        """`create_time` in milliseconds since the Unix epoch."""
        return self._options.create_time_ms

    @property
    def deliver_at_ms(self) -> int | None:
        """`deliver_at` in milliseconds since the Unix epoch."""
        return self._options.deliver_at_ms

    @property
    def _create_time(self) -> datetime | None:
        return None if self.create_time_ms is None else to_datetime(self.create_time_ms)

    @property
    def _deliver_at(self) -> datetime | None:
        return None if self.deliver_at_ms is None else to_datetime(self.deliver_at_ms)

    @property
    def _ttl(self) -> timedelta | None:
        ms = self._options.ttl_ms
        return None if ms is None else timedelta(milliseconds=ms)

    @property
    def _idempotency_key(self) -> bytes | None:
        return self._options.idempotency_key


def size_of(output: Output) -> int:
    """Returns the total size in bytes of an output's topic, key, value, headers and idempotency
    key.
    """
    size = len((output._topic or "").encode()) + len(output._key or b"") + len(output._value or b"")
    for name, value in output._headers:
        size += len(name.encode()) + len(value or b"")
    if output._options is not NO_OPTIONS:
        size += len(output._options.idempotency_key or b"")
    return size


def to_value(value: object, json: object) -> bytes | None:
    """Returns a record's value, given the alternative arguments `value` and `json` of its class."""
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
