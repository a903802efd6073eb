"""What only Python has. `cargo e2e sdk_clients -- --ignored` runs it with a broker."""

import asyncio
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
from logmill_client import Client, Error, Job, Producer, aio, connect

TOO_LARGE = bytes(2 << 20)


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with connect() as client:
        yield client


@pytest.fixture
def topic(client: Client, request: pytest.FixtureRequest) -> str:
    return client.create_topic(request.node.name.replace("[", ".").rstrip("]")[:60]).name


@pytest.fixture
def producer(client: Client, topic: str) -> Producer:
    return client.producer(topic)


def values(client: Client, topic: str) -> list[str]:
    return [record.text() for record in client.subscribe(topic, until_end=True)]


def start(script: str, topic: str) -> "subprocess.Popen[str]":
    setup = "import asyncio, sys, time, logmill_client.aio; topic = sys.argv[1]\n"
    command = [sys.executable, "-u", "-c", setup + script, topic]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_an_error_has_the_code_and_a_hint(client: Client) -> None:
    with pytest.raises(Error) as raised:
        client.topic("missing")
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.code, error.retryable, error.no_side_effects) == ("unknown topic", False, True)
    assert "logmill topic" in error.hint


def test_the_token_of_the_environment_replaces_that_of_a_named_broker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LOGMILL_TOKEN", "revoked")
    with pytest.raises(Error, match="token"):
        connect()


def test_invalid_arguments_are_rejected(client: Client, topic: str, producer: Producer) -> None:
    wrong: Any = {"a": 1}
    with pytest.raises(TypeError, match="json="):
        producer.send(wrong)
    with pytest.raises(Error, match="token is empty"):
        connect(token="")
    with pytest.raises(Error, match="two idempotency keys"):
        producer.send("", headers={"idempotency-key": "a"}, idempotency_key="b")
    with pytest.raises(ValueError, match="time zone"):
        client.subscribe(topic, start=datetime.fromisoformat("2030-01-01"))
    with pytest.raises(Error, match="either"):
        client.subscribe(topic, where="true", filter="other")
    with pytest.raises(Error, match="expected a sequence"):
        client.create_queue("q", on=topic)


@dataclass
class Order:
    price: Decimal
    time: datetime


def test_json_is_encoded_and_decoded_as_in_modules(
    client: Client, topic: str, producer: Producer
) -> None:
    order = Order(Decimal("1.10"), datetime(2030, 1, 31, tzinfo=timezone.utc))
    producer.enqueue(json=order)
    producer.send(json=None)
    producer.send(None)

    sent, null, tombstone = client.subscribe(topic, until_end=True)
    assert sent.text() == '{"price":"1.10","time":"2030-01-31T00:00:00Z"}'
    assert sent.json(Order) == order
    assert sent.json()["price"] == "1.10"
    assert (null.value, tombstone.value) == (b"null", None)
    with pytest.raises(ValueError, match="price: expected an integer"):
        sent.json(dict[str, int])


def test_a_record_has_either_a_value_or_json(producer: Producer) -> None:
    with pytest.raises(TypeError, match="needs a value"):
        producer.send(key="ada")
    with pytest.raises(TypeError, match="not both"):
        producer.send(None, json=1)
    with pytest.raises(TypeError, match="no JSON form"):
        producer.send(json=object())


def test_each_failure_is_raised_once(client: Client, topic: str, producer: Producer) -> None:
    with pytest.raises(Error, match="record too large"):
        producer.enqueue(TOO_LARGE).wait()
    producer.flush()
    producer.enqueue(TOO_LARGE)
    for index in range(100):
        producer.enqueue(f"{index}").wait()
    with pytest.raises(Error, match="record too large"):
        producer.flush()
    producer.flush()
    assert len(values(client, topic)) == 100


