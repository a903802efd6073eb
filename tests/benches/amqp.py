"""The workload of amqp.rs with pika, whose own CPU time can limit the rates. Needs pika and a running RabbitMQ.

    python3 tests/benches/amqp.py target/release/logmill [RABBITMQ_URL]

LOGMILL_BENCH_RUNS (3) sets the rounds for each broker and row, and LOGMILL_BENCH_SECONDS (3) how long a round
publishes. Logmill keeps its data in TMPDIR, which should be on RabbitMQ's disk.
"""

import asyncio
import contextlib
import itertools
import os
import re
import statistics
import struct
import subprocess
import sys
import tempfile
import time

import pika
from pika.adapters.asyncio_connection import AsyncioConnection

RUNS = int(os.environ.get("LOGMILL_BENCH_RUNS", "3"))
SECONDS = int(os.environ.get("LOGMILL_BENCH_SECONDS", "3"))
WARM_UP_SECONDS = 0.5
DEADLINE_SECONDS = 60
IN_FLIGHT = 200
QUEUE = f"logmill-bench-{os.getpid()}"
# The start of a body: its number, and whether it is the last one.
PREFIX = struct.Struct(">Q?")


@contextlib.contextmanager
def logmill(binary):
    """Yields the URL of a new broker."""
    with tempfile.TemporaryDirectory() as place:
        command = [os.path.abspath(binary), "dev", "--data", f"{place}/data", "--free-ports", "--amqp", "127.0.0.1:0"]
        with subprocess.Popen(command, cwd=place, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield "amqp://" + next(found[1] for line in process.stdout if (found := re.search(r"amqp=(\S+)", line)))
            finally:
                process.kill()


async def call(method, *arguments, callback_name="callback", **options):
    """Calls a method of pika, and returns the argument of its callback."""
    reply = asyncio.get_running_loop().create_future()
    method(*arguments, **options, **{callback_name: reply.set_result})
    return await reply


@contextlib.asynccontextmanager
async def open_channel(url):
    connection = await call(AsyncioConnection, pika.URLParameters(url), callback_name="on_open_callback")
    yield await call(connection.channel, callback_name="on_open_callback")
    closed = asyncio.Event()
    connection.add_on_close_callback(lambda *_: closed.set())
    connection.close()
    await closed.wait()


async def publish(channel, size, seconds):
    """Publishes for some time, and waits for all confirms. Returns the number of messages."""
    confirms = asyncio.Queue()
    await call(channel.confirm_delivery, lambda frame: confirms.put_nowait(frame.method))
    properties = pika.BasicProperties(delivery_mode=2)
    padding = os.urandom(size - PREFIX.size)
    deadline = time.monotonic() + seconds
    unconfirmed, published, is_last = set(), 0, False
    while not is_last or unconfirmed:
        while not is_last and len(unconfirmed) < IN_FLIGHT:
            published += 1
            is_last = time.monotonic() >= deadline
            channel.basic_publish("", QUEUE, PREFIX.pack(published, is_last) + padding, properties)
            unconfirmed.add(published)
        confirm = await confirms.get()
        assert isinstance(confirm, pika.spec.Basic.Ack), confirm
        if confirm.multiple:
            unconfirmed = {tag for tag in unconfirmed if tag > confirm.delivery_tag}
        else:
            unconfirmed.remove(confirm.delivery_tag)
    return published


async def consume(channel, size):
    """Checks and acks each message up to the last one. Returns their number."""
    deliveries = asyncio.Queue()
    await call(channel.basic_qos, prefetch_count=IN_FLIGHT)
    channel.basic_consume(QUEUE, lambda _, method, __, body: deliveries.put_nowait((method.delivery_tag, body)))
    for received in itertools.count(1):
        tag, body = await deliveries.get()
        number, is_last = PREFIX.unpack_from(body)
        assert (number, len(body)) == (received, size), "a message is missing, duplicated or out of order"
        channel.basic_ack(tag)
        if is_last:
            return received


async def measure(url, queue_type, size, seconds):
    """Passes messages through a new queue. Returns their rate, and the share of a core that the client used."""
    async with open_channel(url) as publisher:
        await call(publisher.queue_declare, QUEUE, durable=True, arguments={"x-queue-type": queue_type})
        async with open_channel(url) as consumer:
            started, cpu_before = time.monotonic(), time.process_time()
            confirmed, acknowledged = await asyncio.gather(publish(publisher, size, seconds), consume(consumer, size))
            elapsed, cpu = time.monotonic() - started, time.process_time() - cpu_before
        await call(publisher.queue_delete, QUEUE)
    assert confirmed == acknowledged
    return acknowledged / elapsed, cpu / elapsed


def compare(urls, queue_type, size):
    def each(seconds):
        return [asyncio.run(asyncio.wait_for(measure(url, queue_type, size, seconds), DEADLINE_SECONDS)) for url in urls]

    each(WARM_UP_SECONDS)
    rounds = [each(SECONDS) for _ in range(RUNS)]
    rates = " | ".join(f"{statistics.median(rate for rate, _ in broker):.0f}/s" for broker in zip(*rounds))
    ratios = [ours / theirs for (ours, _), (theirs, _) in rounds]
    ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    load = max(load for pair in rounds for _, load in pair)
    print(f"| {queue_type} | {size} B | {rates} | {ratio} | {load * 100:.0f} % |", flush=True)


def main(binary, rabbitmq="amqp://guest:guest@127.0.0.1:5672"):
    with logmill(binary) as url:
        print("| queue | size | Logmill | RabbitMQ | ratio | client CPU |\n|---|---:|---:|---:|---:|---:|")
        for queue_type, size in itertools.product(("classic", "quorum"), (100, 1024)):
            compare((url, rabbitmq), queue_type, size)


if __name__ == "__main__":
    main(*sys.argv[1:])
