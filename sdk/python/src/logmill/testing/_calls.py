"""The broker's rules for `http.fetch`, as a `TestDriver` imitates them.

The broker cannot suspend a handler. When a *run* of the handler makes a call that has no stored
result, the run ends as pending and its effects are undone. The driver then sends the call, stores
its result in the `CallHistory` of the record or timer, and begins the next run of the same attempt.

An unsafe call that may have had an effect is *pinned*. The invariant is that a record neither
changes nor forgets a pinned call: each later run, also of a later attempt, must repeat all pinned
calls before it makes a new unsafe call, or ends with `Done` or `Drop`. To make that possible, the
run sees the same random bytes, and before each pinned call the same time and table rows.
"""

from dataclasses import dataclass
from typing import TypeAlias

from .._host import Pending
from ..http import CallError, Request, Response
from ..idempotency import Position
from ._checks import request_problem
from ._lane import Attempt, Failure
from ._responses import Result, deliver

_CALLS_MAX = 32
# Stops an attempt whose calls differ in each run, which would never end.
_SENT_CALLS_MAX = 2 * _CALLS_MAX
_NAME_BYTES_MAX = 128

_Rows: TypeAlias = dict[tuple[str, bytes], bytes | None]
"""The values of table rows, by their table and key."""


@dataclass(frozen=True)
class Fetch:
    """A call that a module has sent with `http.fetch`."""

    name: str
    request: Request
    safe: bool


@dataclass
class StoredCall:
    """An HTTP call, with the time, table rows and idempotency claims that its run had before it."""

    fetch: Fetch
    now_ms: int
    rows: _Rows
    claims: list[str]
    result: Result | None = None
    """The call's result, or None if the call has to be sent."""
    is_pinned: bool = False

    def has_same_request(self, request: Request) -> bool:
        """Returns whether a request has the same method, URL and body as this call. Headers may
        change, as credentials do.
        """
        own = self.fetch.request
        return (own.method, own.url, own.body) == (request.method, request.url, request.body)


class CallHistory:
    """The HTTP calls of one record or timer, which are kept between its runs and attempts."""

    def __init__(self, position: Position, seed: int) -> None:
        self.position = position
        self.seed = seed
        """The seed of the random bytes, with which each run starts again."""
        self.calls: dict[str, StoredCall] = {}
        """The calls by their names, in the order in which they were sent."""
        self.sent: list[Fetch] = []
        """The calls that the current attempt has sent."""
        self.held_claims: set[str] = set()
        """The idempotency keys that were claimed before an unsafe call. A failed attempt keeps them
        while a call is pinned, because a duplicate of the record must not repeat the call's effect.
        """

    def pinned_calls(self) -> list[StoredCall]:
        return [call for call in self.calls.values() if call.is_pinned]

    def begin_attempt(self) -> None:
        """Prepares the history for a new attempt, which keeps only the calls up to the last pinned
        one.

        Pinned calls that have failed will be sent again.
        """
        self.sent = []
        calls = list(self.calls.values())
        while calls and not calls[-1].is_pinned:
            del self.calls[calls.pop().fetch.name]
        for call in calls:
            if call.is_pinned and isinstance(call.result, CallError):
                call.result = None

    def store(self, call: StoredCall, result: Result) -> None:
        """Stores the result of a call that has been sent."""
        self.sent.append(call.fetch)
        call.result = result
        call.is_pinned = not call.fetch.safe and _may_have_had_effect(result)
        self.calls[call.fetch.name] = call
        if not call.fetch.safe:
            self.held_claims.update(call.claims)


