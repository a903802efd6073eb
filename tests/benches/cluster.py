#!/usr/bin/env python3
"""Measures the store requests, the throughput and the failover of a pipeline on three brokers with three shards.

    python3 tests/benches/cluster.py target/release/logmill costs|backlog|failover COMPONENT

COMPONENT is a consumer that echoes records: a build of `tests/guests/stateful` or of `tests/guests/python`.

- `costs` passes 10 records per second through two modules, each of whose outputs is forwarded to another shard.
- `backlog` lets the same pipeline catch up with LOGMILL_BENCH_RECORDS (300,000).
- `failover` kills the owner of a module's shard, for each shard in turn, and waits for the next output.

LOGMILL_BENCH_INTERVALS sets the write intervals of the first two (100,250,1000), and LOGMILL_BENCH_SECONDS the duration
of `costs` (120). The store is a directory, unless LOGMILL_BENCH_STORE is a URL such as `s3://bucket`.
"""

import collections
import contextlib
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from harness import ENVIRONMENT, row, run, setting, until

SHARDS = 3
RATE = 10
SECONDS = setting("SECONDS", 120)
RECORDS = setting("RECORDS", 300_000)
INTERVALS_MS = os.environ.get("LOGMILL_BENCH_INTERVALS", "100,250,1000").split(",")
WARM_UP_S = 15
# The prices of S3 in us-east-1, in dollars per request.
PRICES = {"put": 5e-6, "list": 5e-6, "get": 0.4e-6, "head": 0.4e-6}
MONTH_S = 30 * 86400


def line(index):
    return json.dumps({"do": "echo", "key": str(index), "sent": time.monotonic()}) + "\n"


class Cluster:
    """Three brokers. `stack` ends all processes, and removes their data."""

    def __init__(self, stack, program, interval_ms):
        self.stack, self.program = stack, program
        self.directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        store = os.environ.get("LOGMILL_BENCH_STORE", f"file://{self.directory}")
        self.flags = ["--store", f"{store}/{self.directory.name}", "--shards", str(SHARDS)]
        self.flags += ["--store-write-interval-ms", interval_ms, "--free-ports", "-o", "json"]
        self.brokers, self.addresses = {}, {}
        # The broker that commands connect to.
        self.via = 0
        for number in range(SHARDS):
            self.start(number)
        self.owners()

    def spawn(self, *arguments, **pipes):
        command = [self.program, *arguments]
        process = subprocess.Popen(command, env=self.environment(), text=True, stdout=subprocess.PIPE, **pipes)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def environment(self):
        return {**ENVIRONMENT, "LOGMILL_CONNECT": self.directory / str(self.via)}

    def run(self, *arguments):
        return run(self.program, *map(str, arguments), environment=self.environment())

    def start(self, number):
        data = self.directory / str(number)
        with data.with_suffix(".log").open("a") as log:
            self.brokers[number] = self.spawn("serve", "--data", data, *self.flags, stderr=log)
        ready = self.brokers[number].stdout.readline()
        self.addresses[number] = json.loads(ready or sys.exit(data.with_suffix(".log").read_text()))

    def owners(self):
        """Waits until each broker has one shard, and returns the broker of each."""

        def balanced():
            numbers = {addresses["quic"]: number for number, addresses in self.addresses.items()}
            members = [member for member in self.run("cluster", "status") if member.get("address") in numbers]
            owners = {shard: numbers[member["address"]] for member in members for shard in member.get("shards", [])}
            return owners if len(set(owners.values())) == SHARDS else None

        return until("balanced shards", balanced)

    def requests(self):
        """Returns the requests to the store so far, by operation and kind of object."""
        counts = collections.Counter()
        for addresses in self.addresses.values():
            with urllib.request.urlopen(f"http://{addresses['http']}/metrics") as response:
                text = response.read().decode()
            for operation, kind, count in re.findall(r'store_requests_total{op="(\w+)",kind="(\w+)"} (\d+)', text):
                counts[operation, kind] += int(count)
        return counts

    def deploy(self, name, component, source, output):
        self.run("module", "deploy", name, component, "--world", "consumer", "--on", source, "--out", output)

    def deploy_pipeline(self, component):
        for offset, topic in enumerate(["in", "between", "out"]):
            self.run("topic", "create", topic, "--partitions", 2 * SHARDS, "--shard-offset", offset)
        self.deploy("first", component, "in", "between")
        self.deploy("second", component, "between", "out")

    def records(self, topic):
        return sum(partition["end"] for partition in self.run("topic", "describe", topic)[0]["partitions"])

    def producer(self, topic):
        return self.spawn("produce", topic, "--file", "-", "--key-from", "/key", stdin=subprocess.PIPE)

    def trickle(self, source, output):
        """Produces at `RATE`. Returns a growing list of when each output was sent and received, and an event to stop."""
        producer = self.producer(source)
        consumer = self.spawn("consume", output, "--follow", "-o", "json")
        times, stop = [], threading.Event()

        def produce():
            started, index = time.monotonic(), 0
            while not stop.wait(started + index / RATE - time.monotonic()):
                print(line(index), end="", file=producer.stdin, flush=True)
                index += 1

        def consume():
            for record in consumer.stdout:
                times.append((float(re.search(r"sent\D+([\d.]+)", record)[1]), time.monotonic()))

        for target in produce, consume:
            threading.Thread(target=target, daemon=True).start()
        self.stack.callback(stop.set)
        until("the first output", lambda: times)
        return times, stop


