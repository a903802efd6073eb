"""Measures a dedupe window with 100 million keys: memory, produce rate, and recovery after `kill -9`. Needs Linux.

    python3 tests/benches/keys.py target/release/logmill

LOGMILL_BENCH_KEYS sets the number of keys, which need 3 GB of memory and 12 GB of disk. Two brokers then take turns for
LOGMILL_BENCH_RUNS (5) rounds: one has those keys, and the other gets a new topic for each round.
"""

import pathlib
import statistics
import sys
import time

from harness import Setup, note, row, scratch, setting, verify

KEYS = setting("KEYS", 100_000_000)
RUNS = setting("RUNS", 5)
ROUND = min(2_000_000, KEYS // 10)
FLAGS = ("--key-memory", "8GiB")


def produce(broker, topic, first, count):
    """Sends the keys with these numbers. Returns the wall time, the broker's CPU time, and the duplicates."""
    with scratch() as directory:
        file = directory / "records"
        with file.open("w") as lines:
            lines.writelines(f'{{"id":"order-{number:016x}"}}\n' for number in range(first, first + count))
        broker.process.settle()
        started, cpu_s = time.monotonic(), broker.process.cpu_s()
        [summary] = broker.run("produce", topic, "--file", file, "--format", "ndjson", "--idempotency-key-from", "/id")
        wall_s = time.monotonic() - started
    broker.process.settle()
    return wall_s, broker.process.cpu_s() - cpu_s, summary.get("duplicates", 0)


def resident_bytes(broker):
    broker.process.settle()
    return int(pathlib.Path(f"/proc/{broker.process.pid}/status").read_text().partition("VmRSS:")[2].split()[0]) * 1024


def spread(values):
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main(program):
    setup = Setup(pathlib.Path(program).resolve())
    with setup.serve(*FLAGS) as full, setup.serve(*FLAGS) as empty:
        # Records without a window fill the caches, so that all further memory is that of the keys.
        full.run("topic", "create", "plain", "--partitions", 1)
        produce(full, "plain", 0, 2 * ROUND)
        before = resident_bytes(full)
        full.run("topic", "create", "in", "--partitions", 1, "--dedupe-window", "1d")
        stored = 0
        while stored < KEYS:
            verify("duplicates", produce(full, "in", stored, ROUND)[2], 0)
            stored += ROUND
            note(f"{stored:,} keys")
        row("memory per key", "≤ 30 B", f"{(resident_bytes(full) - before) / stored:.1f} B")

        rates, cpu_rates = [], []
        for number in range(RUNS):
            empty.run("topic", "create", f"in{number}", "--partitions", 1, "--dedupe-window", "1d")
            without, within = produce(empty, f"in{number}", 0, ROUND), produce(full, "in", stored, ROUND)
            stored += ROUND
            rates.append(without[0] / within[0])
            cpu_rates.append(without[1] / within[1])
        row("produce rate ÷ that with an empty window", "≥ 0.7", spread(rates))
        row("the same, per CPU second of the broker", "", spread(cpu_rates))

        started = time.monotonic()
        full.kill()
        full.start()
        full.run("produce", "in", "first", "--idempotency-key", "first")
        row("`kill -9` to the first ack", "≤ 30 s", f"{time.monotonic() - started:.1f} s")
        row("memory per key after that", "", f"{(resident_bytes(full) - before) / stored:.1f} B")
        for first in (0, stored // 2, stored - 1000):
            verify("duplicates", produce(full, "in", first, 1000)[2], 1000)


if __name__ == "__main__":
    main(sys.argv[1])
