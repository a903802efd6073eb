"""Durable records of 100 B over one connection, on Logmill and on Redis."""

import brokers
from harness import verify
from workloads.modules import VALUES, in_batches

SIZE = 100


def batched(setup):
    """The records that the modules read, in the batches of `logmill produce`."""
    count = setup.scaled(1_000_000)
    while True:
        with setup.serve() as broker:
            broker.run("topic", "create", "in", "--partitions", 1)
            with setup.measure(count, broker.process) as sample:
                in_batches(broker, VALUES, count // len(VALUES))
            verify("number of records", broker.end("in"), count)
            verify("records", [each["value"] for each in broker.read(count - len(VALUES), len(VALUES), "in")], VALUES)
        yield sample


def unbatched(setup, count, in_flight):
    count = setup.scaled(count)
    flags = ("--size", SIZE, "--records", count, "--batch", 1, "--in-flight", in_flight)
    while True:
        with setup.serve() as broker, setup.measure(count, broker.process) as sample:
            # This fails unless each record is acknowledged.
            [report] = broker.run("bench", "produce", *flags)
        sample.rate = report["records_per_s"]
        yield sample


def redis(setup, count, in_flight):
    count, peer = setup.scaled(count), brokers.Redis()
    while True:
        with brokers.serve(peer, is_durable=True) as (server, port), server.connect(port) as connection:
            with setup.measure(count, server) as sample:
                sample.rate = brokers.load(connection, peer.request(SIZE), peer.acks(), in_flight, count)
            connection.sendall(b"XLEN bench\r\n")
            verify("length of the stream", connection.recv(64), b":%d\r\n" % count)
        yield sample
