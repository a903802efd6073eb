#!/usr/bin/env python3
"""Measures the same small stream module in each language: its speed, its memory, and the time to build and test it.

    python3 tests/benches/languages.py target/release/logmill [rust|python|typescript]...

Needs Linux, the toolchain of each language, and its package registry. Creates a project from each template, replaces its
source with that in `tests/benches/languages`, builds one component, and prints a table.

LOGMILL_BENCH_SECONDS sets the approximate duration of the run for the rate (10), LOGMILL_BENCH_LANES the lanes of the
run for the memory (16), and LOGMILL_BENCH_DIR the place for projects and data.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

from streams import ENVIRONMENT, Broker, run, setting

SOURCES = pathlib.Path(__file__).resolve().with_suffix("")
SECONDS = setting("SECONDS", 10)
LANES = setting("LANES", 16)
KEYS = 1000
WARM_UP_RECORDS = 5000
RECORDS_MAX = 1_000_000
# The value of `--lang`, the source file, and the command of the unit tests.
LANGUAGES = {
    "rust": ("rust", "src/lib.rs.in", "cargo test --lib"),
    "python": ("python", "app.py", ".venv/bin/pytest"),
    "typescript": ("ts", "src/index.ts", "npm test"),
}


def order(index):
    """About 200 bytes of JSON."""
    items = [{"sku": "tea-earl-grey", "quantity": 2, "cents": 450}, {"sku": "mug", "quantity": 1, "cents": 1200}]
    fields = {"id": f"o-{index:08}", "time": "2026-01-01T12:00:00Z", "email": "ada@example.com", "currency": "eur"}
    return json.dumps({**fields, "items": items}, separators=(",", ":"))


def produce(broker, count):
    # `Broker.produce` puts each value between quotes as it is.
    broker.produce((index % KEYS, order(index).replace('"', '\\"')) for index in range(count))


def seconds(action):
    started = time.monotonic()
    action()
    return time.monotonic() - started


def build(program, directory, language, results):
    """Returns the path of the component."""
    lang, source, unit_tests = LANGUAGES[language]
    project = directory / "s"
    # Without the user's caches, the first build and compilation are complete.
    environment = {**ENVIRONMENT, "XDG_CACHE_HOME": directory / "cache"}

    def call(*command, cwd=project):
        done = subprocess.run(command, cwd=cwd, env=environment, text=True, capture_output=True)
        if done.returncode:
            sys.exit(f"{command} failed:\n{done.stdout}{done.stderr}")

    def second_time(*command):
        call(*command)
        return f"{seconds(lambda: call(*command)):.1f} s"

    call(program, "module", "new", "s", "--world", "stream", "--lang", lang, cwd=directory)
    results["unit tests of the template"] = second_time(*unit_tests.split())

    shutil.copy(SOURCES / language / source, project / source.removesuffix(".in"))
    if language == "rust":
        call("cargo", "add", "serde_json")
        call("cargo", "fetch")
    steps = ({"topic": "s.in", "key": "k", "value": order(index)} for index in range(10))
    (project / "test.ndjson").write_text("".join(f"{json.dumps(step)}\n" for step in steps))
    results["first build"] = f"{seconds(lambda: call(program, 'module', 'build', '.')):.1f} s"
    results["first `module test`, which compiles"] = f"{seconds(lambda: call(program, 'module', 'test', '.', '--update')):.1f} s"
    results["`module test` on unchanged source"] = second_time(program, "module", "test", ".")
    [built] = run(program, "module", "build", project, environment=environment)
    component = pathlib.Path(built["path"])
    results["component size"] = f"{component.stat().st_size / 1e6:.2f} MB"
    return component


def start(program, data, component, lanes, code):
    """Returns a broker that has handled records in each lane. `code` is a directory with the compiled component."""
    broker = Broker(program, data, component)
    try:
        broker.start()
        # Compiling would take long, and leave memory behind. A broker that starts removes code that it doesn't need.
        for file in code.glob("*.code"):
            shutil.copy(file, data / "cache")
        broker.run("topic", "create", "in", "--partitions", str(lanes))
        broker.run("module", "deploy", "s", component, "--on", "in", "--out", "out", "--lanes", str(lanes))
        produce(broker, WARM_UP_RECORDS)
        broker.finish()
    except BaseException:
        broker.kill()
        raise
    return broker


def rate(broker, count):
    """Returns the records per second, for records that are produced beforehand."""
    broker.run("module", "pause", "s")
    produce(broker, count)
    broker.run("module", "resume", "s")
    return count / seconds(broker.finish)


def measure(program, language):
    results, resident = {}, {}
    with tempfile.TemporaryDirectory(dir=os.environ.get("LOGMILL_BENCH_DIR")) as name:
        directory = pathlib.Path(name).resolve()
        component = build(program, directory, language, results)
        for lanes in (1, LANES):
            broker = start(program, directory / f"data-{lanes}", component, lanes, directory / "cache/logmill/compiled")
            try:
                resident[lanes] = broker.memory("VmRSS")
                if lanes == 1:
                    count = min(int(rate(broker, 2 * WARM_UP_RECORDS) * SECONDS), RECORDS_MAX)
                    results["records per second in one lane"] = f"{rate(broker, count):,.0f}"
            finally:
                broker.kill()
    results["memory of the broker with one lane"] = f"{resident[1] / 1e6:,.0f} MB"
    results["memory per additional lane"] = f"{(resident[LANES] - resident[1]) / (LANES - 1) / 1e6:.1f} MB"
    return results


def main():
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(LANGUAGES) or LANES < 2:
        sys.exit(__doc__)
    languages = sys.argv[2:] or list(LANGUAGES)
    columns = [measure(pathlib.Path(sys.argv[1]).resolve(), language) for language in languages]
    print(f"| | {' | '.join(languages)} |\n|---|{'---:|' * len(languages)}")
    for name in columns[0]:
        print(f"| {name} | {' | '.join(column[name] for column in columns)} |")


main()
