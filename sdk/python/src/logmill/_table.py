"""Tables: topics whose latest value for each key a stream module can look up."""

from typing import Generic, TypeVar

from . import _host
from ._codec import Codec, codec_for, decode
from ._convert import Data, to_bytes, to_text

T = TypeVar("T")


class Table(Generic[T]):
    """The latest value of each key of a topic: `Table("customers", Customer)`.

    If the topic is not one of the deployment's tables, a lookup fails the attempt as `not-granted`.
    """

    def __init__(self, topic: str, type: type[T] | Codec[T]) -> None:
        self.topic = to_text("topic", topic)
        self._codec = codec_for(type)

    def get(self, key: Data) -> T | None:
        """Returns the latest value of a key, or None if the key has none or its last record is a
        tombstone. The key may have at most 4 KiB.
        """
        data = _host.current.table_get(self.topic, to_bytes("a table key", key))
        return None if data is None else decode(self._codec, data, self.topic, "table")
