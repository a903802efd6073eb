#!/usr/bin/env python3
"""Measures the CPU time of producing and of modules, and prints it next to the targets.

    python3 tests/benches/speed.py target/release/logmill [ROW]... [--baseline OTHER_BINARY]

Needs Linux, Python 3.11, and the toolchains of the modules. README.md describes the rows and their peers. Exits with 1
if a workload fails or has wrong results. LOGMILL_BENCH_DIR sets the place for data, which must be on a disk.
"""

import argparse
import contextlib
import dataclasses
import os
import pathlib
import signal
import statistics
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial

import brokers
import chart
from harness import Missing, Setup, note, row, verify
from workloads import live, modules, nexmark, payments, produce


def for_each_load(prefix, workload, **arguments):
    return {f"{prefix}-{name}": partial(workload, load=load, **arguments) for name, load in produce.LOADS.items()}


# Payments per second.
LIVE_RATES = (100, 1000, 5000)
REPLAY_PARTITIONS = (1, 16, 64)
# The ways in which the rival's worker can read, and their names in a title.
RIVALS = {"group": "Redis + worker in a group", "position": "Redis + worker with its own position"}

# A workload is a generator that takes a `Setup`, and yields a verified `Sample` for each round.
WORKLOADS = {
    "produce": produce.batched,
    "pass-through": modules.pass_through,
    "one-by-one": modules.pass_through_singles,
    "counter": modules.counter,
    "sessions": modules.sessions,
    "many-keys": modules.many_keys,
    "rust": modules.rust,
    "python": modules.python,
    "typescript": modules.typescript,
    **for_each_load("quic", produce.native),
    **for_each_load("xadd", produce.acknowledged, peer=brokers.Redis(), listener="redis"),
    **for_each_load("amqp", produce.acknowledged, peer=brokers.RabbitMq(), listener="amqp"),
    "idle": modules.idle,
    **{f"live-{rate}": partial(live.logmill, rate=rate) for rate in LIVE_RATES},
    "live-rust": partial(live.logmill, rate=1000, language="rust"),
    **{f"lanes-{count}": partial(live.logmill, rate=3000, partitions=count) for count in (1, 64)},
    **{f"backlog-{count}": partial(live.backlog, partitions=count) for count in (1, 8)},
    **{f"replay-{count}": partial(live.replay, partitions=count, is_live=True) for count in REPLAY_PARTITIONS},
    **{f"replay-batched-{count}": partial(live.replay, partitions=count, is_live=False) for count in REPLAY_PARTITIONS},
    "looping": partial(live.neighbor, is_looping=True),
    "not-looping": partial(live.neighbor, is_looping=False),
    **{f"restart-{count}": partial(live.restart, modules=count) for count in (1, 10)},
    "edit": live.edit,
    **{task: partial(payments.logmill, task=task) for task in payments.TASKS},
    **{query: partial(nexmark.logmill, query=query) for query in nexmark.FLINK_QUERIES},
}
# Flink needs more time for this than for all other queries together.
ON_REQUEST = {"q7"}
# Both binaries are compared with the same samples of these.
PEERS = {
    "cpython": modules.cpython,
    "node": modules.node,
    **{f"rival-{mode}-{rate}": partial(live.rival, rate=rate, mode=mode) for mode in RIVALS for rate in LIVE_RATES},
    **for_each_load("redis", produce.acknowledged, peer=brokers.Redis()),
    **for_each_load("rabbitmq", produce.acknowledged, peer=brokers.RabbitMq()),
    **{f"quix-{task}": partial(payments.quix, task=task) for task in payments.TASKS},
    **{
        f"flink-{backend}-{query}": partial(nexmark.flink, query=query, backend=backend)
        for query in nexmark.FLINK_QUERIES
        for backend in nexmark.FLINK_BACKENDS
    },
}
MEASURED, BASELINE, PEER = "measured", "baseline", "peer"
# The sections of the README's chart.
MODULES, BROKER = "Modules: events per CPU second", "Broker: records per second, each synced before its ack"
LIVE = "Live payments through a Python ledger, from 50 clients"
# One client and many, each with and without pipelining.
CHARTED_LOADS = ("single", "many", "small", "large-many")
# The targets for the rate of a workload, divided by its peer's rate.
RATE_TARGETS = {
    "quic-single": "≥ 0.85",
    "quic-many": "≥ 0.6",
    "xadd-small": "≥ 0.8",
    "xadd-small-many": "≥ 0.8",
    "xadd-large": "≥ 1",
    "xadd-large-many": "≥ 1",
}


def cost(sample):
    """Microseconds of CPU time per record."""
    return sample.cpu_s / sample.count * 1e6


def efficiency(sample):
    return sample.count / sample.cpu_s


