from dataclasses import dataclass, field
from datetime import date, datetime, timezone
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import pytest
from logmill import DecodeError, json


class Currency(Enum):
    EUR = "eur"


class Item(TypedDict):
    cents: int


class Point(NamedTuple):
    x: int
    y: float


@dataclass
class Order:
    id: UUID
    at: datetime
    total: Decimal
    currency: Currency
    items: list[Item]
    parent: "Order | None" = None
    tags: set[str] = field(default_factory=set)


@dataclass
class Positive:
    number: int

    def __post_init__(self) -> None:
        if self.number <= 0:
            raise ValueError("must be positive")


NOON = datetime(2030, 1, 31, 12, tzinfo=timezone.utc)


def test_nesting_is_limited() -> None:
    assert json.decode("[" * 128 + "]" * 128)
    assert json.decode(json.encode(['"[' * 200, *[[]] * 200]))
    with pytest.raises(DecodeError, match="more than 128 levels"):
        json.decode("[" * 129 + "]" * 129)
    with pytest.raises(DecodeError, match="more than 128 levels"):
        json.decode(r'["\\","\"]",' * 129 + "1" + "]" * 129)
    with pytest.raises(TypeError, match="more than 128 levels"):
        json.encode([json.decode("[" * 128 + "]" * 128)], list)


def test_a_dataclass_survives_a_round_trip() -> None:
    order = Order(
        UUID(int=1), NOON, Decimal("1.10"), Currency.EUR, [{"cents": 1}], None, {"é", "a"}
    )
    assert json.encode(order).decode() == (
        '{"id":"00000000-0000-0000-0000-000000000001","at":"2030-01-31T12:00:00Z","total":"1.10",'
        '"currency":"eur","items":[{"cents":1}],"parent":null,"tags":["a","é"]}'
    )
    child = Order(UUID(int=2), NOON, Decimal(0), Currency.EUR, [], order)
    assert json.decode(json.encode(child), Order) == child


@pytest.mark.parametrize(
    ("text", "hint", "value"),
    [
        ("0.10000000000000000001", Decimal, Decimal("0.10000000000000000001")),
        ("1", float, 1.0),
        ('"2030-01-31T13:00:00.000000001+01:00"', datetime, NOON),
        ('{"2030-01-31":1}', dict[date, int], {NOON.date(): 1}),
        ('{"-1":true}', dict[int, bool], {-1: True}),
        ("[1,2]", Point, Point(1, 2.0)),
        ('{"cents":1,"unknown":2}', Item, {"cents": 1}),
        ("1", int | float, 1),
        ("1", float | int, 1.0),
        ("1", float | None, 1.0),
        (" 1", int, 1),
        ("1\r\n", int, 1),
    ],
)
def test_a_value_is_decoded(text: str, hint: Any, value: object) -> None:
    decoded = json.decode(text, hint)
    assert (decoded, type(decoded)) == (value, type(value))


@pytest.mark.parametrize(
    ("text", "hint", "error"),
    [
        ('[{"cents":"5"}]', list[Item], '[0].cents: expected an integer, got "5"'),
        ("", Any, "invalid JSON: Expecting value"),
        ("1 2", Any, "invalid JSON: Extra data"),
        ("1\f", Any, "invalid JSON: Extra data"),
        ("[1,null,true]", list[int | None], "[2]: expected an integer, got true"),
        ('{"a":1,"b":1.5}', dict[str, int], "b: expected an integer, got 1.5"),
        ("{}", Item, "cents: is missing"),
        ("true", int, "expected an integer, got true"),
        ("1.0", int, "expected an integer, got 1.0"),
        ("NaN", Any, "invalid JSON: NaN is not a number"),
        ("[-Infinity]", Any, "invalid JSON: -Infinity is not a number"),
        ("1e999", Any, "invalid JSON: a number is out of range"),
        ('{"a":[-1e999]}', dict, "invalid JSON: a number is out of range"),
        ('"NaN"', Decimal, "expected a decimal number"),
        ('"2030-01-31T12:00:00"', datetime, "expected a time such as"),
        ('"usd"', Currency, 'expected "eur", got "usd"'),
        ("true", Literal[1], "expected 1, got true"),
        ("[1]", tuple[int, int], "expected an array of 2 items"),
        ("[]", int | str, "is neither int (expected an integer, got an array) nor str"),
        ('[{"number":0}]', list[Positive], "[0]: must be positive"),
    ],
)
def test_an_error_names_its_place(text: str, hint: Any, error: str) -> None:
    with pytest.raises(DecodeError) as raised:
        json.decode(text, hint)
    assert str(raised.value).startswith(error)


@pytest.mark.parametrize("value", [b"", object(), float("nan"), NOON.replace(tzinfo=None), {(): 1}])
def test_a_value_without_a_json_form_is_rejected(value: object) -> None:
    with pytest.raises((TypeError, ValueError)):
        json.encode(value)


@dataclass
class Deposit:
    cents: int


@dataclass
class Withdrawal:
    cents: int


@dataclass
class Refund(Deposit):
    order: str


@dataclass
class Cart:
    prices: list[int]
    total: int = field(init=False)

    def __post_init__(self) -> None:
        self.total = sum(self.prices)


def test_a_value_that_would_be_read_as_another_is_rejected() -> None:
    assert json.encode(Deposit(1), Deposit | Withdrawal) == b'{"cents":1}'
    with pytest.raises(TypeError, match=r"\[0\]: Withdrawal\(.* would be read as Deposit"):
        json.encode([Withdrawal(1)], list[Deposit | Withdrawal])
    with pytest.raises(TypeError, match=r"order='o-1'\) would be read as Deposit"):
        json.encode(Refund(1, "o-1"), Deposit)
    cart = Cart([1, 2])
    assert json.decode(json.encode(cart, Cart), Cart) == cart
    cart.total = 0
    with pytest.raises(TypeError, match="total: 0 would be read as 3"):
        json.encode(cart, Cart)
    with pytest.raises(ValueError, match="two keys"):
        json.encode({1: "a", "1": "b"})


def test_the_check_of_a_value_reads_a_copy() -> None:
    @dataclass
    class Ranking:
        scores: Any

        def __post_init__(self) -> None:
            self.scores.sort()

    ranking = Ranking([2])
    ranking.scores.append(1)
    with pytest.raises(TypeError, match="2 would be read as 1"):
        json.encode(ranking, Ranking)
    assert ranking.scores == [2, 1]
