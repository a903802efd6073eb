"""Shared code of the benchmarks in Python: processes and their CPU time, brokers, and module builds. Needs Linux."""

import contextlib
import dataclasses
import fcntl
import hashlib
import json
import os
import pathlib
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

BENCHES = pathlib.Path(__file__).resolve().parent
REPOSITORY = BENCHES.parents[1]
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache") / "logmill-benches"
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("LOGMILL_")}
DEADLINE_S = 1800
# A process is quiet if it uses less than this share of a core for this long.
QUIET_SHARE, QUIET_S = 0.02, 0.15
# For each directory of `languages`: the value of `--lang`, the SDK, and the template's source file.
TEMPLATES = {
    "rust": ("rust", "sdk/module", "src/lib.rs"),
    "python": ("python", "sdk/python", "app.py"),
    "typescript": ("ts", "sdk/typescript", "src/index.ts"),
}
RUST_DEPENDENCIES = """
logmill-module = { path = "vendor/logmill/sdk/module", features = ["json"] }
serde = { version = "1", features = ["derive"] }
serde_json = "1"
"""


class Missing(Exception):
    """A program that a workload needs is not installed."""


def setting(name, default):
    return int(os.environ.get(f"LOGMILL_BENCH_{name}", default))


def note(text):
    print(text, file=sys.stderr, flush=True)


def row(*cells):
    print(f"| {' | '.join(cells)} |", flush=True)


def require(program):
    if not shutil.which(program):
        raise Missing(f"needs {program}")
    return program


def verify(what, actual, expected):
    if actual != expected:
        raise RuntimeError(f"wrong {what}: expected {expected!r:.300}, got {actual!r:.300}")


