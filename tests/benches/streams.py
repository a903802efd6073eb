#!/usr/bin/env python3
"""Measures large module state, restarts, timers, a rebuild, and a pass-through module next to the native handler.

    python3 tests/benches/streams.py target/release/logmill [state|history|timers|rebuild|pass-through]...

Needs Linux and a Rust toolchain. Runs the guest `tests/guests/stream` in one lane, and prints a table.

LOGMILL_BENCH_KEYS sets the keys (10,000,000) and LOGMILL_BENCH_UPDATES the random updates (2,000,000).
LOGMILL_BENCH_TIMERS sets the timers that stay pending (1,000,000), while LOGMILL_BENCH_RATE more (10,000) are due in
each of LOGMILL_BENCH_SECONDS (20); LOGMILL_BENCH_LEAD is the seconds allowed for setting them (1 for each 40,000, and 5).
LOGMILL_BENCH_DIFFERING sets the keys that a rebuild changes (1,000,000).
LOGMILL_BENCH_RECORDS sets the records that pass through (1,000,000), and LOGMILL_BENCH_DIR the place for data (5 GB).
"""

import contextlib
import json
import os
import pathlib
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time


def setting(name, default):
    return int(os.environ.get(f"LOGMILL_BENCH_{name}", default))


GUEST = pathlib.Path(__file__).resolve().parents[1] / "guests" / "stream"
KEYS = setting("KEYS", 10_000_000)
UPDATES = setting("UPDATES", 2_000_000)
TIMERS = setting("TIMERS", 1_000_000)
RATE = setting("RATE", 10_000)
SECONDS = setting("SECONDS", 20)
LEAD_S = setting("LEAD", (TIMERS + RATE * SECONDS) // 40_000 + 5)
DIFFERING = setting("DIFFERING", 1_000_000)
RECORDS = setting("RECORDS", 1_000_000)
DEADLINE_S = 600
TRICKLE_S = 0.01
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("LOGMILL_")}


def key(index):
    """24 bytes, distinct for each index, and in no order."""
    return f"{index * 0x9E3779B97F4A7C15F39CC061 % 2**96:024x}"


def now_ms():
    return time.time_ns() // 1_000_000


def report(name, value):
    print(f"| {name} | {value} |", flush=True)


def run(program, *arguments, environment=ENVIRONMENT):
    """Returns the lines of JSON that a command prints."""
    done = subprocess.run([program, *arguments, "-o", "json"], env=environment, stdout=subprocess.PIPE, check=True)
    return [json.loads(line) for line in done.stdout.splitlines()]


