"""A router: copies produced records to additional topics.

The record and its copies are committed atomically.
"""

from logmill import Message, Output, Router

TOPICS = {"order": "orders", "payment": "payments"}


class ByKind(Router):
    """Copies a record to the topic of its kind, which is in the header `kind`."""

    def route(self, message: Message) -> list[Output]:
        topic = TOPICS.get(message.header_text("kind") or "")
        if topic is None:
            return []  # The record stays only in its source topic.
        return [Output(message.value, topic=topic, key=message.key, headers=message.headers)]
