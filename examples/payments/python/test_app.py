from datetime import timedelta

import pytest
from logmill import DeadLetter, Message, Verdict
from logmill.testing import Failure, Response, TestDriver

from app import Billing

Driver = TestDriver[Billing]


# ANCHOR: test
@pytest.fixture
def driver() -> Driver:
    """Ada has ordered for 20.00, less 10 percent, and has a minute to pay."""
    driver = TestDriver(
        Billing,
        on=["orders", "payments"],
        out=["results"],
        tables=["customers"],
        config={"charges_url": "https://pay.example.com/charges"},
    )
    ada = {"payment_method": "card", "discount_percent": 10, "pay_within_seconds": 60}
    driver.send("customers", Message(key="ada", json=ada))
    driver.respond("charge", Response(202))
    driver.send("orders", Message(key="ada", json={"id": "o-1", "cents": 2000}))
    return driver


def test_an_unpaid_order_is_canceled(driver: Driver) -> None:
    driver.advance(timedelta(seconds=61))
    assert results(driver) == [{"order": "o-1", "status": "canceled"}]
    assert driver.entries("ada") == {"balance": b"0"}
    # ANCHOR_END: test


def test_an_order_is_charged_with_the_discount(driver: Driver) -> None:
    [fetch] = driver.take_calls()[0].fetches
    charge = {"customer": "ada", "order": "o-1", "cents": 1800, "method": "card"}
    assert fetch.request.json() == charge
    assert driver.entries("ada")["balance"] == b"-1800"


def test_a_paid_order_is_not_canceled(driver: Driver) -> None:
    pay(driver, 1800)
    driver.advance(timedelta(seconds=61))
    assert results(driver) == [{"order": "o-1", "status": "paid"}]
    assert driver.entries("ada") == {"balance": b"0"}


def test_a_declined_order_is_not_owed(driver: Driver) -> None:
    driver.respond("charge", Response(402))
    driver.send("orders", Message(key="ada", json={"id": "o-2", "cents": 500}))
    assert results(driver) == [{"order": "o-2", "status": "declined"}]
    assert driver.entries("ada")["balance"] == b"-1800"


@pytest.mark.parametrize(
    ("seconds", "cents", "status", "balance"),
    [(0, 2000, "paid", b"200"), (0, 500, "canceled", b"500"), (61, 1800, "canceled", b"1800")],
)
def test_other_payments_become_credit(
    driver: Driver, seconds: int, cents: int, status: str, balance: bytes
) -> None:
    driver.advance(timedelta(seconds=seconds))
    pay(driver, cents)
    driver.advance(timedelta(seconds=61))
    assert results(driver) == [{"order": "o-1", "status": status}]
    assert driver.entries("ada") == {"balance": balance}


def test_a_payment_under_another_key_is_a_dead_letter(driver: Driver) -> None:
    assert pay(driver, 1800, key="eve") == DeadLetter("the key is not the paying customer")


def pay(driver: Driver, cents: int, key: str = "ada") -> Verdict | Failure | None:
    payment = {"customer": "ada", "order": "o-1", "cents": cents}
    headers = {"event": "payment.received"}
    return driver.send("payments", Message(key=key, json=payment, headers=headers))


def results(driver: Driver) -> list[object]:
    return [output.json() for output in driver.take_outputs()]
