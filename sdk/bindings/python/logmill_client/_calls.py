"""The methods that the blocking client and the asyncio client share.

Each returns a `Call` without waiting for it. `_blocking.py` and `aio.py` wrap these functions as
methods, which keep the signatures and docstrings from here.
"""

import atexit
import logging
import os
import sys
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from datetime import datetime, timedelta, timezone
from functools import cache, partial
from inspect import isawaitable
from json import dumps
from traceback import format_exception_only
from typing import Any, Literal, TypeVar

from . import _json, _native
from ._native import Handle, Operation
from ._types import (
    Ack,
    Data,
    DeadLetter,
    Deployed,
    ErasedModule,
    ErasedTopic,
    Erasure,
    ErasureReport,
    Error,
    Headers,
    Job,
    Marked,
    Omitted,
    PartitionRange,
    Position,
    Record,
    Reject,
    RemainingTopic,
    RepairCounts,
    Replay,
    ReplayMode,
    Retry,
    Start,
    StateValue,
    Topic,
)

T = TypeVar("T")
Call = tuple[Operation, Callable[[Any], T]]
"""An operation of the native extension, and the function that converts its result."""

_logger = logging.getLogger("logmill_client")
# The default of an optional argument for which None is a meaningful value.
_UNSET: Any = object()