class Broker:
    """A broker with the guest as `s`, from the topic `in` to `out`."""

    def __init__(self, program, data, component):
        self.program, self.data, self.component = program, data, component
        self.environment = {**ENVIRONMENT, "LOGMILL_FREE_PORTS": "true", "LOGMILL_CONNECT": data / "connection.json"}
        self.process = None
        self.produced = 0

    def spawn(self, *arguments, **pipes):
        return subprocess.Popen([self.program, *arguments], env=self.environment, text=True, **pipes)

    def run(self, *arguments):
        return run(self.program, *arguments, environment=self.environment)

    def start(self):
        self.process = self.spawn("serve", "--data", self.data, stdout=subprocess.PIPE)
        if not any(line.startswith("ready") for line in self.process.stdout):
            sys.exit("the broker did not start")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def memory(self, field):
        """Returns a field of the process's status, such as `VmRSS`, in bytes."""
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition(f"{field}:")[2].split()[0]) * 1024

    def peak_memory(self):
        return f"{self.memory('VmHWM') / 1e6:,.0f} MB"

    def produce(self, scripts, create_ts=None, is_live=False):
        """Produces a record for each index of a key and its script. If `is_live`, each is passed on at once."""
        time_field = f',"create_ts":{create_ts}' if create_ts else ""
        arguments = ("produce", "in", "--format", "record", "--file", "-", "-o", "json")
        with self.spawn(*arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as producer:
            if is_live:
                producer.stdin.reconfigure(line_buffering=True)
            lines = (f'{{"key":"{key(index)}","value":"{script}"{time_field}}}\n' for index, script in scripts)
            producer.stdin.writelines(lines)
            summary, _ = producer.communicate()
        if producer.returncode:
            sys.exit("producing failed")
        self.produced += json.loads(summary)["records"]

    def finish(self, poll_s=0.1):
        """Waits until every record is done."""
        end = time.monotonic() + DEADLINE_S
        while time.monotonic() < end:
            [found] = self.run("module", "describe", "s")
            if found["state"] == "failed" or found["counts"]["dead_lettered"]:
                break
            if found["counts"]["done"] >= self.produced:
                return
            time.sleep(poll_s)
        sys.exit(f"the module did not finish: {found}")

    def resume(self, has_cache):
        """Kills the broker. Returns the time from its next start until a new record has read the state."""
        self.kill()
        cache = self.data / "cache" / "state"
        if not has_cache and cache.exists():
            shutil.rmtree(cache)
        started = time.monotonic()
        self.start()
        self.produce([(0, "get n")])
        self.finish(poll_s=0.02)
        seconds = time.monotonic() - started
        [partition] = self.run("topic", "describe", "out")[0]["partitions"]
        [last] = self.run("consume", "out", "--partition", "0", "--from", str(partition["end"] - 1))
        if last["key"] != key(0) or last["value"].endswith("=-"):
            sys.exit(f"the state was lost: {last}")
        return f"{seconds:.1f} s"


@contextlib.contextmanager
def serve(program):
    component = run(program, "module", "build", GUEST)[0]["path"]
    with tempfile.TemporaryDirectory(dir=os.environ.get("LOGMILL_BENCH_DIR")) as directory:
        broker = Broker(program, pathlib.Path(directory).resolve(), component)
        try:
            broker.start()
            broker.run("topic", "create", "in", "--partitions", "1")
            broker.run("module", "deploy", "s", component, "--on", "in", "--out", "out")
            yield broker
        finally:
            broker.kill()


def load(broker, keys):
    broker.produce((index, "set n 0") for index in range(keys))
    broker.finish()


def update(broker, keys, count):
    """Returns the updates per second. Each reads an entry, writes it, and has an output."""
    broker.run("module", "pause", "s")
    indexes = random.Random(broker.produced)
    broker.produce((indexes.randrange(keys), "count n") for _ in range(count))
    started = time.monotonic()
    broker.run("module", "resume", "s")
    broker.finish()
    return count / (time.monotonic() - started)


def state(program):
    with serve(program) as broker:
        load(broker, KEYS)
        report(f"{KEYS:,} keys: random updates", f"{update(broker, KEYS, UPDATES):,.0f}/s")
        report(f"{KEYS:,} keys: peak memory", broker.peak_memory())
        report(f"{KEYS:,} keys: resume with the cache", broker.resume(has_cache=True))
        report(f"{KEYS:,} keys: resume without the cache", broker.resume(has_cache=False))


def history(program):
    keys = max(KEYS // 100, 1)
    with serve(program) as broker:
        load(broker, keys)
        for count, total in ((UPDATES, UPDATES), (3 * UPDATES, 4 * UPDATES)):
            update(broker, keys, count)
            report(f"{keys:,} keys, {total:,} updates: resume without the cache", broker.resume(has_cache=False))


def timers(program):
    count = RATE * SECONDS
    with serve(program) as broker:
        first_ms = now_ms() + LEAD_S * 1000
        dues = enumerate(first_ms + index * 1000 // RATE for index in range(count + TIMERS))
        broker.produce((index, f"timer t processing {due} say {due}") for index, due in dues)
        broker.finish()
        if now_ms() > first_ms - 1000:
            sys.exit("setting the timers took too long; raise LOGMILL_BENCH_LEAD")
        keys, appended, received = set(), [], []
        with broker.spawn("consume", "out", "-f", "--max", str(count), "-o", "json", stdout=subprocess.PIPE) as consumer:
            deadline = threading.Timer(LEAD_S + DEADLINE_S, consumer.kill)
            deadline.daemon = True
            deadline.start()
            for output in map(json.loads, consumer.stdout):
                due = int(output["value"].split()[1])
                keys.add(output["key"])
                appended.append(output["append_ts"] - due)
                received.append(now_ms() - due)
            deadline.cancel()
        if len(keys) != count:
            sys.exit(f"{len(keys)} of {count} timers fired")
        name = f"{TIMERS:,} timers, {RATE:,} due a second"
        report(f"{name}: earliest output", f"{min(appended):+,} ms")
        report(f"{name}: latest output", f"{max(appended):+,} ms")
        report(f"{name}: latest at a consumer", f"{max(received):+,} ms")


def rebuild(program):
    with serve(program) as broker:
        # The due time of each entry follows the event time, which the second version takes from the create time.
        broker.produce(((index, "set n 0 event +86400000") for index in range(DIFFERING)), create_ts=now_ms() - 60_000)
        broker.finish()
        broker.run("module", "deploy", "s", broker.component, "--event-time", "create-time", "--yes")
        broker.produce([(0, "say before")])
        broker.finish()
        with broker.spawn("module", "rebuild", "s", "--yes", "-o", "json", stdout=subprocess.PIPE) as command:
            deadline = threading.Timer(DEADLINE_S, command.kill)
            deadline.daemon = True
            deadline.start()

            def trickle():
                while command.poll() is None:
                    yield 0, "say during"
                    time.sleep(TRICKLE_S)
                yield 0, "say after"

            broker.produce(trickle(), is_live=True)
            deadline.cancel()
            lines = command.stdout.readlines()
        if command.returncode or json.loads(lines[-1])["counts"]["changed"] != DIFFERING:
            sys.exit(f"the rebuild did not change {DIFFERING} keys: {lines[-1:]}")
        broker.finish()
        times = [output["append_ts"] for output in broker.run("consume", "out", "--from", "earliest")]
        gap_ms = max(later - earlier for earlier, later in zip(times, times[1:]))
        report(f"rebuild, {DIFFERING:,} keys differ: longest gap in processing", f"{gap_ms:,} ms")


def pass_through(program):
    with tempfile.TemporaryDirectory(dir=os.environ.get("LOGMILL_BENCH_DIR")) as data:
        lines = run(program, "bench", "module", "--size", "100", "--records", str(RECORDS), "--data", data)
    rates = {line["handler"]: line["records_per_s"] for line in lines if line["task"] == "copy"}
    wasm, native = rates["wasm"], rates["native"]
    report("pass-through, 100 B: module / native", f"{wasm:,.0f}/s / {native:,.0f}/s = {wasm / native * 100:.0f} %")


def main():
    benches = {"state": state, "history": history, "timers": timers, "rebuild": rebuild, "pass-through": pass_through}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(benches):
        sys.exit(__doc__)
    print("| | measured |\n|---|---:|")
    for name in sys.argv[2:] or benches:
        benches[name](pathlib.Path(sys.argv[1]).resolve())


if __name__ == "__main__":
    main()
