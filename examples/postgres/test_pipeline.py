"""Runs outbox → topic → table, and kills each process. `LOGMILL` names the `logmill` program."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from logmill_client import connect

HERE = Path(__file__).parent
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
# PostgreSQL does not run as root.
USER = "postgres" if os.geteuid() == 0 else None
INSERT = """INSERT INTO outbox (key, payload)
    SELECT n %% 7, to_jsonb(n) FROM generate_series(%s::int, %s) n"""


class System:
    """The four processes. One that has exited is started again, as by systemd."""

    def __init__(self, directory: Path) -> None:
        logmill = os.environ.get("LOGMILL", "logmill")
        self.commands: dict[str, list[Any]] = {
            "postgres": [POSTGRES / "postgres", "-D", directory / "pg", "-k", directory, "-h", ""],
            "broker": [logmill, "serve", "--free-ports", "--data", directory / "data"],
        }
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def until(self, condition: Callable[[], object]) -> None:
        for _ in range(1200):
            for name, command in self.commands.items():
                if name not in self.processes or self.processes[name].poll() is not None:
                    user = USER if name == "postgres" else None
                    self.processes[name] = subprocess.Popen(command, user=user, cwd="/")
            with suppress(psycopg.OperationalError):
                if condition():
                    return
            time.sleep(0.1)
        raise TimeoutError

    def kill(self, name: str) -> None:
        # For PostgreSQL, this one also ends the backends, likewise without a checkpoint.
        self.processes[name].send_signal(signal.SIGQUIT if name == "postgres" else signal.SIGKILL)
        self.processes[name].wait()


def query(text: str, *arguments: object) -> list[Any]:
    with psycopg.connect() as database:
        cursor = database.execute(text, arguments or None)
        return [row[0] for row in cursor] if cursor.description else []


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> Iterator[System]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o777)
        initdb = [POSTGRES / "initdb", "-D", directory / "pg", "-U", "postgres", "--no-sync"]
        subprocess.run(initdb, user=USER, cwd="/", check=True)
        variables = {"PGHOST": name, "PGUSER": "postgres", "LOGMILL_CONNECT": f"{name}/data"}
        for variable, value in variables.items():
            monkeypatch.setenv(variable, value)
        system = System(directory)
        try:
            system.until(
                lambda: (directory / "data/connection.json").exists() and query("SELECT 1")
            )
            query((HERE / "schema.sql").read_text())
            with connect() as client:
                client.create_topic("events", partitions=3, dedupe_window=timedelta(seconds=5))
            for program in "relay", "sink":
                system.commands[program] = [sys.executable, HERE / f"{program}.py", "events"]
            yield system
        finally:
            for program in system.processes:
                system.kill(program)


def assert_stored(system: System, count: int) -> None:
    """Exactly the events 1 to `count` are in the table, and those of each key are in order."""
    stored = "SELECT count(DISTINCT payload) FROM events"
    system.until(lambda: query(stored) == [count] and not query("SELECT id FROM outbox"))
    with connect() as client:
        assert sum(1 for _ in client.subscribe("events", until_end=True)) == count
    by_key = query("SELECT payload FROM events ORDER BY key, id")
    assert by_key == sorted(range(1, count + 1), key=lambda n: n % 7)


def test_each_event_is_stored_once(system: System) -> None:
    # A transaction commits after one with a higher ID has been relayed.
    with psycopg.connect() as slow:
        slow.execute(INSERT, [1, 1])
        query(INSERT, 2, 2)
        system.until(lambda: query("SELECT payload FROM events") == [2])
    assert_stored(system, 2)

    # Each program is killed just before its commit, and stays down beyond the dedupe window.
    waiting = "SELECT pid FROM pg_locks WHERE NOT granted AND locktype = 'relation'"
    with psycopg.connect() as blocker:
        blocker.execute("LOCK logmill_offsets IN SHARE MODE")
        query(INSERT, 3, 100)
        system.until(lambda: len(query(waiting)) == 2)
        system.kill("relay")
        system.kill("sink")
        time.sleep(6)
    assert_stored(system, 100)

    count = 100
    for name in 2 * ["broker", "postgres", "relay", "sink"]:
        query(INSERT, count + 1, count + 3000)
        system.until(lambda: query("SELECT count(*) FROM events")[0] > count)  # noqa: B023
        system.kill(name)
        count += 3000
        system.until(lambda: query("SELECT 1"))
    assert_stored(system, count)


@pytest.mark.skipif("SCRIPTED_MODULE" not in os.environ, reason="needs tests/guests/stream")
def test_the_table_has_the_corrected_view(system: System) -> None:
    def logmill(*arguments: str) -> None:
        subprocess.run([os.environ.get("LOGMILL", "logmill"), *arguments], check=True)

    def repair(*flags: str) -> None:
        logmill("module", "deploy", "m", os.environ["SCRIPTED_MODULE"], *flags)
        logmill("replay", "m", "--from", "earliest", "--apply", "--yes")

    def has_rows(*numbers: int) -> bool:
        return query("SELECT payload FROM events ORDER BY 1") == [[number] for number in numbers]

    # The module outputs its key and the word after `say`, which makes a JSON array. It runs the
    # `old` steps unless it is fixed, and then the `new` ones.
    deploy = ["module", "deploy", "m", os.environ["SCRIPTED_MODULE"], "--world", "consumer"]
    logmill(*deploy, "--on", "scripts", "--out", "events")
    for script in ["say 1]", "old say 2]", "new say 3]", "old say 4]; new say 5]"]:
        logmill("produce", "scripts", script, "--key", "[")
    system.until(lambda: has_rows(1, 2, 4))
    repair("--config", "fixed=1")
    system.until(lambda: has_rows(1, 3, 5))

    # A new sink gets the records and the corrections of two repairs at the same time.
    system.kill("sink")
    repair("--remove-config", "fixed")
    repair("--config", "fixed=1")
    query("TRUNCATE events, logmill_offsets")
    applied = "SELECT next_offset FROM logmill_offsets WHERE topic = 'events.corrections'"
    system.until(lambda: query(applied) == [9])
    assert has_rows(1, 3, 5)
