"""The layouts of `batch` and `settlement` in the WIT package."""

from datetime import timedelta

import pytest
from logmill import DeadLetter, Done, Drop, Message, Output, Retry, Verdict
from logmill._guest import batch


def test_records_are_decoded() -> None:
    records = bytes.fromhex(
        "01000000 74 02000000 0300000000000000"
        "0400000000000000 0500000000000000 ffffffff 01000000 76 01000000 01000000 68 00000000"
        "0500000000000000 0600000000000000 01000000 6b ffffffff 00000000"
    )
    assert list(batch.messages(records)) == [
        Message(
            "v", headers={"h": ""}, topic="t", partition=2, offset=4, create_time=5, append_time=3
        ),
        Message(key="k", topic="t", partition=2, offset=5, create_time=6, append_time=3),
    ]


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
