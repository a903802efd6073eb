"""What the scenarios cannot show of collecting windows: redrives and misuse."""

from collections.abc import Iterable
from datetime import timedelta

import pytest
from logmill import Collecting, DeadLetter, Done, Drop, Message, Output, Timer, Verdict, Window
from logmill.testing import Failure

from support import driver_for

SECOND = timedelta(seconds=1)
WINDOWS = Collecting.hopping("w", str, size=2 * SECOND, slide=SECOND)


@pytest.mark.parametrize("failure", [DeadLetter("bug"), Drop("small")])
def test_a_failed_window_keeps_its_values_until_it_is_done(failure: Verdict) -> None:
    kept = []

    def on_timer(timer: Timer) -> Verdict:
        def emit(window: Window[Iterable[str]]) -> Verdict:
            kept.append(window.value)
            fails = (window.end_ms, timer.attempt) == (2000, 1)
            return failure if fails else Done(Output("".join(window.value)))

        return WINDOWS.close(timer, emit)

    driver = driver_for(
        lambda message: WINDOWS.add(message.text), on_timer, event_time="create-time"
    )
    for value, time in [("a", 1500), ("b", 2500), ("c", 1600)]:
        driver.send("in", Message(value, key="k", create_time=time))
    driver.advance_watermark(9000)
    [failed] = [call for call in driver.take_calls() if not isinstance(call.result, Done)]
    assert isinstance(failed.result, DeadLetter | Failure)
    driver.retry(failed.input)
    assert [output.text for output in driver.take_outputs()] == ["acb", "b", "a"]
    assert driver.entries("k") == {}
    with pytest.raises(RuntimeError, match="until emit returns"):
        list(kept[0])


def test_too_many_overlapping_windows_are_rejected() -> None:
    with pytest.raises(ValueError, match="1 to 2000 slides"):
        Collecting.hopping("w", str, size=2001 * SECOND, slide=SECOND)