def costs(program, component):
    row("interval", "writes per shard and second", "of the log", "lists", "latency p50", "p99", "per month")
    for interval_ms in INTERVALS_MS:
        with contextlib.ExitStack() as stack:
            cluster = Cluster(stack, program, interval_ms)
            cluster.deploy_pipeline(component)
            times, _ = cluster.trickle("in", "out")
            time.sleep(WARM_UP_S)
            before, first = cluster.requests(), len(times)
            time.sleep(SECONDS)
            rates = {key: count / SECONDS for key, count in (cluster.requests() - before).items()}
            latencies = statistics.quantiles((received - sent for sent, received in times[first:]), n=100)
        writes, lists = (sum(rate for key, rate in rates.items() if key[0] == name) for name in ("put", "list"))
        log = sum(rates.get(("put", kind), 0) for kind in ("wal", "table", "manifest"))
        dollars = MONTH_S * sum(rate * PRICES.get(operation, 0) for (operation, _), rate in rates.items())
        per_shard = (f"{rate / SHARDS:.2f}" for rate in (writes, log, lists))
        row(f"{interval_ms} ms", *per_shard, f"{latencies[49]:.2f} s", f"{latencies[98]:.2f} s", f"${dollars:.0f}")


def backlog(program, component):
    row("interval", "records per second", "writes per shard and second")
    for interval_ms in INTERVALS_MS:
        with contextlib.ExitStack() as stack:
            cluster = Cluster(stack, program, interval_ms)
            cluster.deploy_pipeline(component)
            cluster.run("module", "pause", "first")
            cluster.producer("in").communicate("".join(map(line, range(RECORDS))))
            before, started = cluster.requests(), time.monotonic()
            cluster.run("module", "resume", "first")
            until("all outputs", lambda: cluster.records("out") == RECORDS)
            seconds = time.monotonic() - started
            writes = sum(count for key, count in (cluster.requests() - before).items() if key[0] == "put")
        row(f"{interval_ms} ms", f"{RECORDS / seconds:,.0f}", f"{writes / seconds / SHARDS:.1f}")


def failover(program, component):
    row("shard", "deploy", "from SIGKILL to the next output")
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack, program, "100")
        for shard in range(SHARDS):
            owner = cluster.owners()[shard]
            cluster.via = (owner + 1) % SHARDS
            cluster.run("topic", "create", f"in{shard}", "--shard-offset", shard)
            started = time.monotonic()
            cluster.deploy(f"echo{shard}", component, f"in{shard}", f"out{shard}")
            deploy_s = time.monotonic() - started
            times, stop = cluster.trickle(f"in{shard}", f"out{shard}")
            time.sleep(WARM_UP_S)
            cluster.brokers[owner].kill()
            killed = time.monotonic()
            outputs = until("the next output", lambda: [received for sent, received in times if sent > killed])
            row(str(shard), f"{deploy_s:.1f} s", f"{outputs[0] - killed:.1f} s")
            stop.set()
            cluster.start(owner)


if __name__ == "__main__":
    BENCHES = {bench.__name__: bench for bench in (costs, backlog, failover)}
    if len(sys.argv) != 4 or sys.argv[2] not in BENCHES:
        sys.exit(__doc__)
    BENCHES[sys.argv[2]](sys.argv[1], sys.argv[3])
