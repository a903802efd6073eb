"""The Python client of Logmill, with blocking calls. `logmill_client.aio` has the same for asyncio.

with logmill_client.connect() as client:
    client.producer("greetings").send("hello")
    for record in client.subscribe("greetings", until_end=True):
        print(record.text())

`logmill_client.testing` starts a temporary broker for the tests of an application.
"""

# `_json.py` is a symbolic link to `logmill.json` of the module SDK, so that applications and
# modules encode values alike. A wheel contains a copy.

from ._blocking import Client, Cursor, Delivery, Producer, Subscription, Worker, connect
from ._types import (
    Ack,
    DeadLetter,
    Deployed,
    ErasedModule,
    ErasedTopic,
    Erasure,
    ErasureReport,
    Error,
    Job,
    Marked,
    Omitted,
    PartitionRange,
    Position,
    Record,
    Reject,
    RemainingTopic,
    RepairCounts,
    Replay,
    Retry,
    StateValue,
    Topic,
)

__all__ = [
    "Ack",
    "Client",
    "Cursor",
    "DeadLetter",
    "Delivery",
    "Deployed",
    "ErasedModule",
    "ErasedTopic",
    "Erasure",
    "ErasureReport",
    "Error",
    "Job",
    "Marked",
    "Omitted",
    "PartitionRange",
    "Position",
    "Producer",
    "Record",
    "Reject",
    "RemainingTopic",
    "RepairCounts",
    "Replay",
    "Retry",
    "StateValue",
    "Subscription",
    "Topic",
    "Worker",
    "connect",
]
