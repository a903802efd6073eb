"""What the shared scenarios in `tests/scenarios` don't cover."""

import operator
from datetime import timedelta
from enum import Enum
from typing import Any, NamedTuple

import pytest
from logmill import (
    DeadLetter,
    Done,
    Due,
    Hopping,
    IntervalJoin,
    Late,
    MapState,
    Message,
    Output,
    Pair,
    Sessions,
    TimeDomain,
    Timer,
    Tumbling,
    ValueState,
    Verdict,
    keyed,
)

from support import driver_for, failure_of

SECOND = timedelta(seconds=1)


class Hex:
    def encode(self, value: int) -> bytes:
        return b"%x" % value

    def decode(self, data: bytes) -> int:
        return int(data, 16)


def test_entries_have_the_names_and_values_of_the_rust_sdk() -> None:
    def handle(message: Message) -> Verdict:
        ValueState("json", dict[str, bool]).set({"a": True})
        ValueState("own", Hex()).set(255)
        MapState("map", tuple[int, str], type(None)).set((7, "a/b"), None)
        hopping = Hopping("hop", str, size=2 * SECOND, slide=SECOND, reduce=operator.add)
        sessions = Sessions("visit", str, gap=SECOND, reduce=operator.add)
        return hopping.add("a;|\\") & sessions.add("a|b")

    driver = driver_for(
        handle,
        event_time="create-time",
    )
    driver.send("in", Message(key="k", create_time=5500))
    driver.send("in", Message(key="k", create_time=5600))
    assert driver.entries("k") == {
        "hop/00000000000000006000": rb"7000|a\;|\\a\;|\\;",
        "json": b'{"a":true}',
        "map/00000000000000000007/a/b": b"",
        "own": b"ff",
        "visit/last": b"5500|6600|a|ba|b",
    }


@pytest.mark.parametrize("partner", [None, 0, 1000])
def test_a_late_record_is_reported_unless_a_step_of_its_scan_has_an_output(
    partner: int | None,
) -> None:
    def emit(pair: Pair[int, int]) -> Output | None:
        return Output("pair") if pair.right == partner else None

    def handle(message: Message) -> Verdict:
        return join.right(message, int(message.text)) if message.value else join.left(message, 0)

    join = IntervalJoin("j", int, int, before=9 * SECOND, after=None, emit=emit, late=Late.EMIT)
    driver = driver_for(handle, join.resume, event_time="create-time")
    for number in range(1001):
        driver.send("in", Message(str(number), key="k", create_time=10 + number))
    driver.send("in", Message(key="k", create_time=5))
    reports = [call for call in driver.take_calls() if call.result == DeadLetter("late")]
    assert (len(driver.take_outputs()), len(reports)) == ((0, 1) if partner is None else (1, 0))


def test_an_enum_as_a_key_is_stored_as_its_value() -> None:
    class Plan(str, Enum):
        FREE = "free"

    class Tier(int, Enum):
        GOLD = 3

    def handle(message: Message) -> Verdict:
        MapState("plans", str, int).set(Plan.FREE, 1)
        MapState("tiers", int, int).set(Tier.GOLD, 2)
        return Done()

    driver = driver_for(handle)
    driver.send("in", Message(key="k"))
    assert driver.entries("k") == {"plans/free": b"1", "tiers/00000000000000000003": b"2"}


class Seat(NamedTuple):
    row: str
    number: int

    def format_key(self) -> str:
        return f"{self.row}-{self.number:03}"

    @classmethod
    def parse_key(cls, text: str) -> "Seat":
        row, number = text.split("-")
        return cls(row, int(number))


def test_custom_keys_are_stored_and_sorted_as_their_text() -> None:
    seats = MapState("seats", Seat, int)
    shows = MapState("shows", tuple[int, Seat], int)
    ordered = [Seat("a", 9), Seat("a", 10), Seat("b", 1)]

    def handle(message: Message) -> Verdict:
        for seat in reversed(ordered):
            seats.set(seat, seat.number)
        assert list(seats) == ordered
        assert list(seats.items(ordered[1], ordered[2])) == [(ordered[1], 10)]
        shows.set((7, ordered[0]), 1, Due.timer(TimeDomain.EVENT, 1000))
        return Done()

    def on_timer(timer: Timer) -> Verdict:
        (show, seat), _ = shows.fired(timer)
        return Done(Output(f"{show} {seat.row} {seat.number}"))

    driver = driver_for(handle, on_timer, event_time="create-time")
    assert driver.send("in", Message(key="k", create_time=0)) == Done()
    assert driver.entries("k") == {
        "seats/a-009": b"9",
        "seats/a-010": b"10",
        "seats/b-001": b"1",
        "shows/00000000000000000007/a-009": b"1",
    }
    driver.advance_watermark(1001)
    assert driver.take_outputs()[0].text == "7 a 9"


def test_invalid_custom_keys_are_rejected() -> None:
    seats: MapState[Any, int] = MapState("seats", Seat, int)

    def read_foreign(message: Message) -> None:
        keyed.set("seats/a", b"1")
        list(seats)

    assert 'entry seats/a does not belong to "seats"' in failure_of(read_foreign).detail
    assert "a key must be Seat, got tuple" in failure_of(lambda _: seats.get(("a", 1))).detail
    with pytest.raises(TypeError, match="a class with format_key and parse_key"):
        MapState("hex", Hex, int)


