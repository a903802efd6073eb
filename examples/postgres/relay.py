"""Moves the rows of the table `outbox` to a topic, each exactly once: `relay.py TOPIC`.

The topic needs a dedupe window. The `PG*` variables select the database.
"""

import sys
import time
from itertools import islice
from typing import Any

import psycopg
from logmill_client import Client, Producer, connect

BATCH_ROWS = 1000
IDLE_SECONDS = 0.1

Database = psycopg.Connection[tuple[Any, ...]]


def relay_batch(database: Database, producer: Producer, topic: str) -> int:
    """Sends the oldest rows, deletes them, and returns their number.

    It remembers no ID: a transaction that commits late may have a lower one than any row so far.
    """
    rows = database.execute(
        "SELECT id, idempotency_key::text, key, payload::text FROM outbox ORDER BY id LIMIT %s",
        [BATCH_ROWS],
    ).fetchall()
    deliveries = [
        producer.enqueue(payload, key=key, idempotency_key=once) for _, once, key, payload in rows
    ]
    acks = [delivery.wait() for delivery in deliveries]
    ends = {ack.partition: ack.offset + 1 for ack in sorted(acks)}
    with database.transaction():
        database.execute("DELETE FROM outbox WHERE id = ANY(%s)", [[row[0] for row in rows]])
        for partition, end in ends.items():
            database.execute(
                """INSERT INTO logmill_offsets AS known VALUES ('relay', %s, %s, %s)
                ON CONFLICT (program, topic, partition)
                DO UPDATE SET next_offset = greatest(known.next_offset, excluded.next_offset)""",
                [topic, partition, end],
            )
    return len(rows)


def delete_sent_rows(database: Database, client: Client, topic: str) -> None:
    """Finishes the batch that an earlier relay has sent, but not deleted.

    So the dedupe window need not outlast an outage. It covers only the records in flight.
    """
    query = (
        "SELECT partition, next_offset FROM logmill_offsets WHERE program = 'relay' AND topic = %s"
    )
    known = dict(database.execute(query, [topic]).fetchall())
    for partition, retained in enumerate(client.topic(topic).partitions):
        start = max(known.get(partition, 0), retained.start)
        records = client.subscribe(topic, partition=partition, start=start, until_end=True)
        keys = (record.header("idempotency-key") or b"" for record in records)
        while batch := [key.decode(errors="replace") for key in islice(keys, BATCH_ROWS)]:
            database.execute("DELETE FROM outbox WHERE idempotency_key::text = ANY(%s)", [batch])


def main(topic: str) -> None:
    with psycopg.connect(autocommit=True) as database, connect(name="relay") as client:
        if not client.topic(topic).dedupe_window_ms:
            sys.exit(f"the topic {topic} needs a dedupe window")
        # A second relay waits here, and takes over when the first one exits.
        database.execute("SELECT pg_advisory_lock(hashtext('logmill relay'))")
        delete_sent_rows(database, client, topic)
        producer = client.producer(topic)
        while True:
            if relay_batch(database, producer, topic) < BATCH_ROWS:
                time.sleep(IDLE_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