class Run:
    """One execution of the handler, from its start."""

    def __init__(self, history: CallHistory, attempt: Attempt, current_ms: int) -> None:
        self.history = history
        self.attempt = attempt
        self.pending: StoredCall | None = None
        """The call that has to be sent. If there is one, all other effects of this run are
        discarded.
        """
        self.claims: list[str] = []
        """The idempotency keys that this run has been the first to claim."""
        self.has_read_shared_state = False
        """Whether the run has read state that other keys could change during a call."""
        self._current_ms = current_ms
        self._rows: _Rows = {}
        self._names: set[str] = set()

    def now_ms(self) -> int:
        """Returns the time that the handler sees: the time that an earlier run saw before the next
        pinned call, or the current time if no pinned call is left to repeat.
        """
        call = self._next_pinned_call()
        return self._current_ms if call is None else call.now_ms

    def read_row(self, table: str, key: bytes, current: bytes | None) -> bytes | None:
        """Returns the value of a table row that the handler sees: the value that an earlier run
        read before the next pinned call, or else the `current` one.
        """
        call = self._next_pinned_call()
        value = current if call is None else call.rows.get((table, key), current)
        self._rows[table, key] = value
        return value

    def fetch(self, fetch: Fetch) -> Response:
        """Returns or raises the stored result of a call. Without one, it raises `Pending`."""
        # The module may have caught the exception that ended its run.
        if self.pending:
            raise Pending
        if failure := self.attempt.failure:
            self.attempt.fail(failure.reason, failure.detail)

        if problem := self._call_problem(fetch):
            self.attempt.fail("invalid-call", problem)

        call = self.history.calls.get(fetch.name)
        if call is None or not call.has_same_request(fetch.request):
            if problem := self._change_problem(fetch):
                self.attempt.fail("call-changed", problem)
            if len(self.history.sent) >= _SENT_CALLS_MAX:
                self.attempt.fail(
                    "invalid-call",
                    f'call "{fetch.name}" is new after {_SENT_CALLS_MAX} calls in one attempt; the '
                    "handler runs again after each response, so build the same calls in each run",
                )
            call = StoredCall(fetch, self.now_ms(), dict(self._rows), claims=[])

        if call.result is None:
            call.claims = list(self.claims)
            self.pending = call
            raise Pending
        self._names.add(fetch.name)
        return deliver(fetch.name, call.result)

    def check_completion(self) -> Failure | None:
        """Returns a failure if a run that has ended with `Done` or `Drop` has omitted a pinned
        call.
        """
        if call := self._next_pinned_call():
            detail = f'the handler has finished without repeating pinned call "{call.fetch.name}"'
            return Failure("call-changed", detail)
        return None

    def _next_pinned_call(self) -> StoredCall | None:
        """Returns the first pinned call that this run has not repeated yet."""
        for call in self.history.pinned_calls():
            if call.fetch.name not in self._names:
                return call
        return None

    def _call_problem(self, fetch: Fetch) -> str | None:
        name = fetch.name
        if not 1 <= (size := len(name.encode())) <= _NAME_BYTES_MAX:
            return f"the name of a call must have 1 to {_NAME_BYTES_MAX} bytes, got {size}"
        if name in self._names:
            return f'the run has already made call "{name}"; give each call its own name'
        if len(self._names) >= _CALLS_MAX:
            return f'call "{name}" exceeds the limit of {_CALLS_MAX} calls in a run'
        if problem := request_problem(fetch.request):
            return f'call "{name}": {problem}'
        if self.has_read_shared_state:
            return (
                f'call "{name}" follows a read of the lane\'s state, which other keys could change '
                "during the wait; use keyed state, or read it after the last call"
            )
        return None

    def _change_problem(self, fetch: Fetch) -> str | None:
        """Returns why a call that equals no stored one would change the pinned calls, or None."""
        stored = self.history.calls.get(fetch.name)
        if stored and stored.is_pinned:
            return f'pinned call "{fetch.name}" has another method, URL or body than before'
        omitted = self._next_pinned_call()
        if omitted and not fetch.safe:
            return f'new unsafe call "{fetch.name}" precedes pinned call "{omitted.fetch.name}"'
        return None


def _may_have_had_effect(result: Result) -> bool:
    if isinstance(result, CallError):
        return result.may_have_arrived
    return not 400 <= result.status <= 499
