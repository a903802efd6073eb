"""Decodes the records and encodes the verdicts of a batch, in the layouts of the WIT package."""

from collections.abc import Iterator
from struct import Struct

from .._convert import U64_MAX, duration_ms
from .._message import Message
from .._verdict import DeadLetter, Done, Drop, Retry, Verdict

_U32 = Struct("<I")
_U64 = Struct("<Q")
_BATCH = Struct("<IQ")
_RECORD = Struct("<QQ")
_NONE = 0xFFFFFFFF
_NO_BYTES = _U32.pack(_NONE)


def messages(records: bytes) -> Iterator[Message]:
    """Decodes each record only once its attempt has begun, so that it is charged for that."""
    name, at = _take(records, 0)
    topic = (name or b"").decode()
    partition, append_time_ms = _BATCH.unpack_from(records, at)
    at += _BATCH.size
    while at < len(records):
        message = Message.__new__(Message)
        message.topic = topic
        message.partition = partition
        message.append_time_ms = append_time_ms
        message.attempt = 1
        message.first_failed_time_ms = None
        message.offset, message.create_time_ms = _RECORD.unpack_from(records, at)
        message.key, at = _take(records, at + _RECORD.size)
        message.value, at = _take(records, at)
        (count,) = _U32.unpack_from(records, at)
        at += _U32.size
        headers = []
        for _ in range(count):
            name, at = _take(records, at)
            value, at = _take(records, at)
            headers.append(((name or b"").decode(), value or b""))
        message.headers = tuple(headers)
        yield message


def encode_verdict(verdict: Verdict) -> bytes:
    if isinstance(verdict, Done):
        parts = [b"\0"]
        for output in verdict.outputs:
            topic = None if output.topic is None else output.topic.encode()
            for data in (topic, output.key, output.value):
                parts += (_NO_BYTES,) if data is None else (_U32.pack(len(data)), data)
            parts.append(_U32.pack(len(output.headers)))
            for name, value in output.headers:
                for data in (name.encode(), value):
                    parts += (_U32.pack(len(data)), data)
        return b"".join(parts)
    if isinstance(verdict, Retry):
        after_ms = U64_MAX if verdict.after is None else duration_ms("after", verdict.after)
        return b"\1" + _U64.pack(after_ms) + verdict.reason.encode()
    assert isinstance(verdict, (DeadLetter, Drop))
    return (b"\2" if isinstance(verdict, DeadLetter) else b"\3") + verdict.reason.encode()


def encode_error(text: str) -> bytes:
    return b"\4" + text.encode()


def _take(records: bytes, at: int) -> tuple[bytes | None, int]:
    (length,) = _U32.unpack_from(records, at)
    at += 4
    return (None, at) if length == _NONE else (records[at : at + length], at + length)