class Base:
    """The base of the classes that wrap a native handle, such as clients and producers."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle


def connect(
    target: str | os.PathLike[str] | None = None,
    *,
    token: str | None = None,
    ca: str | os.PathLike[str] | None = None,
    fingerprint: str | None = None,
    name: str = "logmill-python",
    retry_for: timedelta | None = None,
) -> Call[Handle]:
    """Connects to a broker.

    `target` is `quic://HOST:PORT`, a connection file or a data directory. Where UDP is not
    available, it is the `https://` or `http://` URL of the broker's HTTP port. It, `token`, `ca`
    and `fingerprint` default to `LOGMILL_CONNECT`, `LOGMILL_TOKEN`, `LOGMILL_CA` and
    `LOGMILL_FINGERPRINT`. Without a target, it finds the broker that `logmill dev` runs, and fails
    if `LOGMILL_TOKEN` is not that broker's own token. `name` appears in the broker's log. After a
    lost connection, a request is retried for `retry_for` (30 s).
    """
    options = _encode(
        target=target, token=token, ca=ca, fingerprint=fingerprint, name=name, retryForMs=retry_for
    )
    _finish_at_exit(os.getpid())
    return _native.connect(options), _unchanged


def create_topic(
    self: Base, name: str, *, partitions: int = 1, dedupe_window: timedelta | None = None
) -> Call[Topic]:
    """Creates a topic. It stores each idempotency key once within `dedupe_window`, or a day."""
    arguments = {"name": name, "partitions": partitions, "dedupeWindowMs": dedupe_window}
    return _request(self._handle, "createTopic", **arguments), _to_topic


def topic(self: Base, name: str) -> Call[Topic]:
    """Describes a topic."""
    return _request(self._handle, "topic", name=name), _to_topic


def create_queue(
    self: Base,
    name: str,
    *,
    on: Sequence[str],
    start: Start | None = None,
    max_attempts: int | None = None,
) -> Call[Deployed]:
    """Creates a queue of the records of the topics `on`, or changes an existing queue."""
    arguments = {"name": name, "on": on, "start": _position(start), "maxAttempts": max_attempts}
    return _request(self._handle, "createQueue", **arguments), _to_deployed


def producer(
    self: Base,
    topic: str,
    *,
    compression: Literal["none", "lz4", "zstd"] = "none",
    retry_for: timedelta | None = None,
) -> Call[Handle]:
    """Opens a producer for a topic.

    After a lost connection, it resends records without duplicates for `retry_for` (2 min by
    default).
    """
    arguments = {"topic": topic, "compression": compression, "retryForMs": retry_for}
    return _request(self._handle, "producer", **arguments), _unchanged


def subscribe(
    self: Base,
    topic: str,
    *,
    group: str | None = None,
    manual_commit: bool = False,
    partition: int | None = None,
    start: Start = "earliest",
    end: int | datetime | None = None,
    until_end: bool = False,
    corrected: bool = False,
    where: str | None = None,
    filter: str | None = None,
    retry_for: timedelta | None = None,
) -> Call[Handle]:
    """Subscribes to a topic from `start`, up to but excluding `end`.

    With `until_end`, the subscription does not wait for new records. `where` selects records with a
    CEL expression such as `value.amount > 100`, and `filter` with a filter module. After a lost
    connection, the subscription tries to resume for `retry_for`: by default forever, or for 2 min
    with `until_end`.

    With `corrected`, it reads the existing records as repairs have corrected them: replaced ones
    have their new content, and retracted ones are left out. An added record comes where it would
    have been written, and has an ID of at least 2**52 in place of an offset.

    The members of a `group` divide the partitions, and resume at its committed offsets. A record
    counts as processed once you request the next, or call `commit`. Offsets are committed every
    second and on `close`, unless `manual_commit` is set.
    """
    operation = _request(
        self._handle,
        "subscribe",
        topic=topic,
        group=group,
        manualCommit=manual_commit,
        partition=partition,
        start=_position(start),
        end=_position(end),
        untilEnd=until_end,
        corrected=corrected,
        where=where,
        filter=filter,
        retryForMs=retry_for,
    )
    return operation, _unchanged


def state(
    self: Base,
    name: str,
    key: Data,
    *,
    entry: str | None = None,
    entry_prefix: str | None = None,
    unkeyed: bool = False,
    processed: Ack | Position | Record | None = None,
    wait: timedelta | None = None,
) -> Call[list[StateValue]]:
    """Returns the value of a state key in each lane of the module `name` that has it.

    For a stream module, it returns the entries of a record key, unless `unkeyed` is set.

    If `processed` is given, it first waits until the module has processed that record, for at most
    `wait` (10 s by default, and 30 s at most).
    """
    record = processed and dict(zip(Position._fields, processed, strict=False))
    operation = _request(
        self._handle,
        "state",
        key,
        name=name,
        entry=entry,
        entryPrefix=entry_prefix,
        unkeyed=unkeyed,
        processed=record,
        waitMs=wait,
    )
    return operation, lambda values: list(map(to_state_value, values))


def scan_state(
    self: Base, name: str, prefix: Data | None = None, *, unkeyed: bool = False
) -> Call[Handle]:
    """Iterates over a module's state, or its keys with a prefix. The result is not a snapshot."""
    operation = _request(self._handle, "state", prefix, name=name, scan=True, unkeyed=unkeyed)
    return operation, _unchanged


def upload(self: Base, component: bytes) -> Call[str]:
    """Uploads a module, such as one from `logmill module build`, and returns its digest."""
    return self._handle.call('"upload"', component), _unchanged


def deploy(
    self: Base,
    name: str,
    digest: str,
    *,
    on: Sequence[str] | None = None,
    out: Sequence[str] | None = None,
    config: Mapping[str, str] | None = None,
    start: Start | None = None,
    max_attempts: int | None = None,
    idempotency_keys: Literal["per-topic", "shared"] | None = None,
) -> Call[Deployed]:
    """Deploys an uploaded module. A new version keeps the settings that are None.

    A module that claims idempotency keys on several sources must choose with `idempotency_keys`
    whether each source has its own.
    """
    operation = _request(
        self._handle,
        "deploy",
        name=name,
        digest=digest,
        on=on,
        out=out,
        config=config,
        idempotencyKeys=idempotency_keys,
        start=_position(start),
        maxAttempts=max_attempts,
    )
    return operation, _to_deployed


def dead_letters(self: Base, name: str) -> Call[Handle]:
    """Iterates over the dead letters that a module or queue has now, including closed ones."""
    return _request(self._handle, "deadLetters", name=name), _unchanged


