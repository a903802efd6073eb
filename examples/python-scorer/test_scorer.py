from logmill import Message
from logmill.testing import Failure, TestDriver

from scorer import Payment, Scorer


def scorer() -> TestDriver[Scorer]:
    return TestDriver(Scorer, on=["payments"], config={"review_from": "80"})


def test_an_unusual_payment_is_reviewed() -> None:
    driver = scorer()
    for cents in (1_000, 100_000):
        driver.send("payments", Message(json=Payment("ada", cents, "books")))
    scores = [(output.topic, output.json()["score"]) for output in driver.take_outputs()]
    assert scores == [("scored", 0), ("scored", 99), ("review", 99)]


def test_a_payment_without_an_amount_is_a_dead_letter() -> None:
    result = scorer().send("payments", Message(json={"card": "ada", "shop": "books"}))
    assert isinstance(result, Failure)
    assert result.reason == "invalid-record"
    assert result.detail.startswith("cents: is missing")
