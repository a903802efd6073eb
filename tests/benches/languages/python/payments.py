"""Windows and a join. `tests/benches/speed.py` copies this into a new project."""

import operator
from datetime import timedelta
from typing import Any

from logmill import (
    Config,
    Done,
    IntervalJoin,
    Message,
    Output,
    Pair,
    StreamModule,
    Timer,
    Tumbling,
    Verdict,
)


def paid(pair: Pair[Any, Any]) -> Output:
    return Output(json={"payment": pair.left["id"], "order": pair.right["id"]}, key=pair.key)


TOTALS = Tumbling("totals", int, size=timedelta(minutes=1), reduce=operator.add)
PAID = IntervalJoin("paid", dict, dict, before=timedelta(seconds=1), after=timedelta(0), emit=paid)


class Payments(StreamModule):
    def __init__(self, config: Config) -> None:
        self.is_join = config.require("task") == "join"

    def handle(self, message: Message) -> Verdict:
        event = message.json()
        if not self.is_join:
            return TOTALS.add(event["cents"])
        if message.topic == "payments":
            return PAID.left(message, event)
        return PAID.right(message, event)

    def on_timer(self, timer: Timer) -> Verdict:
        if self.is_join:
            return PAID.resume(timer)
        window = TOTALS.close(timer)
        total = {"start": window.start_ms, "end": window.end_ms, "value": window.value}
        return Done(Output(json=total, key=timer.key))
