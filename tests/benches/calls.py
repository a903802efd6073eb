#!/usr/bin/env python3
"""Measures a Python module that makes one HTTP call for each payment.

    python3 tests/benches/calls.py target/release/logmill [throughput] [restate] [backlog] [--rounds N]

`restate` needs RESTATE_SERVER, the binary of the npm package @restatedev/restate-server, and RESTATE_PYTHON, an interpreter
with the packages restate-sdk, aiohttp, uvloop, hypercorn and granian. README.md describes the rows.
"""

import argparse
import asyncio
import collections
import concurrent.futures
import contextlib
import http.client
import json
import os
import pathlib
import statistics
import subprocess
import threading
import time

from harness import BENCHES, Process, Setup, free_port, note, record, row, scratch, until, verify

ACCOUNTS = 1000
CONCURRENCY = 64


class Api:
    """A payment API that echoes each request after a delay. It runs in this process, so its CPU time is not counted."""

    def __init__(self, delay_s=0):
        self.delay_s = delay_s
        # The time of the first request with each idempotency key.
        self.arrivals = {}
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0, backlog=1024))
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def serve(self, reader, writer):
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError), contextlib.closing(writer):
            while True:
                lines = (await reader.readuntil(b"\r\n\r\n")).lower().splitlines()
                headers = dict(line.split(b": ", 1) for line in lines[1:] if line)
                body = await reader.readexactly(int(headers[b"content-length"]))
                self.arrivals.setdefault(headers[b"idempotency-key"], time.monotonic())
                if self.delay_s:
                    await asyncio.sleep(self.delay_s)
                head = f"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
                writer.write(head.encode() + body)

    def wait_for(self, count):
        until("the calls", lambda: len(self.arrivals) >= count, poll_s=0.05)


def payments(numbers, accounts=ACCOUNTS):
    """Yields the account and the JSON of each payment."""
    for number in numbers:
        yield f"account-{number % accounts}", json.dumps({"id": f"p-{number}", "cents": 100})


def lines(numbers, accounts=ACCOUNTS):
    return (record(account, payment) for account, payment in payments(numbers, accounts))


@contextlib.contextmanager
def charging(setup, api, *flags):
    component = setup.build("python/charges.py")
    with setup.serve() as broker:
        grants = ["--allow-http", api.address, "--allow-private", "--config", f"url=http://{api.address}/charges"]
        grants += ["--http-repeat", f"{api.address}=header:Idempotency-Key,24h"]
        broker.deploy(component, *grants, "--http-concurrency", CONCURRENCY, *flags)
        yield broker


def throughput(setup):
    """Payments per second at an API that takes 100 ms, from the deployment's start to the last output."""
    api, count = Api(delay_s=0.1), setup.scaled(10_000)
    with charging(setup, api) as broker:
        broker.run("module", "pause", "s")
        broker.produce(lines(range(count), accounts=count))
        started_s = time.time()
        broker.run("module", "resume", "s")
        api.wait_for(count)
        broker.finish(count)
        verify("number of charges", len(api.arrivals), count)
        return count / (broker.read(count - 1, 1)[0]["append_ts"] / 1000 - started_s)


def paced(items, per_s):
    started_s = time.monotonic()
    for index, item in enumerate(items):
        time.sleep(max(started_s + index / per_s - time.monotonic(), 0))
        yield item


def logmill_per_cpu_s(setup, count, per_s):
    """Includes receiving the payments. Without `per_s`, they arrive as fast as possible."""
    api = Api()
    with charging(setup, api) as broker:
        broker.produce(lines(range(ACCOUNTS)))
        broker.finish(ACCOUNTS)
        measured = lines(range(ACCOUNTS, ACCOUNTS + count))
        with setup.measure(count, broker.process) as sample:
            broker.produce(paced(measured, per_s) if per_s else measured, is_live=bool(per_s))
            api.wait_for(ACCOUNTS + count)
        broker.finish(ACCOUNTS + count)
        verify("number of charges", len(api.arrivals), ACCOUNTS + count)
        verify("last balance", json.loads(broker.read(ACCOUNTS + count - 1, 1)[0]["value"])["balance"] % 100, 0)
    return count / sample.cpu_s


def post(connection, path, body, headers=None):
    connection.request("POST", path, body, {"content-type": "application/json", **(headers or {})})
    response = connection.getresponse()
    text = response.read()
    verify(f"status of {path}: {text!r}", response.status // 100, 2)


class Family:
    """The child processes of a server, which do its work, with the methods that `Setup.measure` needs."""

    def __init__(self, parent):
        children = pathlib.Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().split()
        self.pids = [parent.pid, *map(int, children)]

    def cpu_s(self):
        return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in self.pids) / 1e9

    def peak_bytes(self):
        return 0

    settle = Process.settle


