"""A router that rejects malformed orders as they are produced."""

# ANCHOR: router
from dataclasses import dataclass

from logmill import InvalidRecord, Message, Output, Router


@dataclass
class Order:
    id: str
    cents: int


class CheckOrders(Router):
    def route(self, message: Message) -> list[Output]:
        order = message.json(Order)  # An exception rejects the record.
        if order.cents < 0:
            raise InvalidRecord("cents: must not be negative")
        return []  # The record is stored, and is copied to no other topic.
        # ANCHOR_END: router
