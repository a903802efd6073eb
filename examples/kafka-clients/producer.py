"""Produces GitHub's webhooks with Kafka's client, one record for each delivery: `producer.py BOOTSTRAP_SERVERS FILE`."""

import json
import sys

from confluent_kafka import Producer

producer = Producer({"bootstrap.servers": sys.argv[1], "enable.idempotence": True})
failed = []


def delivered(error, _message):
    # Called when the record is durable, or when delivery has failed permanently.
    if error:
        failed.append(error)


with open(sys.argv[2], encoding="utf-8") as deliveries:
    for line in deliveries:
        delivery = json.loads(line)
        payload = delivery["payload"]
        producer.produce(
            "github.events",
            key=payload.get("repository", {}).get("full_name"),
            value=json.dumps(payload),
            headers={"event": delivery["event"], "delivery": delivery["delivery"]},
            on_delivery=delivered,
        )
        producer.poll(0)

producer.flush()
sys.exit(f"not delivered: {failed[0]}" if failed else 0)
