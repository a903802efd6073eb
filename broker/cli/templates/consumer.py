"""A consumer: returns a verdict for each record of its topics.

The broker commits the verdict's outputs atomically with the consumer's cursor. A record that cannot be handled is
retried, then dead-lettered.
"""

from componentize_py_types import Err
from wit_world import exports
from wit_world.imports import log
from wit_world.imports.log import Level
from wit_world.imports.types import Message, Output, Verdict, Verdict_DeadLetter, Verdict_Done


class Consumer(exports.Consumer):
    """Greets the person named in a record."""

    def init(self, config: list[tuple[str, str]]) -> None:
        # Each call gets a new `self`, so settings are kept in the class.
        Consumer.greeting = dict(config).get("greeting", "hello")

    def handle(self, message: Message) -> Verdict:
        try:
            name = (message.value or b"").decode()
        except UnicodeDecodeError as error:
            raise Err(str(error))  # a failed attempt, with this reason
        if not name.strip():
            return Verdict_DeadLetter("the name is blank")
        log.write(Level.INFO, f"greeting {name}")
        return Verdict_Done([Output(topic=None, key=None, value=f"{self.greeting}, {name}".encode(), headers=[])])
