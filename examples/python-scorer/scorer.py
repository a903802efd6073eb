"""Scores payments by how unusual they are for their card: a consumer in Python.

Each card's average amount is the module's state. The broker commits it together with the score, so
each payment counts exactly once.
"""

import logging
from dataclasses import asdict, dataclass

from logmill import Config, Consumer, Done, Drop, Message, Output, Verdict, state

logger = logging.getLogger(__name__)


@dataclass
class Payment:
    card: str
    cents: int
    shop: str


class Scorer(Consumer):
    def __init__(self, config: Config) -> None:
        self.review_from = config.require("review_from", int)

    def handle(self, message: Message) -> Verdict:
        payment = message.json(Payment)  # A record of another shape becomes a dead letter.
        if payment.cents <= 0:
            return Drop("nothing was paid")

        usual = usual_cents(payment)
        points = score(payment.cents, usual)
        topics = ["scored"]
        if points >= self.review_from:
            logger.warning(
                "%s usually pays %d cents, and now %d", payment.card, usual, payment.cents
            )
            topics.append("review")
        scored = asdict(payment) | {"score": points}
        return Done(*(Output(json=scored, topic=topic, key=message.key) for topic in topics))


def usual_cents(payment: Payment) -> int:
    """The card's average before this payment, which is added to it."""
    count, total = state.get_json(payment.card, tuple[int, int]) or (0, 0)
    state.set_json(payment.card, (count + 1, total + payment.cents), tuple[int, int])
    return total // count if count else payment.cents


def score(cents: int, usual: int) -> int:
    """0 for a usual amount or less, and nearer to 100 the further it is above."""
    return 100 - 100 * min(cents, usual) // cents