def rate(sample):
    return sample.rate


def megabytes(sample):
    return sample.peak_bytes and sample.peak_bytes / 1e6


def seconds(sample):
    return 1 / sample.rate


def stored_bytes(sample):
    return sample.stored_bytes and sample.stored_bytes / sample.count


def latency(kind, percentile):
    """Returns the metric for a percentile of the milliseconds from a payment to its `ack` or its `balance`."""
    return lambda sample: sample.latencies_ms and sample.latencies_ms[kind][percentile]


@dataclasses.dataclass
class Row:
    """A metric of a workload, divided by that of another workload, of a peer, of the baseline, or by nothing."""

    workload: str
    title: str
    metric: Callable
    divisor: str | None
    target: str = ""
    # In the README's chart: its section, the peer and the task.
    bar: tuple[str, str, str] | None = None

    def sides(self, binary):
        if self.divisor is None:
            return [(self.workload, binary)]
        if self.divisor == BASELINE:
            return [(self.workload, binary), (self.workload, BASELINE)]
        return [(self.workload, binary), (self.divisor, PEER if self.divisor in PEERS else binary)]

    def is_missed(self, value):
        sign, _, bound = self.target.partition(" ")
        return bool(bound) and (value > float(bound) if sign == "≤" else value < float(bound))


def flink_rows(query, task):
    """Compares a query of Nexmark with each state backend of Flink."""
    rows = []
    for backend, name in nexmark.FLINK_BACKENDS.items():
        title = f"Nexmark {query}: events per CPU second ÷ {name}"
        # Only with RocksDB may Flink's state exceed its memory, as Logmill's may.
        target = "≥ 3" if backend == "rocksdb" else "≥ 1.25" if query in ("q5", "q11") else ""
        bar = None if query in ON_REQUEST else (MODULES, name, f"Rust, {task} ({query})")
        rows.append(Row(query, title, efficiency, f"flink-{backend}-{query}", target, bar))
    return rows


def live_rows(rate):
    """Compares the Python ledger with each rival, at a number of payments per second."""
    rows = []
    for mode, name in RIVALS.items():
        sides = partial(Row, f"live-{rate}", divisor=f"rival-{mode}-{rate}")
        title = f"{rate:,} payments per second ÷ {name}"
        if rate == min(LIVE_RATES):
            rows.append(sides(f"{title}: log bytes", stored_bytes, target="≤ 1.2"))
            continue
        bar = (LIVE, "Redis + worker") if mode == "group" else None
        rows.append(sides(f"{title}: CPU", cost, target="≤ 1", bar=bar and (*bar, f"Payments per CPU second, at {rate:,}/s")))
        rows.append(sides(f"{title}: p99", latency("balance", "p99"), target="≤ 1.2", bar=bar and (*bar, f"1 ÷ p99, at {rate:,}/s")))
    return rows


def broker_rows(name, load):
    """Compares Logmill's protocols with other brokers under one load."""
    comparisons = [("quic", "redis", "QUIC ÷ Redis"), ("xadd", "redis", "Redis port ÷ Redis"), ("amqp", "rabbitmq", "AMQP ÷ RabbitMQ")]
    rows = []
    for protocol, peer, label in comparisons:
        workload = f"{protocol}-{name}"
        bar = (BROKER, label, str(load)) if name in CHARTED_LOADS else None
        rows.append(Row(workload, f"Rate of {load}: {label}", rate, f"{peer}-{name}", RATE_TARGETS.get(workload, ""), bar))
    if name == "small":
        rows.append(Row("quic-small", "Unbatched produce ÷ Redis XADD with fsync", cost, "redis-small", "≤ 1.5"))
    return rows


