"""A ledger under live traffic: fifty clients send payments at random times, and a subscriber checks each balance.

The clients are the program in `tests/benches/load`. Its CPU time does not count.
"""

import contextlib
import functools
import itertools
import json
import os
import pathlib
import subprocess
import sys
import time

import brokers
from harness import BENCHES, ENVIRONMENT, REPOSITORY, Missing, Process, Sample, key, record, until, verify

LEDGERS = {"python": "python/ledger.py", "rust": "rust/ledger.rs.in"}
ROUND_S, WARM_UP_S = 8, 1
# The live traffic of which the history of a replay consists.
HISTORY_RATE, HISTORY_S = 1000, 20
LOOPING_PARTITIONS = 8


@functools.cache
def load_program():
    """Builds the clients, unless LOGMILL_BENCH_LOAD names their binary."""
    if given := os.environ.get("LOGMILL_BENCH_LOAD"):
        return given
    subprocess.run(["cargo", "build", "--quiet", "--release", "--package", "logmill-load"], cwd=REPOSITORY, check=True)
    return pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")) / "release/logmill-load"


class Ledger:
    """A running ledger on either system. `stored_bytes` is a function that returns the size of its log."""

    def __init__(self, setup, system, environment, processes, stored_bytes):
        self.setup, self.system, self.environment = setup, system, environment
        self.processes, self.stored_bytes = processes, stored_bytes
        self.runs = itertools.count()

    @contextlib.contextmanager
    def connect(self, rate, count):
        """Connects the clients, and yields a function that sends the payments and returns the latencies."""
        command = [load_program(), self.system, *map(str, (next(self.runs), rate, count))]
        with Process(command, env=self.environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as clients:

            def send():
                report, _ = clients.communicate("\n")
                verify("exit status of the clients", clients.returncode, 0)
                return json.loads(report)

            clients.expect("ready")
            yield send

    def send(self, rate, seconds):
        """Sends payments without measuring anything but their latencies."""
        with self.connect(rate, round(rate * seconds)) as send:
            return send()

    def rounds(self, rate):
        self.send(rate, WARM_UP_S)
        count = self.setup.scaled(rate * ROUND_S, 100)
        while True:
            with self.connect(rate, count) as send:
                before = self.stored_bytes()
                with self.setup.measure(count, *self.processes) as sample:
                    sample.latencies_ms = send()
            sample.stored_bytes = self.stored_bytes() - before
            yield sample


def deploy(broker, component, partitions, *flags):
    broker.run("topic", "create", "out", "--partitions", 1)
    broker.deploy(component, "--idempotency", "json:/id", *flags, partitions=partitions)


@contextlib.contextmanager
def serve_logmill(setup, language, partitions):
    component = setup.build(LEDGERS[language])
    with setup.serve() as broker:
        deploy(broker, component, partitions)
        stored_bytes = functools.partial(broker.metric, "logmill_journal_bytes")
        yield broker, Ledger(setup, "logmill", broker.environment, [broker.process], stored_bytes)


def logmill(setup, rate, language="python", partitions=1):
    with serve_logmill(setup, language, partitions) as (_, ledger):
        yield from ledger.rounds(rate)


def rival(setup, rate, mode):
    """Redis and the worker in `redis_ledger.py`. REDIS_PYTHON names an interpreter that has the packages redis and hiredis."""
    python = os.environ.get("REDIS_PYTHON", sys.executable)
    if subprocess.run([python, "-c", "import redis, hiredis"], capture_output=True).returncode:
        raise Missing("needs the Python packages redis and hiredis")

    with brokers.serve(brokers.Redis()) as (server, port):
        server.connect(port).close()

        def stored_bytes():
            info = subprocess.check_output(["redis-cli", "-p", str(port), "INFO", "persistence"], text=True)
            return int(info.partition("aof_current_size:")[2].split()[0])

        command = [python, BENCHES / "workloads/redis_ledger.py", str(port), mode]
        with Process(command, text=True, stdout=subprocess.PIPE) as worker:
            worker.expect("ready")
            yield from Ledger(setup, f"127.0.0.1:{port}", ENVIRONMENT, [server, worker], stored_bytes).rounds(rate)


def neighbor(setup, is_looping):
    """The latencies of the Rust ledger, with or without another deployment that loops in each of its partitions."""
    component, rate = setup.build(LEDGERS["rust"]), 1000
    while True:
        with serve_logmill(setup, "rust", 1) as (broker, ledger):
            broker.run("topic", "create", "loops", "--partitions", LOOPING_PARTITIONS)
            broker.run("module", "deploy", "looping", component, "--on", "loops", "--out", "unused", "--deadline", "10s")
            if is_looping:
                broker.produce((record(key(index), "") for index in range(20 * LOOPING_PARTITIONS)), topic="loops")
            ledger.send(rate, WARM_UP_S)
            before = broker.process.cpu_s()
            latencies = ledger.send(rate, ROUND_S * setup.scale)
            sample = Sample(rate * ROUND_S * setup.scale, broker.process.cpu_s() - before, latencies_ms=latencies)
        yield sample


def batched_payments(count, first=0):
    """Like the payments of the clients, without duplicates."""
    for number in range(first, first + count):
        customer = f"c00-{number % 1000:04}"
        head = f'{{"id":"pay-00-{number:08}","customer":"{customer}","cents":{1 + number % 10_000},"currency":"EUR","reference":"'
        yield record(customer, f'{head:x<138}"}}')


def replay(setup, partitions, is_live):
    """Replays the Rust ledger, whose history has either live traffic or large batches. The broker restarts first, so that it
    reads the history from its files.
    """
    with serve_logmill(setup, "rust", partitions) as (broker, ledger):
        if is_live:
            count = round(HISTORY_RATE * HISTORY_S * setup.scale)
            ledger.send(HISTORY_RATE, count / HISTORY_RATE)
        else:
            count = setup.scaled(300_000)
            broker.produce(batched_payments(count))
            broker.finish()
        broker.kill()
        broker.start()
        until("the module", lambda: broker.describe()["state"] == "running")
        while True:
            with setup.measure(count, broker.process) as sample:
                report = broker.run("replay", "s", "--from", "earliest")[-1]
            verify("replayed records and differences", (report["records"], report["differences"]), (count, 0))
            yield sample


def backlog(setup, partitions):
    """The rate at which the Python ledger catches up."""
    count = setup.scaled(100_000)
    with serve_logmill(setup, "python", partitions) as (broker, _):
        for first in itertools.count(0, count):
            broker.run("module", "pause", "s")
            broker.produce(batched_payments(count, first))
            with setup.measure(count, broker.process) as sample:
                broker.run("module", "resume", "s")
                broker.finish(first + count)
            verify("number of outputs", broker.end(), first + count)
            [oldest], [newest] = broker.read(first, 1), broker.read(first + count - 1, 1)
            sample.rate = count / (newest["append_ts"] - oldest["append_ts"]) * 1000
            yield sample


def edited_ledger(setup, number):
    return setup.build(LEDGERS["python"], appended=f"\n\nVERSION = {number}\n")


def restart(setup, modules):
    """The memory of different Python modules that have each handled a record, and the time from a restart to all their outputs."""
    components = [edited_ledger(setup, number) for number in range(modules)]
    with setup.serve() as broker:
        for number, component in enumerate(components):
            with broker.cached_code(component):
                broker.run("module", "deploy", f"s{number}", component, "--on", "in", "--out", "out")
        for number in itertools.count():
            broker.kill()
            started = time.monotonic()
            broker.start()
            broker.produce(batched_payments(1, number))
            until("an output of each module", lambda: broker.end() == (number + 1) * modules, poll_s=0.02)
            seconds = time.monotonic() - started
            broker.process.settle()
            yield Sample(1, broker.process.cpu_s(), broker.process.resident_bytes(), rate=1 / seconds)


def edit(setup):
    """The time to build and deploy a Python module after an edit."""
    with setup.serve() as broker:
        broker.deploy(setup.build(LEDGERS["python"]))
        while True:
            with setup.project(LEDGERS["python"], appended=f"\n\nVERSION = {time.time_ns()}\n") as project:
                started, before = time.monotonic(), broker.process.cpu_s()
                [built] = broker.run("module", "build", project)
                broker.run("module", "deploy", "s", built["path"], "--on", "in", "--out", "out")
                seconds = time.monotonic() - started
            yield Sample(1, broker.process.cpu_s() - before, rate=1 / seconds)
