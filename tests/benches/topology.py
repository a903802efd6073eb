"""Compares the broker CPU time of AMQP operations with few queues and with many. Needs pika and Linux.

    python3 tests/benches/topology.py target/release/logmill [QUEUES]

Each queue has one binding to a topic exchange: a wildcard or, for every other queue, a literal key. Three brokers have
10, 100 and QUEUES (5,000) of them, and are measured in turn. The times include their background work.
LOGMILL_BENCH_RUNS (5) sets the rounds for each row.
"""

import contextlib
import ctypes
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time

import pika

RUNS = int(os.environ.get("LOGMILL_BENCH_RUNS", "5"))
EXCHANGE = "events"
# A round adds and deletes this many queues, CYCLES times.
ADDED = 20
CYCLES = 5
MESSAGES = 10_000


class Broker:
    def __init__(self, pid, connection, queues):
        self.clock = ctypes.c_int()
        assert ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(self.clock)) == 0
        self.channel = connection.channel()
        self.unconfirmed = connection.channel()
        self.queues = queues
        self.channel.confirm_delivery()
        self.channel.exchange_declare(EXCHANGE, "topic", durable=True)
        for number in range(queues):
            self.declare(number)

    def declare(self, number):
        self.channel.queue_declare(f"q{number}", durable=True)
        self.channel.queue_bind(f"q{number}", EXCHANGE, f"order.{number}.created" if number % 2 else f"*.{number}.#")

    def delete(self, number):
        self.channel.queue_delete(f"q{number}")

    def publish(self, number):
        """Waits for the confirm, and fails unless a queue gets the message."""
        self.channel.basic_publish(EXCHANGE, f"order.{number}.created", bytes(100), mandatory=True)

    def publish_many(self, number):
        """Messages share commits, whose cost would otherwise hide that of routing."""
        for _ in range(MESSAGES):
            self.unconfirmed.basic_publish(EXCHANGE, f"order.{number}.created", bytes(100))
        assert self.unconfirmed.queue_purge(f"q{number}").method.message_count == MESSAGES

    def measure(self, arguments, *operations):
        """Returns the CPU seconds for each argument."""
        before = time.clock_gettime(self.clock.value)
        for argument in arguments:
            for operation in operations:
                operation(argument)
        return (time.clock_gettime(self.clock.value) - before) / len(arguments)

    def change_costs(self):
        added = range(self.queues, self.queues + ADDED)
        cycles = [
            {
                "declare and bind": self.measure(added, self.declare),
                "delete": self.measure(added, self.delete),
                "declare, bind and publish": self.measure(added, self.declare, self.publish),
                "publish and delete": self.measure(added, self.publish, self.delete),
            }
            for _ in range(CYCLES)
        ]
        return {row: statistics.mean(cycle[row] for cycle in cycles) for row in cycles[0]}

    def publish_costs(self):
        return {
            "publish to a wildcard": self.measure([4], self.publish_many) / MESSAGES,
            "publish to a literal key": self.measure([5], self.publish_many) / MESSAGES,
        }

    def idle_costs(self):
        return {"idle for a second": self.measure([1], time.sleep)}


@contextlib.contextmanager
def start(binary, queues):
    with tempfile.TemporaryDirectory() as place:
        command = [os.path.abspath(binary), "dev", "--data", f"{place}/data", "--free-ports", "--amqp", "127.0.0.1:0"]
        with subprocess.Popen(command, cwd=place, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            try:
                address = next(found[1] for line in process.stdout if (found := re.search(r"amqp=(\S+)", line)))
                with pika.BlockingConnection(pika.URLParameters(f"amqp://{address}?heartbeat=0")) as connection:
                    yield Broker(process.pid, connection, queues)
            finally:
                process.kill()


def compare(costs, small, large):
    rounds = [(costs(small), costs(large)) for _ in range(RUNS)]
    for row in rounds[0][0]:
        few, many = (statistics.median(result[row] for result in broker) * 1e6 for broker in zip(*rounds))
        ratios = [second[row] / first[row] for first, second in rounds]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {row} | {small.queues} | {few:,.1f} µs | {many:,.1f} µs | {ratio} |", flush=True)


def main(binary, queues="5000"):
    with start(binary, 10) as few, start(binary, 100) as hundred, start(binary, int(queues)) as many:
        print(f"| operation | queues | CPU time | with {many.queues:,} queues | ratio |\n|---|---:|---:|---:|---:|")
        compare(Broker.change_costs, hundred, many)
        compare(Broker.publish_costs, few, many)
        compare(Broker.idle_costs, hundred, many)


if __name__ == "__main__":
    main(*sys.argv[1:])
