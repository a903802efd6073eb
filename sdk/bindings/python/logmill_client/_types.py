"""The arguments, results and errors of the blocking client and the asyncio client."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, NamedTuple, TypeVar, overload

from . import _json

T = TypeVar("T")

Data = str | bytes | bytearray | memoryview
"""Bytes, or text that is sent as UTF-8."""
Headers = Mapping[str, Data] | Sequence[tuple[str, Data]]
Start = Literal["earliest", "latest"] | int | datetime
"""A position in each partition: its start or end, an offset, or an append time with a time zone."""
ReplayMode = Literal["dry-run", "shadow", "repair"]


class Error(Exception):
    """The error of a failed call. If the connection was lost, the client has already retried."""

    def __init__(
        self,
        message: str,
        *,
        code: str | None,
        hint: str | None,
        retryable: bool,
        no_side_effects: bool,
    ) -> None:
        super().__init__(message)
        self.code = code
        """The broker's error code, such as `unknown topic`. None for an error of the client."""
        self.hint = hint
        """Advice on what to do, or else an explanation of the error code."""
        self.retryable = retryable
        """Whether the same call may succeed later."""
        self.no_side_effects = no_side_effects
        """Whether the call certainly had no effect. Otherwise, a retry may apply it twice."""

    def __reduce__(self) -> tuple[Any, ...]:
        fields = ("code", "hint", "retryable", "no_side_effects")
        return partial(Error, **{name: getattr(self, name) for name in fields}), self.args


class Position(NamedTuple):
    """The position of a record."""

    topic: str
    partition: int
    offset: int


class Ack(NamedTuple):
    """The broker's acknowledgment that a record is durable and readable."""

    topic: str
    partition: int
    offset: int
    duplicate: bool
    """Whether the topic already had a record with the same idempotency key. The position is then
    that of the existing record.
    """
    append_time_ms: int


class Record(NamedTuple):
    """A record that was read from a topic. Times are milliseconds since the Unix epoch."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    """The record's value, or None for a tombstone."""
    headers: tuple[tuple[str, bytes], ...]
    create_time_ms: int
    append_time_ms: int

    def text(self) -> str:
        """Decodes the value as UTF-8. Raises `ValueError` if it is invalid or missing."""
        if self.value is None:
            raise ValueError("the record has no value")
        return self.value.decode()

    @overload
    def json(self) -> Any: ...
    @overload
    def json(self, type: type[T]) -> T: ...
    def json(self, type: Any = Any) -> Any:
        """Parses the value as JSON, and converts it to `type`, such as a dataclass, as a module
        does. Raises `ValueError` if the value is missing, is invalid or does not fit the type.
        """
        return _json.decode(self.text(), type)

    def header(self, name: str) -> bytes | None:
        """Returns the value of the first header with this name, or None if there is none."""
        return next((value for found, value in self.headers if found == name), None)


@dataclass(frozen=True)
class Omitted:
    """The records that a subscription has not returned, although they may have matched."""

    removed: int
    """The number of offsets that retention removed before the group read them."""
    unevaluated: int
    """The number of records for which `where` cannot be decided, such as those without JSON."""
    first_error: str | None
    """Why `where` cannot be decided for the first of those records."""


@dataclass(frozen=True)
class PartitionRange:
    """The range of offsets that a partition currently has."""

    start: int
    """The offset of the first retained record."""
    end: int
    """The offset that the next record gets."""


@dataclass(frozen=True)
class Topic:
    """The description of a topic."""

    name: str
    partitions: tuple[PartitionRange, ...]
    dedupe_window_ms: int | None
    corrections: int
    """The number of corrections that repairs have written for the topic's records."""


@dataclass(frozen=True)
class Deployed:
    """The version of a module or queue that a deploy has made active."""

    name: str
    version: int


@dataclass(frozen=True)
class Job:
    """A record that a worker has leased from a queue."""

    record: Record
    attempt: int
    """The number of this attempt at the record, starting at 1."""


@dataclass(frozen=True)
class Retry:
    """A handler's result: the attempt has failed. Without `after`, the queue's backoff applies."""

    reason: str
    after: timedelta | None = None


@dataclass(frozen=True)
class Reject:
    """A handler's result: the record becomes a dead letter now."""

    reason: str


@dataclass(frozen=True)
class StateValue:
    """A value of a module's state, or an entry of a stream module's record key."""

    lane: str
    """The lane that has the value: `TOPIC/PARTITION`, or for a stream module `lane NUMBER`."""
    key: bytes
    entry: str | None
    """The entry's name, or None if the value is not an entry of a record key."""
    value: bytes
    due_ms: int | None
    """The time at which the entry fires or expires, in milliseconds since the Unix epoch."""

    @overload
    def json(self) -> Any: ...
    @overload
    def json(self, type: type[T]) -> T: ...
    def json(self, type: Any = Any) -> Any:
        """Parses the value as JSON, and converts it to `type`, such as a dataclass, as a module
        does. Raises `ValueError` if the value is invalid or does not fit the type.
        """
        return _json.decode(self.value, type)


