"""Sessions against a naive model, under each of their names and with timers that fail."""

import operator
from datetime import timedelta
from random import Random

import pytest
from logmill import (
    DeadLetter,
    Done,
    Due,
    Late,
    Message,
    Sessions,
    TimeDomain,
    Timer,
    Verdict,
    keyed,
)

from support import driver_for

MS = timedelta(milliseconds=1)


@pytest.mark.parametrize("gap", [1, 4, 11])
@pytest.mark.parametrize("grace", [0, 20, 1000])
@pytest.mark.parametrize("disorder", [1, 30, 400])
def test_sessions_equal_their_model(gap: int, grace: int, disorder: int) -> None:
    below = Random(gap + grace + disorder).randrange
    late = list(Late)[below(3)]
    sessions = Sessions("s", str, gap=gap * MS, reduce=operator.add, late=late)
    closed = []
    failed = []

    def handle(message: Message) -> Verdict:
        # Earlier versions of the SDK stored each session under its slot.
        if below(10) == 0 and (data := keyed.get("s/last")):
            end = int(data.split(b"|")[1])
            keyed.set(f"s/{end - end % gap:020}", data, Due.timer(TimeDomain.EVENT, end - 1))
            keyed.delete("s/last")
        return sessions.add(message.text)

    def on_timer(timer: Timer) -> Verdict:
        window = sessions.close(timer)
        assert timer.at_ms == window.end_ms - 1
        if timer.attempt == 1 and below(3) == 0:
            failed.append(timer)
            return DeadLetter("bug")
        closed.append((window.start_ms, window.end_ms, window.value, window.is_late))
        return Done()

    driver = driver_for(handle, on_timer, event_time="create-time", grace=grace * MS)
    expected: list[tuple[int, int, str, bool]] = []
    watermark = 0
    for index in range(80):
        time = index * 3 + below(disorder)
        text = f"{index}," * (1 if below(20) else 1000)
        new = (time, time + gap, text, time + gap <= watermark)
        for old in sorted(expected, reverse=True):
            if old[1] > max(watermark, time) and old[0] < time + gap:
                expected.remove(old)
                new = (min(new[0], old[0]), max(new[1], old[1]), old[2] + new[2], False)
        if not new[3] or late is Late.EMIT:
            expected.append(new)
        watermark = max(watermark, time - grace)
        driver.send("in", Message(text, key="k", create_time=time))
        assert len(driver.entries("k").get("s/last", b"")) <= 4096
        if failed and below(5) == 0:
            driver.retry(failed.pop())
    driver.advance_watermark(10_000)
    for timer in failed:
        driver.retry(timer)
    assert (sorted(closed), driver.entries("k")) == (sorted(expected), {})