def test_a_map_is_read_across_pages() -> None:
    scores = MapState("scores", tuple[int, str], int)

    def handle(message: Message) -> Verdict:
        for number in range(100):
            scores.set((number, "a"), number)
        assert list(scores) == [(number, "a") for number in range(100)]
        return Done(Output(json=[value for _, value in scores.items((9, "a"), (60, "a"))]))

    driver = driver_for(handle)
    driver.send("in", Message(key="k"))
    assert driver.take_outputs()[0].json() == list(range(9, 60))


def test_an_aggregate_starts_from_its_default() -> None:
    names = Tumbling("names", set[str], size=SECOND, reduce=operator.or_)
    driver = driver_for(
        lambda message: names.aggregate(lambda seen: seen | {message.text}, set()),
        lambda timer: Done(Output(json=names.close(timer).value)),
    )
    for name in "bab":
        driver.send("in", Message(name, key="k"))
    driver.advance(SECOND)
    assert driver.take_outputs() == [Output('["a","b"]')]


def test_a_large_join_continues_in_timers_and_emits_each_pair_once() -> None:
    join = IntervalJoin(
        "join", str, str, before=None, after=None, emit=lambda pair: Output(pair.left + pair.right)
    )
    driver = driver_for(
        lambda message: (join.left if message.topic == "left" else join.right)(
            message, message.text
        ),
        join.resume,
        on=["left", "right"],
    )
    for number in range(1001):
        driver.send("left", Message(str(number), key="k"))
    driver.take_calls()
    driver.send("right", Message("|", key="k"))
    assert sorted(output.text for output in driver.take_outputs()) == sorted(
        f"{number}|" for number in range(1001)
    )
    assert len(driver.take_calls()) == 2


def test_each_pair_has_the_stored_values_even_if_emit_changes_them() -> None:
    def emit(pair: Pair[list[str], str]) -> Output:
        pair.left.append(pair.right)
        return Output("".join(pair.left))

    join = IntervalJoin("join", list[str], str, before=None, after=None, emit=emit)
    driver = driver_for(
        lambda message: (
            join.right(message, message.text) if message.value else join.left(message, ["l"])
        )
    )
    for value in ("a", "b", None, "c"):
        driver.send("in", Message(value, key="k"))
    assert [output.text for output in driver.take_outputs()] == ["la", "lb", "lc"]


def test_an_invalid_value_is_reported_with_its_entry() -> None:
    def handle(message: Message) -> None:
        keyed.set("count", "many")
        ValueState("count", int).get()

    assert failure_of(handle).detail.startswith("DecodeError: invalid value in entry count")


def test_invalid_declarations_are_rejected() -> None:
    with pytest.raises(ValueError, match="must not contain `/`"):
        ValueState("a/b", int)
    with pytest.raises(TypeError, match="keys of a map"):
        MapState("a", float, int)
    with pytest.raises(ValueError, match="at least 1 ms"):
        Tumbling("a", int, size=timedelta(0), reduce=max)
    with pytest.raises(ValueError, match="must not exceed"):
        Hopping("a", int, size=SECOND, slide=2 * SECOND, reduce=max)


@pytest.mark.parametrize(
    ("late", "ignores_verdict", "spent", "outputs"),
    [
        (Late.DEAD_LETTER, False, b"5", ["5"]),
        (Late.DROP, False, b"5", ["5"]),
        (Late.DEAD_LETTER, True, b"7", ["5"]),
        (Late.EMIT, False, b"7", ["5", "2"]),
    ],
)
def test_a_redrive_after_the_window_has_closed_keeps_changes_only_if_done(
    late: Late, ignores_verdict: bool, spent: bytes, outputs: list[str]
) -> None:
    total = ValueState("spent", int)
    sales = Tumbling("sales", int, size=timedelta(minutes=1), reduce=lambda a, b: a + b, late=late)

    def handle(message: Message) -> Verdict:
        cents = int(message.text)
        if cents == 2 and message.attempt == 1:
            return DeadLetter("a bug")
        total.update(lambda before: before + cents, 0)
        verdict = sales.add(cents)
        return Done() if ignores_verdict else verdict

    driver = driver_for(
        handle, lambda timer: Done(Output(json=sales.close(timer).value)), event_time="create-time"
    )
    driver.send("in", Message("5", key="k"))
    driver.send("in", Message("2", key="k"))
    driver.advance_watermark(60_000)
    driver.retry()
    assert driver.entries("k") == {"spent": spent}
    assert [output.text for output in driver.take_outputs()] == outputs


def test_changing_a_default_in_place_does_not_reach_other_keys() -> None:
    empty: list[int] = []
    value = ValueState("value", list[int])
    by_name = MapState("map", str, list[int])
    window = Tumbling("window", list[int], size=SECOND, reduce=operator.add)

    def append(items: list[int]) -> list[int]:
        items.append(1)
        return items

    def handle(message: Message) -> Verdict:
        value.set(append(value.get(empty)))
        by_name.update("a", append, empty)
        return window.aggregate(append, empty)

    driver = driver_for(handle)
    for key in ("first", "second"):
        driver.send("in", Message(key=key))
        assert list(driver.entries(key).values()) == [b"[1]"] * 3


def test_a_sentinel_as_a_default_keeps_its_identity() -> None:
    class Missing:
        pass

    missing: Any = Missing()
    value = ValueState("value", int)

    def handle(message: Message) -> Verdict:
        return Done(Output(json=value.get(missing) is missing))

    driver = driver_for(handle)
    driver.send("in", Message(key="k"))
    assert [output.text for output in driver.take_outputs()] == ["true"]
