"""Starts a temporary broker with a project, for the tests of an application.

with start_broker("shop") as broker:
    broker.client.producer("orders").send(json={"cents": 500})
    broker.wait_until_processed()
    assert [record.json() for record in broker.records("invoices")] == [{"cents": 600}]

With pytest, the fixture `logmill_broker` does the same for each test.
"""

import json
import os
import selectors
import shutil
import signal
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from ._blocking import Client, connect
from ._pending import Json, pending_work, positions
from ._types import Record

__all__ = ["Broker", "BrokerError", "start_broker"]

_START_SECONDS = 60
# The broker's own shutdown takes at most 10 s.
_STOP_SECONDS = 30
# A command may have to install the dependencies of a module, and build and compile it.
_COMMAND_SECONDS = 600
_POLL_SECONDS = 0.02
_REPORT_LOG_LINES = 50
_REPORT_DEAD_LETTERS = 10
_LOG_FILE = "broker.log"

# The variables with which a developer's shell selects another broker or environment.
_IGNORED_VARIABLES = (
    "LOGMILL_CA",
    "LOGMILL_CONNECT",
    "LOGMILL_ENV",
    "LOGMILL_FINGERPRINT",
    "LOGMILL_SERVER_NAME",
    "LOGMILL_TOKEN",
)

# A shell script that runs a command until its stdin has a line or is closed. It then stops its
# process group, and removes the directory in its first argument. The operating system closes that
# stdin when the test process dies, so even SIGKILL leaves no broker and no data behind.
_SUPERVISOR = """
directory=$1
shift
"$@" </dev/null &
exec >/dev/null
trap '' TERM
read -r line
kill -TERM 0
wait
cd / && rm -rf "$directory"
"""


class BrokerError(Exception):
    """The broker did not start or stop, or a `logmill` command failed. The message has the output
    of the program, such as an error in the project file or in a module's build.
    """


class Broker:
    """A temporary broker, which `start_broker` creates."""

    def __init__(
        self, client: Client, directory: Path, program: str, variables: Mapping[str, str]
    ) -> None:
        self.client = client
        """A client that is connected to the broker, with all rights."""
        self.target = str(directory / "data")
        """The broker's data directory. Pass it to `connect`, or set `LOGMILL_CONNECT` to it. Its
        `connection.json` has the addresses for HTTP and Kafka clients.
        """
        self._log_file = directory / _LOG_FILE
        self._program = program
        self._variables = {**variables, "LOGMILL_CONNECT": self.target}

    def wait_until_processed(self, *, timeout: float = 30, ignore: Collection[str] = ()) -> None:
        """Waits until the deployments have processed all stored records, including each other's
        outputs, and have no waiting HTTP requests and no due timers.

        A dead letter counts as processed. Timers and delayed records that are not due yet are not
        awaited. After `enqueue`, call `flush` first. `ignore` names the deployments not to wait
        for, such as a queue without a worker.

        Raises `TimeoutError` after `timeout` seconds, with the work that is still pending.
        """
        deadline = time.monotonic() + timeout
        status = self._status()
        unknown = set(ignore) - {deployment["name"] for deployment in status["deployments"]}
        if unknown:
            raise ValueError(f"ignore must be a list of existing deployments, got {ignore!r}")

        # A status is not a snapshot, so it can miss a record that moves from one deployment to
        # another. Two in a row without pending work, and with the same cursors, cannot.
        while True:
            previous = status
            status = self._status()
            pending = pending_work(status, ignore) or pending_work(previous, ignore)
            if not pending and positions(status, ignore) == positions(previous, ignore):
                return
            if time.monotonic() >= deadline:
                details = "\n".join(pending) or "new records keep arriving"
                raise TimeoutError(f"work is still pending after {timeout:g} s:\n{details}")
            time.sleep(_POLL_SECONDS)

    def records(self, topic: str) -> list[Record]:
        """Returns the records that a topic has now. Those of one partition are in order. Raises
        `logmill_client.Error` if the topic does not exist.
        """
        # A subscription would create a missing topic on this broker, and hide a misspelled name.
        self.client.topic(topic)
        with self.client.subscribe(topic, until_end=True) as records:
            return list(records)

    def run(self, *arguments: str | os.PathLike[str]) -> str:
        """Runs `logmill` with these arguments against this broker, and returns its stdout.

        Raises `BrokerError` unless the command exits with 0 within 10 minutes.
        """
        words = [os.fspath(argument) for argument in arguments]
        command = " ".join(["logmill", *words])
        try:
            result = subprocess.run(
                [self._program, *words],
                env=self._variables,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                timeout=_COMMAND_SECONDS,
            )
        except subprocess.TimeoutExpired:
            raise BrokerError(f"`{command}` did not finish in {_COMMAND_SECONDS} s") from None
        if result.returncode != 0:
            output = (result.stdout + result.stderr).strip()
            raise BrokerError(f"`{command}` exited with {result.returncode}:\n{output}")
        return result.stdout

    def report(self) -> str:
        """Returns a text that helps to explain a failed test: the pending work, the last log lines
        of each module and of the broker, and the first dead letters of each deployment.
        """
        sections = {}
        try:
            status = self._status()
            sections["pending work"] = "\n".join(pending_work(status, ignore=()))
            for deployment in status["deployments"]:
                name = deployment["name"]
                if deployment["digest"] is not None:
                    sections[f"log of {name}"] = _last_lines(self.run("module", "logs", name))
                if deployment["open_dead_letters"]:
                    letters = self.run("dlq", "show", name, f"--max={_REPORT_DEAD_LETTERS}")
                    sections[f"dead letters of {name}"] = letters.rstrip()
        except BrokerError as error:
            sections["this report is incomplete"] = str(error)
        sections["log of the broker"] = _last_lines(self._log_file.read_text(errors="replace"))
        return "\n\n".join(f"{title}:\n{text}" for title, text in sections.items() if text)

    def _status(self) -> Json:
        status: Json = json.loads(self.run("status", "--output", "json"))
        return status


