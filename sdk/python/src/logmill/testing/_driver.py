"""The test driver, which calls a module as one lane of the broker would.

A *source* is a topic that the module reads. An *attempt* is one try at a record or timer. It has
one *run* of the handler for each HTTP call that it waits for, and a final one. An HTTP call is
*pinned* if it may have had an effect, so that later runs must repeat it.
"""

import copy
import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Generic, TypeAlias, TypeVar

from .. import _call
from .._config import Config, ConfigValue
from .._convert import Data, duration_ms, time_ms, to_bytes, to_datetime, to_unsigned
from .._host import Pending
from .._message import Message, Output
from .._module import Consumer, Filter, Module, Router, StreamModule
from .._verdict import DeadLetter, Done, Drop, Verdict
from ..http import CallError, Request, Response
from ..idempotency import Position
from ..keyed import TimeDomain, Timer
from ._calls import CallHistory, Fetch, Run, StoredCall
from ._checks import Checks
from ._host import TestHost
from ._lane import Abort, Attempt, Failure
from ._responses import describe_missing
from ._sources import EventTime, Sources, event_time_reader

M = TypeVar("M", bound=Module)

# The default start of a test. It is later than the event times of most tests, and is the start of a
# window for most window sizes.
_START = datetime(2030, 1, 1, tzinfo=timezone.utc)
# The topic name in the position of a timer, which identifies it when it claims an idempotency key.
_TIMERS_TOPIC = "test.timers"

_InputId: TypeAlias = Position | Timer
"""Identifies a record or timer in all of its attempts."""


@dataclass(frozen=True)
class Call:
    """One attempt at a record or timer that a `TestDriver` has made, with its result."""

    input: Message | Timer
    result: Verdict | Failure
    requests: tuple[Request, ...] = ()
    """The requests of `http.send`, if the attempt is done."""
    fetches: tuple[Fetch, ...] = ()
    """The calls that the attempt has sent, without those whose stored response it has reused."""


