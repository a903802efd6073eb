#!/usr/bin/env python3
"""Measures Nexmark's q3, q5, q7 and q11 on Logmill and on Flink: events per CPU second, and peak memory.

    FLINK_HOME=DIR python3 tests/benches/peers/nexmark.py target/release/logmill [QUERY]...

Needs Linux, Python 3.11, JDK 17 and Flink 2. FLINK_HOME may be the directory `pyflink` of PyPI's apache-flink; only
its JVM runs. Without FLINK_HOME, Flink is left out; with `-` as the program, Logmill is. Prints a table, and fails if
the two have different numbers of results.

LOGMILL_BENCH_RECORDS sets the number of events (10,000,000), LOGMILL_BENCH_RUNS the runs whose median counts (1), and
LOGMILL_BENCH_DIR the place for data (1 GB for each million events).

Both have a parallelism of 1, and read JSON that is already on disk. The CPU time of a run without events is subtracted,
which removes the JVM's start, Flink's planner, and the compilation of Logmill's module.
"""

import contextlib
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib

REPOSITORY = pathlib.Path(__file__).resolve().parents[3]
EXAMPLE = REPOSITORY / "examples" / "nexmark"
EVENTS = int(os.environ.get("LOGMILL_BENCH_RECORDS", 10_000_000))
ROUNDS = int(os.environ.get("LOGMILL_BENCH_RUNS", 1))
EVENTS_PER_SECOND = 10_000
DEADLINE_S = 3600
# These keep state after their last result. Each other stage has finished once it has none.
KEEP_STATE = ("q3", "q5.counts", "q7.candidates")

# PyPI's package has no working SQL client.
FLINK_RUNNER = """
import org.apache.flink.configuration.GlobalConfiguration;
import org.apache.flink.table.api.TableEnvironment;

public class Runner {
    public static void main(String[] statements) throws Exception {
        var tables = TableEnvironment.create(GlobalConfiguration.loadConfiguration());
        for (String statement : statements) {
            tables.executeSql(statement).await();
        }
        System.exit(0);
    }
}
"""
FLINK_CONFIG = """
execution.target: local
execution.attached: true
parallelism.default: 1
rest.bind-address: 127.0.0.1
rest.bind-port: "0"
io.tmp.dirs: {directory}
taskmanager.memory.managed.size: 512m
state.backend.type: rocksdb
execution.checkpointing.dir: file://{directory}/checkpoints
execution.checkpointing.incremental: true
execution.checkpointing.interval: 10s
restart-strategy.type: none
table.local-time-zone: UTC
table.exec.mini-batch.enabled: true
table.exec.mini-batch.allow-latency: 2s
table.exec.mini-batch.size: 50000
"""
FLINK_TABLES = {
    "person": "id BIGINT, name STRING, city STRING, state STRING",
    "auction": "id BIGINT, seller BIGINT, category BIGINT",
    "bid": """auction BIGINT, bidder BIGINT, price BIGINT, channel STRING, url STRING, date_time BIGINT, extra STRING,
        ts AS TO_TIMESTAMP_LTZ(date_time, 3), WATERMARK FOR ts AS ts - INTERVAL '4' SECOND""",
}
# The columns of the result, and the query. The joins of q5 and q7 are those of Nexmark's own suite for Flink.
FLINK_QUERIES = {
    "q3": (
        "name STRING, city STRING, state STRING, id BIGINT",
        """SELECT name, city, state, auction.id FROM auction JOIN person ON seller = person.id
        WHERE category = 10 AND state IN ('or', 'id', 'ca')""",
    ),
    "q5": (
        "auction BIGINT, bids BIGINT, window_end TIMESTAMP(3)",
        """WITH counts AS (
          SELECT auction, COUNT(*) AS bids, window_start, window_end
          FROM TABLE(HOP(TABLE bid, DESCRIPTOR(ts), INTERVAL '2' SECOND, INTERVAL '10' SECOND))
          GROUP BY auction, window_start, window_end)
        SELECT auction, bids, counts.window_end FROM counts
        JOIN (SELECT MAX(bids) AS most, window_start, window_end FROM counts GROUP BY window_start, window_end) AS top
        ON counts.window_start = top.window_start AND counts.window_end = top.window_end AND bids >= most""",
    ),
    "q7": (
        "auction BIGINT, bidder BIGINT, price BIGINT, date_time BIGINT, extra STRING",
        """SELECT auction, bidder, price, date_time, extra FROM bid
        JOIN (SELECT MAX(price) AS highest, window_end
              FROM TABLE(TUMBLE(TABLE bid, DESCRIPTOR(ts), INTERVAL '10' SECOND)) GROUP BY window_start, window_end)
        ON price = highest WHERE ts >= window_end - INTERVAL '10' SECOND AND ts < window_end""",
    ),
    "q11": (
        "bidder BIGINT, bids BIGINT, window_start TIMESTAMP(3), window_end TIMESTAMP(3)",
        """SELECT bidder, COUNT(*), SESSION_START(ts, INTERVAL '10' SECOND), SESSION_END(ts, INTERVAL '10' SECOND)
        FROM bid GROUP BY bidder, SESSION(ts, INTERVAL '10' SECOND)""",
    ),
}