def until(what, check, poll_s=0.2):
    deadline = time.monotonic() + DEADLINE_S
    while not (result := check()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(poll_s)
    return result


def run(program, *arguments, environment=ENVIRONMENT):
    """Returns the lines of JSON that a `logmill` command prints."""
    command = [str(part) for part in (program, *arguments, "-o", "json")]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{done.stdout[-2000:]}{done.stderr}")
    return [json.loads(line) for line in done.stdout.splitlines()]


def key(index):
    """24 bytes, distinct for each index, and in no order."""
    return f"{index * 0x9E3779B97F4A7C15F39CC061 % 2**96:024x}"


def record(key, value, create_ts=None):
    """A line for `Broker.produce`. Of the characters that JSON escapes, only the value's quotes are allowed."""
    time_field = f',"create_ts":{create_ts}' if create_ts else ""
    escaped = value.replace('"', '\\"')
    return f'{{"key":"{key}","value":"{escaped}"{time_field}}}\n'


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextlib.contextmanager
def scratch():
    with tempfile.TemporaryDirectory(prefix="logmill-bench-", dir=os.environ.get("LOGMILL_BENCH_DIR")) as name:
        yield pathlib.Path(name).resolve()


class Process(subprocess.Popen):
    """A child process that is killed at the end of its `with` block."""

    def __exit__(self, *error):
        self.kill()
        super().__exit__(*error)

    def cpu_s(self):
        """The user and system time of all its threads, from the clock of clock_getcpuclockid(3)."""
        return time.clock_gettime_ns(~self.pid << 3 | 2) / 1e9

    def peak_bytes(self):
        return self._memory_bytes("VmHWM")

    def resident_bytes(self):
        return self._memory_bytes("VmRSS")

    def _memory_bytes(self, field):
        status = pathlib.Path(f"/proc/{self.pid}/status").read_text()
        return int(status.partition(f"{field}:")[2].split()[0]) * 1024

    def settle(self, seconds_max=20):
        """Waits until it is quiet. Unlike a request, this costs it nothing."""
        for _ in range(round(seconds_max / QUIET_S)):
            before = self.cpu_s()
            time.sleep(QUIET_S)
            if self.cpu_s() - before < QUIET_SHARE * QUIET_S:
                return

    def expect(self, line):
        """Waits for its next line of output, which must be `line`. Needs `text=True` and a pipe as `stdout`."""
        if not select.select([self.stdout], [], [], DEADLINE_S)[0]:
            raise TimeoutError(f"timed out waiting for {self.args[0]} to print {line!r}")
        verify(f"output of {self.args[0]}", self.stdout.readline(), f"{line}\n")

    def connect(self, port):
        """Connects to its TCP port, once it listens."""

        def attempt():
            if self.poll() is not None:
                raise RuntimeError(f"{self.args[0]} exited with {self.returncode}")
            with contextlib.suppress(ConnectionRefusedError):
                return socket.create_connection(("127.0.0.1", port), DEADLINE_S)

        connection = until(f"port {port}", attempt, poll_s=0.05)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection


@dataclasses.dataclass
class Sample:
    """One round of a workload."""

    count: float
    cpu_s: float = 0
    peak_bytes: int | None = None
    # Records per second of wall time.
    rate: float | None = None
    # What every other system must also get for this workload.
    results: object = None
    # The percentiles of each kind of latency, as in `latencies_ms["ack"]["p99"]`.
    latencies_ms: dict | None = None
    # By how much the log has grown.
    stored_bytes: int | None = None

    def subtract(self, startup):
        self.cpu_s -= startup.cpu_s
        if self.cpu_s <= 0:
            raise RuntimeError("too few records to tell their cost from that of the startup; raise --scale")


@contextlib.contextmanager
def profile(process, file):
    """Runs `perf record` during the block."""
    flags = os.environ.get("LOGMILL_BENCH_PERF", "-e cpu-clock").split()
    ours, theirs = socket.socketpair()
    control = ["-D", "-1", "--control", f"fd:{theirs.fileno()},{theirs.fileno()}"]
    command = [require("perf"), "record", "-q", "-N", *flags, *control, "-p", str(process.pid), "-o", file]
    with ours, Process(command, pass_fds=[theirs.fileno()]) as perf:
        theirs.close()
        ours.sendall(b"enable\n")
        verify("response of perf", ours.recv(16)[:3], b"ack")
        yield
        perf.send_signal(signal.SIGINT)
        perf.wait()


@dataclasses.dataclass(frozen=True)
class Setup:
    """What a workload runs on. The options of `speed.py` describe the fields."""

    program: pathlib.Path
    client: pathlib.Path | None = None
    checkout: pathlib.Path | None = None
    scale: float = 1
    perf_file: pathlib.Path | None = None

    def scaled(self, count, unit=1000):
        return max(round(count * self.scale / unit), 1) * unit

    @contextlib.contextmanager
    def profile(self, process):
        with profile(process, self.perf_file) if self.perf_file else contextlib.nullcontext():
            yield

    @contextlib.contextmanager
    def measure(self, count, *processes):
        """Measures the CPU time of the block, and of the background work that it causes."""
        sample = Sample(count)
        for process in processes:
            process.settle()
        with self.profile(processes[0]):
            before = sum(process.cpu_s() for process in processes)
            yield sample
            for process in processes:
                process.settle()
            sample.cpu_s = sum(process.cpu_s() for process in processes) - before
        sample.peak_bytes = sum(process.peak_bytes() for process in processes)

    @contextlib.contextmanager
    def serve(self, *flags, copy_of=None):
        with scratch() as data:
            if copy_of:
                shutil.copytree(copy_of, data, dirs_exist_ok=True)
                os.sync()
            broker = Broker(self, data, flags)
            try:
                broker.start()
                yield broker
            finally:
                broker.kill()

    def build(self, source, appended=""):
        """Returns the cached component of a file in `languages`, or of a directory of Rust sources. `appended` is added to the file."""
        with self._new_project(source, appended) as (language, new):
            files = sorted(file for file in new.rglob("*") if file.is_file())
            digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
        component = CACHE / f"{language}-{digest:.16}.wasm"
        if not component.exists():
            with self.project(source, appended) as project:
                note(f"building {source}")
                copy_once(run(self.client or self.program, "module", "build", project)[0]["path"], component)
        return component

    @contextlib.contextmanager
    def project(self, source, appended=""):
        """Yields the directory of a project with this source. The builds of a language share it, so that its tools are installed once."""
        with self._new_project(source, appended) as (language, new):
            project = CACHE / language
            project.mkdir(parents=True, exist_ok=True)
            with project.with_suffix(".lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                for part in ("src", "vendor"):
                    shutil.rmtree(project / part, ignore_errors=True)
                shutil.copytree(new, project, copy_function=shutil.copy, dirs_exist_ok=True)
                yield project

    @contextlib.contextmanager
    def _new_project(self, source, appended):
        """Yields the language and a temporary project. That comes from `logmill module new`, so it has the SDK of the binary."""
        path = BENCHES / "languages" / source
        language = "rust" if path.is_dir() else source.partition("/")[0]
        lang, sdk, entry = TEMPLATES[language]
        with scratch() as directory:
            new = directory / "bench"
            environment = {**ENVIRONMENT, "LOGMILL_NO_INSTALL": "1"}
            run(self.program, "module", "new", new, "--world", "stream", "--lang", lang, environment=environment)
            if path.is_dir():
                shutil.copytree(path, new / "src", dirs_exist_ok=True)
            else:
                (new / entry).write_text(path.read_text() + appended)
            if self.checkout:
                ignore = shutil.ignore_patterns(".*", "__pycache__", "node_modules", "target", "dist", "test", "tests", "*.md")
                for part in ("wit", sdk):
                    shutil.copytree(self.checkout / part, new / "vendor/logmill" / part, ignore=ignore, dirs_exist_ok=True)
            if language == "rust":
                manifest = new / "Cargo.toml"
                manifest.write_text(re.sub("logmill-module = .*", RUST_DEPENDENCIES, manifest.read_text()))
            yield language, new


def copy_once(source, target):
    """Copies a file atomically, unless the target exists."""
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target.with_suffix(f".{os.getpid()}")).rename(target)


class Broker:
    """A broker process. Unless a method is told otherwise, the module `s` reads the topic `in` and writes `out`."""

    def __init__(self, setup, data, flags):
        self.program, self.client = setup.program, setup.client or setup.program
        self.data, self.flags = data, flags
        self.environment = {**ENVIRONMENT, "LOGMILL_CONNECT": data, "LOGMILL_LOG": "warn"}
        self.process = self.connection = None
        self.produced = 0

    def spawn(self, *arguments, **pipes):
        return subprocess.Popen([self.client, *arguments], env=self.environment, text=True, **pipes)

    def run(self, *arguments):
        return run(self.client, *arguments, environment=self.environment)

    def start(self):
        command = [self.program, "serve", "--free-ports", "--data", self.data, *self.flags]
        self.process = Process(command, env=self.environment, text=True, stdout=subprocess.PIPE)
        if not any(line.startswith("ready") for line in self.process.stdout):
            raise RuntimeError("the broker did not start")
        self.connection = json.loads((self.data / "connection.json").read_text())

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    @contextlib.contextmanager
    def cached_code(self, component):
        """Lets the block deploy a component without compiling it again, which takes long and leaves memory behind."""
        content = pathlib.Path(component).read_bytes()
        # Components that differ only in their last section, which has an interpreter's program, share their code.
        shared = content.rpartition(b"\x0elogmill:source")[0][:-8] or content
        saved = CACHE / f"code-{hashlib.sha256(shared).hexdigest():.16}"
        for file in saved.glob("*.code"):
            copy_once(file, self.data / "cache" / file.name)
        before = set((self.data / "cache").glob("*.code"))
        yield
        for file in set((self.data / "cache").glob("*.code")) - before:
            if not file.is_symlink():
                copy_once(file, saved / file.name)

    def deploy(self, component, *flags, on=("in",), partitions=1):
        """Deploys `s`, with a lane for each partition."""
        for topic in on:
            self.run("topic", "create", topic, "--partitions", partitions)
        with self.cached_code(component):
            self.run("module", "deploy", "s", component, "--on", *on, "--out", "out", *flags)

    def apply(self, project, component):
        with scratch() as directory, self.cached_code(component):
            (directory / "logmill.toml").write_text(project)
            self.run("apply", directory, "--yes")

    def produce(self, lines, topic="in", is_live=False):
        """Produces lines from `record` in batches. If `is_live`, each is passed on at once."""
        arguments = ("produce", topic, "--format", "record", "--file", "-", "-o", "json")
        with self.spawn(*arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as producer:
            producer.stdin.reconfigure(line_buffering=is_live, write_through=False)
            producer.stdin.writelines(lines)
            summary, _ = producer.communicate()
        verify("exit status of the producer", producer.returncode, 0)
        self.produced += json.loads(summary)["records"]

    def describe(self, module="s"):
        [found] = self.run("module", "describe", module)
        if found["state"] == "failed" or found["counts"]["dead_lettered"]:
            raise RuntimeError(f"{module} failed: {found}")
        return found

    def finish(self, outputs=0):
        """Waits until every record is done, and there are at least that many outputs."""

        def is_finished():
            self.process.settle(seconds_max=3)
            found = self.describe()
            is_read = found["counts"]["done"] >= self.produced and not any(lane["lag"] for lane in found["lanes"])
            return is_read and found["counts"]["outputs"] >= outputs

        until("the module", is_finished)

    def metric(self, name):
        """The value of a metric without labels."""
        headers = {"Authorization": f"Bearer {self.connection['token']}"}
        with urllib.request.urlopen(urllib.request.Request(f"http://{self.connection['http']}/metrics", None, headers)) as response:
            return float(re.search(rf"^{name}\S* (\S+)$", response.read().decode(), re.MULTILINE)[1])

    def end(self, topic="out"):
        return self.run("topic", "describe", topic)[0]["partitions"][0]["end"]

    def read(self, offset, count, topic="out"):
        return self.run("consume", topic, "--partition", 0, "--from", offset, "--max", count)
