"""Modules in one lane, on records that were produced beforehand, and the same logic without a broker."""

import collections
import itertools
import json
import random
import struct
import subprocess
import time
import urllib.request

from harness import BENCHES, Sample, key, record, require, until, verify

KEYS = [f"key-{index:04}" for index in range(1000)]
VALUES = [random.Random(name).randbytes(50).hex() for name in KEYS]
START_MS = 1_700_000_000_000
SESSION_RECORDS = 50
STATE_CACHE_BYTES = 128 << 20
IDLE_S = 5


def order(index):
    """About 200 bytes of JSON."""
    items = [{"sku": "tea-earl-grey", "quantity": 2, "cents": 450}, {"sku": "mug", "quantity": 1, "cents": 1200}]
    fields = {"id": f"o-{index:08}", "time": "2026-01-01T12:00:00Z", "email": "ada@example.com", "currency": "eur"}
    return json.dumps({**fields, "items": items}, separators=(",", ":"))


ORDERS = [order(index) for index in range(len(KEYS))]


def in_batches(broker, values, times):
    broker.produce(["".join(map(record, KEYS, values))] * times)


def kafka_request(api, version, body):
    return struct.pack(">ihhih", 10 + len(body), api, version, 0, -1) + body


def kafka_login(token):
    """SaslHandshake and SaslAuthenticate."""
    secret = f"\0token\0{token}".encode()
    return [kafka_request(17, 1, b"\0\5PLAIN"), kafka_request(36, 0, struct.pack(">i", len(secret)) + secret)]


def kafka_produce(name, value):
    """A Produce request of version 3, with one record for the topic `in`."""

    def sized(data):
        zigzag = 2 * len(data)
        return bytes([zigzag] if zigzag < 128 else [zigzag & 127 | 128, zigzag >> 7]) + data

    body = struct.pack(">hiqqqhii", 0, 0, START_MS, START_MS, -1, -1, -1, 1)
    body += sized(b"\0\0\0" + sized(name.encode()) + sized(value.encode()) + b"\0")
    crc32c = 0xFFFFFFFF
    for byte in body:
        crc32c ^= byte
        for _ in range(8):
            crc32c = crc32c >> 1 ^ (crc32c & 1) * 0x82F63B78
    batch = struct.pack(">qiibI", 0, len(body) + 9, -1, 2, crc32c ^ 0xFFFFFFFF) + body
    return kafka_request(0, 3, struct.pack(">hhiih2siii", -1, -1, 60_000, 1, 2, b"in", 1, 0, len(batch)) + batch)


def one_by_one(broker, values, times):
    """Sends a request for each record. It uses Kafka's protocol, because `logmill produce` always batches."""
    logins = [[request] for request in kafka_login(broker.connection["token"])]
    port = int(broker.connection["kafka"].rpartition(":")[2])
    with broker.process.connect(port) as connection, connection.makefile("rb") as responses:
        for requests in logins + [list(map(kafka_produce, KEYS, values))] * times:
            connection.sendall(b"".join(requests))
            for _ in requests:
                responses.read(int.from_bytes(responses.read(4), "big"))
    broker.produced += times * len(KEYS)
    verify("number of records", broker.end("in"), broker.produced)


def drain(setup, broker, count, outputs):
    """Measures the paused module on its backlog of `count` records, and pauses it again."""
    first = broker.end()
    with setup.measure(count, broker.process) as sample:
        started_s = time.time()
        broker.run("module", "resume", "s")
        broker.finish(first + outputs)
    broker.run("module", "pause", "s")
    verify("number of outputs", broker.end() - first, outputs)
    sample.rate = count / (broker.read(first + outputs - 1, 1)[0]["append_ts"] / 1000 - started_s)
    return sample


def last_outputs(broker, count):
    return [(output.get("key"), output["value"]) for output in broker.read(broker.end() - count, count)]


def cycle(setup, source, flags, count, values, expected, produce=in_batches):
    """Cycles through the keys. `expected` returns the outputs of the nth cycle. The first cycle is a warm-up."""
    component, count = setup.build(source), setup.scaled(count)
    times = count // len(KEYS)
    while True:
        with setup.serve() as broker:
            broker.deploy(component, *flags)
            in_batches(broker, values, 1)
            broker.finish()
            broker.run("module", "pause", "s")
            produce(broker, values, times)
            sample = drain(setup, broker, count, count)
            verify("outputs", last_outputs(broker, len(KEYS)), expected(times + 1))
        yield sample


def pass_through(setup, count=1_000_000, produce=in_batches):
    return cycle(setup, "rust/copy.rs.in", [], count, VALUES, lambda _: list(zip(KEYS, VALUES)), produce)


def pass_through_singles(setup):
    return pass_through(setup, 200_000, one_by_one)


def counter(setup):
    flags = ["--config", "task=count"]
    return cycle(setup, "rust/tasks.rs.in", flags, 1_000_000, VALUES, lambda n: [(name, str(n)) for name in KEYS])


def counted_orders(count):
    return [(None, f'{{"count":{count},"id":"o-{index:08}"}}') for index in range(len(KEYS))]


