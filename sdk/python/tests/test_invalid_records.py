"""A record that cannot be decoded is the failure `invalid-record`. Other data is not."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from logmill import (
    DeadLetter,
    DecodeError,
    Done,
    Due,
    Filter,
    InvalidRecord,
    Message,
    Output,
    Router,
    TimeDomain,
    Verdict,
    http,
    json,
    keyed,
    state,
)
from logmill.testing import Failure, TestDriver

from support import driver_for, failure_of


@dataclass
class Line:
    cents: int


@dataclass
class Order:
    lines: list[Line]


def reject(_: object) -> Verdict:
    raise InvalidRecord("cents: must not be\nnegative")


def cause_of(result: Verdict | Failure) -> str:
    """Returns the detail of an `invalid-record` without its location, which must be this file."""
    assert isinstance(result, Failure)
    assert result.reason == "invalid-record"
    match = re.fullmatch(r"(.*) \(\S*test_invalid_records.py:\d+\)", result.detail)
    assert match, result.detail
    return match[1]


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (None, "the record has no value"),
        (b"\xff", "the value is not UTF-8"),
        ("x", "invalid JSON: Expecting value: line 1 column 1 (char 0)"),
        ("{}", "lines: is missing"),
        (
            '{"lines": [{"cents": 1}, {"cents": "2"}]}',
            'lines[1].cents: expected an integer, got "2"',
        ),
    ],
)
def test_the_detail_has_the_field_and_the_problem(value: str | bytes | None, cause: str) -> None:
    driver = driver_for(lambda message: message.json(Order))
    assert cause_of(driver.send("in", Message(value))) == cause


@pytest.mark.parametrize("value", [None, b"\xff"])
def test_a_value_that_is_not_text_can_be_caught_as_a_decode_error(value: bytes | None) -> None:
    with pytest.raises(InvalidRecord) as raised:
        _ = Message(value).text
    assert isinstance(raised.value, DecodeError)


def test_a_handler_can_reject_a_record_itself() -> None:
    assert cause_of(failure_of(reject)) == "cents: must not be negative"
    by_hand = failure_of(lambda _: DeadLetter("invalid-record: too old"))
    assert by_hand == Failure("invalid-record", "too old")


def read_invalid_state(_: Message) -> object:
    state.set("count", "x")
    return state.get_json("count")


@pytest.mark.parametrize(
    "handle",
    [
        read_invalid_state,
        lambda _: http.Response(200, "x").json(),
        lambda _: Output("x").json(),
        lambda _: json.decode("x"),
    ],
)
def test_other_undecodable_data_is_an_error(handle: Callable[[Message], Any]) -> None:
    failure = failure_of(handle)
    assert failure.reason == "error"
    assert failure.detail.startswith("DecodeError: ")


def test_a_timer_fails_with_an_error() -> None:
    def handle(_: Message) -> Verdict:
        keyed.set("check", "", Due.timer(TimeDomain.PROCESSING, keyed.processing_time()))
        return Done()

    driver = driver_for(handle, reject)
    driver.send("in", Message("", key="k"))
    driver.advance(timedelta(seconds=1))
    result = driver.take_calls()[-1].result
    assert isinstance(result, Failure)
    assert result.reason == "error"


@pytest.mark.parametrize(("base", "method"), [(Router, "route"), (Filter, "matches")])
def test_a_router_or_filter_fails_with_an_error(base: type, method: str) -> None:
    module: Any = type("Module", (base,), {method: staticmethod(reject)})
    result = TestDriver(module, on=["in"]).send("in", Message(""))
    assert isinstance(result, Failure)
    assert result.reason == "error"
