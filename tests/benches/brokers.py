"""Redis and RabbitMQ, each set to sync before it acknowledges, and a client for each protocol that also works with Logmill."""

import collections
import contextlib
import csv
import dataclasses
import os
import signal
import socket
import struct
import subprocess
import time

from harness import Process, free_port, require, scratch, verify


@dataclasses.dataclass(frozen=True)
class Load:
    """Records of `size` bytes from several connections. Each connection keeps `in_flight` records unacknowledged."""

    size: int
    connections: int
    in_flight: int

    def __str__(self):
        clients = "1 client" if self.connections == 1 else f"{self.connections} clients"
        return f"{self.size:,} B, {clients} × {self.in_flight} in flight"


def send_in_rotation(clients, in_flight, count):
    """Serves the clients in rotation, and returns the requests per second.

    A client is a connection, its request, and a function that counts the acknowledgements in what was received.
    """
    turns = collections.deque((*client, 0) for client in clients)
    unsent = count
    started = time.monotonic()
    while turns:
        connection, request, acks, pending = turns.popleft()
        if pending:
            if not (received := connection.recv(1 << 16)):
                raise ConnectionError("the server closed the connection")
            pending -= acks(received)
        more = min(in_flight - pending, unsent)
        connection.sendall(request * more)
        unsent -= more
        if pending + more:
            turns.append((connection, request, acks, pending + more))
    return count / (time.monotonic() - started)


class Redis:
    """Redis Streams, with Redis's own benchmark program as the client. Needs Redis 7.2 or later."""

    program = "redis-server"

    def command(self, directory, port):
        durable = ["--appendonly", "yes", "--appendfsync", "always"]
        # Snapshots and rewrites would only slow down a stream that is never trimmed.
        no_rewrites = ["--save", "", "--auto-aof-rewrite-percentage", "0"]
        return [self.program, "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, *durable, *no_rewrites]

    def send(self, server, port, load, count):
        """Appends `count` entries, verifies that they are stored, and returns the entries per second."""

        def run(program, *arguments):
            command = [require(program), "-p", *map(str, (port, *arguments))]
            return subprocess.run(command, capture_output=True, text=True, check=True).stdout

        length_before = int(run("redis-cli", "XLEN", "mystream"))
        flags = ("-d", load.size, "-c", load.connections, "-P", load.in_flight, "-n", count)
        [result] = csv.DictReader(run("redis-benchmark", "-t", "xadd", "--csv", *flags).splitlines())
        added = int(run("redis-cli", "XLEN", "mystream")) - length_before
        # The program fills its last pipelines, so it may send a few more.
        if not count <= added <= count + load.connections * load.in_flight:
            raise RuntimeError(f"{count} entries were sent, but the stream grew by {added}")
        return float(result["rps"])


class RabbitMq:
    """A quorum queue, since a classic one does not sync before each confirm."""

    program = "rabbitmq-server"

    def command(self, directory, port):
        os.environ.update(
            RABBITMQ_NODE_PORT=str(port), RABBITMQ_NODENAME=f"bench{port}@localhost", RABBITMQ_DIST_PORT=str(free_port()),
            RABBITMQ_MNESIA_BASE=str(directory), RABBITMQ_LOG_BASE=str(directory),
            RABBITMQ_ENABLED_PLUGINS_FILE=f"{directory}/none",
            RABBITMQ_PID_FILE=f"{directory}/pid",
            # With this, the start script becomes the server, so that its CPU time is measured.
            RUNNING_UNDER_SYSTEMD="true",
        )
        return [self.program]

    def send(self, server, port, load, count):
        """Publishes `count` persistent messages over plain sockets, and returns the confirms per second."""
        with contextlib.ExitStack() as stack:
            clients = []
            for _ in range(load.connections):
                connection = stack.enter_context(server.connect(port))
                # A timeout would add a system call to each operation.
                connection.settimeout(None)
                clients.append((connection, self.open(connection, load.size), self.acks()))
            return send_in_rotation(clients, load.in_flight, count)

    def open(self, connection, size):
        """Opens a channel in confirm mode, declares the queue, and returns the frames of a message of `size` bytes."""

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
        arguments = b"\x0cx-queue-typeS" + struct.pack(">I", 6) + b"quorum"
        method(1, (50, 10), b"\0\0\x05bench\x02" + struct.pack(">I", len(arguments)) + arguments)
        answer()
        method(1, (85, 10), b"\0")
        answer()

        publish = struct.pack(">HH", 60, 40) + b"\0\0\0\x05bench\0"
        persistent = 2
        header = struct.pack(">HHQHB", 60, 0, size, 1 << 12, persistent)
        frames = ((1, publish), (2, header), (3, b"x" * size))
        return b"".join(struct.pack(">BHI", kind, 1, len(body)) + body + b"\xce" for kind, body in frames)

    def acks(self):
        state = {"rest": b"", "last": 0}

        def count(data):
            """Each ack names the last record, and whether it is for all up to it."""
            data = state["rest"] + data
            acked = 0
            while len(data) >= 21:
                verify("method of a confirm", data[7:11], b"\0\x3c\0\x50")
                number, is_multiple = struct.unpack(">QB", data[11:20])
                acked += number - state["last"] if is_multiple else 1
                state["last"] = max(state["last"], number) if is_multiple else state["last"] + 1
                data = data[21:]
            state["rest"] = data
            return acked

        return count


@contextlib.contextmanager
def serve(peer):
    """Yields the process and its port."""
    require(peer.program)
    with scratch() as directory:
        # Debian's RabbitMQ runs as a user of its own.
        directory.chmod(0o777)
        port = free_port()
        command = peer.command(directory, port)
        with Process(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                yield server, port
            finally:
                # RabbitMQ outlives the script that starts it.
                if (directory / "pid").exists():
                    os.kill(int((directory / "pid").read_text()), signal.SIGKILL)
