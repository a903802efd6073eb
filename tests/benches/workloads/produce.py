"""Durable records on Logmill and on other brokers."""

import contextlib

import brokers
from harness import verify
from workloads.modules import VALUES, in_batches

SIZE = 100
# The size of a record, the number of connections, and how many records each has in flight.
CASES = {"single": (100, 1, 1), "many": (100, 50, 1), "small": (100, 1, 200), "large": (1024, 1, 200)}
ROUND_S, WARM_UP_RECORDS = 2, 3000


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


@contextlib.contextmanager
def serve_logmill(setup, listener):
    """Like `brokers.serve`, for clients without credentials."""
    with setup.serve(f"--{listener}", "127.0.0.1:0") as broker:
        broker.run("token", "create", "anonymous", "--allow", "admin")
        yield broker.process, int(broker.connection[listener].rpartition(":")[2])


def last_reply(connection):
    """Reads an integer reply of Redis, after the rest of the last ack."""
    with connection.makefile("rb") as lines:
        return next(line for line in lines if line.startswith((b":", b"-ERR"))).rstrip()


def describe(case):
    size, connections, in_flight = CASES[case]
    return f"{size:,} B, {in_flight} in flight" + (f" × {connections} clients" if connections > 1 else "")


def acknowledged(setup, protocol, case, listener=None):
    """Measures a peer, or with `listener`, Logmill's port for its protocol. A round lasts about two seconds."""
    size, connections, in_flight = CASES[case]
    with serve_logmill(setup, listener) if listener else brokers.serve(protocol) as (server, port):
        counts = []

        def load(count):
            counts.append(count)
            with contextlib.ExitStack() as stack:
                clients = []
                for _ in range(connections):
                    connection = stack.enter_context(server.connect(port))
                    # A timeout would add a system call to each operation.
                    connection.settimeout(None)
                    clients.append((connection, protocol.open(connection, size), protocol.acks()))
                with setup.measure(count, server) as sample:
                    sample.rate = brokers.load(clients, in_flight, count)
                if isinstance(protocol, brokers.Redis):
                    connection.sendall(b"XLEN bench\r\n")
                    verify("length of the stream", last_reply(connection), b":%d" % sum(counts))
            return sample

        sample = load(WARM_UP_RECORDS)
        while True:
            sample = load(setup.scaled(sample.rate * ROUND_S))
            yield sample
