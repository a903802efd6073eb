"""Makes the calls of the clients' scenarios: one line of JSON in, and one out.

With the argument `asyncio`, it uses that form of the client.
"""

import asyncio
import json
import sys
from datetime import timedelta
from inspect import isawaitable
from pathlib import Path
from typing import Any

import logmill_client
from logmill_client import Ack, Error, Job, Reject, Retry, aio

IS_ASYNC = sys.argv[1:] == ["asyncio"]


async def done(result: Any) -> Any:
    return await result if isawaitable(result) else result


async def items(opening: Any) -> list[Any]:
    cursor = await done(opening)
    return [item async for item in cursor] if IS_ASYNC else list(cursor)


class Calls:
    def __init__(self, client: Any) -> None:
        self.client = client
        self.producers: dict[str, Any] = {}
        self.last_ack: Ack | None = None

    async def producer(self, topic: str) -> Any:
        if topic not in self.producers:
            self.producers[topic] = await done(self.client.producer(topic))
        return self.producers[topic]

    async def createTopic(self, name: str, partitions: int = 1, dedupeWindowMs: int = 0) -> int:
        window = timedelta(milliseconds=dedupeWindowMs) or None
        created = self.client.create_topic(name, partitions=partitions, dedupe_window=window)
        return len((await done(created)).partitions)

    async def createQueue(self, name: str, on: list[str]) -> object:
        return (await done(self.client.create_queue(name, on=on, start="earliest"))).version

    async def send(self, topic: str, idempotencyKey: str | None = None, **record: Any) -> object:
        producer = await self.producer(topic)
        self.last_ack = ack = await done(producer.send(idempotency_key=idempotencyKey, **record))
        return {"partition": ack.partition, "offset": ack.offset, "duplicate": ack.duplicate}

    async def enqueue(self, topic: str, values: list[str]) -> None:
        for value in values:
            await done((await self.producer(topic)).enqueue(value))

    async def flush(self, topic: str) -> None:
        await done((await self.producer(topic)).flush())

    async def subscribe(self, topic: str, untilEnd: bool = False, **options: Any) -> None:
        self.subscription = await done(self.client.subscribe(topic, until_end=untilEnd, **options))

    async def read(self, count: int) -> list[str]:
        lines: list[str] = []
        while len(lines) < count and (record := await done(self.subscription.next())):
            headers = (name.encode() + b"=" + value for name, value in record.headers)
            words = [record.key, b"null" if record.value is None else record.value, *headers]
            lines.append(b" ".join(filter(None, words)).decode())
        return lines

    async def commit(self) -> None:
        await done(self.subscription.commit())

    async def close(self) -> None:
        await done(self.subscription.close())

    async def work(self, queue: str, count: int) -> list[str]:
        attempts = []
        worker = self.client.worker(queue, concurrency=4, lease=timedelta(seconds=2))

        def handle(job: Job) -> object:
            attempts.append(attempt := f"{job.record.text()} {job.attempt}")
            if len(attempts) >= count:
                worker.stop()
            if attempt == "throw 1":
                raise ValueError("broken")
            later = Retry("later", timedelta(milliseconds=1))
            return {"reject 1": Reject("unwanted"), "retry 1": later}.get(attempt)

        async def handle_async(job: Job) -> object:
            return handle(job)

        await done(worker.run(handle_async if IS_ASYNC else handle))
        return sorted(attempts)

    async def deploy(self, name: str, file: str, **options: Any) -> object:
        digest = await done(self.client.upload(Path(file).read_bytes()))
        return (await done(self.client.deploy(name, digest, **options))).version

    async def state(self, name: str, key: str) -> list[object]:
        values = await done(self.client.state(name, key, processed=self.last_ack))
        return [found.json() for found in values]

    async def scanState(self, name: str, prefix: str) -> list[str]:
        return [found.key.decode() for found in await items(self.client.scan_state(name, prefix))]

    async def deadLetters(self, name: str) -> list[str]:
        letters = await items(self.client.dead_letters(name))
        return [f"{each.record.text()}: {each.reason}, {each.status}" for each in letters]

    async def redrive(self, name: str) -> object:
        letters = await items(self.client.dead_letters(name))
        return (await done(self.client.redrive(name, letters))).changed

    async def previewErasure(self, key: str, topics: list[str]) -> object:
        report = await done(self.client.preview_erasure(key, topics=topics))
        records = sum(topic.records for topic in report.topics)
        return {"records": records, "unprocessed": report.unprocessed}

    async def erase(self, key: str, drop: bool, **options: Any) -> object:
        report = await done(self.client.erase(key, drop_unprocessed=drop, **options))
        return (await done(self.client.erasure(report.erasure.id))).phase

    async def replay(self, name: str, mode: str) -> object:
        replay = await done(self.client.replay(name, mode=mode))
        replay = await done(self.client.wait_for_replay(replay.id))
        if replay.state == "ready":
            await done(self.client.confirm_repair(replay.id))
            replay = await done(self.client.wait_for_replay(replay.id))
        return {"state": replay.state, "records": replay.records, "differences": replay.differences}


async def main() -> None:
    calls = Calls(await aio.connect() if IS_ASYNC else logmill_client.connect())
    for line in sys.stdin:
        request = json.loads(line)
        try:
            result = await getattr(calls, request.pop("call"))(**request)
        except Error as error:
            result = {"code": error.code, "retryable": error.retryable}
        print(json.dumps(result), flush=True)
    await done(calls.client.close())


asyncio.run(main())
