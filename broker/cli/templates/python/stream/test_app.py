from datetime import datetime, timedelta, timezone

from logmill import DeadLetter, Message, Output
from logmill.testing import TestDriver

from app import Counter

NOON = datetime(2020, 1, 1, 12, tzinfo=timezone.utc)


def clicks(*seconds: int) -> TestDriver[Counter]:
    """Sends clicks of one user at these times after noon."""
    driver = TestDriver(Counter, on=["clicks"], event_time="json:/time", grace=timedelta(seconds=5))
    for second in seconds:
        driver.send("clicks", Message(key="ada", json={"time": NOON + timedelta(seconds=second)}))
    return driver


def test_a_minute_is_counted_once_its_grace_has_passed() -> None:
    driver = clicks(10, 62, 59)
    assert driver.take_outputs() == []
    driver.advance_watermark(NOON + timedelta(minutes=1))
    assert driver.take_outputs() == [Output("2", key="ada")]


def test_a_late_click_is_a_dead_letter() -> None:
    assert clicks(10, 70, 59).take_calls()[-1].result == DeadLetter("late")
