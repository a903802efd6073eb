"""Scores payments by how unusual they are for their card: a consumer in Python.

Each card's average amount is the module's state. The broker commits it together with the score, so each payment counts
exactly once.
"""

import json

from componentize_py_types import Err
from wit_world import exports
from wit_world.imports import log, state
from wit_world.imports.log import Level
from wit_world.imports.types import Message, Output, Verdict, Verdict_DeadLetter, Verdict_Done, Verdict_Drop


class Consumer(exports.Consumer):
    def init(self, config: list[tuple[str, str]]) -> None:
        """Called once, before any record. Later calls have another `self`, so settings are kept in the class."""
        try:
            Consumer.review_from = int(dict(config)["review_from"])
        except (KeyError, ValueError) as error:
            raise Err(f"bad configuration: {error!r}")

    def handle(self, message: Message) -> Verdict:
        """Called for each record. An `Err` is a failed attempt: the record is retried."""
        try:
            payment = json.loads(message.value or b"null")
            card, cents = payment["card"], int(payment["cents"])
        except (KeyError, TypeError, ValueError) as error:
            return Verdict_DeadLetter(f"not a payment: {error!r}")
        if cents <= 0:
            return Verdict_Drop("nothing was paid")

        usual = usual_cents(card, cents)
        payment["score"] = score(cents, usual)
        scored = Output("scored", message.key, json.dumps(payment).encode(), [])
        if payment["score"] < self.review_from:
            return Verdict_Done([scored])
        log.write(Level.WARN, f"{card} usually pays {usual} cents, and now {cents}")
        return Verdict_Done([scored, Output("review", scored.key, scored.value, [])])


def usual_cents(card: str, cents: int) -> int:
    """The card's average before this payment, which is added to it."""
    stored = state.get(card)
    count, total = json.loads(stored) if stored else (0, 0)
    state.set(card, json.dumps([count + 1, total + cents]).encode())
    return total // count if count else cents


def score(cents: int, usual: int) -> int:
    """0 for a usual amount or less, and nearer to 100 the further it is above."""
    return 100 - 100 * min(cents, usual) // cents
