"""Replaces the broker's functions."""

import logging
import random
from collections.abc import Mapping
from contextlib import ExitStack
from datetime import datetime

import time_machine

from .. import _entropy, _host
from .._convert import U64_MAX, Data, time_ms, to_bytes, to_datetime, to_random_count
from .._module import Consumer, Module, StreamModule
from ..http import Request
from ..idempotency import Position
from ..keyed import Due, Entry, TimeDomain
from ..log import Handler, Level
from ._lane import KEY_BYTES_MAX, NAME_BYTES_MAX, Attempt, Lane


class TestHost:
    """The broker's log, clock, random numbers, state, claims and HTTP, inside of a `with` block.

    The clock and the seed also apply to `time.time`, `datetime.now`, `random`, `secrets` and
    `uuid`, and `logging` writes to the log. The host ignores verdicts: it keeps all changes.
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
        """The current state."""
        self.claimed = dict(claimed or {})
        """The keys that earlier records have claimed."""
        self.claims: list[str] = []
        """The keys that were claimed for the first time, in order."""
        self.requests: list[Request] = []
        """The HTTP requests so far, in order."""
        self.log: list[tuple[Level, str]] = []
        """The log so far."""
        self._imports = Imports(self, time_ms("now", now), seed)
        self._seeds = random.Random(seed)
        self._undo: ExitStack | None = None

    @property
    def now(self) -> datetime:
        """The time. It stands still until you set it."""
        return to_datetime(self._imports.lane.now_ms)

    @now.setter
    def now(self, now: datetime) -> None:
        self._imports.lane.now_ms = time_ms("now", now)
        if self._undo:
            self._traveler.move_to(self.now)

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
            self._traveler = undo.enter_context(time_machine.travel(self.now, tick=False))
            undo.enter_context(_entropy.redirect(self._imports.random_bytes))
            undo.callback(_entropy.forget)
            _entropy.forget()
            undo.callback(random.setstate, random.getstate())
            random.seed(self._seeds.getrandbits(64))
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


class Imports:
    """Implements `Host`. A driver sets `kind` and `attempt`."""

    def __init__(self, host: TestHost, now_ms: int, seed: int) -> None:
        self.lane = Lane(now_ms)
        self.kind: type[Module] = StreamModule
        self.attempt: Attempt | None = None
        self._host = host
        self._random = seed

    def write_log(self, level: Level, text: str) -> None:
        self._host.log.append((level, text))

    def now_ms(self) -> int:
        return self.lane.now_ms

    def random_bytes(self, count: int) -> bytes:
        """SplitMix64, one byte per step, as in the Rust SDK."""
        data = bytearray()
        for _ in range(to_random_count(count)):
            z = self._random = (self._random + 0x9E3779B97F4A7C15) & U64_MAX
            z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & U64_MAX
            z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & U64_MAX
            data.append((z ^ (z >> 31)) & 0xFF)
        return bytes(data)

    def state_get(self, key: str) -> bytes | None:
        self._check_state_key(key)
        return self._host.state.get(key)

    def state_set(self, key: str, value: bytes) -> None:
        self._count_change(key, value)
        self._host.state[key] = value

    def state_delete(self, key: str) -> None:
        self._count_change(key, b"")
        self._host.state.pop(key, None)

    def claim_key(self, key: str) -> Position | None:
        self._require(Consumer, "idempotency")
        if key not in self._host.claimed and key not in self._host.claims:
            self._host.claims.append(key)
        return self._host.claimed.get(key)

    def http_send(self, request: Request) -> None:
        self._require(Consumer, "http")
        self._host.requests.append(request)

    def keyed_get(self, name: str) -> bytes | None:
        return self.lane.get(self._stream_attempt(), name)

    def keyed_set(self, name: str, value: bytes, due: Due | None) -> None:
        self.lane.change(self._stream_attempt(), name, value, due)

    def keyed_delete(self, name: str) -> None:
        self.lane.change(self._stream_attempt(), name, None, None)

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
        attempt = self._stream_attempt("tables")
        attempt.check_size("a key", len(key), KEY_BYTES_MAX)
        if topic not in self.lane.tables:
            attempt.fail(
                "not-granted", f'looks up "{topic}", which is not a table of the deployment'
            )
        return self.lane.tables[topic].get(key)

    def _require(self, kind: type[Module], interface: str) -> None:
        if not issubclass(self.kind, kind):
            raise _host.unavailable(interface)

    def _stream_attempt(self, interface: str = "keyed") -> Attempt:
        self._require(StreamModule, interface)
        if self.attempt is None:
            raise RuntimeError("entries and tables need a record or timer of a TestDriver")
        return self.attempt

    def _check_state_key(self, key: str) -> None:
        self._require(Consumer, "state")
        if self.attempt:
            self.attempt.check_size("a key", len(key.encode()), NAME_BYTES_MAX)

    def _count_change(self, key: str, value: bytes) -> None:
        self._check_state_key(key)
        if self.attempt:
            self.attempt.count_change(f"state {key}", len(key.encode()), value)
