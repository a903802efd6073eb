"""An unmodified Kafka client for the tests in kafka.rs: `produce BROKER TOPIC FROM TO` or `consume BROKER TOPIC GROUP`."""

import signal
import sys
import threading

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient


def produce(broker, topic, first, end):
    failed = []
    producer = Producer({
        "bootstrap.servers": broker,
        "enable.idempotence": True,
        "compression.type": "lz4",
        "linger.ms": 5,
    })

    def delivered(error, message):
        if error:
            failed.append(error)

    for number in range(int(first), int(end)):
        while True:
            try:
                producer.produce(topic, key=str(number % 1000), value=str(number), on_delivery=delivered)
                break
            except BufferError:
                producer.poll(0.1)
        producer.poll(0)
    left = producer.flush(60)
    sys.exit(f"{left} left, {failed[:3]}" if left or failed else 0)


def consume(broker, topic, group):
    """Prints each value. An offset is stored, and later committed, only after that."""
    consumer = Consumer({
        "bootstrap.servers": broker,
        "group.id": group,
        "auto.offset.reset": "earliest",
        "enable.auto.offset.store": False,
        "auto.commit.interval.ms": 200,
        "heartbeat.interval.ms": 500,
        "session.timeout.ms": 6000,
        "partition.assignment.strategy": "cooperative-sticky",
    })
    stopping = []
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(1))
    consumer.subscribe([topic])
    while not stopping:
        for message in consumer.consume(500, 0.1):
            if not message.error():
                print(message.value().decode(), flush=True)
                consumer.store_offsets(message)
    consumer.close()


def produce_until_told(broker, topic):
    """Produces with one idempotent producer until stdin is closed. Fails if the last records don't arrive."""
    last = []
    producer = Producer({"bootstrap.servers": broker, "enable.idempotence": True, "linger.ms": 1})
    threading.Thread(target=lambda: (sys.stdin.read(), last.append(1))).start()
    while not last:
        producer.produce(topic, value="x")
        producer.poll(0.001)
    arrived = []
    producer.flush(20)
    producer.produce(topic, value="last", on_delivery=lambda error, _: arrived.append(error))
    producer.flush(20)
    sys.exit(0 if arrived == [None] else f"{arrived}")


def delete_group(broker, name, token, group):
    """Prints the error's name."""
    access = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    admin = AdminClient({"bootstrap.servers": broker, "sasl.username": name, "sasl.password": token, **access})
    try:
        admin.delete_consumer_groups([group])[group].result()
    except KafkaException as error:
        print(error.args[0].name())


def list_topics(broker):
    """Prints the number of topics."""
    print(len(AdminClient({"bootstrap.servers": broker}).list_topics(timeout=20).topics))


COMMANDS = {
    "list": list_topics,
    "produce": produce,
    "consume": consume,
    "until-told": produce_until_told,
    "delete-group": delete_group,
}
COMMANDS[sys.argv[1]](*sys.argv[2:])
