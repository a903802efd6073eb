"""The layouts of `batch-handler` and `batch-source` in the WIT package."""

from datetime import timedelta

import pytest
from logmill import DeadLetter, Done, Drop, Message, Output, Retry, TimeDomain, Timer, Verdict
from logmill._guest import batch

CLOCKS = "0700000000000000 0800000000000000 0900000000000000"


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (
            "76 74 01000000 68 00000000 02000000 c3a9 01000000 78"
            "00000000 01000000 ffffffff 01000000 01000000 02000000"
            "0400000000000000 0500000000000000 0300000000000000 ffffffffffffffff",
            Message(
                "v",
                headers={"h": "", "é": "x"},
                topic="t",
                partition=2,
                offset=4,
                create_time=5,
                append_time=3,
            ),
        ),
        (
            "6b 74 00000000 ffffffff 01000000 01000000 02000000 00000000"
            "0500000000000000 0600000000000000 ffffffffffffffff 0600000000000000",
            Message(key="k", topic="t", offset=5, create_time=6, append_time=None, attempt=2),
        ),
        (
            "74 00000000 00000000 00000000 01000000 01000000 00000000"
            "0000000000000000 0000000000000000 0000000000000000 ffffffffffffffff",
            Message("", key="", topic="t"),
        ),
        (
            "76 6b 6e 02000000 01000000 01000000 01000000 03000000 00000000"
            "0000000000000000 0600000000000000 0000000000000000 0000000000000000",
            Timer(b"k", "n", b"v", TimeDomain.EVENT, 6, 3),
        ),
    ],
)
def test_an_attempt_is_decoded(data: str, expected: Message | Timer) -> None:
    assert batch.decode_attempt(bytes.fromhex(data + CLOCKS)) == expected


@pytest.mark.parametrize(
    ("verdict", "data"),
    [
        (Done(), "00"),
        (
            Done(Output("v", topic="t", headers={"h": ""})),
            "00 01000000 74 ffffffff 01000000 76 01000000 01000000 68 00000000",
        ),
        (Retry("r"), "01 ffffffffffffffff 72"),
        (Retry("r", timedelta(milliseconds=7)), "01 0700000000000000 72"),
        (DeadLetter("r"), "02 72"),
        (Drop("r"), "03 72"),
    ],
)
def test_a_verdict_is_encoded(verdict: Verdict, data: str) -> None:
    assert batch.encode_verdict(verdict) == bytes.fromhex(data)