def redrive(
    self: Base, name: str, letters: Iterable[DeadLetter], *, accept: Iterable[str] = ()
) -> Call[Marked]:
    """Sends open dead letters back to their module or queue.

    One that is older than its module's idempotency window counts twice if its event was sent
    again. It stays open unless `accept` has `probable-duplicates`.
    """
    return _mark(self._handle, "redrive", name, letters, accept=list(accept))


def purge(self: Base, name: str, letters: Iterable[DeadLetter]) -> Call[Marked]:
    """Closes open dead letters. They stay readable as long as their sources retain the records."""
    return _mark(self._handle, "purge", name, letters)


def erase(
    self: Base,
    keys: Data | Iterable[Data],
    *,
    topics: Sequence[str],
    confirm: bool = False,
    drop_unprocessed: bool = False,
) -> Call[ErasureReport]:
    """Permanently erases one or more record keys from `topics`, which are names or patterns such as
    `shop.*`, and from the state of the modules that read those.

    It fails unless `confirm` is true. It also fails with the code `not processed` while the keys
    have unprocessed records, open dead letters or unsent HTTP requests, unless `drop_unprocessed`
    is true.

    When it returns, nobody can read the keys' earlier records. Their bytes are removed later, which
    `erasure` reports. Unless the result is `complete`, its `remaining_topics` keep the keys.
    """
    arguments = {"topics": topics, "confirm": confirm, "dropUnprocessed": drop_unprocessed}
    return _request(self._handle, "erase", keys=_key_bytes(keys), **arguments), _to_erasure_report


def preview_erasure(
    self: Base, keys: Data | Iterable[Data], *, topics: Sequence[str]
) -> Call[ErasureReport]:
    """Reports what `erase` would remove and what it would leave, and changes nothing."""
    operation = _request(self._handle, "previewErasure", keys=_key_bytes(keys), topics=topics)
    return operation, _to_erasure_report


def erasure(self: Base, id: int) -> Call[Erasure]:
    """Returns the progress of an erasure."""
    return _request(self._handle, "erasure", id=id), lambda fields: Erasure(**fields)


def replay(
    self: Base,
    name: str,
    *,
    mode: ReplayMode = "dry-run",
    start: Start = "earliest",
    end: int | datetime | None = None,
    version: int | None = None,
    rate: int | None = None,
    accept: Iterable[str] = (),
    admit_late: bool = False,
    refetch: bool = False,
) -> Call[Replay]:
    """Starts to run a module's records through it again, at up to `rate` records per second.

    A `dry-run` only compares the outcomes, and a `shadow` writes them to separate topics. A
    `repair` changes nothing until it is confirmed. With `missed-outputs` in `accept`, it also
    repairs the failed records whose outputs a reader would miss.

    With `admit_late`, each late record is handled where it would have been on time. With `refetch`,
    a repair sends the safe HTTP calls that are new or have changed.
    """
    operation = _request(
        self._handle,
        "replay",
        name=name,
        mode=mode,
        start=_position(start),
        end=_position(end),
        version=version,
        rate=rate,
        accept=list(accept),
        admitLate=admit_late,
        refetch=refetch,
    )
    return operation, _to_replay


def wait_for_replay(self: Base, id: int) -> Call[Replay]:
    """Waits until a replay has ended, is paused, or is a repair that awaits its confirmation."""
    return _request(self._handle, "waitForReplay", id=id), _to_replay


def confirm_repair(self: Base, id: int, *, accept: Iterable[str] = ()) -> Call[Replay]:
    """Starts to apply a repair that is `ready`. `accept` must include all its `impacts`."""
    return _request(self._handle, "confirmRepair", id=id, accept=list(accept)), _to_replay


def cancel_replay(self: Base, id: int) -> Call[Replay]:
    """Cancels a replay."""
    return _request(self._handle, "cancelReplay", id=id), _to_replay


