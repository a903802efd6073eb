"""The broker's rules for `http.fetch` on a `TestDriver`. The scenario `calls` has more cases."""

import contextlib
import itertools
import random
import time
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from logmill import (
    Consumer,
    DeadLetter,
    Done,
    Drop,
    Due,
    Message,
    Position,
    Retry,
    Table,
    TimeDomain,
    Timer,
    Verdict,
    clock,
    http,
    idempotency,
    keyed,
    log,
    state,
)
from logmill.log import Level
from logmill.testing import Failure, Response, TestDriver

from support import driver_for

URL = "https://shop/"
RECORD = Message(key="k")
SECOND = timedelta(seconds=1)
PAID = Response(201)


def responding(*results: Response | http.CallError, **arguments: Any) -> TestDriver[Any]:
    """A driver whose calls get these results, whatever their names are."""
    driver = driver_for(**arguments)
    for result in results:
        driver.respond("*", result)
    return driver


def price(name: str = "price", body: str = "") -> Response:
    return http.fetch(name, "GET", URL, body=body)


def charge(name: str = "charge", body: str = "") -> Response:
    return http.fetch(name, "POST", URL, body=body)


def sent_names(driver: TestDriver[Any]) -> list[list[str]]:
    """The names of the calls that each attempt has sent."""
    return [[fetch.name for fetch in attempt.fetches] for attempt in driver.take_calls()]


def reason_of(result: Verdict | Failure) -> str | None:
    return result.reason if isinstance(result, Failure) else None


def test_the_handler_runs_again_after_each_call_and_commits_once() -> None:
    runs = []

    def handle(message: Message) -> Verdict:
        runs.append(message.attempt)
        state.set("run", str(len(runs)))
        keyed.set("count", (keyed.get("count") or b"") + b"+")
        assert idempotency.claim_key(f"run {len(runs)}")
        http.post(URL)
        log.info("running")
        price()
        charge()
        return Done()

    driver = responding(PAID, handle=handle)
    assert driver.send("in", RECORD) == Done()
    assert runs == [1, 1, 1]
    assert (driver.host.state, driver.entries("k")) == ({"run": b"3"}, {"count": b"+"})
    assert driver.host.claims == ["run 3"]
    assert driver.host.requests == [http.Request("POST", URL)]
    assert driver.host.log == [(Level.INFO, "running")]
    assert sent_names(driver) == [["price", "charge"]]


def test_except_exception_does_not_catch_a_pending_call() -> None:
    caught = []

    def handle(message: Message) -> Verdict:
        try:
            price()
        except Exception as error:
            caught.append(error)
        return Done()

    assert responding(PAID, handle=handle).send("in", RECORD) == Done()
    assert caught == []


def test_a_run_is_discarded_even_if_it_swallows_a_pending_call() -> None:
    def handle(message: Message) -> Verdict:
        try:
            price()
        except BaseException:
            state.set("swallowed", "")
            with contextlib.suppress(BaseException):
                charge("fallback")
            raise ValueError("no price") from None
        return Done()

    driver = responding(PAID, handle=handle)
    assert driver.send("in", RECORD) == Done()
    assert (driver.host.state, driver.host.log, sent_names(driver)) == ({}, [], [["price"]])


def test_a_module_cannot_hide_a_missing_response() -> None:
    def handle(message: Message) -> Verdict:
        with contextlib.suppress(BaseException):
            price()
        return Done()

    with pytest.raises(AssertionError, match=r'call "price" has no response.*respond\("price"'):
        driver_for(handle).send("in", RECORD)


def test_all_runs_of_a_record_get_the_same_random_numbers() -> None:
    def handle(message: Message) -> Verdict:
        charge(body=f"{uuid.uuid4()} {random.random()}")
        return Retry("again") if message.attempt == 1 else Done()

    driver = responding(PAID, handle=handle)
    driver.send("in", RECORD)
    driver.send("in", RECORD)
    for attempt in driver.take_calls():
        assert driver.retry(attempt.input) == Done()
    first, second = (fetch.request.text.split() for fetch in driver.host.fetches)
    assert not set(first) & set(second)


def test_a_handler_that_is_not_repeatable_fails() -> None:
    numbers = itertools.count()
    driver = responding(PAID, handle=lambda _: charge(body=str(next(numbers))))
    assert reason_of(driver.send("in", RECORD)) == "call-changed"
    assert sent_names(driver) == [["charge"]]

    driver = responding(PAID, handle=lambda _: price(body=str(next(numbers))))
    assert reason_of(driver.send("in", RECORD)) == "invalid-call"
    assert sent_names(driver) == [["price"] * 64]


def test_an_unpinned_call_that_differs_is_made_anew() -> None:
    bodies = iter(["old", "new", "new"])
    driver = responding(
        Response(body="1"), Response(body="2"), handle=lambda _: Drop(price(body=next(bodies)).text)
    )
    assert driver.send("in", RECORD) == Drop("2")


@pytest.mark.parametrize(
    ("calls", "sent"),
    [
        (lambda: price(""), 0),
        (lambda: [price("é" * 64), price("é" * 64 + "x")], 1),
        (lambda: [price(), price()], 1),
        (lambda: [price(str(number)) for number in range(33)], 32),
        (lambda: http.fetch("a", "GET", "shop"), 0),
        (lambda: http.fetch("a", "GET", URL, headers={"Host": "a"}), 0),
        (lambda: [state.get("a"), price()], 0),
    ],
)
def test_an_invalid_call_fails_the_attempt(calls: Callable[[], object], sent: int) -> None:
    def handle(message: Message) -> Verdict:
        with contextlib.suppress(BaseException):
            calls()
        charge()
        return Done()

    driver = responding(PAID, handle=handle)
    assert reason_of(driver.send("in", RECORD)) == "invalid-call"
    assert len(driver.host.fetches) == sent


