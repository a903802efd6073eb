"""Measures Kafka fetches: their size, how evenly a backlog drains, and throughput. Needs confluent-kafka.

    python3 tests/benches/kafka.py size|drain|throughput target/release/logmill [OTHER_BINARY...]

Several binaries are measured in turn. LOGMILL_BENCH_MB sets the size of a backlog.
"""

import contextlib
import json
import os
import random
import re
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

BACKLOG_BYTES = int(os.environ.get("LOGMILL_BENCH_MB", "1200")) * 1_000_000
VALUE_BYTES = 1000
MIB = 1 << 20
ROUNDS = 40


@contextlib.contextmanager
def broker(binary, partitions):
    """Yields the address of a new broker with the topic `t`."""
    with tempfile.TemporaryDirectory(dir=os.environ.get("LOGMILL_BENCH_DIR")) as place:
        command = [os.path.abspath(binary), "dev", "--data", f"{place}/data", "--free-ports"]
        with subprocess.Popen(command, cwd=place, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            try:
                address = next(found[1] for line in process.stdout if (found := re.search(r"kafka=(\S+)", line)))
                admin = AdminClient({"bootstrap.servers": address})
                admin.create_topics([NewTopic("t", partitions)])["t"].result()
                del admin
                yield address
            finally:
                process.kill()


class Connection:
    """Sends raw requests for the topic `t`."""

    def __init__(self, address):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.responses = self.socket.makefile("rb")

    def send(self, key, version, body):
        self.socket.sendall(struct.pack(">ihhih", 10 + len(body), key, version, 0, -1) + body)

    def receive(self):
        return memoryview(self.responses.read(int.from_bytes(self.responses.read(4), "big")))[4:]

    def fetch(self, offsets):
        """Fetches with the limits of Java's client. Yields partitions with their batches and next offset."""
        body = struct.pack(">iiiibiiih1si", -1, 500, 1, 50 * MIB, 0, 0, -1, 1, 1, b"t", len(offsets))
        body += b"".join(struct.pack(">iiqqi", partition, -1, offset, -1, MIB) for partition, offset in offsets)
        self.send(1, 10, body + struct.pack(">i", 0))
        rest = self.receive()[21:]
        while rest:
            partition, error, length = struct.unpack_from(">ih28xi", rest)
            assert error == 0, error
            batches, rest = rest[38 : 38 + length], rest[38 + length :]
            at = 0
            while at < length:
                base, size, last = struct.unpack_from(">qi11xi", batches, at)
                at += 12 + size
            if length:
                yield partition, batches, base + last + 1


def produce(address, values, **settings):
    """Produces to partition 0 with librdkafka. Returns the bytes that it has sent."""
    sent = []
    report = {"statistics.interval.ms": 100, "stats_cb": lambda text: sent.append(json.loads(text)["tx_bytes"])}
    producer = Producer({"bootstrap.servers": address, "linger.ms": 200, **report, **settings})
    producer.list_topics("t")
    for value in values:
        producer.produce("t", value, partition=0)
    assert producer.flush(60) == 0
    reports = len(sent)
    while len(sent) < reports + 2:
        producer.poll(0.1)
    return sent[-1]


def sample_batch(address):
    """Produces a first batch of 16 KB, the size that Java's client sends. Returns it and its record count."""
    produce(address, [os.urandom(VALUE_BYTES) for _ in range(16)])
    return next(Connection(address).fetch([(0, 0)]))[1:]


def fill(address, partitions, sample, total_bytes):
    """Produces copies of a sample batch. Returns the number of records and the MB/s."""
    connection = Connection(address)
    batch, records = sample
    body = struct.pack(">hhiih1si", -1, -1, 30_000, 1, 1, b"t", partitions)
    body += b"".join(struct.pack(">ii", partition, len(batch)) + batch for partition in range(partitions))
    requests, in_flight = total_bytes // len(body), 5
    started = time.monotonic()
    for number in range(requests + in_flight):
        if number >= in_flight:
            assert not any(error for (error,) in struct.iter_unpack(">4xh16x", connection.receive()[11:-4]))
        if number < requests:
            connection.send(0, 3, body)
    return requests * partitions * records, requests * len(body) / 1e6 / (time.monotonic() - started)


def java(address, partitions, rotates=False):
    """Yields record counts, fetching like Java's client: it sends the next fetch while it has records buffered,
    and omits their partitions. Some versions move served partitions to the end; others keep a fixed order."""
    connection = Connection(address)
    offsets = dict.fromkeys(range(partitions), 0)
    buffered = set()
    while True:
        wanted = [entry for entry in offsets.items() if entry[0] not in buffered]
        buffered = set()
        for partition, _, after in connection.fetch(wanted) if wanted else ():
            yield after - (offsets.pop(partition) if rotates else offsets[partition])
            offsets[partition] = after
            buffered.add(partition)


def librdkafka(address, partitions):
    """Yields record counts, with the default settings."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g"})
    consumer.assign([TopicPartition("t", partition, 0) for partition in range(partitions)])
    with contextlib.closing(consumer):
        while True:
            yield len(consumer.consume(1000, 0.01))


def tenths(counts, records):
    """The seconds that each tenth of the records takes."""
    marks, seen = [time.monotonic()], 0
    with contextlib.closing(counts):
        while len(marks) <= 10:
            seen += next(counts)
            while len(marks) <= seen * 10 // records:
                marks.append(time.monotonic())
    return [after - before for before, after in zip(marks, marks[1:])]


def size(binaries):
    rng = random.Random(1)
    orders = [{"id": n, "customer": rng.randrange(10_000), "status": rng.choice(["paid", "open"])} for n in range(50_000)]
    values = [json.dumps({**order, "note": "Leave the parcel at the front desk. " * 4}) for order in orders]
    for codec in ["gzip", "snappy", "lz4", "zstd"]:
        for batch_bytes in [16_384, 1_000_000]:
            for binary in binaries:
                with broker(binary, 1) as address:
                    produced = produce(address, values, **{"compression.type": codec, "batch.size": batch_bytes})
                    connection, offset, fetched = Connection(address), 0, 0
                    while offset < len(values):
                        _, batches, offset = next(connection.fetch([(0, offset)]))
                        fetched += len(batches)
                print(f"{binary}: {codec}, batches of {batch_bytes} B: fetched / produced = {fetched / produced:.2f} (target ≤ 1.2)")


def drain(binaries):
    clients = {"Java, fixed order": java, "Java, rotating": lambda *args: java(*args, True), "librdkafka": librdkafka}
    for partitions in [8, 64]:
        for binary in binaries:
            with broker(binary, partitions) as address:
                records, _ = fill(address, partitions, sample_batch(address), BACKLOG_BYTES)
                for name, client in clients.items():
                    times = tenths(client(address, partitions), records)
                    rate, ratio = records * VALUE_BYTES / 1e6 / sum(times), max(times) / statistics.median(times)
                    print(f"{binary}: {partitions} partitions, {name}: {rate:.0f} MB/s, slowest / median tenth = {ratio:.1f}")


def throughput(binaries):
    """Short rounds alternate between running brokers, so that each ratio compares measurements of the same second."""
    with contextlib.ExitStack() as stack:
        addresses = [stack.enter_context(broker(binary, 1)) for binary in binaries]
        samples = {address: sample_batch(address) for address in addresses}
        records = {address: count for address, (_, count) in samples.items()}

        def produce_round(address):
            count, rate = fill(address, 1, samples[address], BACKLOG_BYTES // ROUNDS)
            records[address] += count
            return rate

        def fetch_round(address):
            return records[address] * VALUE_BYTES / 1e6 / sum(tenths(java(address, 1), records[address]))

        for name, measure in [("produce", produce_round), ("fetch", fetch_round)]:
            orders = (addresses[:: (-1) ** number] for number in range(ROUNDS))
            rounds = [{address: measure(address) for address in order} for order in orders]
            for binary, address in zip(binaries, addresses):
                rate = statistics.median(rates[address] for rates in rounds)
                ratio = statistics.median(rates[address] / rates[addresses[0]] for rates in rounds)
                print(f"{binary}: {name} {rate:.0f} MB/s, {ratio:.2f} of the first binary")


if __name__ == "__main__":
    {"size": size, "drain": drain, "throughput": throughput}[sys.argv[1]](sys.argv[2:])
