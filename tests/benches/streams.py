#!/usr/bin/env python3
"""Measures restarts with large module state, timers and repairs.

    python3 tests/benches/streams.py target/release/logmill [state|history|timers|repair|swap|pipeline]...

Needs Linux and a Rust toolchain. Runs the guest `tests/guests/stream` in one lane, and prints a table.

LOGMILL_BENCH_KEYS sets the keys (10,000,000) and LOGMILL_BENCH_UPDATES the random updates (2,000,000).
LOGMILL_BENCH_TIMERS sets the timers that stay pending (1,000,000), while LOGMILL_BENCH_RATE more (10,000) are due in
each of LOGMILL_BENCH_SECONDS (20); LOGMILL_BENCH_LEAD is the seconds allowed for setting them (1 for each 40,000, and 5).
LOGMILL_BENCH_RECORDS sets the records of `repair` (500,000), and LOGMILL_BENCH_DIFFERING the keys that `swap` changes (1,000,000).
LOGMILL_BENCH_PIPELINE_RECORDS sets the records of `pipeline` (10,000,000). LOGMILL_BENCH_DIR sets the place for data (10 GB).
"""

import contextlib
import json
import pathlib
import random
import resource
import shutil
import subprocess
import sys
import threading
import time

from harness import DEADLINE_S, REPOSITORY, Setup, key, record, row, run, setting, until, verify