def send(
    self: Base,
    value: Data | None = _UNSET,
    *,
    json: object = _UNSET,
    key: Data | None = None,
    headers: Headers | None = None,
    idempotency_key: str | None = None,
    partition: int | None = None,
    create_time_ms: int | None = None,
) -> Call[Ack]:
    """Sends a record, and waits until it is durable.

    Pass either `value`, which is text, bytes, or None for a tombstone, or `json`, which is encoded
    as a module's output is: it may contain dataclasses, datetimes, decimals, UUIDs and enums.
    Raises `TypeError` or `ValueError` if `json` has no JSON form.

    Records with the same `key` have the same partition and keep their order. If the call is
    interrupted, the record may still be stored: send it again with its `idempotency_key`.
    """
    value = _record_value(value, json)
    pairs = _pairs(headers) if headers else None
    sent = self._handle.send(True, value, key, pairs, idempotency_key, partition, create_time_ms)
    return sent, to_ack


def enqueue(
    self: Base,
    value: Data | None = _UNSET,
    *,
    json: object = _UNSET,
    key: Data | None = None,
    headers: Headers | None = None,
    idempotency_key: str | None = None,
    partition: int | None = None,
    create_time_ms: int | None = None,
) -> Call[Handle]:
    """Sends a record like `send`, but waits only for room in the producer's buffer of 16 MiB.

    A failure is raised by the returned delivery, or else by the next `flush`.
    """
    value = _record_value(value, json)
    pairs = _pairs(headers) if headers else None
    sent = self._handle.send(False, value, key, pairs, idempotency_key, partition, create_time_ms)
    return sent, _unchanged


def commit(self: Base) -> Call[None]:
    """Commits the group's offsets for all records returned so far, including the last one."""
    return self._handle.call('"commit"'), _unchanged


def omitted(self: Base) -> Call[Omitted]:
    """Counts the records that the subscription has skipped as removed or unreadable."""
    return self._handle.call('"omitted"'), lambda fields: Omitted(**fields)


def worker_request(queue: str, concurrency: int, lease: timedelta | None, name: str | None) -> str:
    """Returns the JSON request that starts a worker for a queue."""
    return _encode(
        worker={"queue": queue, "concurrency": concurrency, "leaseMs": lease, "name": name}
    )


def settle(job: Handle, result: object) -> None:
    """Settles a job with what its handler has returned or raised. It does not block."""
    if isawaitable(result):
        result = TypeError("the handler has returned an awaitable; use logmill_client.aio")
    if isinstance(result, Generator):
        result = TypeError("the handler has returned a generator, which nothing runs")
    if isinstance(result, BaseException):
        _logger.warning("the handler of a worker has failed", exc_info=result)
        reason = "".join(format_exception_only(result)).strip()
        result = Retry(reason.encode(errors="replace").decode())

    try:
        if isinstance(result, Retry):
            _request(job, "retry", reason=result.reason, afterMs=result.after).wait()
        elif isinstance(result, Reject):
            _request(job, "reject", reason=result.reason).wait()
        else:
            job.call('"done"').wait()
    except (Error, TypeError):
        _logger.exception("the handler of a worker has returned %r", result)
        _request(job, "retry", reason="the handler's result is invalid").wait()


def release(job: Handle) -> None:
    """Returns a job to its queue without counting an attempt. It does not block."""
    job.call('"release"').wait()


def _finish_all() -> None:
    _native.finish_all().wait()


@cache
def _finish_at_exit(_process: int) -> None:
    """Arranges for all clients to be flushed at exit. The cache makes this once per process ID."""
    atexit.register(_finish_all)
    # The forked processes of `multiprocessing` skip `atexit`.
    if util := sys.modules.get("multiprocessing.util"):
        util.Finalize(None, _finish_all, exitpriority=0)


