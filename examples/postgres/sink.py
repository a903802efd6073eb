"""Stores the records of a topic in the table `events`, each exactly once: `sink.py TOPIC`.

The `PG*` variables select the database.
"""

import asyncio
import sys
from contextlib import suppress
from typing import Any

import psycopg
from logmill_client import Record, aio

BATCH_RECORDS = 1000
LINGER_SECONDS = 0.05

Database = psycopg.AsyncConnection[tuple[Any, ...]]


async def store(database: Database, records: list[Record]) -> None:
    """Commits the rows together with the offset after them."""
    last = records[-1]
    async with database.transaction(), database.cursor() as cursor:
        await cursor.executemany(
            "INSERT INTO events (key, payload) VALUES (convert_from(%s, 'UTF8'), %s::jsonb)",
            [(record.key, record.text() if record.value else None) for record in records],
        )
        await cursor.execute(
            """INSERT INTO logmill_offsets VALUES ('sink', %s, %s, %s)
            ON CONFLICT (program, topic, partition)
            DO UPDATE SET next_offset = excluded.next_offset""",
            [last.topic, last.partition, last.offset + 1],
        )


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
        query = """SELECT partition, next_offset FROM logmill_offsets
            WHERE program = 'sink' AND topic = %s"""
        known = dict(await (await database.execute(query, [topic])).fetchall())
        one_transaction = asyncio.Lock()

        async def copy(partition: int) -> None:
            start = known.get(partition, "earliest")
            records = await client.subscribe(topic, partition=partition, start=start)
            while True:
                batch = await read_batch(records)
                async with one_transaction:
                    await store(database, batch)

        count = len((await client.topic(topic)).partitions)
        await asyncio.gather(*map(copy, range(count)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