def test_a_timeout_loses_no_record(client: Client, topic: str, producer: Producer) -> None:
    with client.subscribe(topic) as records, ThreadPoolExecutor() as threads:
        with pytest.raises(TimeoutError):
            records.next(timeout=0.01)
        producer.send(bytearray(b"a"))
        assert next(records).text() == "a"
        waiting = threads.submit(records.next)
        records.close()
        assert waiting.result() is None


def test_a_canceled_read_loses_no_record(topic: str) -> None:
    async def main() -> None:
        async with await aio.connect() as client:
            producer, records = await client.producer(topic), await client.subscribe(topic)
            for index in range(20):
                reading = asyncio.create_task(records.next())
                await producer.enqueue(f"{index}")
                await asyncio.wait([reading], timeout=index % 4 / 1000)
                if reading.cancel():
                    await asyncio.wait([reading])
                record = await (records.next() if reading.cancelled() else reading)
                assert record is not None
                assert record.text() == f"{index}"

    asyncio.run(main())


def test_a_record_whose_handling_raises_is_read_again(
    client: Client, topic: str, producer: Producer
) -> None:
    for value in "1", "x":
        producer.send(value)
    with pytest.raises(ValueError, match="'x'"), client.subscribe(topic, group=topic) as records:
        sum(int(record.text()) for record in records)
    assert next(client.subscribe(topic, group=topic)).text() == "x"


def test_a_canceled_worker_releases_its_records(
    client: Client, topic: str, producer: Producer
) -> None:
    client.create_queue(topic, on=[topic])
    producer.send("job")

    async def first_attempt() -> int:
        attempts: asyncio.Queue[int] = asyncio.Queue()

        async def handle(job: Job) -> None:
            attempts.put_nowait(job.attempt)
            await asyncio.Event().wait()

        async with await aio.connect() as client:
            running = asyncio.create_task(
                client.worker(topic, lease=timedelta(hours=1)).run(handle)
            )
            attempt = await attempts.get()
            running.cancel()
            await asyncio.wait([running])
            return attempt

    assert [asyncio.run(first_attempt()) for _ in range(2)] == [1, 1]


@pytest.mark.parametrize(
    "script",
    [
        "for record in logmill_client.connect().subscribe(topic): print('waiting')",
        "logmill_client.connect().worker(topic).run(lambda job: print('waiting'))",
        """
async def main():
    client = await logmill_client.aio.connect()
    async for record in await client.subscribe(topic): print('waiting')
asyncio.run(main())""",
    ],
    ids=["subscription", "worker", "asyncio"],
)
def test_ctrl_c_interrupts(client: Client, topic: str, producer: Producer, script: str) -> None:
    client.create_queue(topic, on=[topic])
    producer.send("first")
    # A process that starts in the background ignores the signal.
    handler = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    with start(handler + script, topic) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "waiting\n"
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=60)[1].endswith("KeyboardInterrupt\n")


def test_a_process_sends_its_enqueued_records_at_exit(client: Client, topic: str) -> None:
    enqueue = "logmill_client.connect().producer(topic).enqueue({})"
    assert start(enqueue.format("'last'"), topic).communicate()[1] == ""
    assert "record too large" in start(enqueue.format("bytes(2 << 20)"), topic).communicate()[1]
    assert values(client, topic) == ["last"]


def test_a_forked_process_needs_its_own_client(
    client: Client, topic: str, producer: Producer
) -> None:
    if (child := os.fork()) == 0:
        try:
            with pytest.raises(Error, match="connect after the fork"):
                producer.send("inherited")
            connect().producer(topic).send("own")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert values(client, topic) == ["own"]


def test_forked_processes_divide_a_group_and_flush_at_exit(client: Client, topic: str) -> None:
    script = """
import multiprocessing
fork = multiprocessing.get_context("fork")
parent, members = logmill_client.connect(), fork.Barrier(3)
def child():
    client = logmill_client.connect()
    with client.subscribe(topic, group=topic) as records:
        if members.wait(60) == 0:
            client.producer(topic).send("one")
        try:
            records.next(timeout=2)
            records.commit()
            print("read")
        except TimeoutError:
            pass
        members.wait(60)
    producer = client.producer(topic + ".out")
    for _ in range(500): producer.enqueue(bytes(4096))
children = [fork.Process(target=child) for _ in range(3)]
for each in children: each.start()
for each in children: each.join()
"""
    client.create_topic(f"{topic}.out")
    output, errors = start(script, topic).communicate()
    assert output.count("read") <= 1, errors
    assert client.topic(f"{topic}.out").partitions[0].end == 1500, errors