@contextmanager
def start_broker(
    project: str | os.PathLike[str] | None = None,
    *,
    env: str | None = None,
    variables: Mapping[str, str] | None = None,
    program: str | os.PathLike[str] | None = None,
) -> Iterator[Broker]:
    """Runs a broker with free ports and temporary data for the duration of a `with` block.

    `project` is a directory with a `logmill.toml`, which is applied without its sample input. With
    None, the broker starts empty. `env` selects an environment of that file. `variables` are added
    to the environment variables that the file and the secrets of its modules can refer to.

    `program` is the path of `logmill`. It defaults to the variable `LOGMILL`, then to the program
    in this Python environment, and then to the one in `PATH`.

    Raises `BrokerError` if the program is missing, the broker does not start, the project is
    invalid, or a module does not build or start.
    """
    if project is None and env is not None:
        raise ValueError(f"env selects an environment of a project, but there is none for {env!r}")
    path = _find_program(program)
    inherited = {name: text for name, text in os.environ.items() if name not in _IGNORED_VARIABLES}
    all_variables = {**inherited, **(variables or {})}

    with _broker_process(path, all_variables) as directory, _connect(directory / "data") as client:
        broker = Broker(client, directory, path, all_variables)
        if project is not None:
            env_flags = [] if env is None else ["--env", env]
            broker.run("apply", project, *env_flags)
        yield broker


def _find_program(program: str | os.PathLike[str] | None) -> str:
    """Returns the absolute path of `logmill`, as `start_broker` describes."""
    chosen = program or os.environ.get("LOGMILL")
    if chosen:
        found = shutil.which(chosen)
    else:
        scripts = sysconfig.get_path("scripts")
        found = shutil.which("logmill", path=scripts) or shutil.which("logmill")
    if found is None:
        raise BrokerError(
            f"cannot find the program {chosen or 'logmill'}; "
            "install logmill, or set the variable LOGMILL to its path"
        )
    return os.path.abspath(found)


@contextmanager
def _broker_process(program: str, variables: Mapping[str, str]) -> Iterator[Path]:
    """Runs a broker in a temporary directory, and yields that directory once the broker is ready.

    The broker is `logmill dev`, because that keeps compiled modules in the user's cache. It
    announces itself only in its working directory, so the developer's commands do not find it.
    """
    directory = Path(tempfile.mkdtemp(prefix="logmill-test-"))
    command = [program, "dev", "--free-ports", "--data", str(directory / "data")]
    with open(directory / _LOG_FILE, "wb") as log:
        supervisor = subprocess.Popen(
            ["/bin/sh", "-c", _SUPERVISOR, "logmill-test", str(directory), *command],
            cwd=directory,
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
        )
    try:
        if not _becomes_ready(supervisor):
            output = _last_lines((directory / _LOG_FILE).read_text(errors="replace"))
            raise BrokerError(f"the broker did not start:\n{output}")
        yield directory
    finally:
        _stop(supervisor, directory)


def _becomes_ready(supervisor: "subprocess.Popen[bytes]") -> bool:
    """Waits for the broker's first line. Returns False if it exits or takes too long instead."""
    assert supervisor.stdout is not None
    with selectors.DefaultSelector() as selector:
        selector.register(supervisor.stdout, selectors.EVENT_READ)
        if not selector.select(_START_SECONDS):
            return False
    return bool(supervisor.stdout.readline())


def _stop(supervisor: "subprocess.Popen[bytes]", directory: Path) -> None:
    try:
        # Closing stdin would not be enough, because a forked process may keep the pipe open.
        supervisor.communicate(b"stop\n", timeout=_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(supervisor.pid, signal.SIGKILL)
        supervisor.communicate()
        shutil.rmtree(directory)
        raise BrokerError(f"the broker did not stop in {_STOP_SECONDS} s, and was killed") from None


def _last_lines(text: str) -> str:
    return "\n".join(text.splitlines()[-_REPORT_LOG_LINES:])


def _connect(data: Path) -> Client:
    """Connects with the broker's own token, since `LOGMILL_TOKEN` may be that of another broker."""
    connection = json.loads((data / "connection.json").read_text(encoding="utf-8"))
    return connect(data, token=connection["token"])
