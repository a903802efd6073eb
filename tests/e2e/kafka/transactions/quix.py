"""A Quix Streams application that counts the records of each key from `in` to `counts`:
`quix.py BROKERS PAUSE_AFTER`. Its state is in the working directory.

After PAUSE_AFTER records it prints a line, and keeps its transaction open until stdin is closed.
"""

import itertools
import sys

from quixstreams import Application

brokers, pause_after = sys.argv[1], int(sys.argv[2])
common = {"reconnect.backoff.max.ms": 500, "topic.metadata.refresh.interval.ms": 1000}
app = Application(
    broker_address=brokers,
    consumer_group="quix",
    processing_guarantee="exactly-once",
    auto_offset_reset="earliest",
    commit_every=20,
    commit_interval=1,
    consumer_poll_timeout=0.1,
    loglevel="WARNING",
    # With fixed IDs, a restart does not wait for the timeouts of the previous process.
    consumer_extra_config={
        **common,
        "group.instance.id": "quix",
        "heartbeat.interval.ms": 500,
        "session.timeout.ms": 6000,
    },
    producer_extra_config={**common, "transactional.id": "quix", "transaction.timeout.ms": 30000},
)
numbers = itertools.count(1)


def count(value, state):
    if next(numbers) == pause_after:
        print("paused", flush=True)
        sys.stdin.read()
    total = state.get("count", 0) + 1
    state.set("count", total)
    return f"{value} {total}"


inputs = app.dataframe(app.topic("in", value_deserializer="str"))
inputs.apply(count, stateful=True).to_topic(app.topic("counts", value_serializer="str"))
app.run()
