"""Queries of Nexmark on Logmill and on Flink. Both have a parallelism of 1, and read JSON that is already on disk.

For each query, both parse every JSON value of the same topics.
"""

import atexit
import contextlib
import dataclasses
import functools
import json
import os
import pathlib
import subprocess
import tomllib

from harness import CACHE, REPOSITORY, Missing, Process, require, scratch, setting, until

EXAMPLE = "examples/nexmark"
# The number of generated events for each query. q3 gets more, because it ignores the bids, which are 92 % of them.
EVENTS = {"q3": 10_000_000, "q5": 2_000_000, "q7": 2_000_000, "q11": 2_000_000}
# Flink's CPU time for this share of the events counts as the warm-up of a job.
WARM_UP_SHARE = 0.2
EVENTS_PER_SECOND = 10_000
# Holds the events, which all queries and rounds share.
INPUTS = contextlib.ExitStack()
atexit.register(INPUTS.close)
# These keep state after their last result. Each other stage has finished once it has none.
KEEP_STATE = ("q3", "q5.counts", "q7.candidates")

FLINK_BACKENDS = {"hashmap": "Flink SQL, heap", "rocksdb": "Flink SQL, RocksDB"}
# PyPI's package has no working SQL client. This one runs each line of its input as a job, and then prints "done".
FLINK_RUNNER = """
import org.apache.flink.configuration.GlobalConfiguration;
import org.apache.flink.table.api.TableEnvironment;

public class Runner {
    public static void main(String[] arguments) throws Exception {
        var jobs = new java.util.Scanner(System.in);
        var replies = System.out;
        System.setOut(System.err);
        try {
            while (jobs.hasNextLine()) {
                var tables = TableEnvironment.create(GlobalConfiguration.loadConfiguration());
                for (String statement : jobs.nextLine().split(";")) {
                    tables.executeSql(statement).await();
                }
                replies.println("done");
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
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
state.backend.type: {backend}
pipeline.object-reuse: true
execution.checkpointing.dir: file://{directory}/checkpoints
execution.checkpointing.incremental: true
execution.checkpointing.interval: 10s
restart-strategy.type: none
table.local-time-zone: UTC
table.exec.mini-batch.enabled: true
table.exec.mini-batch.allow-latency: 2s
table.exec.mini-batch.size: 50000
"""
EVENT_TIME = "date_time BIGINT, ts AS TO_TIMESTAMP_LTZ(date_time, 3), WATERMARK FOR ts AS ts - INTERVAL '4' SECOND"
# The topics that each query reads, with the columns that it needs.
SOURCES = {
    "q3": {
        "person": "id BIGINT, name STRING, city STRING, state STRING",
        "auction": "id BIGINT, seller BIGINT, category BIGINT",
    },
    "q5": {"bid": f"auction BIGINT, {EVENT_TIME}"},
    "q7": {"bid": f"auction BIGINT, bidder BIGINT, price BIGINT, extra STRING, {EVENT_TIME}"},
    "q11": {"bid": f"bidder BIGINT, {EVENT_TIME}"},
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


def generate(directory, sources, events, *flags):
    """Writes the file `TOPIC.ndjson` for each topic in `sources`."""
    for unused in {"person", "auction", "bid"} - set(sources):
        (directory / f"{unused}.ndjson").symlink_to(os.devnull)
    manifest = REPOSITORY / EXAMPLE / "generator" / "Cargo.toml"
    cargo = ["cargo", "run", "-q", "--release", "--locked", "--manifest-path", manifest]
    environment = {"CARGO_TARGET_DIR": CACHE / "nexmark", **os.environ}
    subprocess.run([*cargo, "--", directory, str(events), str(EVENTS_PER_SECOND), *flags], env=environment, check=True)


@functools.cache
def flink_input(sources, events):
    """Returns a directory with the events."""
    directory = INPUTS.enter_context(scratch())
    generate(directory, sources, events, "--values")
    return directory


@contextlib.contextmanager
def start_flink(backend):
    """Yields the JVM of `FLINK_RUNNER`."""
    home = os.environ.get("FLINK_HOME")
    jars = home and os.pathsep.join(map(str, sorted(pathlib.Path(home).resolve().glob("lib/*.jar"))))
    if not jars:
        raise Missing("needs Flink in `FLINK_HOME`")
    with scratch() as directory:
        (directory / "config.yaml").write_text(FLINK_CONFIG.format(directory=directory, backend=backend))
        (directory / "Runner.java").write_text(FLINK_RUNNER)
        subprocess.run([require("javac"), "-proc:none", "-cp", jars, directory / "Runner.java"], check=True)

        opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "net", "io", "nio", "util")]
        # The heap is about that of a default JobManager and TaskManager. Without a limit, it grows with the machine.
        # The parallel collector needs less CPU time than the default one.
        heap = f"-Xmx{setting('FLINK_HEAP_MIB', 1024)}m"
        java = ["java", heap, "-XX:+UseParallelGC", *opens, "-cp", f"{jars}{os.pathsep}{directory}", "Runner"]
        environment = {**os.environ, "FLINK_CONF_DIR": directory}
        with Process(java, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as jvm:
            yield jvm


def run_flink_job(setup, jvm, query, events):
    """Runs a query to the end of its input, and returns the sample."""
    files = flink_input(tuple(SOURCES[query]), events)
    result_columns, sql = FLINK_QUERIES[query]
    with scratch() as results:
        tables = [(name, columns, files / f"{name}.ndjson") for name, columns in SOURCES[query].items()]
        statements = [
            f"CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'format' = 'json', 'path' = '{path}')"
            for name, columns, path in (*tables, ("results", result_columns, results))
        ]
        job = ";".join([*statements, f"INSERT INTO results {sql}"]).replace("\n", " ")
        with setup.measure(events, jvm) as sample:
            print(job, file=jvm.stdin, flush=True)
            jvm.expect("done")
        sample.results = sum(part.read_bytes().count(b"\n") for part in results.glob("part-*"))
    return sample


def flink(setup, query, backend):
    """Measures the cost of further events in a job that is already running.

    All jobs run in one JVM, and the first one only warms it up. Each job still has to be planned and started, and its
    generated code has to be compiled. So each round subtracts the events and the CPU time of a shorter job.
    """
    events = setup.scaled(EVENTS[query])
    warm_up_events = round(events * WARM_UP_SHARE)
    with start_flink(backend) as jvm:
        run_flink_job(setup, jvm, query, events)
        while True:
            warm_up = run_flink_job(setup, jvm, query, warm_up_events)
            sample = run_flink_job(setup, jvm, query, events)
            sample.subtract(warm_up)
            sample.count -= warm_up.count
            yield sample


@functools.cache
def logmill_input(setup, topics, component, sources, events):
    """Returns a data directory with the events."""
    broker = INPUTS.enter_context(setup.serve())
    broker.apply(topics, component)
    with scratch() as directory:
        generate(directory, sources, events)
        for topic in sources:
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
    events = setup.scaled(EVENTS[query])
    data = logmill_input(dataclasses.replace(setup, perf_file=None), topics, component, tuple(SOURCES[query]), events)
    while True:
        with setup.serve(copy_of=data) as broker, setup.measure(events, broker.process) as sample:
            broker.apply(project, component)
            *_, sample.results = (finish(broker, stage) for stage in stages)
        yield sample