@dataclass(frozen=True)
class DeadLetter:
    """A record that a module or queue has given up on, with the cause."""

    record: Record
    """The failed record's copy, with its position in the dead-letter topic."""
    deployment: str
    status: Literal["open", "redriven", "purged"]
    reason: str
    """The kind of failure, such as `rejected`, `retry` or `error`."""
    detail: str
    attempts: int
    source: Position
    """The original position of the record that has failed."""


@dataclass(frozen=True)
class Marked:
    """The result of a redrive or purge: the numbers of dead letters by what happened to them."""

    changed: int
    already_closed: int
    still_open: int
    """The number of dead letters that remain open, for example because their lane has no room now.
    `logmill dlq redrive` shows why.
    """


@dataclass(frozen=True)
class RepairCounts:
    """The numbers of state keys, outputs, HTTP requests and dead letters that a repair changes."""

    keys_added: int
    keys_changed: int
    keys_removed: int
    outputs_added: int
    outputs_retracted: int
    requests_added: int
    requests_retracted: int
    dead_letters_closed: int
    new_failures: int


@dataclass(frozen=True)
class Replay:
    """The description of a replay, which runs a module over its past records again."""

    id: int
    name: str
    """The name of the deployment that is replayed."""
    mode: ReplayMode
    state: Literal[
        "running",
        "paused",
        "ready",
        "applying",
        "done",
        "incomplete",
        "previewed",
        "canceled",
        "failed",
    ]
    """The replay's state. A repair that is `ready` awaits its confirmation."""
    reason: str | None
    """The reason why the replay has failed, if it has."""
    records: int
    skipped: int
    differences: int
    """The number of records whose outcome differs from the recorded one."""
    topics: tuple[str, ...]
    """The topics that the replay writes to."""
    repair: RepairCounts | None
    impacts: tuple[str, ...]
    """The names of the risks that confirming a repair must accept, such as `new-failures`."""
    incomplete: tuple[str, ...]
    """The tasks that a repair leaves for you to do. A repair with any ends as `incomplete`."""
    later_stages: tuple[str, ...]
    """The modules that have read the topics which a repair corrects. Each needs a repair of its
    own, from the same time. `logmill replay --apply` does that for a whole pipeline."""


@dataclass(frozen=True)
class Erasure:
    """The progress of an erasure of record keys."""

    id: int
    phase: Literal["hiding", "hidden", "removing", "removed"]
    """From `hidden` on, nobody can read the keys' earlier records. With `removed`, their bytes have
    left the broker's storage."""
    keys: int
    """The number of erased keys."""
    created_ms: int
    removed_by_ms: int
    """The time by which the bytes are removed, in milliseconds since the Unix epoch, unless a
    repair or a failure delays that."""
    waiting: str | None
    """What the next phase waits for, if that is more than the broker's next full pass."""


@dataclass(frozen=True)
class ErasedTopic:
    """A topic from which keys are erased."""

    name: str
    derived: bool
    """Whether the broker derives the topic from a named one, as it does dead letters and timers."""
    records: int | None
    """The number of records with the keys. Only a preview counts them."""
    partly_counted: bool
    """Whether the topic is so large that `records` counts only among its newest records."""


@dataclass(frozen=True)
class ErasedModule:
    """A module from whose state keys are erased."""

    name: str
    entries: int | None
    """The number of entries and table rows under the keys. Only a preview counts them."""
    timers: int | None
    """The number of pending timers under the keys. Only a preview counts them."""
    shared_state: bool
    """Whether the module has state that belongs to no record key. That state is not erased."""


@dataclass(frozen=True)
class RemainingTopic:
    """A topic that an erased one feeds, and that keeps the keys or may keep them."""

    name: str
    records: int
    """The number of records with the keys that were found."""
    partly_counted: bool
    """Whether the topic may have more, since it could not be fully searched."""


@dataclass(frozen=True)
class ErasureReport:
    """What an erasure removes, and what it leaves."""

    complete: bool
    """Whether no topic that the named ones feed has the keys. It is false if there are
    `remaining_topics`, or if they feed a topic that the token may not see."""
    erasure: Erasure | None
    """The erasure, or `None` in a preview."""
    topics: tuple[ErasedTopic, ...]
    modules: tuple[ErasedModule, ...]
    missed_topics: tuple[str, ...]
    """The topics that exchange records with the named ones, and from which nothing is erased."""
    remaining_topics: tuple[RemainingTopic, ...]
    """The topics that the named ones feed, directly or not, and that have or may have the keys."""
    unprocessed: tuple[str, ...]
    """In a preview, the keys' unfinished work, such as "2 records that billing has not
    processed"."""
