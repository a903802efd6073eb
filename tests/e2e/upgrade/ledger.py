"""Writes numbers with confluent-kafka and pika, for the test in upgrade.rs: `ledger.py KAFKA_ADDRESS AMQP_URL`.

Each line of the standard input is a request, which gets one line as its response:
- `progress` waits until both clients have written more.
- `check` stops writing, and checks that each acknowledged number is read exactly once.
"""

import itertools
import sys
import threading
from collections import Counter

import pika
from confluent_kafka import Consumer, Producer

KAFKA, AMQP = sys.argv[1:]
INTERVAL_SECONDS = 0.01
PROGRESS_RECORDS = 20

stopping = threading.Event()
changed = threading.Condition()
acknowledged = {"kafka": set(), "amqp": set()}
kafka_errors = []


def acknowledge(client, number):
    with changed:
        acknowledged[client].add(number)
        changed.notify_all()


def write_kafka():
    def delivered(error, message):
        if error:
            kafka_errors.append(error)
        else:
            acknowledge("kafka", int(message.value()))

    producer = Producer({"bootstrap.servers": KAFKA, "enable.idempotence": True, "log_level": 2})
    for number in itertools.count():
        if stopping.wait(INTERVAL_SECONDS):
            break
        producer.produce("payments", key=str(number), value=str(number), on_delivery=delivered)
        producer.poll(0)
    if left := producer.flush(30):
        kafka_errors.append(f"{left} records have no ack")


def open_channel():
    channel = pika.BlockingConnection(pika.URLParameters(AMQP)).channel()
    channel.queue_declare("jobs", durable=True)
    return channel


def write_amqp():
    """AMQP does not deduplicate, so a message whose confirm was lost is not sent again."""
    channel = None
    for number in itertools.count():
        if stopping.wait(INTERVAL_SECONDS):
            break
        try:
            if channel is None:
                channel = open_channel()
                channel.confirm_delivery()
            channel.basic_publish("", "jobs", str(number), pika.BasicProperties(delivery_mode=2), mandatory=True)
            acknowledge("amqp", number)
        except pika.exceptions.AMQPError:
            channel = None


def read_kafka():
    consumer = Consumer({
        "bootstrap.servers": KAFKA,
        "group.id": "check",
        "auto.offset.reset": "earliest",
        "enable.partition.eof": True,
    })
    consumer.subscribe(["payments"])
    ended = set()
    while len(ended) < 3:
        message = consumer.poll(40)
        assert message is not None, "a partition has no end"
        if not message.error():
            yield int(message.value())
        elif message.error().name() == "_PARTITION_EOF":
            ended.add(message.partition())


def read_amqp():
    channel = open_channel()
    for _, _, body in channel.consume("jobs", auto_ack=True, inactivity_timeout=5):
        if body is None:
            return
        yield int(body)


def counts():
    return {client: len(numbers) for client, numbers in acknowledged.items()}


def wait_for_progress():
    with changed:
        before = counts()
        changed.wait_for(lambda: all(now >= before[client] + PROGRESS_RECORDS for client, now in counts().items()))


def check():
    stopping.set()
    for writer in writers:
        writer.join()
    assert not kafka_errors, kafka_errors[:3]
    for client, read in [("kafka", read_kafka), ("amqp", read_amqp)]:
        found = Counter(read())
        lost = acknowledged[client] - found.keys()
        repeated = [number for number, times in found.items() if times > 1]
        assert not lost and not repeated, f"{client}: lost {lost}, repeated {repeated}"


writers = [threading.Thread(target=write, daemon=True) for write in (write_kafka, write_amqp)]
for writer in writers:
    writer.start()
for request in sys.stdin:
    {"progress": wait_for_progress, "check": check}[request.strip()]()
    print(counts(), flush=True)
