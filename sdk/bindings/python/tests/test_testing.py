"""The temporary broker and its pytest fixtures. `cargo e2e sdk_clients -- --ignored` runs this with
the program in `LOGMILL`, and components of `tests/guests` in `STATEFUL_MODULE` and `STREAM_MODULE`.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from logmill_client import Error, connect
from logmill_client._pending import pending_work
from logmill_client.testing import Broker, BrokerError, start_broker

pytest_plugins = ["pytester"]

PROJECTS = Path(__file__).parents[2] / "projects"


@pytest.fixture(scope="module")
def pipeline() -> Iterator[Broker]:
    with start_broker(PROJECTS / "pipeline") as broker:
        yield broker


def texts(broker: Broker, topic: str) -> list[str]:
    return [record.text() for record in broker.records(topic)]


def test_a_project_is_applied_with_its_environment_and_without_its_input(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LOGMILL_CONNECT", "quic://127.0.0.1:1")
    monkeypatch.setenv("LOGMILL_TOKEN", "of-another-broker")
    with start_broker(PROJECTS / "queue", env="large", variables={"PARTITIONS": "3"}) as broker:
        assert len(broker.client.topic("orders").partitions) == 3
        assert broker.records("orders") == []
        with pytest.raises(Error, match="oders"):
            broker.records("oders")
    assert not Path(broker.target).parent.exists()
    assert not (PROJECTS / "queue/.logmill").exists()


def test_a_failed_start_reports_its_cause(tmp_path: Path) -> None:
    (tmp_path / "logmill.toml").write_text('project = "broken"\nmisspelled = 1\n')
    with pytest.raises(BrokerError, match="misspelled"), start_broker(tmp_path):
        pass
    with pytest.raises(BrokerError, match="cannot find"), start_broker(program=tmp_path / "none"):
        pass

    program = tmp_path / "failing"
    program.write_text("#!/bin/sh\necho the disk is full >&2\n")
    program.chmod(0o755)
    with pytest.raises(BrokerError, match="the disk is full"), start_broker(program=program):
        pass


def test_a_killed_test_process_leaves_nothing_behind() -> None:
    script = (
        "import sys, logmill_client.testing\n"
        "with logmill_client.testing.start_broker() as broker:\n"
        "    print(broker.target, flush=True)\n"
        "    sys.stdin.read()\n"
    )
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        data = Path(os.fsdecode(child.stdout.readline().strip()))
        assert (data / "connection.json").exists()
        child.kill()

    # The directory is removed only after the broker has exited.
    deadline = time.monotonic() + 60
    while data.parent.exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_waiting_covers_retries_and_later_stages(pipeline: Broker) -> None:
    pipeline.client.producer("commands").send("1 count ada flaky")
    pipeline.wait_until_processed()
    assert texts(pipeline, "copies") == ["ada 1"]


def test_waiting_covers_the_timers_of_later_stages(pipeline: Broker) -> None:
    scripts = pipeline.client.producer("scripts")
    scripts.send("forward ada window 1000", key="ada", create_time_ms=1500)
    pipeline.wait_until_processed()
    assert texts(pipeline, "windows") == []

    # The first stage's watermark passes the window a moment before the second stage notices.
    status = json.loads(pipeline.run("status", "--output", "json"))
    forwarder = next(each for each in status["deployments"] if each["name"] == "forwarder")
    forwarder["stream_lanes"][0]["watermark"] = 5000
    assert pending_work(status, ignore=()) == ["windower: due timers in lane 0"]

    # This record has no output. It closes the window only through the watermark.
    scripts.send("nothing", key="ada", create_time_ms=5000)
    pipeline.wait_until_processed()
    assert texts(pipeline, "windows") == ["ada 1000:1"]


def test_waiting_covers_http_requests() -> None:
    with start_broker(PROJECTS / "pipeline", env="http", variables={"API_TOKEN": "t"}) as broker:
        broker.client.producer("commands").send("1 http http://127.0.0.1:1/")
        with pytest.raises(TimeoutError, match="counter: waiting HTTP requests 1"):
            broker.wait_until_processed(timeout=1)


def test_a_timeout_lists_the_pending_work() -> None:
    with start_broker(PROJECTS / "queue") as broker:
        broker.client.producer("orders").send(json={"cents": 5})
        with pytest.raises(TimeoutError, match=r"mails: lag 1 in orders/0.*no worker is connected"):
            broker.wait_until_processed(timeout=0)
        with pytest.raises(ValueError, match="existing deployments"):
            broker.wait_until_processed(ignore=["males"])
        broker.wait_until_processed(ignore=["mails"])


def test_the_fixture_redirects_connect(logmill_broker: Broker) -> None:
    logmill_broker.client.producer("only.here").send("hello")
    with connect() as client:
        assert client.topic("only.here").partitions[0].end == 1


@pytest.fixture
def logmill_options() -> dict[str, object]:
    return {"project": None}


def test_a_failed_test_shows_logs_and_dead_letters(pytester: pytest.Pytester) -> None:
    (pytester.path / "logmill.toml").write_text((PROJECTS / "pipeline/logmill.toml").read_text())
    pytester.makepyfile("""
        def test_failing(logmill_broker):
            for command in ["1 once k", "2 once k", "3 count ada reject"]:
                logmill_broker.client.producer("commands").send(command)
            logmill_broker.wait_until_processed()
            assert False
    """)
    result = pytester.runpytest_subprocess("-p", "logmill_client", timeout=300)
    result.assert_outcomes(failed=1)
    expected = ["log of counter:", "*k was seen at*", "dead letters of counter:", "*scripted*"]
    result.stdout.fnmatch_lines(expected)
