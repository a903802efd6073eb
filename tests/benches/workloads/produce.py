"""Durable records on Logmill and on other brokers."""

import contextlib

import brokers
from harness import verify
from workloads.modules import VALUES, in_batches

LOADS = {
    "single": brokers.Load(size=100, connections=1, in_flight=1),
    "many": brokers.Load(size=100, connections=50, in_flight=1),
    "small": brokers.Load(size=100, connections=1, in_flight=200),
    "small-many": brokers.Load(size=100, connections=50, in_flight=16),
    "large": brokers.Load(size=1024, connections=1, in_flight=200),
    "large-many": brokers.Load(size=1024, connections=50, in_flight=16),
}
ROUND_S, WARM_UP_RECORDS = 2, 8000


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


@contextlib.contextmanager
def serve_logmill(setup, listener):
    """Like `brokers.serve`, for clients without credentials."""
    with setup.serve(f"--{listener}", "127.0.0.1:0") as broker:
        broker.run("token", "create", "anonymous", "--allow", "admin", "--topic", "*")
        yield broker.process, int(broker.connection[listener].rpartition(":")[2])


def rounds(setup, server, send):
    """Yields rounds of about `ROUND_S` seconds after a warm-up. `send` takes a number of records, and returns their rate."""
    rate = send(WARM_UP_RECORDS)
    while True:
        count = setup.scaled(rate * ROUND_S)
        with setup.measure(count, server) as sample:
            rate = sample.rate = send(count)
        yield sample


def native(setup, load):
    """Measures Logmill over QUIC, with one request for each record."""
    flags = ("--size", load.size, "--batch", 1, "--connections", load.connections, "--in-flight", load.in_flight)
    with setup.serve() as broker:

        def send(count):
            # This fails unless each record is acknowledged.
            [report] = broker.run("bench", "produce", "--records", count, *flags)
            return report["records_per_s"]

        yield from rounds(setup, broker.process, send)


def acknowledged(setup, peer, load, listener=None):
    """Measures a peer, or with `listener`, Logmill's port for that peer's protocol."""
    with serve_logmill(setup, listener) if listener else brokers.serve(peer) as (server, port):
        # Waits until the server listens.
        server.connect(port).close()
        yield from rounds(setup, server, lambda count: peer.send(server, port, load, count))
