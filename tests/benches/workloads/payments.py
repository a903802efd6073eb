"""Tumbling windows and an interval join in Python: as a module, and on Quix Streams with Logmill as its Kafka broker."""

import collections
import json
import os
import pathlib
import subprocess

from harness import BENCHES, REPOSITORY, Missing, Process, note, record, scratch, verify
from workloads.modules import KEYS, START_MS, drain

EVENTS = {"windows": 60_000, "join": 30_000}
WINDOW_MS = 60_000


def event(kind, index, time_ms):
    """About 100 bytes of JSON."""
    fields = {"id": f"{kind}-{index}", "cents": index, "currency": "eur", "email": "ada@example.com", "channel": "web"}
    return record(KEYS[index % len(KEYS)], json.dumps(fields), time_ms)


def windows(count):
    """A window has 20 payments. A last payment for each key closes its windows."""
    times = [START_MS + 3 * index for index in range(count - len(KEYS))]
    totals = collections.Counter()
    for index, time_ms in enumerate(times):
        totals[KEYS[index % len(KEYS)], time_ms - time_ms % WINDOW_MS] += index
    times += [START_MS + 3 * count + 2 * WINDOW_MS] * len(KEYS)
    results = [(name, {"start": start, "end": start + WINDOW_MS, "value": total}) for (name, start), total in totals.items()]
    return {"payments": [event("p", index, time_ms) for index, time_ms in enumerate(times)]}, results


def join(count):
    """Each key has an order every two seconds, and its payment half a second later."""
    indexes = range(count // 2)
    topics = {
        "orders": [event("o", index, START_MS + 2 * index) for index in indexes],
        "payments": [event("p", index, START_MS + 2 * index + 501) for index in indexes],
    }
    return topics, [(KEYS[index % len(KEYS)], {"payment": f"p-{index}", "order": f"o-{index}"}) for index in indexes]


# Each returns the lines of its topics, and the expected keys and values of the results.
TASKS = {"windows": windows, "join": join}


def verify_results(broker, expected):
    def normalized(results):
        return sorted(json.dumps(result, sort_keys=True) for result in results)

    outputs = broker.run("consume", "out", "--from", "earliest")
    verify("results", normalized((output["key"], json.loads(output["value"])) for output in outputs), normalized(expected))


def logmill(setup, task):
    component, count = setup.build("python/payments.py"), setup.scaled(EVENTS[task], 2000)
    topics, expected = TASKS[task](count)
    flags = ("--config", f"task={task}", "--event-time", "create-time", "--grace", "4s", "--paused")
    while True:
        with setup.serve() as broker:
            broker.deploy(component, *flags, on=topics)
            for topic, lines in topics.items():
                broker.produce(lines, topic)
            sample = drain(setup, broker, count, len(expected))
            verify_results(broker, expected)
        yield sample


def run_quix(setup, python, task, topics, expected):
    with setup.serve() as broker, scratch() as state:
        for topic, lines in topics.items():
            broker.run("topic", "create", topic, "--partitions", 1)
            broker.produce(lines, topic)
        command = [python, "-I", BENCHES / "workloads/quix_app.py", broker.data / "connection.json", task, str(broker.produced)]
        with Process(command, cwd=state, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as app:
            app.expect("ready")
            with setup.measure(broker.produced, app, broker.process) as sample:
                broker_s = broker.process.cpu_s()
                print(file=app.stdin, flush=True)
                app.expect("done")
            broker_s = broker.process.cpu_s() - broker_s
        verify_results(broker, expected)
    return sample, broker_s


def quix(setup, task):
    """Subtracts a run with one event, which removes the joining of the group and the opening of the stores."""
    python = pathlib.Path(os.environ.get("QUIX_PYTHON", REPOSITORY / "target/tools/quix/bin/python")).absolute()
    if not python.exists():
        raise Missing("needs Quix Streams, from `tests/tools/install` or `QUIX_PYTHON`")
    startup, broker_startup_s = run_quix(setup, python, task, {"payments": [event("p", 0, START_MS)]}, [])
    while True:
        sample, broker_s = run_quix(setup, python, task, *TASKS[task](setup.scaled(EVENTS[task], 2000)))
        sample.subtract(startup)
        note(f"the broker of Quix Streams used {(broker_s - broker_startup_s) / sample.cpu_s:.0%} of their CPU time")
        yield sample