def rust(setup):
    return cycle(setup, "rust/tasks.rs.in", ["--config", "task=orders"], 200_000, ORDERS, counted_orders)


def python(setup):
    return cycle(setup, "python/app.py", [], 30_000, ORDERS, counted_orders)


def typescript(setup):
    require("npm")
    return cycle(setup, "typescript/src/index.ts", [], 15_000, ORDERS, counted_orders)


def cpython(setup):
    count = setup.scaled(200_000)
    records = [(name.encode(), value.encode()) for name, value in zip(KEYS, ORDERS)]
    encode = json.JSONEncoder(separators=(",", ":")).encode
    counts = {}

    def handle(name, value):
        order = json.loads(value)
        counts[name] = count = counts.get(name, 0) + 1
        return encode({"count": count, "id": order["id"]}).encode()

    while True:
        counts.clear()
        before = time.thread_time()
        for _ in range(count // len(KEYS)):
            outputs = [handle(name, value) for name, value in records]
        sample = Sample(count, time.thread_time() - before)
        verify("outputs", [(None, output.decode()) for output in outputs], counted_orders(count // len(KEYS)))
        yield sample


def node(setup):
    count = setup.scaled(300_000)
    task = json.dumps({"records": list(zip(KEYS, ORDERS)), "times": count // len(KEYS)})
    while True:
        done = json.loads(subprocess.check_output([require("node"), BENCHES / "workloads/orders.mjs"], input=task.encode()))
        verify("outputs", [(None, output) for output in done["outputs"]], counted_orders(count // len(KEYS)))
        yield Sample(count, done["cpu_s"])


def sessions(setup):
    """1,000 sessions are open at a time, and each gets a record in every second of event time."""
    component = setup.build("rust/tasks.rs.in")
    wave = len(KEYS) * SESSION_RECORDS
    count = setup.scaled(500_000, wave)
    names = [f"{index // wave}-{index % len(KEYS)}" for index in range(count)]
    expected = sorted((name, str(SESSION_RECORDS)) for name in set(names))
    while True:
        with setup.serve() as broker:
            broker.deploy(component, "--config", "task=sessions", "--event-time", "create-time", "--grace", "4s", "--paused")
            broker.produce(record(name, VALUES[index % len(KEYS)], START_MS + index) for index, name in enumerate(names))
            broker.produce([record("end", "", START_MS + count + 60_000)])
            sample = drain(setup, broker, count, len(expected))
            verify("sessions", sorted(last_outputs(broker, len(expected))), expected)
        yield sample


def many_keys(setup):
    """Loads the keys once. The state cache shrinks with the scale, so that it holds the same share of them."""
    component, keys, count = setup.build("rust/tasks.rs.in"), setup.scaled(10_000_000), setup.scaled(3_200_000)
    generator, counts = random.Random(0), collections.Counter()
    with setup.serve("--state-cache-bytes", str(setup.scaled(STATE_CACHE_BYTES, 1024))) as broker:
        broker.deploy(component, "--config", "task=count")
        broker.produce(record(key(index), "") for index in range(keys))
        broker.finish()
        broker.run("module", "pause", "s")
        while True:
            expected = []
            for index in generator.choices(range(keys), k=count):
                counts[index] += 1
                expected.append((key(index), str(1 + counts[index])))
            broker.produce(record(name, "+") for name, _ in expected)
            sample = drain(setup, broker, count, count)
            verify("counts", last_outputs(broker, 1000), expected[-1000:])
            yield sample


def idle(setup):
    """Each module has its own source, and has handled a record. A sample counts seconds, scaled to 1,000 modules."""
    component, modules = setup.build("rust/tasks.rs.in"), setup.scaled(1000, 1)
    # The memory limit is low enough for a baseline that admits modules by their limits.
    tables = (
        f"""
        [[topic]]
        name = "in-{index}"
        partitions = 1
        [[module]]
        name = "s-{index}"
        component = {json.dumps(str(component))}
        [module.deploy]
        on = ["in-{index}"]
        out = ["out"]
        event_time = "create-time"
        grace = "0s"
        idle = "1s"
        memory = "8MiB"
        config = {{ task = "count" }}
        """
        for index in range(modules)
    )
    project = 'project = "idle"\n' + "".join(tables)

    def wake(broker, outputs):
        headers = {"Authorization": f"Bearer {broker.connection['token']}"}
        for index in range(modules):
            url = f"http://{broker.connection['http']}/topics/in-{index}/records?key=k"
            urllib.request.urlopen(urllib.request.Request(url, b"+", headers)).close()
        until("an output of each module", lambda: broker.end() == outputs)

    with setup.serve() as broker:
        broker.apply(project, component)
        for number in itertools.count(1):
            wake(broker, number * modules)
            # The sources become idle.
            time.sleep(2)
            with setup.profile(broker.process):
                before = broker.process.cpu_s()
                time.sleep(IDLE_S)
                cpu_s = broker.process.cpu_s() - before
            yield Sample(IDLE_S * modules / 1000, cpu_s, broker.process.peak_bytes())