# The rows of a group take turns in each round. Groups run one after another, so that their brokers don't disturb others.
GROUPS = [
    [
        Row("produce", "Produce ÷ baseline", cost, BASELINE, "≤ 1"),
        Row("pass-through", "Pass-through ÷ produce", cost, "produce", "≤ 1.5"),
        Row("one-by-one", "The same, for records that were produced one by one", cost, "produce", "≤ 3"),
        Row("counter", "Counter on 1,000 keys ÷ produce", cost, "produce", "≤ 2.5"),
        Row("sessions", "Sessions ÷ produce", cost, "produce", "≤ 4"),
    ],
    [
        Row("many-keys", "Random updates of 10 million keys: rate ÷ baseline", rate, BASELINE, "≥ 2"),
        Row("many-keys", "The same, per CPU second", efficiency, BASELINE, "≥ 2"),
        Row("many-keys", "Their peak memory ÷ baseline", megabytes, BASELINE),
    ],
    [
        Row("python", "Python ÷ the same logic in CPython", cost, "cpython", "≤ 6"),
        Row("typescript", "TypeScript ÷ the same logic in Node", cost, "node", "≤ 30"),
        Row("rust", "The same module in Rust: µs per record", cost, None),
    ],
    flink_rows("q3", "join"),
    flink_rows("q5", "hopping windows"),
    flink_rows("q7", "maximum"),
    flink_rows("q11", "sessions"),
    [
        Row(
            task, f"Python {task}: events per CPU second ÷ Quix Streams on Logmill", efficiency, f"quix-{task}", "≥ 1",
            bar=(MODULES, "Quix + its broker", f"Python, {task}"),
        )
        for task in payments.TASKS
    ],
    *(broker_rows(name, load) for name, load in produce.LOADS.items()),
    *(live_rows(rate) for rate in LIVE_RATES),
    [Row("live-rust", "The Rust ledger at 1,000 payments per second: µs per payment", cost, None)],
    [Row("lanes-64", "Python at 3,000 payments per second: p99 on 64 partitions ÷ 1", latency("balance", "p99"), "lanes-1", "≤ 2")],
    [Row("backlog-8", "Python backlog: rate on 8 partitions ÷ 1", rate, "backlog-1", "≥ 1.6")],
    *(
        [Row(f"replay-{count}", f"Replay of live ÷ batched history, on {count} partitions", cost, f"replay-batched-{count}", "≤ 4")]
        for count in REPLAY_PARTITIONS
    ),
    [Row("looping", "Ack p99 next to a module that loops on 8 partitions ÷ without", latency("ack", "p99"), "not-looping", "≤ 2")],
    [
        Row("restart-10", "Ten Python modules ÷ one: memory", megabytes, "restart-1", "≤ 2"),
        Row("restart-10", "The same: time from a restart to all outputs", seconds, "restart-1", "≤ 3"),
    ],
    [Row("edit", "Build and deploy of an edited Python module: time ÷ baseline", seconds, BASELINE, "≤ 0.2")],
    [Row("idle", "1,000 idle stream modules: % of a core", lambda sample: 100 / efficiency(sample), None, "≤ 1")],
]


def number(value):
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}"


def summary(values):
    """The median and the range."""
    if None in values:
        return ""
    spread = f" ({number(min(values))} to {number(max(values))})" if len(values) > 1 else ""
    return number(statistics.median(values)) + spread


class Results:
    """The samples of each *side*: a workload, and what it runs on."""

    def __init__(self, setups, rounds, perf):
        self.setups, self.rounds, self.perf = setups, rounds, perf
        self.binaries = [binary for binary in (BASELINE, MEASURED) if binary in setups]
        self.samples, self.problems = {}, {}

    def generate(self, workload, system):
        if system not in self.setups:
            raise Missing("needs --baseline")
        perf_file = self.perf and self.perf / f"{workload}.{system}.data"
        yield from (WORKLOADS | PEERS)[workload](dataclasses.replace(self.setups[system], perf_file=perf_file))

    @contextlib.contextmanager
    def attempt(self, side):
        """A problem ends only its own side."""
        try:
            yield
        except Missing as missing:
            self.problems[side] = f"not measured: {missing}"
        except Exception:
            traceback.print_exc()
            self.problems[side] = "failed"

    def measure(self, rows):
        compared = [each.sides(binary) for each in rows for binary in self.binaries]
        sides = list(dict.fromkeys(side for pair in compared for side in pair))
        with contextlib.ExitStack() as stack:
            generators = {side: stack.enter_context(contextlib.closing(self.generate(*side))) for side in sides}
            for _ in range(self.rounds):
                for side in (side for side in sides if side not in self.problems):
                    with self.attempt(side):
                        started = time.monotonic()
                        sample = next(generators[side])
                        self.samples.setdefault(side, []).append(sample)
                        note(f"{', '.join(side)}: {number(cost(sample))} µs (took {time.monotonic() - started:.0f} s)")
                sides.reverse()
        for pair in compared:
            samples = [sample for side in pair for sample in self.samples.get(side, [])]
            with self.attempt(pair[0]):
                for sample in samples:
                    verify(f"results of {pair}", sample.results, samples[0].results)

    def values(self, of, binary):
        """One for each round."""
        values, *divisors = ([of.metric(sample) for sample in self.samples[side]] for side in of.sides(binary))
        return [value / divisor for value, divisor in zip(values, *divisors)] if divisors else values

    def bar(self, of):
        """Returns a row's bar in the chart. A module's bar also shows the peak memory of both sides."""
        section, peer, task = of.bar
        memory = ""
        if section == MODULES:
            # Flink's rounds share a JVM, whose peak grows with each job. So the lowest round is the fairest.
            ours, theirs = (min(map(megabytes, self.samples[side])) for side in of.sides(MEASURED))
            memory = f"{ours:,.0f} / {theirs:,.0f} MB"
        ratios = self.values(of, MEASURED)
        if section == LIVE:
            # These rows are costs, but a bar to the right means that Logmill is better.
            ratios = [1 / ratio for ratio in ratios]
        return chart.Bar(section, peer, task, ratios, memory)

    def cell(self, of, binary):
        sides = of.sides(binary)
        if problems := [self.problems[side] for side in sides if side in self.problems]:
            return problems[0]
        if of.divisor == binary:
            return "1"
        values = self.values(of, binary)
        is_missed = binary == MEASURED and of.is_missed(statistics.median(values))
        return f"**{summary(values)}**" if is_missed else summary(values)

    def print(self, rows):
        row("row", "", *self.binaries, "target")
        print("|---|---|" + "---:|" * (len(self.binaries) + 1))
        for each in rows:
            row(f"`{each.workload}`", each.title, *(self.cell(each, binary) for binary in self.binaries), each.target)
        print("\n| workload | | CPU µs per record | records per second | peak memory, MB |\n|---|---|---:|---:|---:|")
        for side, samples in self.samples.items():
            if side not in self.problems:
                row(*side, *(summary([metric(sample) for sample in samples]) for metric in (cost, rate, megabytes)))
        self.print_latencies()

    def print_latencies(self):
        live_sides = {side: samples for side, samples in self.samples.items() if samples[0].latencies_ms}
        if not live_sides:
            return
        columns = {f"{kind} {name}, ms": latency(kind, name) for kind in ("ack", "balance") for name in ("p50", "p99", "p999")}
        columns["log bytes per payment"] = stored_bytes
        print()
        row("workload", "", *columns)
        print("|---|---|" + "---:|" * len(columns))
        for side, samples in live_sides.items():
            row(*side, *(summary([metric(sample) for sample in samples]) for metric in columns.values()))


