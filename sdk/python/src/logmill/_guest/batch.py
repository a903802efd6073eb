"""Decodes the attempts and encodes the verdicts of a batch, in the layouts of the WIT package."""

from struct import Struct

from .._convert import U64_MAX, duration_ms
from .._message import Message
from .._verdict import DeadLetter, Done, Drop, Retry, Verdict
from ..keyed import TimeDomain, Timer

_U32 = Struct("<I")
_U64 = Struct("<Q")
# The end of an attempt. Optional fields are read as signed, so that none is negative. The clocks
# are skipped: converting all three takes about as long as calling the broker for one.
_FIELDS = Struct("<IiiIIIQQqq24x")
_FIELDS_BYTES = _FIELDS.size
_NO_BYTES = _U32.pack(0xFFFFFFFF)
_NO_HEADERS = _U32.pack(0)
_DOMAINS = {1: TimeDomain.PROCESSING, 2: TimeDomain.EVENT}
_unpack_fields = _FIELDS.unpack_from
_pack_u32 = _U32.pack
_new = object.__new__


def decode_attempt(data: bytes) -> Message | Timer:
    end = len(data) - _FIELDS_BYTES
    (
        kind,
        value_size,
        key_size,
        name_size,
        attempt,
        partition,
        offset,
        time_ms,
        append_ms,
        failed_ms,
    ) = _unpack_fields(data, end)
    key_at = 0 if value_size < 0 else value_size
    name_at = key_at if key_size < 0 else key_at + key_size
    headers_at = name_at + name_size
    value, key, name = data[:key_at], data[key_at:name_at], data[name_at:headers_at].decode()
    if kind:
        return Timer(key, name, value, _DOMAINS[kind], time_ms, attempt)
    message = _new(Message)
    message.topic = name
    message.partition = partition
    message.offset = offset
    message.key = None if key_size < 0 else key
    message.value = None if value_size < 0 else value
    message.headers = _decode_headers(data, headers_at, end) if headers_at < end else ()
    message.create_time_ms = time_ms
    message.append_time_ms = None if append_ms < 0 else append_ms
    message.attempt = attempt
    message.first_failed_time_ms = None if failed_ms < 0 else failed_ms
    return message


def encode_verdict(verdict: Verdict) -> bytes:
    if isinstance(verdict, Done):
        if not verdict._outputs:
            return b"\0"
        parts = [b"\0"]
        for output in verdict._outputs:
            topic = None if output._topic is None else output._topic.encode()
            key, value = output._key, output._value
            parts += (
                _NO_BYTES if topic is None else _pack_u32(len(topic)) + topic,
                _NO_BYTES if key is None else _pack_u32(len(key)) + key,
                _NO_BYTES if value is None else _pack_u32(len(value)),
                b"" if value is None else value,
                _encode_headers(output._headers) if output._headers else _NO_HEADERS,
            )
        return b"".join(parts)
    if isinstance(verdict, Retry):
        after_ms = U64_MAX if verdict.after is None else duration_ms("after", verdict.after)
        return b"\1" + _U64.pack(after_ms) + verdict.reason.encode()
    assert isinstance(verdict, (DeadLetter, Drop))
    return (b"\2" if isinstance(verdict, DeadLetter) else b"\3") + verdict.reason.encode()


def encode_error(text: str) -> bytes:
    return b"\4" + text.encode()


def _encode_headers(headers: tuple[tuple[str, bytes], ...]) -> bytes:
    parts = [_pack_u32(len(headers))]
    for name, value in headers:
        data = name.encode()
        parts += (_pack_u32(len(data)), data, _pack_u32(len(value)), value)
    return b"".join(parts)


def _decode_headers(data: bytes, at: int, end: int) -> tuple[tuple[str, bytes], ...]:
    headers = []
    while at < end:
        value_at = at + 4 + _U32.unpack_from(data, at)[0]
        name = data[at + 4 : value_at].decode()
        at = value_at + 4 + _U32.unpack_from(data, value_at)[0]
        headers.append((name, data[value_at + 4 : at]))
    return tuple(headers)
