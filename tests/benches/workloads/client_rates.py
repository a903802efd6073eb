"""One round of `clients.py` in Python: `client_rates.py logmill|kafka KAFKA_ADDRESS RECORDS TOKEN`."""

import json
import sys
import time
from itertools import islice

import confluent_kafka
import logmill_client

VALUE = bytes(range(256)) * 4
which, address, count = sys.argv[1], sys.argv[2], int(sys.argv[3])


def logmill():
    client = logmill_client.connect()
    producer = client.producer("t")

    def produce():
        for _ in range(count):
            producer.enqueue(VALUE)
        producer.flush()

    return produce, lambda: sum(len(record.value) for record in islice(client.subscribe("t"), count))


def kafka():
    settings = {"bootstrap.servers": address, "security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    settings |= {"sasl.username": "admin", "sasl.password": sys.argv[4]}
    # The same buffer as in Logmill's client. By default, the consumer pauses for a second when its own is full.
    producer = confluent_kafka.Producer({**settings, "enable.idempotence": True, "queue.buffering.max.kbytes": 16384})
    consumer = confluent_kafka.Consumer({**settings, "group.id": "unused", "fetch.queue.backoff.ms": 1})
    producer.list_topics("t")
    consumer.list_topics("t")

    def produce():
        for _ in range(count):
            while True:
                try:
                    producer.produce("t", VALUE)
                    break
                except BufferError:
                    producer.poll(0.001)
        producer.flush()

    def consume():
        consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
        return sum(len(consumer.poll().value()) for _ in range(count))

    return produce, consume


produce, consume = {"logmill": logmill, "kafka": kafka}[which]()
began = time.monotonic()
produce()
produced = time.monotonic()
size = consume()
print(json.dumps({"produce": produced - began, "consume": time.monotonic() - produced, "bytes": size}))
