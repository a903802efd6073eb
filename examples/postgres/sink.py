"""Stores the records of a topic in the table `events`, each exactly once: `sink.py TOPIC`.

It also applies the corrections that repairs write to `TOPIC.corrections`, so the table has the rows
of the topic's corrected view. The `PG*` variables select the database.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import psycopg
from logmill_client import Record, aio

BATCH_RECORDS = 1000
LINGER_SECONDS = 0.05
# A record that a repair has added has an ID from this number on. The ID of any other is its offset.
FIRST_ADDED_ID = 2**52

INSERT = """INSERT INTO events (topic, partition, record_id, key, payload)
    VALUES (%s, %s, %s, convert_from(%s, 'UTF8'), %s::jsonb)"""
DELETE = "DELETE FROM events WHERE (topic, partition, record_id) = (%s, %s, %s)"
SAVE_OFFSET = """INSERT INTO logmill_offsets VALUES ('sink', %s, %s, %s)
    ON CONFLICT (program, topic, partition) DO UPDATE SET next_offset = excluded.next_offset"""

Database = psycopg.AsyncConnection[tuple[Any, ...]]


class Sink:
    """Copies one topic and its corrections. Each batch commits with the offset after it."""

    def __init__(self, database: Database, client: aio.Client, topic: str) -> None:
        self.database, self.client, self.topic = database, client, topic
        # For each partition of the topic, the first offset that is not stored yet.
        self.stored_until: dict[int, int] = {}
        # Its lock allows one transaction at a time. It is notified when `stored_until` changes.
        self.progress = asyncio.Condition()

    async def run(self) -> None:
        partitions = (await self.client.topic(self.topic)).partitions
        copies = []
        for partition, retained in enumerate(partitions):
            self.stored_until[partition] = await self.saved(self.topic, partition) or retained.start
            copies.append(self.follow(self.topic, partition, self.store))
            copies.append(self.follow(f"{self.topic}.corrections", partition, self.correct))
        await asyncio.gather(*copies)

    async def saved(self, topic: str, partition: int) -> int | None:
        """The offset at which a partition continues, unless nothing of it is stored."""
        query = """SELECT next_offset FROM logmill_offsets
            WHERE (program, topic, partition) = ('sink', %s, %s)"""
        async with self.progress:
            row = await (await self.database.execute(query, [topic, partition])).fetchone()
        return row[0] if row else None

    async def follow(
        self, topic: str, partition: int, handle: Callable[[list[Record]], Awaitable[None]]
    ) -> None:
        start = await self.saved(topic, partition) or "earliest"
        records = await self.client.subscribe(topic, partition=partition, start=start)
        while True:
            await handle(await read_batch(records))

    async def store(self, records: list[Record]) -> None:
        last = records[-1]
        async with self.progress:
            async with self.database.transaction(), self.database.cursor() as cursor:
                await cursor.executemany(INSERT, [self.row(each, each.offset) for each in records])
                await cursor.execute(SAVE_OFFSET, [last.topic, last.partition, last.offset + 1])
            self.stored_until[last.partition] = last.offset + 1
            self.progress.notify_all()

    async def correct(self, corrections: list[Record]) -> None:
        last = corrections[-1]
        ids = [corrected_id(correction) for correction in corrections]
        # Otherwise the wrong record would be stored after its correction.
        last_offset = max((id for id in ids if id < FIRST_ADDED_ID), default=-1)
        async with self.progress:
            await self.progress.wait_for(lambda: self.stored_until[last.partition] > last_offset)
            async with self.database.transaction(), self.database.cursor() as cursor:
                for correction, id in zip(corrections, ids, strict=True):
                    await cursor.execute(DELETE, [self.topic, last.partition, id])
                    if correction.header("correction-kind") != b"retract":
                        await cursor.execute(INSERT, self.row(correction, id))
                await cursor.execute(SAVE_OFFSET, [last.topic, last.partition, last.offset + 1])

    def row(self, record: Record, id: int) -> tuple[object, ...]:
        payload = record.text() if record.value else None
        return self.topic, record.partition, id, record.key, payload


def corrected_id(correction: Record) -> int:
    """The ID of the record that a correction is about. Exits if the broker does not know that."""
    is_gone = correction.header("correction-content") == b"missing"
    if is_gone or correction.header("correction-place") == b"delayed":
        sys.exit(
            f"the correction at {correction.topic}/{correction.partition}@{correction.offset} is "
            "of a record that was delayed or is no longer retained; apply it by hand, and advance "
            "its row in logmill_offsets"
        )
    return int(correction.header("correction-id") or b"")


async def read_batch(records: aio.Subscription) -> list[Record]:
    """Waits for a record, and then a moment for more."""
    batch = [await anext(records)]

    async def fill() -> None:
        while len(batch) < BATCH_RECORDS:
            batch.append(await anext(records))

    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(fill(), LINGER_SECONDS)
    return batch


async def main(topic: str) -> None:
    database = await psycopg.AsyncConnection.connect(autocommit=True)
    async with database, await aio.connect(name="sink") as client:
        # A second sink waits here. The lock ends with the connection, so only its holder commits.
        await database.execute("SELECT pg_advisory_lock(hashtext('logmill sink ' || %s))", [topic])
        await Sink(database, client, topic).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