@contextlib.contextmanager
def restate(api, worker_kind):
    """Starts Restate and a worker. Yields their processes, and the port for invocations."""
    ingress, admin, node, port = (free_port() for _ in range(4))
    worker_commands = {
        "granian": ["granian", "--interface", "asgi", "--http", "2", "--loop", "uvloop", "--port", str(port)],
        "hypercorn": ["hypercorn", "--worker-class", "uvloop", "--bind", f"127.0.0.1:{port}"],
    }
    with scratch() as data:
        environment = {
            **os.environ,
            "CHARGES_URL": f"http://{api.address}/charges",
            "DO_NOT_TRACK": "true",
            "RESTATE_BASE_DIR": str(data),
            "RESTATE_LOG_FILTER": "error",
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_BIND_ADDRESS": f"127.0.0.1:{node}",
            "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{ingress}",
            "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{admin}",
            # One partition batches best on a small machine, and matches the module's one lane.
            "RESTATE_DEFAULT_NUM_PARTITIONS": "1",
        }
        options = {"env": environment, "stdout": subprocess.DEVNULL, "start_new_session": True}
        command = [os.environ["RESTATE_PYTHON"], "-m", *worker_commands[worker_kind], "restate_app:app"]
        with (
            Process([os.environ["RESTATE_SERVER"]], **options) as server,
            Process(command, cwd=BENCHES / "workloads", stderr=subprocess.DEVNULL, **options) as worker,
        ):
            try:
                for process, listener in ((worker, port), (server, admin), (server, ingress)):
                    process.connect(listener).close()
                registration = json.dumps({"uri": f"http://127.0.0.1:{port}"})
                post(http.client.HTTPConnection("127.0.0.1", admin), "/deployments", registration)
                yield server, Family(worker), ingress
            finally:
                os.killpg(worker.pid, 9)


def restate_per_cpu_s(setup, count, per_s, worker_kind):
    api, local = Api(), threading.local()

    def send(payment):
        account, body = payment
        if not hasattr(local, "connection"):
            local.connection = http.client.HTTPConnection("127.0.0.1", ingress)
        post(local.connection, f"/Account/{account}/pay/send", body, {"idempotency-key": json.loads(body)["id"]})

    with restate(api, worker_kind) as (server, worker, ingress), concurrent.futures.ThreadPoolExecutor(CONCURRENCY) as pool:
        list(pool.map(send, payments(range(ACCOUNTS))))
        api.wait_for(ACCOUNTS)
        measured = payments(range(ACCOUNTS, ACCOUNTS + count))
        with setup.measure(count, server, worker) as sample:
            list(pool.map(send, paced(measured, per_s) if per_s else measured))
            api.wait_for(ACCOUNTS + count)
        verify("number of charges", len(api.arrivals), ACCOUNTS + count)
    return count / sample.cpu_s


def backlog(setup):
    """The broker's peak memory in MiB, with 2,000 and then a million records behind an API that never responds."""
    api, count = Api(delay_s=3600), setup.scaled(1_000_000)
    peaks = []
    with charging(setup, api, "--http-timeout", "5s") as broker:
        for numbers in (range(2000), range(2000, count)):
            broker.produce(lines(numbers, accounts=count))
            # Several timeouts pass meanwhile.
            time.sleep(20)
            peaks.append(broker.process.peak_bytes() >> 20)
        found = broker.describe()
        verify("lag", sum(lane["lag"] for lane in found["lanes"]), count)
        return *peaks, found["requests"]["calls"]["waiting"]


def summary(values):
    return f"{statistics.median(values):.3g} ({min(values):.3g} to {max(values):.3g})"


def compare_with_restate(setup, rounds):
    for load, count, per_s in (("a burst", setup.scaled(10_000), None), ("200 per second", setup.scaled(3000), 200)):
        rates = collections.defaultdict(list)
        for _ in range(rounds):
            rates["logmill"].append(logmill_per_cpu_s(setup, count, per_s))
            for kind in ("granian", "hypercorn"):
                rates[kind].append(restate_per_cpu_s(setup, count, per_s, kind))
            note(f"{load}: { {name: round(found[-1]) for name, found in rates.items()} }")
        best = list(map(max, rates["granian"], rates["hypercorn"]))
        ratios = [own / other for own, other in zip(rates["logmill"], best)]
        medians = f"{statistics.median(rates['logmill']):.0f} ÷ {statistics.median(best):.0f}"
        row(f"Payments per CPU second ÷ Restate, {load}", f"{summary(ratios)}: {medians}", "≥ 3")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=lambda path: pathlib.Path(path).resolve())
    parser.add_argument("rows", nargs="*", default=["throughput", "restate", "backlog"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1)
    args = parser.parse_args()
    setup = Setup(args.program, scale=args.scale)
    for name in args.rows:
        if name == "throughput":
            shares = [throughput(setup) / (CONCURRENCY / 0.1) for _ in range(args.rounds)]
            row("Throughput at 100 ms ÷ the ideal 640 per second", summary(shares), "≥ 0.8")
        elif name == "restate":
            compare_with_restate(setup, args.rounds)
        elif name == "backlog":
            small, large, waiting = backlog(setup)
            row("Peak memory behind a stalled API", f"{large} MiB, and {small} MiB with 2,000 records; {waiting} calls wait", "")
        else:
            parser.error(f"unknown row {name}")


if __name__ == "__main__":
    main()