GUEST = REPOSITORY / "tests/guests/stream"
KEYS = setting("KEYS", 10_000_000)
UPDATES = setting("UPDATES", 2_000_000)
TIMERS = setting("TIMERS", 1_000_000)
RATE = setting("RATE", 10_000)
SECONDS = setting("SECONDS", 20)
LEAD_S = setting("LEAD", (TIMERS + RATE * SECONDS) // 40_000 + 5)
RECORDS = setting("RECORDS", 500_000)
DIFFERING = setting("DIFFERING", 1_000_000)
PIPELINE_RECORDS = setting("PIPELINE_RECORDS", 10_000_000)
TRICKLE_S = 0.01
REPAIR = ("replay", "s", "--from", "earliest", "--apply", "--yes")


def now_ms():
    return time.time_ns() // 1_000_000


def produce(broker, scripts, is_live=False):
    """Produces a record for each index of a key and its script."""
    broker.produce((record(key(index), script) for index, script in scripts), is_live=is_live)


def resume(broker, has_cache):
    """Kills the broker. Returns the time from its next start until a new record has read the state."""
    broker.kill()
    cache = broker.data / "cache" / "state"
    if not has_cache and cache.exists():
        shutil.rmtree(cache)
    started = time.monotonic()
    broker.start()
    produce(broker, [(0, "get n")])
    until("the record", lambda: broker.describe()["counts"]["done"] >= broker.produced, poll_s=0.02)
    seconds = time.monotonic() - started
    [last] = broker.read(broker.end() - 1, 1)
    if last["key"] != key(0) or last["value"].endswith("=-"):
        sys.exit(f"the state was lost: {last}")
    return f"{seconds:.1f} s"


def component(program):
    return run(program, "module", "build", GUEST)[0]["path"]


@contextlib.contextmanager
def serve(program):
    with Setup(program).serve() as broker:
        broker.deploy(component(program))
        yield broker


def load(broker, keys):
    produce(broker, ((index, "set n 0") for index in range(keys)))
    broker.finish()


def update(broker, keys, count):
    indexes = random.Random(broker.produced)
    produce(broker, ((indexes.randrange(keys), "count n") for _ in range(count)))
    broker.finish()


def state(program):
    with serve(program) as broker:
        load(broker, KEYS)
        update(broker, KEYS, UPDATES)
        row(f"{KEYS:,} keys: resume with the cache", resume(broker, has_cache=True))
        row(f"{KEYS:,} keys: resume without the cache", resume(broker, has_cache=False))


def history(program):
    keys = max(KEYS // 100, 1)
    with serve(program) as broker:
        load(broker, keys)
        for count, total in ((UPDATES, UPDATES), (3 * UPDATES, 4 * UPDATES)):
            update(broker, keys, count)
            row(f"{keys:,} keys, {total:,} updates: resume without the cache", resume(broker, has_cache=False))


def timers(program):
    count = RATE * SECONDS
    with serve(program) as broker:
        first_ms = now_ms() + LEAD_S * 1000
        dues = enumerate(first_ms + index * 1000 // RATE for index in range(count + TIMERS))
        produce(broker, ((index, f"timer t processing {due} say {due}") for index, due in dues))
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
        row(f"{name}: earliest output", f"{min(appended):+,} ms")
        row(f"{name}: latest output", f"{max(appended):+,} ms")
        row(f"{name}: latest at a consumer", f"{max(received):+,} ms")


def measure_repair(program, module, step, one_in):
    """Returns samples of live processing and of a repair. One in `one_in` records had failed, and one had run twice."""
    setup, indexes, start_ms = Setup(program), random.Random(0), now_ms() - RECORDS
    faults = {0: "old fail 1; ", one_in // 2: f"old {step}; "}
    with setup.serve() as broker:

        def deploy(name, *flags):
            settings = ("--on", "in", "--out", name, "--event-time", "create-time", "--grace", "0s", "--max-attempts", 1)
            with broker.cached_code(module):
                broker.run("module", "deploy", name, module, *settings, *flags)

        def process(name):
            def is_finished():
                broker.process.settle(seconds_max=3)
                return not any(lane["lag"] for lane in broker.run("module", "describe", name)[0]["lanes"])

            broker.run("module", "resume", name)
            until(name, is_finished)

        def measure(work):
            # A new process has its own peak of memory.
            broker.kill()
            broker.start()
            with setup.measure(RECORDS, broker.process) as sample:
                sample.results = work()
            return sample

        deploy("correct", "--paused", "--config", "fixed=1")
        deploy("s", "--paused")
        scripts = (faults.get(index % one_in, "") + step for index in range(RECORDS))
        broker.produce(record(key(indexes.randrange(1000)), script, ms) for ms, script in enumerate(scripts, start_ms))
        live = measure(lambda: process("correct"))
        process("s")
        deploy("s", "--config", "fixed=1")
        repaired = measure(lambda: broker.run(*REPAIR)[0]["repair"])
        counts = repaired.results
        outputs = broker.end("s") + counts["outputs_added"] - counts["outputs_retracted"]
        verify("number of corrected outputs", outputs, broker.end("correct"))
        verify("number of closed dead letters", counts["dead_letters_closed"], len(range(0, RECORDS, one_in)))
        verify("state", *(broker.run("module", "state", name, "ls") for name in ("s", "correct")))
        return live, repaired


def repair(program):
    module = component(program)
    for workload, step in (("windows", "window 10000"), ("an output per record", "times")):
        for one_in in (20, 10_000):
            live, repaired = measure_repair(program, module, step, one_in)
            name = f"repair, {workload}, {100 / one_in:g} % failed and as many wrong"
            ratio = f"{repaired.cpu_s / live.cpu_s:.2f} ({repaired.cpu_s:.2f} s ÷ {live.cpu_s:.2f} s)"
            row(f"{name}: CPU time ÷ live", ratio)
            row(f"{name}: peak memory", f"{repaired.peak_bytes >> 20:,} MiB (live: {live.peak_bytes >> 20:,} MiB)")


def swap(program):
    with serve(program) as broker:
        # The second version gives each entry another due time.
        script = "old set n 0 event +86400000; new set n 0 event +86460000"
        produce(broker, ((index, script) for index in range(DIFFERING)))
        broker.finish()
        broker.run("module", "deploy", "s", component(program), "--config", "fixed=1")
        produce(broker, [(0, "say before")])
        broker.finish()
        with broker.spawn(*REPAIR, "-o", "json", stdout=subprocess.PIPE) as command:
            deadline = threading.Timer(DEADLINE_S, command.kill)
            deadline.daemon = True
            deadline.start()

            def trickle():
                while command.poll() is None:
                    yield 0, "say during"
                    time.sleep(TRICKLE_S)
                yield 0, "say after"

            produce(broker, trickle(), is_live=True)
            deadline.cancel()
            lines = command.stdout.readlines()
        if command.returncode or json.loads(lines[-1])["repair"]["keys_changed"] != DIFFERING:
            sys.exit(f"the repair did not change {DIFFERING} keys: {lines[-1:]}")
        broker.finish()
        times = [output["append_ts"] for output in broker.run("consume", "out", "--from", "earliest")]
        gap_ms = max(later - earlier for earlier, later in zip(times, times[1:]))
        row(f"repair, {DIFFERING:,} keys differ: longest gap in processing", f"{gap_ms:,} ms")


def pipeline_scripts():
    """Yields the records of three stages: one changes the key, one stores it and changes it again, and one has windows.

    The first stage fails on 0.5 % of them, and gives another 0.5 % a wrong value.
    """
    indexes, start_ms = random.Random(0), now_ms() - PIPELINE_RECORDS
    keys = [key(index) for index in range(1000)]
    for number in range(PIPELINE_RECORDS):
        first, second, third = indexes.choices(keys, k=3)
        fault = {0: "old fail 1; ", 100: f"old forward {second} forward {first} window 10000; "}.get(number % 200, "")
        script = f"{fault}forward {second} set last {number}; forward {third} window 10000"
        yield record(first, script, start_ms + number)


def measure_read(setup, broker, topic, *flags):
    """Reads a topic with the CLI. Returns the CPU seconds of the broker, and those of both processes."""

    def children_cpu_s():
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    # A new process has no index of the corrections yet.
    broker.kill()
    broker.start()
    with setup.measure(PIPELINE_RECORDS, broker.process) as sample:
        before = children_cpu_s()
        with broker.spawn("consume", topic, *flags, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as reader:
            verify("exit status of the reader", reader.wait(), 0)
        client_s = children_cpu_s() - before
    return sample.cpu_s, sample.cpu_s + client_s


def pipeline(program):
    module, setup = component(program), Setup(program)
    stages = ("first", "second", "third")
    with setup.serve() as broker:

        def deploy(prefix, *flags):
            source, event_time = "in", "create-time"
            for name in (prefix + stage for stage in stages):
                settings = ("--on", source, "--out", name, "--event-time", event_time, "--grace", "0s")
                settings += ("--max-attempts", 1)
                with broker.cached_code(module):
                    broker.run("module", "deploy", name, module, "--paused", *settings, *flags)
                source, event_time = name, "upstream"

        def process(prefix):
            def is_finished():
                broker.process.settle(seconds_max=3)
                described = (broker.run("module", "describe", prefix + stage)[0] for stage in stages)
                return not any(lane["lag"] for stage in described for lane in stage["lanes"])

            for stage in stages:
                broker.run("module", "resume", prefix + stage)
            until("the pipeline", is_finished)

        def measure(work):
            broker.kill()
            broker.start()
            with setup.measure(PIPELINE_RECORDS, broker.process) as sample:
                work()
            return sample

        def windows(topic, *flags):
            return sorted(found["value"] for found in broker.run("consume", topic, *flags))

        deploy("correct-", "--config", "fixed=1")
        deploy("")
        broker.produce(pipeline_scripts())
        live = measure(lambda: process("correct-"))
        process("")
        broker.run("module", "deploy", "first", module, "--config", "fixed=1")
        repaired = measure(lambda: broker.run("replay", "first", *REPAIR[2:]))
        verify("corrected windows", windows("third", "--corrected"), windows("correct-third"))
        verify("state", *(broker.run("module", "state", name, "ls") for name in ("second", "correct-second")))

        ratio = f"{repaired.cpu_s / live.cpu_s:.2f} ({repaired.cpu_s:.1f} s ÷ {live.cpu_s:.1f} s)"
        row("repair of three stages: CPU time ÷ live", ratio)
        row("repair of three stages: peak memory", f"{repaired.peak_bytes >> 20:,} MiB (live: {live.peak_bytes >> 20:,} MiB)")
        for _ in range(3):
            plain, corrected = (measure_read(setup, broker, "first", *flags) for flags in ((), ("--corrected",)))
            for who, plain_s, corrected_s in zip(("the broker", "the broker and the reader"), plain, corrected):
                ratio = f"{corrected_s / plain_s:.2f} ({corrected_s:.2f} s ÷ {plain_s:.2f} s)"
                row(f"corrected read ÷ plain read: CPU time of {who}", ratio)


def main():
    benches = {"state": state, "history": history, "timers": timers, "repair": repair, "swap": swap, "pipeline": pipeline}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(benches):
        sys.exit(__doc__)
    print("| | measured |\n|---|---:|")
    for name in sys.argv[2:] or benches:
        benches[name](pathlib.Path(sys.argv[1]).resolve())


if __name__ == "__main__":
    main()
