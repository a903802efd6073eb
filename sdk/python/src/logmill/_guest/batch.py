"""The encodings of the batch call, in which a module handles many attempts without returning.

An *attempt* is one try at a record or a timer. The broker passes each as one buffer, and gets an
encoded verdict back. `wit/deps/batch/batch.wit` defines both layouts. This code runs for each
record, so it avoids function calls and attribute lookups.
"""

from collections.abc import Callable
from struct import Struct

from .._convert import U64_MAX, Header, duration_ms
from .._message import NO_OPTIONS, Message, Options
from .._verdict import DeadLetter, Done, Drop, Retry, Verdict
from ..keyed import TimeDomain, Timer

_U32 = Struct("<I")
_I32 = Struct("<i")
_U64 = Struct("<Q")
# The fixed-width fields at the end of an attempt. Optional fields are read as signed, so that an
# absent one is negative. The clocks are skipped, since most attempts use at most one of them;
# `read_clock` converts one on demand.
_FIELDS = Struct("<HHiiIIIQQqq24x")
_FIELDS_BYTES = _FIELDS.size
# The first byte of an encoded verdict.
_DONE = b"\0"
_RETRY = b"\1"
_DEAD_LETTER = b"\2"
_DROP = b"\3"
_ERROR = b"\4"
# The length that stands for an absent topic, key or value.
_NO_BYTES = _U32.pack(0xFFFFFFFF)
_NO_HEADERS = _U32.pack(0)
_NO_FLAGS = b"\0"
# The flags that announce the optional fields of an output.
_HAS_CREATE_TIME = 1
_HAS_DELIVER_AT = 2
_HAS_TTL = 4
_HAS_IDEMPOTENCY_KEY = 8
# The clocks of the two kinds of attempts that are timers. Kind 0 is a record.
_DOMAINS = {1: TimeDomain.PROCESSING, 2: TimeDomain.EVENT}
_unpack_fields = _FIELDS.unpack_from
_pack_u32 = _U32.pack
_new = object.__new__

# The positions of the clocks, counted from the end of an attempt.
EVENT_TIME_AT = -24
WATERMARK_AT = -16
PROCESSING_TIME_AT = -8
read_clock: Callable[[bytes, int], tuple[int]] = _U64.unpack_from
"""Reads a clock from an encoded attempt, given its position such as `WATERMARK_AT`. The only item
of the result is the time in milliseconds.
"""


def decode_attempt(data: bytes) -> Message | Timer:
    end = len(data) - _FIELDS_BYTES
    (
        kind,
        is_last,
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
    value = data[:key_at]
    key = data[key_at:name_at]
    name = data[name_at:headers_at].decode()

    if kind:
        return Timer(key, name, value, _DOMAINS[kind], time_ms, attempt, is_last == 1)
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
    message.is_last_attempt = is_last == 1
    message.first_failed_time_ms = None if failed_ms < 0 else failed_ms
    return message


def encode_verdict(verdict: Verdict) -> bytes:
    if isinstance(verdict, Done):
        if not verdict._outputs:
            return _DONE
        parts = [_DONE]
        for output in verdict._outputs:
            topic = None if output._topic is None else output._topic.encode()
            key = output._key
            value = output._value
            parts += (
                _NO_BYTES if topic is None else _pack_u32(len(topic)) + topic,
                _NO_BYTES if key is None else _pack_u32(len(key)) + key,
                _NO_BYTES if value is None else _pack_u32(len(value)),
                b"" if value is None else value,
                _encode_headers(output._headers) if output._headers else _NO_HEADERS,
                _NO_FLAGS if output._options is NO_OPTIONS else _encode_options(output._options),
            )
        return b"".join(parts)
    if isinstance(verdict, Retry):
        after_ms = U64_MAX if verdict.after is None else duration_ms("after", verdict.after)
        return _RETRY + _U64.pack(after_ms) + verdict.reason.encode()
    assert isinstance(verdict, (DeadLetter, Drop))
    return (_DEAD_LETTER if isinstance(verdict, DeadLetter) else _DROP) + verdict.reason.encode()


def encode_error(text: str) -> bytes:
    return _ERROR + text.encode()


def _encode_headers(headers: tuple[Header, ...]) -> bytes:
    parts = [_pack_u32(len(headers))]
    for name, value in headers:
        data = name.encode()
        if value is None:
            parts += (_pack_u32(len(data)), data, _NO_BYTES)
        else:
            parts += (_pack_u32(len(data)), data, _pack_u32(len(value)), value)
    return b"".join(parts)


def _encode_options(options: Options) -> bytes:
    create_time_ms, deliver_at_ms, ttl_ms, idempotency_key = options
    flags = 0
    fields = b""
    if create_time_ms is not None:
        flags |= _HAS_CREATE_TIME
        fields += _U64.pack(create_time_ms)
    if deliver_at_ms is not None:
        flags |= _HAS_DELIVER_AT
        fields += _U64.pack(deliver_at_ms)
    if ttl_ms is not None:
        flags |= _HAS_TTL
        fields += _U64.pack(ttl_ms)
    if idempotency_key is not None:
        flags |= _HAS_IDEMPOTENCY_KEY
        fields += _pack_u32(len(idempotency_key)) + idempotency_key
    return flags.to_bytes(1, "little") + fields


def _decode_headers(data: bytes, at: int, end: int) -> tuple[Header, ...]:
    headers: list[Header] = []
    while at < end:
        name_end = at + 4 + _U32.unpack_from(data, at)[0]
        name = data[at + 4 : name_end].decode()
        value_size = _I32.unpack_from(data, name_end)[0]
        value_at = name_end + 4
        if value_size < 0:
            at = value_at
            headers.append((name, None))
        else:
            at = value_at + value_size
            headers.append((name, data[value_at:at]))
    return tuple(headers)
