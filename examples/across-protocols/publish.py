"""Publishes three orders with RabbitMQ's client: `publish.py URL`."""

import json
import queue
import sys

import pika

ORDERS = [("o-1", 1000, "DE"), ("o-2", 4000, "XX"), ("o-3", 2500, "FR")]

with pika.Connection(pika.URLParameters(sys.argv[1])) as connection:
    channel = connection.channel()
    channel.exchange_declare("orders", passive=True)
    confirms = queue.Queue()
    channel.confirm_delivery(confirms.put)
    for order, net_cents, country in ORDERS:
        body = json.dumps({"id": order, "net_cents": net_cents})
        properties = pika.BasicProperties(delivery_mode=pika.DeliveryMode.Persistent, headers={"country": country})
        channel.basic_publish("orders", "order.placed", body, properties)
        # The confirm arrives when the message is durable.
        if not isinstance(confirms.get(timeout=60).method, pika.spec.Basic.Ack):
            sys.exit(f"the broker rejected {order}")
        print("confirmed", order)
