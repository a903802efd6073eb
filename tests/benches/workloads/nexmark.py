"""Queries of Nexmark on Logmill and on Flink. Both have a parallelism of 1, and read JSON that is already on disk."""

import atexit
import contextlib
import dataclasses
import functools
import json
import os
import pathlib
import subprocess
import tomllib

from harness import CACHE, REPOSITORY, Missing, Process, Sample, require, scratch, until

EXAMPLE = "examples/nexmark"
EVENTS = 10_000_000
EVENTS_PER_SECOND = 10_000
# Holds the events, which all queries and rounds share.
INPUTS = contextlib.ExitStack()
atexit.register(INPUTS.close)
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
    manifest = REPOSITORY / EXAMPLE / "generator" / "Cargo.toml"
    cargo = ["cargo", "run", "-q", "--release", "--locked", "--manifest-path", manifest]
    environment = {"CARGO_TARGET_DIR": CACHE / "nexmark", **os.environ}
    subprocess.run([*cargo, "--", directory, str(events), str(EVENTS_PER_SECOND), *flags], env=environment, check=True)


@functools.cache
def flink_input(jars, events):
    directory = INPUTS.enter_context(scratch())
    generate(directory, events, "--values")
    (directory / "Runner.java").write_text(FLINK_RUNNER)
    subprocess.run(["javac", "-proc:none", "-cp", jars, directory / "Runner.java"], check=True)
    return directory


def run_flink(jars, events, query):
    files = flink_input(jars, events)
    columns, select = FLINK_QUERIES[query]
    tables = [(name, fields, files / f"{name}.ndjson") for name, fields in FLINK_TABLES.items()]
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "net", "io", "nio", "util")]
    # The heap is about that of a default JobManager and TaskManager. Without a limit, it grows with the machine.
    java = ["java", "-Xmx1g", *opens, "-cp", f"{jars}{os.pathsep}{files}"]
    with scratch() as directory, open(directory / "output", "w") as log:
        statements = [
            f"CREATE TABLE {name} ({fields}) WITH ('connector' = 'filesystem', 'format' = 'json', 'path' = '{path}')"
            for name, fields, path in (*tables, ("results", columns, directory / "results"))
        ]
        (directory / "config.yaml").write_text(FLINK_CONFIG.format(directory=directory))
        command = [*java, "Runner", *statements, f"INSERT INTO results {select}"]
        environment = {**os.environ, "FLINK_CONF_DIR": directory}
        with Process(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment) as client:
            _, status, usage = os.wait4(client.pid, 0)
        if status:
            raise RuntimeError(f"Flink failed on {query}:\n{(directory / 'output').read_text()}")
        results = sum(part.read_bytes().count(b"\n") for part in (directory / "results").glob("part-*"))
    return Sample(events, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024, results=results)


def flink(setup, query):
    """Subtracts a run without events, which removes the JVM's start and the planner."""
    home = os.environ.get("FLINK_HOME")
    jars = home and os.pathsep.join(map(str, sorted(pathlib.Path(home).resolve().glob("lib/*.jar"))))
    if not jars:
        raise Missing("needs Flink in `FLINK_HOME`")
    require("javac")
    startup = run_flink(jars, 0, query)
    while True:
        sample = run_flink(jars, setup.scaled(EVENTS), query)
        sample.subtract(startup)
        yield sample


@functools.cache
def logmill_input(setup, topics, component):
    """Returns a data directory with the events."""
    broker = INPUTS.enter_context(setup.serve())
    broker.apply(topics, component)
    with scratch() as directory:
        generate(directory, setup.scaled(EVENTS))
        for topic in FLINK_TABLES:
            for name in (topic, "end"):
                broker.run("produce", topic, "--format", "record", "--file", directory / f"{name}.ndjson")
    broker.process.settle()
    broker.process.terminate()
    broker.process.wait()
    return broker.data


def finish(broker, stage):
    """Waits until a stage has handled all its records and timers, and returns the number of its outputs."""
    counts = None

    def is_finished():
        nonlocal counts
        broker.process.settle(seconds_max=3)
        found = broker.describe(stage)
        before, counts = counts, found["counts"]
        is_read = found["state"] == "running" and found["lanes"] and not any(lane["lag"] for lane in found["lanes"])
        is_closed = all(
            lane["timer_lag_ms"] == 0 and (stage in KEEP_STATE or lane.get("state_bytes") == 0)
            for lane in found["stream_lanes"]
        )
        return is_read and is_closed and counts == before

    until(stage, is_finished)
    return counts["outputs"]


def logmill(setup, query):
    example = (setup.checkout or REPOSITORY) / EXAMPLE
    component = setup.build(example / "queries/src")
    text = (example / "logmill.toml").read_text().replace("${NEXMARK_PARTITIONS:-2}", "1")
    topics, *tables = text.replace('path = "queries"', f"component = {json.dumps(str(component))}").split("[[module]]")
    stages = {name: table for table in tables if (name := tomllib.loads(table)["name"]).partition(".")[0] == query}
    project = "[[module]]".join([topics, *stages.values()])
    # This compiles the module.
    with setup.serve() as broker:
        broker.apply(project, component)
    data = logmill_input(dataclasses.replace(setup, perf_file=None), topics, component)
    while True:
        with setup.serve(copy_of=data) as broker, setup.measure(setup.scaled(EVENTS), broker.process) as sample:
            broker.apply(project, component)
            *_, sample.results = (finish(broker, stage) for stage in stages)
        yield sample
