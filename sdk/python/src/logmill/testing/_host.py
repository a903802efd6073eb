"""The test host, which replaces the broker's functions for a module in a unit test."""

import logging
import random
from collections.abc import Mapping
from contextlib import ExitStack
from datetime import datetime

import time_machine

from .. import _entropy, _host
from .._convert import U64_MAX, Data, time_ms, to_bytes, to_datetime, to_random_count
from .._module import Consumer, Module, StreamModule
from ..http import CallError, Request, Response
from ..idempotency import Position
from ..keyed import Due, Entry, TimeDomain
from ..log import Handler, Level
from ._calls import Fetch, Run
from ._lane import KEY_BYTES_MAX, NAME_BYTES_MAX, Abort, Attempt, Lane
from ._responses import Responses, deliver, describe_missing


class TestHost:
    """The broker's log, clock, random numbers, state, claims and HTTP, inside of a `with` block.

    The clock and the seed also apply to `time.time`, `datetime.now`, `random`, `secrets` and
    `uuid`, and `logging` writes to the log. The host ignores verdicts: it keeps all changes.
    `http.fetch` returns the result from `respond` at once, so the handler runs only once. Use a
    `TestDriver` to check that the handler can run again.
    """

    __test__ = False

    def __init__(
        self,
        *,
        now: datetime | int = 0,
        seed: int = 0,
        state: Mapping[str, Data] | None = None,
        claimed: Mapping[str, Position] | None = None,
    ) -> None:
        self.state = {key: to_bytes("a state value", value) for key, value in (state or {}).items()}
        """The current keys and values of the module's `logmill.state`."""
        self.claimed = dict(claimed or {})
        """The idempotency keys that earlier records have claimed, with the positions of those
        records.
        """
        self.claims: list[str] = []
        """The idempotency keys that the module has been the first to claim, in order."""
        self.requests: list[Request] = []
        """The requests of `http.send` so far, in order."""
        self.fetches: list[Fetch] = []
        """The calls that `http.fetch` has sent so far, in order."""
        self.log: list[tuple[Level, str]] = []
        """The level and the text of each line that the module has logged."""
        self._imports = Imports(self, time_ms("now", now), seed)
        self._undo: ExitStack | None = None

    @property
    def now(self) -> datetime:
        """The time that the module sees. It stands still until you set it."""
        return to_datetime(self._imports.lane.now_ms)

    @now.setter
    def now(self, now: datetime) -> None:
        self._imports.lane.now_ms = time_ms("now", now)
        self._update_clock()

    def respond(self, name: str, result: Response | CallError) -> None:
        """Supplies the result of a later `http.fetch`. A final `*` in `name` matches any rest.

        A call takes the oldest unused result for its name, or else the last used one again. If
        there is none, the test fails. A response that the broker retries, such as a 503,
        stands for exhausted retries, and becomes a `CallError`.
        """
        self._imports.responses.add(name, result)

    def take_log(self) -> list[tuple[Level, str]]:
        """Returns and clears the log."""
        log, self.log = self.log, []
        return log

    def __enter__(self) -> "TestHost":
        if self._undo:
            raise RuntimeError("the host is already active")
        with ExitStack() as undo:
            undo.callback(setattr, _host, "current", _host.current)
            _host.current = self._imports
            now = to_datetime(self._imports.now_ms())
            self._traveler = undo.enter_context(time_machine.travel(now, tick=False))
            undo.enter_context(_entropy.redirect(self._imports.random_bytes))
            undo.callback(_entropy.forget)
            _entropy.forget()
            undo.callback(random.setstate, random.getstate())
            random.seed(self._imports.stdlib_seeds.getrandbits(64))
            handler = Handler()
            undo.callback(logging.root.removeHandler, handler)
            logging.root.addHandler(handler)
            undo.callback(logging.root.setLevel, logging.root.level)
            logging.root.setLevel(min(logging.root.level, logging.INFO))
            self._undo = undo.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        undo, self._undo = self._undo, None
        if undo:
            undo.close()
        if (name := self._imports.unanswered_call) is not None:
            self._imports.unanswered_call = None
            raise AssertionError(describe_missing(name))

    def _update_clock(self) -> None:
        """Sets the standard library's clock to the time that the module sees."""
        if self._undo:
            self._traveler.move_to(to_datetime(self._imports.now_ms()))


