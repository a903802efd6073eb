"""The first stage: adds up what each customer's usage costs per day."""

import operator
from dataclasses import dataclass
from datetime import timedelta

from logmill import Config, Done, Message, Output, StreamModule, Timer, Tumbling, Verdict


@dataclass
class Usage:
    product: str
    units: int


DAYS = Tumbling("day", int, size=timedelta(days=1), reduce=operator.add)


class DailyTotals(StreamModule):
    """The key of every record is the name of a customer."""

    def __init__(self, config: Config) -> None:
        # Such as "api=1 storage=3", in cents per unit.
        pairs = (pair.split("=") for pair in config["prices"].split())
        self.prices = {product: int(cents) for product, cents in pairs}

    def handle(self, message: Message) -> Verdict:
        usage = message.json(Usage)
        return DAYS.add(usage.units * self.prices[usage.product])

    def on_timer(self, timer: Timer) -> Verdict:
        day = DAYS.close(timer)
        total = {"day": day.start.date().isoformat(), "cents": day.value}
        return Done(Output(key=timer.key, json=total))