def test_a_plain_consumer_may_read_its_state_before_a_call() -> None:
    class Reader(Consumer):
        def handle(self, message: Message) -> Verdict:
            state.get("a")
            price()
            return Done()

    driver = TestDriver(Reader, on=["in"])
    driver.respond("price", PAID)
    assert driver.send("in", RECORD) == Done()


@pytest.mark.parametrize(
    ("result", "is_pinned", "is_sent_again"),
    [
        (PAID, True, False),
        (Response(303), True, False),
        (Response(402), False, True),
        (Response(429), False, True),
        (Response(503), True, True),
        (http.CallError("timeout"), True, True),
        (http.CallError("no connection", may_have_arrived=False), False, True),
    ],
)
def test_the_result_of_an_unsafe_call_decides_whether_it_is_pinned(
    result: Response | http.CallError, is_pinned: bool, is_sent_again: bool
) -> None:
    def handle(message: Message) -> Verdict:
        charge(body="changed" if message.attempt == 3 else "same")
        return Retry("again")

    driver = responding(result, handle=handle)
    driver.send("in", RECORD)
    driver.retry()
    assert len(driver.host.fetches) == (2 if is_sent_again else 1)
    assert (reason_of(driver.retry()) == "call-changed") == is_pinned


@pytest.mark.parametrize(
    ("second_attempt", "reason"),
    [
        (lambda: Done(), "call-changed"),
        (lambda: Drop("forgotten"), "call-changed"),
        (lambda: charge("renamed"), "call-changed"),
        (lambda: http.fetch("charge", "PUT", URL), "call-changed"),
        (lambda: http.fetch("charge", "POST", URL + "other"), "call-changed"),
        (lambda: DeadLetter("given up"), None),
        (lambda: Retry("not yet"), None),
        (lambda: price() and charge() and charge("next") and Done(), None),
        (lambda: http.fetch("charge", "POST", URL, headers={"a": "b"}) and Done(), None),
    ],
)
def test_a_later_attempt_must_repeat_a_pinned_call(
    second_attempt: Callable[[], object], reason: str | None
) -> None:
    def handle(message: Message) -> object:
        if message.attempt == 2:
            return second_attempt()
        charge()
        return Retry("again")

    driver = responding(PAID, handle=handle)
    driver.send("in", RECORD)
    assert reason_of(driver.retry()) == reason


def test_a_later_attempt_sees_the_old_time_and_rows_up_to_its_last_pinned_call() -> None:
    def observe() -> tuple[int, str | None]:
        assert time.time_ns() == clock.now_ms() * 1_000_000
        return clock.now_ms(), Table("prices", str).get("tea")

    def handle(message: Message) -> Verdict:
        before = observe()
        charge()
        between = observe()
        if message.attempt > 1:
            charge("tip")
        return Retry(str([before, between, observe()]))

    driver = responding(PAID, handle=handle, tables=["prices"], now=0)
    driver.send("prices", Message("old", key="tea"))
    driver.send("in", RECORD)
    for value in ("newer", "newest"):
        driver.advance(SECOND)
        driver.send("prices", Message(value, key="tea"))
        result = driver.retry()
    assert result == Retry(str([(0, "old"), (1000, "newer"), (2000, "newest")]))


def claim_and_charge(message: Message) -> Verdict:
    """Fails in its first two attempts."""
    if not idempotency.claim_key("order"):
        return Drop("duplicate")
    charge()
    idempotency.claim_key("receipt")
    return Retry("again") if message.attempt < 3 else Done()


def test_a_failed_attempt_keeps_the_claims_before_a_pinned_call() -> None:
    driver = responding(PAID, handle=claim_and_charge)
    driver.send("in", RECORD)
    assert driver.host.claimed == {"order": Position("in", 0, 0)}
    [first] = driver.take_calls()
    assert driver.send("in", RECORD) == Drop("duplicate")
    assert driver.retry(first.input) == Retry("again")
    assert driver.retry() == Done()
    assert driver.host.claims == ["order", "receipt"]


def test_a_failed_attempt_keeps_no_claim_without_a_pinned_call() -> None:
    driver = responding(Response(402), handle=claim_and_charge)
    assert driver.send("in", RECORD) == Retry("again")
    assert (driver.host.claimed, driver.host.claims) == ({}, [])


def test_a_timer_keeps_its_calls_and_claims_for_a_retry() -> None:
    def handle(message: Message) -> Verdict:
        keyed.set("due", "", Due.timer(TimeDomain.PROCESSING, keyed.processing_time()))
        return Done()

    def on_timer(timer: Timer) -> Verdict:
        assert idempotency.claim_key("invoice")
        charge()
        return Done() if timer.is_last_attempt else Retry("again")

    driver = responding(PAID, handle=handle, on_timer=on_timer, max_attempts=2)
    driver.send("in", RECORD)
    driver.advance(SECOND)
    assert driver.retry() == Done()
    assert sent_names(driver) == [[], ["charge"], []]
