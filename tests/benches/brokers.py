"""Redis, NATS and RabbitMQ, each set to sync before it acknowledges, and one client for them and for Logmill.

The client sends a prepared request over plain sockets, with a fixed number in flight on each. A protocol's `open` prepares
a connection, and returns the request for a record of `size` bytes.
"""

import collections
import contextlib
import json
import os
import signal
import socket
import struct
import subprocess
import time

from harness import Process, free_port, require, scratch, verify


def load(clients, in_flight, count):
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
    program = "redis-server"

    def command(self, directory, port):
        durable = ["--appendonly", "yes", "--appendfsync", "always"]
        return [self.program, "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, *durable]

    def open(self, connection, size):
        parts = (b"XADD", b"bench", b"*", b"v", b"x" * size)
        return b"*5\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)

    def acks(self):
        return lambda data: data.count(b"$")


class Nats:
    """JetStream, in version 2.10 or later."""

    program = "nats-server"

    def command(self, directory, port):
        config = directory / "nats.conf"
        config.write_text(f'jetstream {{ store_dir: "{directory}", sync_interval: always }}')
        return [self.program, "-a", "127.0.0.1", "-p", str(port), "-c", config]

    def open(self, connection, size):
        inbox = b"acks.%d" % connection.getsockname()[1]

        def publish(subject, payload):
            return b"PUB %s %s %d\r\n%s\r\n" % (subject, inbox, len(payload), payload)

        connection.recv(1 << 16)
        connection.sendall(b'CONNECT {"verbose":false}\r\nSUB %s 1\r\n' % inbox)
        stream = json.dumps({"name": "bench", "subjects": ["bench"], "storage": "file", "retention": "limits"})
        connection.sendall(publish(b"$JS.API.STREAM.CREATE.bench", stream.encode()))
        while b"}\r\n" not in connection.recv(1 << 16):
            pass
        return publish(b"bench", b"x" * size)

    def acks(self):
        def count(data):
            verify("number of errors", data.count(b'"error"'), 0)
            return data.count(b"{")

        return count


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

    def open(self, connection, size):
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
