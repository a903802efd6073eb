"""A filter: decides which records a subscriber sees, as in `logmill consume TOPIC --filter NAME`."""

from componentize_py_types import Err
from wit_world import exports
from wit_world.imports.types import Message


class Filter(exports.Filter):
    """Selects the records whose value contains a word."""

    def init(self, config: list[tuple[str, str]]) -> None:
        word = dict(config).get("word")
        if word is None:
            raise Err("the module needs the config `word`")  # the deployment fails with this text
        Filter.word = word.encode()  # in the class, since each call gets a new `self`

    def matches(self, message: Message) -> bool:
        return self.word in (message.value or b"")
