"""The layouts of `batch-handler` and `batch-source` in the WIT package `logmill:batch`."""

from datetime import timedelta

import pytest
from logmill import DeadLetter, Done, Drop, Message, Output, Retry, TimeDomain, Timer, Verdict
from logmill._guest import batch

CLOCKS = "0700000000000000 0800000000000000 0900000000000000"


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (
            "76 74 01000000 68 00000000 01000000 6e ffffffff 02000000 c3a9 01000000 78"
            "00000000 01000000 ffffffff 01000000 01000000 02000000"
            "0400000000000000 0500000000000000 0300000000000000 ffffffffffffffff",
            Message(
                "v",
                headers={"h": "", "n": None, "é": "x"},
                topic="t",
                partition=2,
                offset=4,
                create_time=5,
                append_time=3,
            ),
        ),
        (
            "6b 74 0000 0100 ffffffff 01000000 01000000 02000000 00000000"
            "0500000000000000 0600000000000000 ffffffffffffffff 0600000000000000",
            Message(
                key="k",
                topic="t",
                offset=5,
                create_time=6,
                append_time=None,
                attempt=2,
                is_last_attempt=True,
            ),
        ),
        (
            "74 00000000 00000000 00000000 01000000 01000000 00000000"
            "0000000000000000 0000000000000000 0000000000000000 ffffffffffffffff",
            Message("", key="", topic="t"),
        ),
        (
            "76 6b 6e 0200 0100 01000000 01000000 01000000 03000000 00000000"
            "0000000000000000 0600000000000000 0000000000000000 0000000000000000",
            Timer(b"k", "n", b"v", TimeDomain.EVENT, 6, 3, is_last_attempt=True),
        ),
    ],
)
def test_an_attempt_is_decoded(data: str, expected: Message | Timer) -> None:
    assert batch.decode_attempt(bytes.fromhex(data + CLOCKS)) == expected


def test_the_clocks_end_an_attempt() -> None:
    data = bytes.fromhex("ff" + CLOCKS)
    positions = (batch.EVENT_TIME_AT, batch.WATERMARK_AT, batch.PROCESSING_TIME_AT)
    assert [batch.read_clock(data, at)[0] for at in positions] == [7, 8, 9]


@pytest.mark.parametrize(
    ("verdict", "data"),
    [
        (Done(), "00"),
        (
            Done(Output("v", topic="t", headers={"h": ""})),
            "00 01000000 74 ffffffff 01000000 76 01000000 01000000 68 00000000 00",
        ),
        (
            Done(Output(headers={"n": None}, ttl=timedelta(0)), Output()),
            "00 ffffffff ffffffff ffffffff 01000000 01000000 6e ffffffff 04 0000000000000000"
            "ffffffff ffffffff ffffffff 00000000 00",
        ),
        (
            Done(
                Output(
                    create_time=1, deliver_at=2, ttl=timedelta(milliseconds=3), idempotency_key="k"
                )
            ),
            "00 ffffffff ffffffff ffffffff 00000000"
            "0f 0100000000000000 0200000000000000 0300000000000000 01000000 6b",
        ),
        (Retry("r"), "01 ffffffffffffffff 72"),
        (Retry("r", timedelta(milliseconds=7)), "01 0700000000000000 72"),
        (DeadLetter("r"), "02 72"),
        (Drop("r"), "03 72"),
    ],
)
def test_a_verdict_is_encoded(verdict: Verdict, data: str) -> None:
    assert batch.encode_verdict(verdict) == bytes.fromhex(data)
