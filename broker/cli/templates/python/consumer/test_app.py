from logmill import DeadLetter, Message, Output
from logmill.testing import TestDriver

from app import Greeter


def test_a_name_is_greeted() -> None:
    driver = TestDriver(Greeter, on=["names"], config={"greeting": "hi"})
    driver.send("names", Message("Ada"))
    assert driver.take_outputs() == [Output("hi, Ada")]


def test_a_blank_name_is_a_dead_letter() -> None:
    driver = TestDriver(Greeter, on=["names"])
    assert driver.send("names", Message(" ")) == DeadLetter("the name is blank")
