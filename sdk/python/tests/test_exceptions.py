import json
import os
import re
import sys
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from logmill import (
    Done,
    Drop,
    Due,
    Message,
    Output,
    Retry,
    TimeDomain,
    ValueState,
    http,
    idempotency,
    keyed,
    state,
)
from logmill.log import Level

from support import driver_for, failure_of

WRONG: Any = 5


@pytest.fixture(autouse=True)
def _in_package_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(__file__).parent)


def place(function: Callable[..., object], below: int = 0) -> str:
    return f"(test_exceptions.py:{function.__code__.co_firstlineno + below})"


def test_the_text_names_the_authors_innermost_line() -> None:
    def handle(message: Message) -> None:
        json.loads("{")

    heading, own, *library = failure_of(handle).detail.splitlines()
    assert heading.startswith("JSONDecodeError: Expecting")
    assert heading.endswith(place(handle, 1))
    assert re.fullmatch(r'  File "test_exceptions.py", line \d+, in handle: json.loads.*', own)
    assert library
    assert all(line.startswith('  File "<stdlib>/json/') for line in library)


def test_a_lambda_does_not_repeat_the_line_of_its_caller() -> None:
    def handle(message: Message) -> None:
        ValueState("n", int).update(lambda n: 1 // n, 0)

    heading, *frames = failure_of(handle).detail.splitlines()
    assert heading.endswith(place(handle, 1))
    assert ["in handle: ValueState" in frame for frame in frames] == [True]


def test_a_long_trace_is_shortened_but_logged_completely() -> None:
    def ping(depth: int) -> None:
        if depth == 0:
            raise ValueError("é\n" * 1000) from KeyError("root")
        pong(depth)

    def pong(depth: int) -> None:
        ping(depth - 1)

    driver = driver_for(lambda message: ping(40))
    detail = getattr(driver.send("in", Message()), "detail", "")
    lines = detail.splitlines()
    assert len(detail.encode()) <= 1024
    assert lines[0].endswith(f"... {place(ping, 2)}")
    assert "lines omitted]" in detail
    assert "raise ValueError" in lines[-2]
    assert lines[-1] == "Caused by KeyError: 'root'"
    [(level, logged)] = driver.host.log
    assert (level, logged.count("in pong"), logged.count("é é") > 400) == (Level.ERROR, 40, True)


class Unprintable(BaseException):
    def __str__(self) -> str:
        raise RuntimeError


class ApiError(Exception):
    def __getattr__(self, name: str) -> object:
        return {"status": 500}[name]


class Unreadable(Exception):
    def __getattribute__(self, name: str) -> object:
        raise RuntimeError


def test_an_unreadable_exception_is_a_failed_attempt() -> None:
    detail = failure_of(lambda _: throw(Unreadable())).detail
    assert detail == "Unreadable: <the exception cannot be read>"


def throw(error: BaseException) -> None:
    raise error


def recurse(message: Message) -> None:
    recurse(message)


async def asynchronous(message: Message) -> Done:
    return Done()


@pytest.mark.parametrize(
    ("handle", "start"),
    [
        (lambda _: sys.exit(2), "SystemExit: 2"),
        (recurse, "RecursionError"),
        (lambda _: throw(ApiError("declined")), "ApiError: declined"),
        (lambda _: throw(Unprintable()), "Unprintable: <str() failed>"),
        (lambda _: throw(ValueError("\ud800")), r"ValueError: \ud800"),
        (lambda _: None, "TypeError: the result of <lambda> must be Done, Retry, DeadLetter or"),
        (asynchronous, "TypeError: asynchronous must not be async"),
        (lambda _: Output(WRONG), "TypeError: value must be str or bytes"),
        (lambda _: Output(topic=WRONG), "TypeError: topic must be str, got int"),
        (lambda _: Output(headers={"a": WRONG}), "TypeError: header 'a' must be str or bytes"),
        (lambda _: Done(WRONG), "TypeError: an argument of Done must be an Output"),
        (lambda _: os.urandom(2 << 20), "ValueError: the count of random bytes must be at most"),
        (lambda _: idempotency.claim_key(""), "ValueError: an idempotency key must have 1 to"),
        (lambda _: idempotency.claim_key("é" * 513), "ValueError: an idempotency key must have"),
        (lambda _: Drop(WRONG), "TypeError: reason must be str"),
        (lambda _: Retry("", timedelta(-1)), "ValueError: after must not be negative"),
        (lambda _: state.set("a", WRONG), "TypeError: a state value must be str or bytes"),
        (lambda _: keyed.set("a", "", WRONG), "TypeError: due must be"),
        (
            lambda _: Due.timer(TimeDomain.PROCESSING, datetime.fromisoformat("2030-01-01")),
            "ValueError: a due time must",
        ),
        (lambda _: Output(ttl=WRONG), "TypeError: ttl must be a timedelta"),
        (lambda _: Output(idempotency_key=WRONG), "TypeError: idempotency_key must be str or"),
        (lambda _: http.post("u", headers={"a": WRONG}), "TypeError: header 'a' must be str"),
        (lambda _: http.fetch(WRONG, "GET", "u"), "TypeError: the name of a call must be str"),
        (lambda _: http.fetch("a", "GET", "u", safe=WRONG), "TypeError: safe must be True or"),
        (lambda _: ValueState("a", list[str]).set([WRONG]), "TypeError: the value is not a valid"),
    ],
)
def test_a_mistake_is_a_failed_attempt_with_a_line(handle: Any, start: str) -> None:
    failure = failure_of(handle)
    heading = failure.detail.splitlines()[0]
    assert failure.reason == "error"
    assert heading.startswith(start)
    assert re.search(r" \(test_exceptions.py:\d+\)$", heading)
    assert "logmill" not in failure.detail
