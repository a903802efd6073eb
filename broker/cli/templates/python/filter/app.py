"""A filter: selects the records of a subscriber, as in `logmill consume TOPIC --filter NAME`."""

from logmill import Config, Filter, Message


class Mentions(Filter):
    """Selects the records whose value contains a word."""

    def __init__(self, config: Config) -> None:
        self.word = config["word"].encode()

    def matches(self, message: Message) -> bool:
        # `message.text` raises an exception for binary data, which would close the subscription.
        return message.value is not None and self.word in message.value