def options():
    def path(text):
        return pathlib.Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("binary", type=path)
    add("rows", nargs="*", metavar="ROW", help=f"{', '.join(WORKLOADS)} (default: all but {', '.join(ON_REQUEST)})")
    add("--skip", nargs="+", default=[], metavar="ROW", help="rows to leave out")
    add("--rounds", type=int, default=3, help="default: 3")
    add("--scale", type=float, default=1, help="factor for the numbers of records, keys and modules (default: 1)")
    add("--checkout", type=path, help="source of the SDKs (default: the binary) and of Nexmark's queries (default: here)")
    add("--baseline", type=path, help="another binary to measure in turn")
    add("--baseline-checkout", type=path, help="like --checkout, for the baseline")
    add("--client", type=path, help="binary for the client commands (default: the broker's)")
    add("--chart", type=path, metavar="SVG", help="measure the rows of the README's chart, and draw it")
    add("--perf", type=path, metavar="DIR", help="profile the measured phases; LOGMILL_BENCH_PERF sets the flags of `perf record`")
    parsed = parser.parse_intermixed_args()
    if unknown := {*parsed.rows, *parsed.skip} - set(WORKLOADS):
        parser.error(f"unknown rows: {', '.join(unknown)}")
    if parsed.rounds < 1 or parsed.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    if parsed.chart and (parsed.rows or parsed.skip):
        parser.error("--chart selects its own rows")
    if parsed.baseline_checkout and not parsed.baseline:
        parser.error("--baseline-checkout needs --baseline")
    return parsed


def main():
    given = options()
    # Unwinding ends the brokers and removes their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    setups = dict.fromkeys((MEASURED, PEER), Setup(given.binary, given.client, given.checkout, given.scale))
    if given.baseline:
        setups[BASELINE] = Setup(given.baseline, given.client, given.baseline_checkout, given.scale)
    if given.perf:
        given.perf.mkdir(parents=True, exist_ok=True)
    charted = [each for group in GROUPS for each in group if each.bar]
    rows = [each.workload for each in charted] if given.chart else given.rows
    selected = set(rows or set(WORKLOADS) - ON_REQUEST) - set(given.skip)
    groups = [[each for each in group if each.workload in selected] for group in GROUPS]
    results = Results(setups, given.rounds, given.perf)
    for group in groups:
        results.measure(group)
    print(f"Medians and ranges; rounds: {given.rounds}, scale: {given.scale:g}. Missed targets are bold.\n")
    results.print([each for group in groups for each in group])
    note(f"all processes together used {sum(os.times()[:4]) / 60:.1f} CPU minutes")
    if given.chart:
        if results.problems:
            sys.exit("the chart needs all of its rows")
        given.chart.write_text(chart.draw([results.bar(each) for each in charted]))
    sys.exit("failed" in results.problems.values())


if __name__ == "__main__":
    main()
