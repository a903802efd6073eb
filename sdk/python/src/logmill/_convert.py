"""Checks and converts the values that a module passes to the SDK.

The generated bindings trap on a value of the wrong type, so each value is checked where the module
passes it. The parameter `what` of these functions names the value in an error message.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, timezone
from typing import TypeAlias

Data: TypeAlias = str | bytes | bytearray | memoryview
"""Bytes, or text that is stored as UTF-8."""

Headers: TypeAlias = Mapping[str, Data | None] | Iterable[tuple[str, Data | None]]

Header: TypeAlias = tuple[str, bytes | None]
"""The name and the value of a record's header. None is a null value, as Kafka has them."""

U64_MAX = (1 << 64) - 1
_RANDOM_BYTES_MAX = 1 << 20
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MILLISECOND = timedelta(milliseconds=1)
_DATETIME_MS_MAX = (datetime.max.replace(tzinfo=timezone.utc) - _EPOCH) // _MILLISECOND


def wrong_type(what: str, expected: str, value: object) -> TypeError:
    found = "None" if value is None else type(value).__name__
    return TypeError(f"{what} must be {expected}, got {found}")


def to_bytes(what: str, value: object) -> bytes:
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise wrong_type(what, "str or bytes", value)


def to_text(what: str, value: object) -> str:
    if type(value) is str and value.isascii():
        return value
    if not isinstance(value, str):
        raise wrong_type(what, "str", value)
    data = value.encode()  # Rejects lone surrogates.
    # A subclass may be formatted as other text, as an enum is.
    return value if type(value) is str else data.decode()


def printable(text: str) -> str:
    """Escapes lone surrogates, which UTF-8 cannot encode."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def to_unsigned(what: str, value: object, bits: int = 64) -> int:
    """Checks that a value is an unsigned integer of at most `bits` bits, and returns it."""
    if type(value) is int and not value >> bits:
        return value
    if not isinstance(value, int) or isinstance(value, bool):
        raise wrong_type(what, "int", value)
    if not 0 <= value < 1 << bits:
        raise ValueError(f"{what} must be between 0 and {(1 << bits) - 1}, got {value}")
    return int(value)


def to_random_count(count: object) -> int:
    """Checks a number of random bytes. The broker would trap at more than 1 MiB."""
    checked = to_unsigned("the count of random bytes", count)
    if checked > _RANDOM_BYTES_MAX:
        raise ValueError(
            f"the count of random bytes must be at most {_RANDOM_BYTES_MAX}, got {checked}"
        )
    return checked


def to_headers(headers: Headers) -> tuple[Header, ...]:
    if not headers:
        return ()
    pairs = []
    for name, value in headers.items() if isinstance(headers, (dict, Mapping)) else headers:
        text = to_text("a header name", name)
        if type(value) is not bytes and value is not None:
            value = value.encode() if type(value) is str else to_bytes(f"header {name!r}", value)
        pairs.append((text, value))
    return tuple(pairs)


def duration_ms(what: str, value: object) -> int:
    """Converts a non-negative `timedelta` to whole milliseconds."""
    if not isinstance(value, timedelta):
        raise wrong_type(what, "a timedelta", value)
    if value.days < 0:
        raise ValueError(f"{what} must not be negative, got {value.total_seconds()} s")
    return value // _MILLISECOND


def time_ms(what: str, value: object) -> int:
    """Converts an aware datetime to milliseconds since the Unix epoch. An `int` already is that,
    and is only checked.
    """
    if isinstance(value, int):
        return to_unsigned(what, value)
    if not isinstance(value, datetime):
        raise wrong_type(what, "a datetime or int milliseconds", value)
    if value.utcoffset() is None:
        raise ValueError(f"{what} must have a time zone, got {value}")
    if value < _EPOCH:
        raise ValueError(f"{what} must not be before 1970, got {value}")
    return (value - _EPOCH) // _MILLISECOND


def to_datetime(ms: int) -> datetime:
    """Converts milliseconds since the Unix epoch to a datetime in UTC. Saturates at the end of the
    year 9999.
    """
    return _EPOCH + _MILLISECOND * min(ms, _DATETIME_MS_MAX)