def generate(directory, events, *flags):
    manifest = EXAMPLE / "generator" / "Cargo.toml"
    cargo = ["cargo", "run", "-q", "--release", "--locked", "--manifest-path", manifest]
    environment = {"CARGO_TARGET_DIR": REPOSITORY / "target" / "tools" / "nexmark", **os.environ}
    subprocess.run([*cargo, "--", directory, str(events), str(EVENTS_PER_SECOND), *flags], env=environment, check=True)


class Flink:
    name = "Flink"

    def __init__(self, home):
        self.jars = os.pathsep.join(map(str, sorted(pathlib.Path(home).resolve().glob("lib/*.jar"))))

    def prepare(self, directory, events):
        generate(directory, events, "--values")
        (directory / "Runner.java").write_text(FLINK_RUNNER)
        subprocess.run(["javac", "-proc:none", "-cp", self.jars, directory / "Runner.java"], check=True)

    def measure(self, events, query, directory):
        """Returns CPU seconds, peak bytes and the number of results."""
        columns, select = FLINK_QUERIES[query]
        tables = [(name, fields, events / f"{name}.ndjson") for name, fields in FLINK_TABLES.items()]
        statements = [
            f"CREATE TABLE {name} ({fields}) WITH ('connector' = 'filesystem', 'format' = 'json', 'path' = '{path}')"
            for name, fields, path in (*tables, ("results", columns, directory / "results"))
        ]
        (directory / "config.yaml").write_text(FLINK_CONFIG.format(directory=directory))
        opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "net", "io", "nio", "util")]
        # The heap is about that of a default JobManager and TaskManager. Without a limit, it grows with the machine.
        java = ["java", "-Xmx1g", *opens, "-cp", f"{self.jars}{os.pathsep}{events}"]
        command = [*java, "Runner", *statements, f"INSERT INTO results {select}"]
        environment = {**os.environ, "FLINK_CONF_DIR": directory}
        with open(directory / "output", "w") as log:
            client = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        _, status, usage = os.wait4(client.pid, 0)
        if status:
            sys.exit(f"Flink failed on {query}:\n{(directory / 'output').read_text()}")
        results = sum(part.read_bytes().count(b"\n") for part in (directory / "results").glob("part-*"))
        return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024, results


