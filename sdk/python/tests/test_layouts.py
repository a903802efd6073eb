"""The layouts that states, windows and joins declare, which the broker compares between versions.
They are stored, so their words must stay as they are.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from operator import add
from typing import Any, Literal

import pytest
from logmill import (
    AsOfJoin,
    Calendar,
    Collecting,
    Hopping,
    IntervalJoin,
    ListState,
    MapState,
    Period,
    Sessions,
    TimeDomain,
    Timer,
    Tumbling,
    ValueState,
    _host,
    state,
)
from logmill._owner import Owner
from logmill.testing import TestHost

MS = timedelta(milliseconds=1)


@dataclass
class Line:
    cents: int | None
    unit: Literal["kg", "l"]


@dataclass
class Order:
    lines: list[Line]
    at: datetime
    extra: Any = None


@dataclass
class Tree:
    children: "list[Tree]" = field(default_factory=list)


def layout_of(owner: Owner) -> str:
    return "; ".join(owner._describe())


def test_each_kind_declares_its_lengths_and_types() -> None:
    number = "clock: event time; type of value: number"
    owners: dict[Owner, str] = {
        ValueState("a", str): "kind: value; type of value: text",
        MapState("b", tuple[int, str], Decimal): "kind: map; type of key: pair; "
        "type of key.1: text; type of value: number, string",
        ListState("c", bool): "kind: list; type of value: boolean",
        Tumbling(
            "d", int, size=5 * MS, reduce=add
        ): f"kind: tumbling windows; size: 5 ms; {number}",
        Hopping("e", float, size=6 * MS, slide=3 * MS, reduce=add): "kind: hopping windows; "
        f"size: 6 ms; slide: 3 ms; {number}",
        Sessions("f", int, gap=7 * MS, reduce=add): f"kind: sessions; gap: 7 ms; {number}",
        Collecting.sessions(
            "g", int, gap=8 * MS
        ): f"kind: collecting sessions; gap: 8 ms; {number}",
        Calendar("h", int, period=Period.DAY, zone="UTC", reduce=add): "kind: calendar windows; "
        f"period: day; zone: UTC; {number}",
        IntervalJoin("i", int, bytes, before=MS, after=None, emit=lambda _: None): "kind: interval "
        "join; bound before: 1 ms; bound after: none; type of left: number; type of right: bytes",
        AsOfJoin("j", dict, list, emit=lambda _: None): "kind: as-of join; type of left: object; "
        "type of right: array",
    }
    for owner, expected in owners.items():
        assert layout_of(owner) == expected


def test_the_parts_of_a_type_are_described_from_the_outside_in() -> None:
    assert layout_of(ValueState("a", Order)).split("; ")[1:] == [
        "type of value: object",
        "fields of value: at, extra, lines",
        "type of value.lines: array",
        "type of value.at: string",
        "type of value.lines[]: object",
        "fields of value.lines[]: cents, unit",
        "type of value.lines[].cents: number",
        "type of value.lines[].unit: string",
    ]
    assert "fields of value.children[]: children" in layout_of(ValueState("a", Tree))


def test_a_layout_is_declared_until_it_is_settled_and_again_in_the_next_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers = [False, True, True]

    class Host:
        def keyed_declare(self, name: str, layout: str) -> bool:
            return answers.pop(0)

        def keyed_get(self, name: str) -> None:
            return None

    monkeypatch.setattr(_host, "current", Host())
    count = ValueState("count", int)
    for remaining in (2, 1, 1):
        count.get()
        assert len(answers) == remaining
    monkeypatch.setattr(_host, "batch", object())
    count.get()
    assert not answers


def test_a_window_that_does_not_end_where_its_length_says_is_not_closed() -> None:
    windows = Tumbling("w", int, size=60 * MS, reduce=add)
    windows._declared_in = _host.batch
    timer = Timer(key=b"a", name=f"w/{20:020}", value=b"1", domain=TimeDomain.EVENT, at_ms=19)
    with pytest.raises(ValueError, match=r"does not have the declared length; .* new name"):
        windows.close(timer)


def test_the_state_of_a_consumer_may_gain_or_lose_a_field_but_a_renamed_one_is_not_reset() -> None:
    @dataclass
    class Totals:
        sum: int = 0
        count: int = 0

    with TestHost():
        for stored in ({"sum": 5}, {"sum": 5, "count": 0, "max": 3}):
            state.set_json("a", stored)
            assert state.get_json("a", Totals) == Totals(5)
        state.set_json("a", {"total": 5, "count": 1})
        with pytest.raises(ValueError, match="with the field total, but without sum"):
            state.get_json("a", Totals)