class Imports:
    """The implementation of the broker's functions behind a `TestHost`. A `TestDriver` sets `kind`
    to the module's class, and `run` while it calls the handler.
    """

    def __init__(self, host: TestHost, now_ms: int, seed: int) -> None:
        self.lane = Lane(now_ms)
        self.kind: type[Module] = StreamModule
        self.run: Run | None = None
        self.responses = Responses()
        self.unanswered_call: str | None = None
        """The name of a call without a supplied result. It fails the test when the host exits, so
        that the module cannot catch the error.
        """
        self._host = host
        self.reseed(seed)

    def reseed(self, seed: int) -> None:
        """Restarts the broker's random bytes, and the seeds for the standard library,
        from `seed`.
        """
        self._random = seed
        self.stdlib_seeds = random.Random(seed)

    def write_log(self, level: Level, text: str) -> None:
        self._host.log.append((level, text))

    def now_ms(self) -> int:
        return self.run.now_ms() if self.run else self.lane.now_ms

    def random_bytes(self, count: int) -> bytes:
        """Generates deterministic bytes with SplitMix64, one byte per step, as in the Rust SDK."""
        data = bytearray()
        for _ in range(to_random_count(count)):
            z = self._random = (self._random + 0x9E3779B97F4A7C15) & U64_MAX
            z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & U64_MAX
            z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & U64_MAX
            data.append((z ^ (z >> 31)) & 0xFF)
        return bytes(data)

    def state_get(self, key: str) -> bytes | None:
        self._check_state_key(key)
        if self.run and issubclass(self.kind, StreamModule):
            self.run.has_read_shared_state = True
        return self._host.state.get(key)

    def state_set(self, key: str, value: bytes) -> None:
        self._count_change(key, value)
        self._host.state[key] = value

    def state_delete(self, key: str) -> None:
        self._count_change(key, b"")
        self._host.state.pop(key, None)

    def claim_key(self, key: str) -> Position | None:
        self._require(Consumer, "idempotency")
        owner = self._host.claimed.get(key)
        if owner is None:
            claims = self.run.claims if self.run else self._host.claims
            if key not in claims:
                claims.append(key)
        elif self.run and owner == self.run.history.position:
            return None
        return owner

    def http_send(self, request: Request) -> None:
        self._require(Consumer, "http")
        self._host.requests.append(request)

    def http_fetch(self, name: str, request: Request, safe: bool) -> Response:
        self._require(Consumer, "http")
        fetch = Fetch(name, request, safe)
        if self.run is None:
            return self._fetch_at_once(fetch)
        try:
            return self.run.fetch(fetch)
        finally:
            self._host._update_clock()

    def keyed_get(self, name: str) -> bytes | None:
        return self.lane.get(self._stream_attempt(), name)

    def keyed_set(self, name: str, value: bytes, due: Due | None) -> None:
        self.lane.change(self._stream_attempt(), name, value, due)

    def keyed_delete(self, name: str) -> None:
        self.lane.change(self._stream_attempt(), name, None, None)

    def keyed_declare(self, name: str, layout: str) -> bool:
        """Accepts any layout, since a test has only one version of its module."""
        return True

    def keyed_scan(self, prefix: str, after: str | None, limit: int) -> list[Entry]:
        return self.lane.scan(self._stream_attempt(), prefix, after, limit)

    def event_time_ms(self) -> int:
        return self._stream_attempt().event_time_ms

    def watermark_ms(self) -> int:
        self._require(StreamModule, "keyed")
        return self.lane.clock_ms(TimeDomain.EVENT)

    def processing_time_ms(self) -> int:
        self._require(StreamModule, "keyed")
        return self.lane.now_ms

    def table_get(self, topic: str, key: bytes) -> bytes | None:
        run = self._stream_run("tables")
        attempt = run.attempt
        attempt.check_size("a key", len(key), KEY_BYTES_MAX)
        if topic not in self.lane.tables:
            attempt.fail(
                "not-granted", f'looks up "{topic}", which is not a table of the deployment'
            )
        return run.read_row(topic, key, self.lane.tables[topic].get(key))

    def _fetch_at_once(self, fetch: Fetch) -> Response:
        result = self.responses.take(fetch.name)
        if result is None:
            if self.unanswered_call is None:
                self.unanswered_call = fetch.name
            raise Abort(describe_missing(fetch.name))
        self._host.fetches.append(fetch)
        return deliver(fetch.name, result)

    def _require(self, kind: type[Module], interface: str) -> None:
        if not issubclass(self.kind, kind):
            raise _host.unavailable(interface)

    def _stream_run(self, interface: str) -> Run:
        self._require(StreamModule, interface)
        if self.run is None:
            raise RuntimeError("entries and tables need a record or timer of a TestDriver")
        return self.run

    def _stream_attempt(self) -> Attempt:
        return self._stream_run("keyed").attempt

    def _check_state_key(self, key: str) -> None:
        self._require(Consumer, "state")
        if self.run:
            self.run.attempt.check_size("a key", len(key.encode()), NAME_BYTES_MAX)

    def _count_change(self, key: str, value: bytes) -> None:
        self._check_state_key(key)
        if self.run:
            self.run.attempt.count_change(f"state {key}", len(key.encode()), value)
