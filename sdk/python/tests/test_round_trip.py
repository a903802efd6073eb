"""A stored value is read back equal, or its write is rejected."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from operator import or_
from random import Random
from types import GenericAlias
from typing import Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from logmill import (
    Done,
    Due,
    Hopping,
    IntervalJoin,
    MapState,
    Message,
    Sessions,
    TimeDomain,
    Tumbling,
    ValueState,
    Verdict,
    json,
    keyed,
    state,
)

from support import driver_for, failure_of

SECOND = timedelta(seconds=1)


class Color(Enum):
    RED = "red"


class Named(TypedDict):
    name: str


KEYS = [404, -(2**70) - 1, "404", "", "é|;", Color.RED, UUID(int=1), date(2030, 1, 31)]
SCALARS = [*KEYS, None, True, 0.1, 1e300, Decimal("0.1"), datetime(2030, 1, 1, tzinfo=timezone.utc)]
ODD = [float("nan"), b"x", "\ud800", {"name": "a", "more": 1}, {None: 1}, {1.5: 1}, 1j]
HINTS = [
    Any,
    object,
    dict,
    list,
    tuple,
    set,
    float,
    str,
    bytes,
    Decimal,
    Sequence,
    Named,
    str | UUID,
    dict[int | str, Any],
]


def generate(random: Random, noise: float, depth: int = 3) -> tuple[Any, Any]:
    """A value and its type. Each part of either is replaced with the probability `noise`."""
    value: Any = random.choice(ODD if random.random() < noise / 2 else SCALARS)
    hint: Any = type(value)
    if depth and random.random() < 0.7:
        item, item_hint = generate(random, noise, depth - 1)
        key = random.choice(KEYS)
        box = make_dataclass("Box", [("item", item_hint)])
        containers: list[tuple[Any, Any]] = [
            ([item] * random.randrange(3), GenericAlias(list, item_hint)),
            ((key, item), GenericAlias(tuple, (type(key), item_hint))),
            ({key}, GenericAlias(set, type(key))),
            ({key: item}, GenericAlias(dict, (type(key), item_hint))),
            (box(item), box),
        ]
        value, hint = random.choice(containers)
    return value, random.choice(HINTS) if random.random() < noise else hint


def read_back(value: Any, hint: Any) -> list[Any]:
    """The value from each kind of state that accepts it."""
    found = []

    def handle(message: Message) -> Verdict:
        typed = ValueState[Any]("v", hint)
        with suppress(TypeError, ValueError):
            typed.set(value)
        with suppress(TypeError, ValueError):
            state.set_json("v", value, hint)
        if keyed.get("v") is not None:
            found.append(typed.get())
        if state.get("v") is not None:
            found.append(state.get_json("v", hint))
        return Done()

    assert driver_for(handle).send("in", Message(key="k")) == Done()
    return found


def test_any_value_is_read_back_equal_or_rejected() -> None:
    for seed in range(1000):
        value, hint = generate(Random(seed), noise=0.3)
        for found in read_back(value, hint):
            assert found == value, (seed, hint)


def test_a_value_of_its_declared_type_is_accepted() -> None:
    for seed in range(300):
        value, hint = generate(Random(seed), noise=0)
        assert read_back(value, hint) == [value, value], (seed, hint)


@pytest.mark.parametrize(
    "write",
    [
        lambda _, value: state.set_json("v", value),
        lambda _, value: ValueState("v", dict).set(value, Due.timer(TimeDomain.PROCESSING, 1)),
        lambda _, value: MapState("v", str, dict).set("k", value),
        lambda _, value: Tumbling("v", dict, size=SECOND, reduce=or_).add(value),
        lambda _, value: Hopping("v", dict, size=SECOND, slide=SECOND, reduce=or_).add(value),
        lambda _, value: Sessions("v", dict, gap=SECOND, reduce=or_).add(value),
        lambda message, value: IntervalJoin(
            "v", dict, dict, before=None, after=None, emit=lambda _: None
        ).left(message, value),
    ],
)
def test_each_kind_of_state_reports_what_would_change(write: Any) -> None:
    failure = failure_of(lambda message: write(message, {"codes": {404: 1}}))
    assert "value['codes']: {404: 1} would be read as {'404': 1}" in failure.detail


def test_values_that_only_the_equality_operator_tells_apart_are_accepted() -> None:
    @dataclass(eq=False)
    class Visit:
        at: datetime

    ambiguous = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert json.encode(Visit(ambiguous), Visit) == b'{"at":"2030-10-27T02:30:00+01:00"}'