# These create a named tuple directly from the native tuple, without its slower `__new__`.
to_ack: Callable[[Any], Ack] = partial(tuple.__new__, Ack)
to_record: Callable[[Any], Record] = partial(tuple.__new__, Record)


def to_job(fields: dict[str, Any]) -> Job:
    return Job(to_record(fields["record"]), fields["attempt"])


def to_state_value(fields: dict[str, Any]) -> StateValue:
    return StateValue(**fields)


def to_dead_letter(fields: dict[str, Any]) -> DeadLetter:
    fields.update(record=to_record(fields["record"]), source=Position(**fields["source"]))
    return DeadLetter(**fields)


def _to_topic(fields: dict[str, Any]) -> Topic:
    fields.update(partitions=tuple(PartitionRange(**each) for each in fields["partitions"]))
    return Topic(**fields)


def _to_deployed(fields: dict[str, Any]) -> Deployed:
    return Deployed(**fields)


def _to_replay(fields: dict[str, Any]) -> Replay:
    fields.update(repair=fields["repair"] and RepairCounts(**fields["repair"]))
    return Replay(**fields)


def _to_erasure_report(fields: dict[str, Any]) -> ErasureReport:
    fields.update(
        erasure=fields["erasure"] and Erasure(**fields["erasure"]),
        topics=tuple(ErasedTopic(**topic) for topic in fields["topics"]),
        modules=tuple(ErasedModule(**module) for module in fields["modules"]),
        remaining_topics=tuple(RemainingTopic(**topic) for topic in fields["remaining_topics"]),
    )
    return ErasureReport(**fields)


def _key_bytes(keys: Data | Iterable[Data]) -> list[list[int]]:
    """Converts one record key, or several, to the lists of their bytes, which JSON can carry."""
    several = [keys] if isinstance(keys, Data) else keys
    return [
        list(key.encode() if isinstance(key, str) else bytes(memoryview(key))) for key in several
    ]


def _unchanged(value: T) -> T:
    return value


def _mark(
    client: Handle, method: str, name: str, letters: Iterable[DeadLetter], **options: Any
) -> Call[Marked]:
    """Returns the call that redrives or purges dead letters of the deployment `name`."""
    positions = []
    for letter in letters:
        if letter.deployment != name:
            raise ValueError(f"a dead letter belongs to {letter.deployment}, not to {name}")
        positions.append((letter.record.partition, letter.record.offset))
    operation = _request(client, method, name=name, positions=positions, **options)
    return operation, lambda fields: Marked(**fields)


def _record_value(value: Data | None, json: object) -> Data | None:
    """Returns the value of a record to send, given the alternative arguments `value` and `json`."""
    if json is _UNSET:
        if value is _UNSET:
            raise TypeError("a record needs a value or json=...; pass None for a tombstone")
        return value
    if value is not _UNSET:
        raise TypeError("pass either a value or json, not both")
    return _json.encode(json)


def _pairs(headers: Headers) -> Sequence[tuple[str, Data]]:
    return list(headers.items()) if isinstance(headers, Mapping) else headers


def _position(position: Start | None) -> str | None:
    """Formats a position for the native extension: a name, an offset, or `@` and a time."""
    if position is None:
        return None
    if not isinstance(position, datetime):
        return str(position)
    if position.utcoffset() is None:
        raise ValueError(f"the time {position} needs a time zone, such as timezone.utc")
    return f"@{position.astimezone(timezone.utc).isoformat(timespec='milliseconds')}"


def _request(
    handle: Handle, method: str, data: Data | None = None, /, **arguments: Any
) -> Operation:
    """Starts a method of a native object, with JSON `arguments` and optional binary `data`."""
    return handle.call(_encode(**{method: arguments}), data)


def _encode(**fields: object) -> str:
    return dumps(fields, default=_to_json)


def _to_json(value: object) -> object:
    """Converts an argument that JSON has no type for. A duration becomes milliseconds."""
    if isinstance(value, timedelta):
        return value // timedelta(milliseconds=1)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"invalid argument: {value!r}")
