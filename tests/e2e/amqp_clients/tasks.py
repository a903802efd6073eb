"""Unmodified Celery against an AMQP broker: `BROKER=URL SCENARIO=NAME python3 tasks.py`. Exits if an assertion fails.

The script starts a worker, which imports the tasks from this file. The scenarios also pass on RabbitMQ 3.10.
"""

import contextlib
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from celery import Celery

DEADLINE_SECONDS = 60
WORKER = "worker@tests"

app = Celery("tasks", broker=os.environ["BROKER"], backend="rpc://")
if os.environ["SCENARIO"] == "delayed_delivery":
    app.conf.task_default_queue_type = "quorum"
    app.conf.task_default_exchange_type = "topic"
    app.conf.broker_transport_options = {"confirm_publish": True}


@app.task(name="add")
def add(left, right):
    return left + right


@app.task(name="fail")
def fail():
    raise ValueError("on purpose")


@app.task(name="flaky", bind=True)
def flaky(self, failures):
    if self.request.retries < failures:
        raise self.retry(countdown=1)
    return self.request.retries


@app.task(name="expiries", bind=True)
def expiries(self):
    """Returns the queues that dead-lettered this task, most recent first."""
    return [[death["queue"], death["reason"], death["count"]] for death in self.request.headers["x-death"]]


def result(task):
    return task.get(timeout=DEADLINE_SECONDS, propagate=False)


@contextlib.contextmanager
def worker():
    """Runs a worker with the default pool, mingle, gossip and heartbeats."""
    command = [sys.executable, "-B", "-m", "celery", "--app", "tasks", "worker"]
    command += ["--hostname", WORKER, "--concurrency", "1", "--loglevel", "info"]
    with tempfile.TemporaryFile("w+", encoding="utf-8") as file:
        process = subprocess.Popen(command, cwd=Path(__file__).parent, stdout=file, stderr=file)
        try:
            # A worker takes tasks only after it has declared all its exchanges and queues.
            assert result(add.delay(1, 2)) == 3
            yield
            app.control.shutdown()
            assert process.wait(DEADLINE_SECONDS) == 0
        finally:
            process.kill()
            process.wait()
            file.seek(0)
            log = file.read()
            print(log, file=sys.stderr)
    assert "mingle: all alone" in log
    # The worker recovers from a closed channel or connection, so only its log shows them.
    problems = re.findall(r"(?:ERROR|CRITICAL)/MainProcess.*|Connection to broker lost|Failed to .*", log)
    assert not problems, problems


def wait_for_heartbeat():
    with app.connection() as connection:
        receiver = app.events.Receiver(connection)

        def stop(event):
            assert event["hostname"] == WORKER, event
            receiver.should_stop = True

        receiver.handlers["worker-heartbeat"] = stop
        receiver.capture(timeout=DEADLINE_SECONDS, wakeup=False)


def defaults():
    with worker():
        # The worker raises its prefetch count for each task that it holds until a countdown ends.
        delayed = [add.apply_async((number, 1), countdown=1) for number in range(10)]
        retried = flaky.delay(2)
        assert repr(result(fail.delay())) == "ValueError('on purpose')"
        assert app.control.ping([WORKER], timeout=DEADLINE_SECONDS) == [{WORKER: {"ok": "pong"}}]
        wait_for_heartbeat()
        assert [result(task) for task in delayed] == list(range(1, 11))
        assert result(retried) == 2


def delayed_delivery():
    """With quorum queues, a countdown passes 28 exchanges, and waits in a queue for each of its set bits."""
    with worker():
        delayed = expiries.apply_async(countdown=3)
        retried = flaky.delay(2)
        deaths = result(delayed)
        assert deaths == [["celery_delayed_0", "expired", 1], ["celery_delayed_1", "expired", 1]], deaths
        assert result(retried) == 2


if __name__ == "__main__":
    globals()[os.environ["SCENARIO"]]()
