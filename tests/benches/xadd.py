#!/usr/bin/env python3
"""Measures `XADD` with `redis-benchmark -t xadd`, on Logmill and on Redis with `appendfsync always`.

    python3 tests/benches/xadd.py target/release/logmill

Needs redis-server and redis-benchmark 7.2 or later. The two servers take turns, each with an empty stream, and each round gives
one ratio. A round fails unless the stream has every entry. Prints a table.
"""

import csv
import pathlib
import statistics
import subprocess
import sys

import brokers
from harness import Setup, require, row, setting, verify
from workloads.produce import serve_logmill

ROUNDS = setting("RUNS", 5)
# The size of a value, the connections, the commands of a pipeline, and the entries of a round.
CASES = [
    (1024, 1, 200, 150_000),
    (1024, 50, 16, 160_000),
    (100, 1, 200, 400_000),
    (100, 50, 16, 400_000),
    (100, 50, 1, 60_000),
]


def measure(process, port, size, connections, depth, count):
    """Returns the entries per second, and the server's CPU time for each in µs."""
    process.connect(port).close()
    process.settle()
    target = ["-p", str(port)]
    flags = ["-t", "xadd", "-d", size, "-c", connections, "-P", depth, "-n", count, "--csv"]
    before = process.cpu_s()
    output = subprocess.run([require("redis-benchmark"), *target, *map(str, flags)], capture_output=True, text=True, check=True)
    cpu_s = process.cpu_s() - before
    length = subprocess.run([require("redis-cli"), *target, "XLEN", "mystream"], capture_output=True, text=True, check=True)
    verify("length of the stream", min(int(length.stdout), count), count)
    [result] = csv.DictReader(output.stdout.splitlines())
    return float(result["rps"]), cpu_s / count * 1e6


def measure_logmill(program, case):
    with serve_logmill(Setup(program), "redis") as (server, port):
        return measure(server, port, *case)


def measure_redis(case):
    with brokers.serve(brokers.Redis()) as (server, port):
        return measure(server, port, *case)


def main():
    program = pathlib.Path(sys.argv[1])
    row("size", "connections", "pipeline", "Logmill", "CPU", "Redis", "CPU", "ratio")
    print("|---:" * 8 + "|")
    for case in CASES:
        ours, theirs = zip(*((measure_logmill(program, case), measure_redis(case)) for _ in range(ROUNDS)))
        ratios = [own[0] / other[0] for own, other in zip(ours, theirs)]
        cells = []
        for results in (ours, theirs):
            rate, cpu_us = map(statistics.median, zip(*results))
            cells += [f"{rate:,.0f}/s", f"{cpu_us:.1f} µs"]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        row(f"{case[0]} B", str(case[1]), str(case[2]), *cells, ratio)


if __name__ == "__main__":
    main()
