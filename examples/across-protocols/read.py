"""Reads invoices in a consumer group with Kafka's client: `read.py BOOTSTRAP_SERVERS COUNT`."""

import sys

from confluent_kafka import Consumer, KafkaException

consumer = Consumer({"bootstrap.servers": sys.argv[1], "group.id": "accounting", "auto.offset.reset": "earliest"})
consumer.subscribe(["invoices"])
for _ in range(int(sys.argv[2])):
    message = consumer.poll(60)
    if message is None:
        sys.exit("no invoice arrived within a minute")
    if message.error():
        raise KafkaException(message.error())
    country = dict(message.headers())["country"].decode()
    print(f"offset {message.offset()}:", message.key().decode(), country, message.value().decode())
consumer.close()
