"""Unmodified pika against an AMQP broker: `BROKER=URL SCENARIO=NAME python3 patterns.py`. Exits if an assertion fails.

The scenarios also pass on RabbitMQ 3.10.
"""

import datetime
import os
import time

import pika

DEADLINE_SECONDS = 60


def connect():
    return pika.BlockingConnection(pika.URLParameters(os.environ["BROKER"]))


class Inbox:
    """A consumer whose deliveries are taken one at a time."""

    def __init__(self, channel, queue, **options):
        self.connection = channel.connection
        self.deliveries = []
        channel.basic_consume(queue, lambda _, *delivery: self.deliveries.append(delivery), **options)

    def take(self):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not self.deliveries:
            remaining = deadline - time.monotonic()
            assert remaining > 0, "no message arrived"
            self.connection.process_data_events(remaining)
        return self.deliveries.pop(0)


def call(server, clients):
    """Each client, a channel with its reply queue, makes two calls. The server responds in reverse order."""
    server.queue_declare("squares")
    requests = Inbox(server, "squares")
    inboxes = [Inbox(channel, reply_to, auto_ack=True) for channel, reply_to in clients]
    for index, (channel, reply_to) in enumerate(clients):
        channel.confirm_delivery()
        for number in (10 * index + 2, 10 * index + 3):
            properties = pika.BasicProperties(reply_to=reply_to, correlation_id=f"call-{number}")
            channel.basic_publish("", "squares", str(number), properties)

    received = [requests.take() for _ in range(2 * len(clients))]
    for method, properties, body in reversed(received):
        reply = pika.BasicProperties(correlation_id=properties.correlation_id)
        server.basic_publish("", properties.reply_to, str(int(body) ** 2), reply)
        server.basic_ack(method.delivery_tag)

    for index, inbox in enumerate(inboxes):
        for number in (10 * index + 3, 10 * index + 2):
            _, properties, body = inbox.take()
            assert (properties.correlation_id, int(body)) == (f"call-{number}", number**2), (properties, body)
    return [properties.reply_to for _, properties, _ in received]


def exclusive_reply_queue():
    with connect() as server, connect() as first, connect() as second:
        channels = [first.channel(), second.channel()]
        queues = [channel.queue_declare("", exclusive=True).method.queue for channel in channels]
        assert set(call(server.channel(), list(zip(channels, queues)))) == set(queues)


def direct_reply_to():
    with connect() as server, connect() as first, connect() as second:
        clients = [(client.channel(), "amq.rabbitmq.reply-to") for client in (first, second)]
        addresses = set(call(server.channel(), clients))
        assert len(addresses) == 2, addresses
        assert all(address.startswith("amq.rabbitmq.reply-to.") for address in addresses), addresses


def ttl_retry():
    """A rejected job waits in a queue without consumers, whose TTL returns it. `x-death` counts the rounds."""
    with connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for exchange in ("work", "retry"):
            channel.exchange_declare(exchange, "direct", durable=True)
        channel.queue_declare("jobs", durable=True, arguments={"x-dead-letter-exchange": "retry"})
        channel.queue_bind("jobs", "work", "resize")
        waiting = {"x-dead-letter-exchange": "work", "x-message-ttl": 20}
        channel.queue_declare("jobs.waiting", durable=True, arguments=waiting)
        channel.queue_bind("jobs.waiting", "retry", "resize")

        sent = pika.BasicProperties(delivery_mode=2, message_id="job-1", headers={"width": 640})
        channel.basic_publish("work", "resize", b"picture", sent)
        jobs = Inbox(channel, "jobs")
        method, properties, _ = jobs.take()
        assert properties.headers == {"width": 640}, properties

        # More rounds than a record has hops or default attempts.
        for count in range(1, 21):
            channel.basic_reject(method.delivery_tag, requeue=False)
            method, properties, body = jobs.take()
            assert (method.exchange, method.routing_key, method.redelivered) == ("work", "resize", False), method
            assert (body, properties.message_id, properties.delivery_mode) == (b"picture", "job-1", 2), properties
            for death in properties.headers["x-death"]:
                assert isinstance(death.pop("time"), datetime.datetime), death
            common = {"count": count, "routing-keys": ["resize"]}
            assert properties.headers == {
                "width": 640,
                "x-death": [
                    {"queue": "jobs.waiting", "reason": "expired", "exchange": "retry", **common},
                    {"queue": "jobs", "reason": "rejected", "exchange": "work", **common},
                ],
                "x-first-death-queue": "jobs",
                "x-first-death-reason": "rejected",
                "x-first-death-exchange": "work",
            }, properties.headers

        channel.basic_ack(method.delivery_tag)
        # Closing the channel would requeue a job that was not acknowledged.
        channel.close()
        channel = connection.channel()
        for queue in ("jobs", "jobs.waiting"):
            assert channel.queue_declare(queue, passive=True).method.message_count == 0, queue


if __name__ == "__main__":
    globals()[os.environ["SCENARIO"]]()