class TestDriver(Generic[M]):
    """Runs a module of any kind with the broker's rules for verdicts, clocks, timers and limits.

    `on`, `out`, `tables`, `config`, `event_time`, `grace`, `idle` and `max_attempts` are the
    settings of `[deploy]`. Without `out`, all outputs are granted. `event_time` may also be a
    function. `max_attempts` only determines `is_last_attempt`. To test other settings, such as
    `idempotency`, use `logmill module test`.

    - Each source has one partition, and all are read by one lane.
    - Time passes only in `advance`. It starts at `now`, by default 2030-01-01T00:00:00Z.
    - Due timers fire before a method returns: those in processing time first, then by time, key
      and name.
    - A record or timer that is not done changes no state, and is retried only by `retry`.
    - An `InvalidRecord` from `handle` is the `Failure` `invalid-record`. The broker retries neither
      that failure nor `missing-key`, so `retry` stands for a redrive after them.
    - `http.fetch` gets the results from `respond`, and the handler runs again after each call.
    - The module does not read its own outputs.
    - Outputs and requests are checked as in the broker, but all hosts and secrets are granted.
    - A router's result is `Done` with its outputs; a filter's is `Done()` or a `Drop`.
    """

    __test__ = False

    def __init__(
        self,
        module: type[M],
        *,
        on: Iterable[str],
        out: Iterable[str] | None = None,
        tables: Iterable[str] = (),
        config: Mapping[str, ConfigValue] | None = None,
        event_time: EventTime | None = None,
        grace: timedelta = timedelta(0),
        idle: timedelta = timedelta(0),
        max_attempts: int = 5,
        now: datetime | int = _START,
        seed: int = 0,
    ) -> None:
        if any(isinstance(topics, str) for topics in (on, out, tables)):
            raise TypeError("on, out and tables must be lists of topics, got str")
        if not isinstance(module, type) or not issubclass(module, (Consumer, Router, Filter)):
            raise TypeError(f"module must be the class of a module, got {module!r}")
        if to_unsigned("max_attempts", max_attempts, 32) == 0:
            raise ValueError("max_attempts must be at least 1, got 0")

        self._max_attempts = max_attempts
        self.host = TestHost(now=now, seed=seed)
        """The driver's host, which has the module's log, claims and state. For a consumer, that is
        the state of the source that it last read.
        """
        self._imports = self.host._imports
        self._imports.kind = module
        self._lane = self._imports.lane
        self._lane.tables = {topic: {} for topic in tables}
        self._lane.watermark_ms = None if event_time is None else 0

        self._read_event_time = None if event_time is None else event_time_reader(event_time)
        self._sources = Sources(
            on, self._lane.now_ms, duration_ms("grace", grace), duration_ms("idle", idle)
        )
        self._granted = (
            None if out is None else dict.fromkeys(each.partition("=")[0] for each in out)
        )

        self._states: dict[str, dict[str, bytes]] = {}
        self._timers_fired = 0
        self._seeds = random.Random(seed)
        self._histories: dict[_InputId, CallHistory] = {}
        """The history of each record or timer whose last attempt has failed."""
        self._outputs: list[Output] = []
        self._calls: list[Call] = []

        with self.host:
            self.module: M = module(Config(config or {}))
            """The module's instance."""

    def send(self, topic: str, message: Message) -> Verdict | Failure:
        """Appends a record to a source or table, with the next offset and the current time as its
        append time. Returns the result of the record's attempt; for a table, `Done()`.
        """
        table = self._lane.tables.get(topic)
        if table is None and topic not in self._sources:
            raise ValueError(f"{topic!r} is neither a source nor a table of the driver")
        if table is not None:
            if message.key is None:
                raise ValueError("a record of a table must have a key")
            if message.value is None:
                table.pop(message.key, None)
            else:
                table[message.key] = message.value
        if topic not in self._sources:
            return Done()

        message = copy.copy(message)
        message.topic = topic
        message.partition = 0
        message.offset = self._sources.append(topic)
        message.append_time_ms = self._lane.now_ms
        if isinstance(self.module, Router):
            message.offset = message.append_time_ms = None
        return self._run(message)

    def advance(self, by: timedelta) -> None:
        """Lets time pass, and fires each timer 1 ms after its due time. With event time, the
        watermark stays unless a source becomes idle.
        """
        until_ms = self._lane.now_ms + duration_ms("by", by)
        while self._lane.now_ms < until_ms:
            self._lane.now_ms = min([until_ms, *self._wakeups_ms()])
            self._raise_watermark(self._sources.watermark_ms(self._lane.now_ms))
            self._fire_timers()

    def advance_watermark(self, to: datetime | int) -> None:
        """Moves the watermark forward to this time, and fires the timers before it."""
        if self._read_event_time is None:
            raise ValueError("the driver has no event_time; call `advance` instead")
        self._raise_watermark(time_ms("to", to))
        self._fire_timers()

    def retry(self, input: Message | Timer | None = None) -> Verdict | Failure:
        """Makes the next attempt at the input of an earlier `Call`, by default the latest that was
        not done. That attempt sees the current clocks, like a redriven dead letter, and must repeat
        the pinned HTTP calls of earlier attempts.
        """
        if input is None:
            inputs = [call.input for call in self._calls if not isinstance(call.result, Done)]
            if not inputs:
                raise ValueError("all calls since `take_calls` are done")
            input = inputs[-1]
        if isinstance(input, Timer):
            return self._run(replace(input, attempt=input.attempt + 1))
        message = copy.copy(input)
        message.attempt += 1
        if message.first_failed_time_ms is None:
            message.first_failed_time_ms = message.append_time_ms
        return self._run(message)

    def respond(self, name: str, result: Response | CallError) -> None:
        """Supplies the result of a later `http.fetch`, so call this before `send`. A final `*` in
        `name` matches any rest.

        A call that is sent takes the oldest unused result for its name, or else the last used one
        again. If there is none, the test fails. A response that the broker retries, such as
        a 503, stands for exhausted retries, and becomes a `CallError`.
        """
        self.host.respond(name, result)

    def take_outputs(self) -> list[Output]:
        """Returns and clears the outputs of done attempts.

        Raises `AssertionError` if an attempt has failed since the last `take_calls`, so that a test
        cannot overlook it.
        """
        for call in self._calls:
            if isinstance(failure := call.result, Failure):
                message = f"an attempt has failed as {failure.reason}: {failure.detail}"
                raise AssertionError(message) from failure.exception
        outputs, self._outputs = self._outputs, []
        return outputs

    def take_calls(self) -> list[Call]:
        """Returns and clears the attempts that the driver has made, in order."""
        calls, self._calls = self._calls, []
        return calls

    def entries(self, key: Data) -> dict[str, bytes]:
        """Returns the values of the state entries of a record key, sorted by name."""
        return self._lane.entries_of(to_bytes("key", key))

    @property
    def now(self) -> datetime:
        """The processing time."""
        return self.host.now

    @property
    def watermark(self) -> datetime:
        """The watermark; without event time, the processing time."""
        return to_datetime(self._lane.clock_ms(TimeDomain.EVENT))

    def _wakeups_ms(self) -> list[int]:
        """Returns the times at which a source becomes idle, or a clock passes its earliest due
        time.
        """
        now_ms = self._lane.now_ms
        due = [self._lane.first_due_ms(TimeDomain.PROCESSING)]
        event_ms = self._lane.first_due_ms(TimeDomain.EVENT)
        if self._read_event_time is None:
            due.append(event_ms)
        elif event_ms is not None:
            from_ms = self._sources.idle_watermark_ms(now_ms)
            due.append(None if from_ms is None else now_ms + event_ms - from_ms)
        idle = [ms for ms in self._sources.idle_times_ms() if ms > now_ms]
        return [max(ms, now_ms) + 1 for ms in due if ms is not None] + idle

    def _raise_watermark(self, to_ms: int) -> None:
        if self._lane.watermark_ms is not None:
            self._lane.watermark_ms = max(self._lane.watermark_ms, to_ms)

    def _run(self, input: Message | Timer) -> Verdict | Failure:
        call = self._call_timer(input, 0) if isinstance(input, Timer) else self._call_record(input)
        self._calls.append(call)
        self._fire_timers()
        return call.result

    def _fire_timers(self) -> None:
        while due := self._lane.take_timer():
            self._calls.append(self._call_timer(*due))

    def _call_record(self, message: Message) -> Call:
        """Makes one attempt at a record, and then advances its source and the watermark."""
        if isinstance(self.module, Consumer) and message.attempt >= self._max_attempts:
            message.is_last_attempt = True
        now_ms = self._lane.now_ms
        try:
            own_ms = self._read_event_time(message) if self._read_event_time else now_ms
        except (ValueError, LookupError, TypeError) as error:
            return Call(
                message, Failure("invalid-record", f"the record has no event time: {error}")
            )

        # A consumer has a separate state for each source. The first gets what the test has set.
        if not isinstance(self.module, StreamModule):
            first = {} if self._states else self.host.state
            self.host.state = self._states.setdefault(message.topic, first)
        event_ms = self._lane.clock_ms(TimeDomain.EVENT) if own_ms is None else own_ms
        call = self._attempt(message, partial(Attempt, message.key, event_ms))

        if own_ms is not None:
            self._sources.observe(message.topic, own_ms, message.append_time_ms or 0)
        self._raise_watermark(self._sources.watermark_ms(now_ms))
        return call

    def _call_timer(self, timer: Timer, depth: int) -> Call:
        timer = replace(timer, is_last_attempt=timer.attempt >= self._max_attempts)
        is_event = timer.domain is TimeDomain.EVENT
        event_ms = timer.at_ms if is_event else self._lane.clock_ms(TimeDomain.EVENT)
        return self._attempt(timer, partial(Attempt, timer.key, event_ms, timer, depth))

    def _attempt(self, input: Message | Timer, new_attempt: Callable[[], Attempt]) -> Call:
        """Runs the handler until it has the results of all its calls, and applies the verdict."""
        history = self._history_of(input)
        history.begin_attempt()
        first_request = len(self.host.requests)

        while True:
            run = Run(history, new_attempt(), self._lane.now_ms)
            result = self._run_handler(input, run)
            if run.pending is None:
                break
            self._send_call(history, run.pending)

        if isinstance(result, (Done, Drop)):
            self._commit_claims(run.claims, history.position)
            del self._histories[_id_of(input)]
        elif history.pinned_calls():
            self._commit_claims(sorted(history.held_claims), history.position)
        else:
            self._release_claims(history)

        if isinstance(result, Done):
            self._outputs += result.outputs
        return Call(input, result, tuple(self.host.requests[first_request:]), tuple(history.sent))

    def _history_of(self, input: Message | Timer) -> CallHistory:
        """Returns the HTTP calls of the earlier attempts at a record or timer, or a new history."""
        id = _id_of(input)
        if input.attempt == 1 or id not in self._histories:
            if isinstance(id, Position):
                position = id
            else:
                position = Position(_TIMERS_TOPIC, 0, self._timers_fired)
                self._timers_fired += 1
            self._histories[id] = CallHistory(position, self._seeds.getrandbits(64))
        return self._histories[id]

    def _send_call(self, history: CallHistory, call: StoredCall) -> None:
        result = self._imports.responses.take(call.fetch.name)
        if result is None:
            raise AssertionError(describe_missing(call.fetch.name))
        self.host.fetches.append(call.fetch)
        history.store(call, result)

    def _commit_claims(self, keys: Iterable[str], owner: Position) -> None:
        for key in keys:
            if key not in self.host.claimed:
                self.host.claimed[key] = owner
                self.host.claims.append(key)

    def _release_claims(self, history: CallHistory) -> None:
        """Releases the claims that earlier attempts have kept for a call that was pinned."""
        for key in history.held_claims:
            if self.host.claimed.get(key) == history.position:
                del self.host.claimed[key]
                self.host.claims.remove(key)
        history.held_claims.clear()

    def _run_handler(self, input: Message | Timer, run: Run) -> Verdict | Failure:
        """Runs the handler once. Its state changes and requests are undone unless the verdict is
        `Done`. If an HTTP call is pending, they are undone together with its log lines.
        """
        host = self.host
        state = dict(host.state)
        first_request = len(host.requests)
        first_log_line = len(host.log)

        result = self._call_module(input, run)
        if isinstance(result, DeadLetter) and result.reason.startswith(_call.INVALID_RECORD_PREFIX):
            detail = result.reason.removeprefix(_call.INVALID_RECORD_PREFIX)
            result = Failure("invalid-record", detail)
        if isinstance(result, (Done, Drop)):
            result = run.check_completion() or result
        if isinstance(result, Verdict):
            checks = Checks(self._granted, self._lane.now_ms)
            result = checks.check(result, host.requests[first_request:]) or result

        if run.pending or not isinstance(result, Done):
            host.state.clear()
            host.state.update(state)
            del host.requests[first_request:]
            self._lane.undo(run.attempt)
        if run.pending:
            del host.log[first_log_line:]
        return result

    def _call_module(self, input: Message | Timer, run: Run) -> Verdict | Failure:
        handler, call = _method(self.module, copy.copy(input))
        result: Verdict | Failure
        self._imports.run = run
        self._imports.reseed(run.history.seed)
        try:
            with self.host:
                try:
                    result = call()
                except KeyboardInterrupt:
                    raise
                except Pending:
                    result = Failure("error", "")
                except Abort as error:
                    result = Failure("trap", str(error))
                except BaseException as error:
                    result = Failure("error", _call.report(error, handler), error)
        finally:
            self._imports.run = None
        return run.attempt.failure or result


def _id_of(input: Message | Timer) -> _InputId:
    if isinstance(input, Timer):
        return replace(input, attempt=1, is_last_attempt=False)
    return Position(input.topic, 0, input.offset or 0)


def _method(module: Module, input: Message | Timer) -> tuple[object, Callable[[], Verdict]]:
    """Returns the module's method for an input, and a function that calls it and returns a
    verdict.
    """
    if isinstance(input, Timer):
        if not isinstance(module, StreamModule):
            raise TypeError("only a StreamModule has timers")
        return module.on_timer, lambda: _call.decide(module.on_timer, input)
    if isinstance(module, Router):
        return module.route, lambda: Done(*_call.route(module, input))
    if isinstance(module, Filter):
        return module.matches, lambda: Done() if _call.matches(module, input) else Drop("no match")
    assert isinstance(module, Consumer)
    return module.handle, lambda: _call.handle_record(module.handle, input)