class Logmill:
    name = "Logmill"

    def __init__(self, program):
        self.program = pathlib.Path(program).resolve()
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("LOGMILL_")}
        self.environment.update(LOGMILL_FREE_PORTS="true", NEXMARK_PARTITIONS="1")
        component = json.loads(self.run("module", "build", EXAMPLE / "queries", "-o", "json"))["path"]
        project = (EXAMPLE / "logmill.toml").read_text().replace('path = "queries"', f"component = {json.dumps(component)}")
        self.topics, *tables = project.split("[[module]]")
        self.stages = {tomllib.loads(table)["name"]: f"[[module]]{table}" for table in tables}

    def run(self, *arguments):
        return subprocess.run([self.program, *arguments], env=self.environment, stdout=subprocess.PIPE, check=True).stdout

    @contextlib.contextmanager
    def serve(self, data):
        self.environment["LOGMILL_CONNECT"] = data / "connection.json"
        command = [self.program, "serve", "--data", data]
        with subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE) as broker:
            try:
                if not any(line.startswith(b"ready") for line in broker.stdout):
                    sys.exit("the broker did not start")
                yield pathlib.Path(f"/proc/{broker.pid}")
            finally:
                broker.terminate()

    def apply(self, directory, stages):
        (directory / "logmill.toml").write_text(self.topics + "".join(self.stages[stage] for stage in stages))
        self.run("apply", directory, "--yes")

    def prepare(self, directory, events):
        generate(directory, events)
        with self.serve(directory / "data"):
            self.apply(directory, [])
            for topic in ("person", "auction", "bid"):
                file = directory / f"{topic}.ndjson"
                for records in (file, directory / "end.ndjson"):
                    self.run("produce", topic, "--format", "record", "--file", records)
                file.unlink()

    def finish(self, stage):
        """Waits until a stage has handled all its records and timers, and returns the number of its outputs."""
        before = None
        end = time.monotonic() + DEADLINE_S
        while time.monotonic() < end:
            found = json.loads(self.run("module", "describe", stage, "-o", "json"))
            if found["state"] == "failed" or found["counts"]["dead_lettered"]:
                break
            is_read = found["state"] == "running" and found["lanes"] and not any(lane["lag"] for lane in found["lanes"])
            is_closed = all(
                lane["timer_lag_ms"] == 0 and (stage in KEEP_STATE or lane.get("state_bytes") == 0)
                for lane in found["stream_lanes"]
            )
            if is_read and is_closed and found["counts"] == before:
                return found["counts"]["outputs"]
            before = found["counts"]
            time.sleep(0.25)
        sys.exit(f"{stage} did not finish: {found}")

    def measure(self, events, query, directory):
        """Returns CPU seconds, peak bytes and the number of results."""

        def cpu_seconds():
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

        stages = [stage for stage in self.stages if stage.partition(".")[0] == query]
        with self.serve(shutil.copytree(events / "data", directory / "data")) as process:
            os.sync()
            started = cpu_seconds()
            self.apply(directory, stages)
            outputs = [self.finish(stage) for stage in stages]
            peak_kb = int((process / "status").read_text().partition("VmHWM:")[2].split()[0])
            return cpu_seconds() - started, peak_kb * 1024, outputs[-1]


def measure(system, query, root):
    """Returns CPU seconds without the startup, peak bytes and the number of results."""
    runs = []
    for events in ("none", "all"):
        with tempfile.TemporaryDirectory(dir=root) as directory:
            runs.append(system.measure(root / system.name / events, query, pathlib.Path(directory)))
    (startup, _, _), (seconds, peak, results) = runs
    print(f"{query} on {system.name}: {seconds:.2f} CPU seconds, {startup:.2f} without events", file=sys.stderr)
    return seconds - startup, peak, results


def main():
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(FLINK_QUERIES):
        sys.exit(__doc__)
    systems = [] if sys.argv[1] == "-" else [Logmill(sys.argv[1])]
    if "FLINK_HOME" in os.environ:
        systems.append(Flink(os.environ["FLINK_HOME"]))
    else:
        print("FLINK_HOME is not set, so Flink is left out", file=sys.stderr)
    differing = []
    with tempfile.TemporaryDirectory(dir=os.environ.get("LOGMILL_BENCH_DIR")) as directory:
        root = pathlib.Path(directory).resolve()
        for system in systems:
            system.prepare(root / system.name / "none", 0)
            system.prepare(root / system.name / "all", EVENTS)
        print("| query | | events per CPU second | peak memory | results |\n|---|---|---:|---:|---:|")
        for query in sys.argv[2:] or FLINK_QUERIES:
            rounds = [[measure(system, query, root) for system in systems] for _ in range(ROUNDS)]
            for system, runs in zip(systems, zip(*rounds)):
                seconds, peak, results = map(statistics.median, zip(*runs))
                rate = f"{EVENTS / seconds:,.0f}" if seconds > 0 else "too few events"
                print(f"| {query} | {system.name} | {rate} | {peak / 1e6:,.0f} MB | {results:,.0f} |", flush=True)
            if len({results for runs in rounds for _, _, results in runs}) > 1:
                differing.append(query)
    if differing:
        sys.exit(f"the numbers of results differ for {', '.join(differing)}")


main()
