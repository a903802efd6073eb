"""Publishes an order with Google's client, to the broker that PUBSUB_EMULATOR_HOST names."""

import json

from google.cloud import pubsub_v1

order = {"id": "o-4", "net_cents": 500}
published = pubsub_v1.PublisherClient().publish("projects/shop/topics/orders", json.dumps(order).encode(), country="DE")
# The result arrives when the message is durable.
published.result(timeout=60)
print("published", order["id"])
