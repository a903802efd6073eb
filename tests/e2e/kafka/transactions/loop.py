"""A transactional consume-transform-produce loop from `in` to `out`: `loop.py BROKERS PAUSE_AFTER`.

After PAUSE_AFTER records it prints a line, and keeps its transaction open until stdin is closed.
It exits on any error, and the test starts it again.
"""

import itertools
import sys

from confluent_kafka import Consumer, Producer, TopicPartition

BATCH = 20
brokers, pause_after = sys.argv[1], int(sys.argv[2])
common = {"bootstrap.servers": brokers, "reconnect.backoff.max.ms": 500, "topic.metadata.refresh.interval.ms": 1000}
# With the default recovery strategy, send_offsets_to_transaction can hang after a restart (librdkafka issue 5511).
producer = Producer({**common, "transactional.id": "loop", "transaction.timeout.ms": 30000, "metadata.recovery.strategy": "none"})
producer.init_transactions(30)
consumer = Consumer({
    **common,
    "group.id": "loop",
    "group.instance.id": "loop",
    "auto.offset.reset": "earliest",
    "enable.auto.commit": False,
    "heartbeat.interval.ms": 500,
    "session.timeout.ms": 6000,
})
batch = []
# The next assignment starts at the committed offsets.
consumer.subscribe(["in"], on_revoke=lambda *_: batch.clear())


def write(prefix):
    """Opens a transaction, and stores the outputs and offsets of the batch in it."""
    producer.begin_transaction()
    for message in batch:
        producer.produce("out", key=message.key(), value=prefix + message.value() + b" done")
    ends = {message.partition(): message.offset() + 1 for message in batch}
    offsets = [TopicPartition("in", partition, end) for partition, end in ends.items()]
    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 30)
    producer.flush(30)


processed = 0
numbers = itertools.count()
while True:
    message = consumer.poll(0.1)
    if message is not None and not message.error():
        batch.append(message)
        if len(batch) < BATCH:
            continue
    if not batch:
        continue
    if next(numbers) % 2 == 0:
        write(b"aborted-")
        producer.abort_transaction(30)
    write(b"")
    if processed < pause_after <= processed + len(batch):
        print("paused", flush=True)
        sys.stdin.read()
    producer.commit_transaction(30)
    processed += len(batch)
    batch.clear()
