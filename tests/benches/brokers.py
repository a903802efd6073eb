#!/usr/bin/env python3
"""Measures Redis, NATS and RabbitMQ next to Logmill: one connection, acknowledged records.

    python3 tests/benches/brokers.py target/release/logmill

Needs redis-server, nats-server and rabbitmq-server (Debian's packages); those that are missing are left out.
The peers get prepared requests through a plain socket, with a fixed number in flight; Logmill is measured by
`logmill bench produce`. Prints a table.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import statistics
import struct
import subprocess
import sys
import time

from harness import Process, free_port, require, run, scratch, setting

SIZES, ROUNDS = (100, 1024), setting("RUNS", 3)
# The records of a run, for each number of them in flight.
IN_FLIGHT = {1: 5000, 200: 150_000}


def load(connection, request, acks, in_flight, count):
    """Returns the requests per second. `acks` counts the acknowledgements in what was received."""
    sent = acked = 0
    # A timeout would add a system call to each operation.
    connection.settimeout(None)
    started = time.monotonic()
    while acked < count:
        more = min(acked + in_flight, count) - sent
        connection.sendall(request * more)
        sent += more
        if not (received := connection.recv(1 << 16)):
            raise ConnectionError("the server closed the connection")
        acked += acks(received)
    return count / (time.monotonic() - started)


class Redis:
    name, program = "Redis (XADD)", "redis-server"
    can_sync = True

    def start(self, directory, port, is_durable):
        options = ["--appendonly", "yes", "--appendfsync", "always"] if is_durable else []
        return [self.program, "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, *options]

    def open(self, connection):
        pass

    def request(self, size):
        parts = (b"XADD", b"bench", b"*", b"v", b"x" * size)
        return b"*5\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)

    def acks(self):
        return lambda data: data.count(b"$")


class Nats:
    name, program = "NATS JetStream", "nats-server"
    # Version 2.9 syncs every two minutes, and has no setting to sync before it acknowledges.
    can_sync = False

    def start(self, directory, port, is_durable):
        return [self.program, "-a", "127.0.0.1", "-p", str(port), "-js", "-sd", directory]

    def open(self, connection):
        connection.recv(1 << 16)
        stream = json.dumps({"name": "bench", "subjects": ["bench"], "storage": "file", "retention": "limits"})
        create = b"$JS.API.STREAM.CREATE.bench"
        connection.sendall(b'CONNECT {"verbose":false}\r\nSUB acks 1\r\nPUB %s acks %d\r\n%s\r\n' % (create, len(stream), stream.encode()))
        while b"}\r\n" not in connection.recv(1 << 16):
            pass

    def request(self, size):
        return b"PUB bench acks %d\r\n%s\r\n" % (size, b"x" * size)

    def acks(self):
        return lambda data: data.count(b"MSG ")


class RabbitMq:
    name, program = "RabbitMQ", "rabbitmq-server"
    can_sync = True

    def start(self, directory, port, is_durable):
        self.is_durable = is_durable
        os.environ.update(
            RABBITMQ_NODE_PORT=str(port), RABBITMQ_NODENAME=f"bench{port}@localhost", RABBITMQ_DIST_PORT=str(free_port()),
            RABBITMQ_MNESIA_BASE=directory, RABBITMQ_LOG_BASE=directory, RABBITMQ_ENABLED_PLUGINS_FILE=f"{directory}/none",
            RABBITMQ_PID_FILE=f"{directory}/pid",
        )
        return [self.program]

    def open(self, connection):
        connection.settimeout(None)

        def method(channel, ids, arguments=b""):
            body = struct.pack(">HH", *ids) + arguments
            connection.sendall(struct.pack(">BHI", 1, channel, len(body)) + body + b"\xce")

        def answer():
            head = connection.recv(7, socket.MSG_WAITALL)
            return connection.recv(struct.unpack(">BHI", head)[2] + 1, socket.MSG_WAITALL)

        connection.sendall(b"AMQP\0\0\x09\x01")
        answer()
        login = b"\0guest\0guest"
        method(0, (10, 11), struct.pack(">I", 0) + b"\x05PLAIN" + struct.pack(">I", len(login)) + login + b"\x05en_US")
        tune = answer()
        method(0, (10, 31), tune[4:12])
        method(0, (10, 40), b"\x01/\0\0")
        answer()
        method(1, (20, 10), b"\0")
        answer()
        flags = 2 if self.is_durable else 0
        method(1, (50, 10), b"\0\0\x05bench" + bytes([flags]) + struct.pack(">I", 0))
        answer()
        method(1, (85, 10), b"\0")
        answer()

    def request(self, size):
        publish = struct.pack(">HH", 60, 40) + b"\0\0\0\x05bench\0"
        delivery_mode = 2 if self.is_durable else 1
        header = struct.pack(">HHQHB", 60, 0, size, 1 << 12, delivery_mode)
        frames = ((1, publish), (2, header), (3, b"x" * size))
        return b"".join(struct.pack(">BHI", kind, 1, len(body)) + body + b"\xce" for kind, body in frames)

    def acks(self):
        state = {"rest": b"", "last": 0}

        def count(data):
            """Each ack names the last record, and whether it is for all up to it."""
            data = state["rest"] + data
            acked = 0
            while len(data) >= 21:
                number, is_multiple = struct.unpack(">QB", data[11:20])
                acked += number - state["last"] if is_multiple else 1
                state["last"] = max(state["last"], number) if is_multiple else state["last"] + 1
                data = data[21:]
            state["rest"] = data
            return acked

        return count


@contextlib.contextmanager
def serve(peer, is_durable):
    """Yields the process and its port."""
    require(peer.program)
    with scratch() as directory:
        # Debian's RabbitMQ runs as a user of its own.
        directory.chmod(0o777)
        port = free_port()
        command = peer.start(str(directory), port, is_durable)
        with Process(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                yield server, port
            finally:
                # RabbitMQ outlives the script that starts it.
                if (directory / "pid").exists():
                    os.kill(int((directory / "pid").read_text()), signal.SIGKILL)


def measure_peer(peer, is_durable):
    if is_durable and not peer.can_sync:
        return None
    rates = {}
    with serve(peer, is_durable) as (server, port):
        for size in SIZES:
            for in_flight, count in IN_FLIGHT.items():
                with server.connect(port) as connection:
                    peer.open(connection)
                    rates[size, in_flight] = load(connection, peer.request(size), peer.acks(), in_flight, count)
    return rates


def measure_logmill(program):
    rates = {}
    for size in SIZES:
        for in_flight, count in IN_FLIGHT.items():
            flags = ("--size", size, "--batch", 1, "--in-flight", in_flight, "--records", count)
            with scratch() as data:
                rates[size, in_flight] = run(program, "bench", "produce", "--data", data, *flags)[0]["records_per_s"]
    return rates


def main():
    program = sys.argv[1]
    works = [("Logmill", "durable", lambda: measure_logmill(program))]
    for peer in (Redis(), Nats(), RabbitMq()):
        if shutil.which(peer.program) is None:
            print(f"{peer.program} is not installed", file=sys.stderr)
            continue
        for mode, is_durable in (("durable", True), ("default", False)):
            works.append((peer.name, mode, lambda peer=peer, is_durable=is_durable: measure_peer(peer, is_durable)))
    rounds = [[work() for _, _, work in works] for _ in range(ROUNDS)]
    columns = [(size, in_flight) for size in SIZES for in_flight in IN_FLIGHT]
    print("| | | " + " | ".join(f"{size} B, {in_flight} in flight" for size, in_flight in columns) + " |")
    print("|---|---|" + "---:|" * len(columns))
    for at, (name, mode, _) in enumerate(works):
        results = [of_round[at] for of_round in rounds]
        if None not in results:
            rates = (statistics.median(rates[column] for rates in results) for column in columns)
            print(f"| {name} | {mode} | " + " | ".join(f"{rate:,.0f}/s" for rate in rates) + " |")


if __name__ == "__main__":
    main()
