"""A router: copies produced records to additional topics.

The record and its copies are committed atomically.
"""

from wit_world import exports
from wit_world.imports.types import Message, Output

TOPICS = {b"order": "orders", b"payment": "payments"}


class Router(exports.Router):
    """Copies a record to the topic of its kind, which is in the header `kind`."""

    def init(self, config: list[tuple[str, str]]) -> None:
        pass

    def route(self, message: Message) -> list[Output]:
        topic = TOPICS.get(dict(message.headers).get("kind"))
        if topic is None:
            return []  # the record stays only in its source topic
        return [Output(topic, message.key, message.value, message.headers)]
