"""A consumer: returns a verdict for each record of its topics.

The broker commits the verdict's outputs atomically with the consumer's cursor. A record that
cannot be handled is retried, then dead-lettered.
"""

import logging

from logmill import Config, Consumer, DeadLetter, Done, Message, Output, Verdict

logger = logging.getLogger(__name__)


class Greeter(Consumer):
    """Greets the person named in a record."""

    def __init__(self, config: Config) -> None:
        self.greeting = config.get("greeting", "hello")

    def handle(self, message: Message) -> Verdict:
        name = message.text  # A value that is not text becomes a dead letter.
        if not name.strip():
            return DeadLetter("the name is blank")
        logger.info("greeting %s", name)
        return Done(Output(f"{self.greeting}, {name}"))
