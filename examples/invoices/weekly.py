"""The second stage: turns the daily totals of each week into an invoice, and looks up its tax."""

import operator
from dataclasses import dataclass
from urllib.parse import urlencode

from logmill import (
    Calendar,
    Config,
    DeadLetter,
    Done,
    Message,
    Output,
    Period,
    StreamModule,
    Timer,
    ValueState,
    Verdict,
    http,
)


@dataclass
class DailyTotal:
    day: str
    cents: int


WEEKS = Calendar("week", int, period=Period.WEEK, zone="UTC", reduce=operator.add)
BILLED = ValueState("billed", int)  # The sum of all invoices of a customer, in cents.


class WeeklyInvoices(StreamModule):
    def __init__(self, config: Config) -> None:
        self.tax_url = config["tax_url"]

    def handle(self, message: Message) -> Verdict:
        return WEEKS.add(message.json(DailyTotal).cents)

    def on_timer(self, timer: Timer) -> Verdict:
        week = WEEKS.close(timer)
        monday, net = week.start.date().isoformat(), week.value

        # A GET is a safe call, so a repair may send it again for an invoice that has changed.
        query = urlencode({"customer": timer.key, "week": monday, "cents": net})
        response = http.fetch("tax", "GET", f"{self.tax_url}?{query}")
        if response.status != 200:
            return DeadLetter(f"the tax service responded with {response.status}")
        tax = response.json(int)

        BILLED.update(lambda billed: billed + net + tax, default=0)
        return Done(Output(key=timer.key, json={"week": monday, "net": net, "tax": tax}))