def test_a_call_under_gevent_blocks_only_its_own_greenlet(client: Client, topic: str) -> None:
    script = """
import gevent.monkey
gevent.monkey.patch_all()
client = logmill_client.connect()
records, worker = client.subscribe(topic), client.worker(topic)
try:
    records.next(timeout=0.01)
except TimeoutError:
    print("timed out")
reading = gevent.spawn(records.next)
working = gevent.spawn(worker.run, lambda job: worker.stop())
gevent.sleep(0)
client.producer(topic).send("read")
working.get()
print(reading.get().text())
"""
    client.create_queue(topic, on=[topic])
    process = start(script, topic)
    try:
        output, errors = process.communicate(timeout=60)
    finally:
        process.kill()
    assert output == "timed out\nread\n", errors


def test_event_loops_of_several_threads_share_a_client(client: Client, topic: str) -> None:
    producer = asyncio.run(asyncio.run(aio.connect()).producer(topic))
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: asyncio.run(producer.send("sent")), range(40)))
    assert values(client, topic) == ["sent"] * 40


def test_dropping_an_object_releases_it(client: Client, topic: str) -> None:
    # More than a connection has streams.
    for _ in range(300):
        client.producer(topic).enqueue("a").wait()
    for _record in client.subscribe(topic, group=topic):
        break
    again = client.subscribe(topic, group=topic).next(timeout=60)
    assert again
    assert again.offset == 0


def test_a_range_is_read_as_arrow_batches(client: Client, topic: str, producer: Producer) -> None:
    import duckdb

    for index in range(10):
        producer.enqueue(f'{{"n": {index}}}', key="k", headers={"h": "v"}, create_time_ms=1000)
    producer.send(None)
    batches = list(client.read_arrow(topic, start=2, end=7, batch_rows=2))
    assert [len(batch) for batch in batches] == [2, 2, 1]
    row = batches[0].to_pylist()[0]
    assert row.pop("append_time") > row["create_time"]
    assert row == {
        "partition": 0,
        "offset": 2,
        "key": b"k",
        "value": b'{"n": 2}',
        "headers": [{"name": "h", "value": b"v"}],
        "create_time": datetime.fromtimestamp(1, timezone.utc),
    }
    with pytest.warns(RuntimeWarning, match="lack records"):
        client.read_arrow(topic, where="value.n > 'text'").read_all()
    records = client.read_arrow(topic, text=True)
    total = duckdb.from_arrow(records).aggregate("sum((value ->> 'n')::int), count(*)")
    assert total.fetchall() == [(45, 11)]


def test_arrow_reads_the_corrected_view_and_otherwise_warns(client: Client) -> None:
    with open(os.environ["STATEFUL_MODULE"], "rb") as file:
        digest = client.upload(file.read())
    client.create_topic("counts.in")
    client.deploy("counts", digest, on=["counts.in"], out=["counts.out"], config={"step": "2"})
    client.producer("counts.in").send("0 count a")
    with client.subscribe("counts.out") as outputs:
        next(outputs)

    client.deploy("counts", digest, config={"step": "1"})
    repair = client.wait_for_replay(client.replay("counts", mode="repair").id)
    client.wait_for_replay(client.confirm_repair(repair.id).id)
    corrected = client.read_arrow("counts.out", corrected=True, text=True).read_all()
    assert corrected["value"].to_pylist() == ["a 1"]
    with pytest.warns(RuntimeWarning, match="corrected=True"):
        written = client.read_arrow("counts.out", text=True).read_all()
    assert written["value"].to_pylist() == ["a 2"]
