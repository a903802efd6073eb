"""Google's client: ordering with exactly-once delivery, and both forms of push."""

import base64
import json
import os
import queue
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from google.cloud import pubsub_v1

options = {"api_endpoint": f"localhost:{os.environ['PUBSUB_PORT']}", "api_key": os.environ["TOKEN"]}
ordering = pubsub_v1.types.PublisherOptions(enable_message_ordering=True)
publisher = pubsub_v1.PublisherClient(client_options=options, publisher_options=ordering)
subscriber = pubsub_v1.SubscriberClient(client_options=options)
topic = publisher.create_topic(name="projects/shop/topics/orders").name
pushed = {"/wrapped": queue.Queue(), "/raw": queue.Queue()}


class Endpoint(BaseHTTPRequestHandler):
    rejected = set()

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        # Unlike a webhook, a push subscription retries a client error.
        is_first = self.path not in self.rejected
        self.rejected.add(self.path)
        if not is_first:
            pushed[self.path].put((self.headers, body))
        self.send_response(400 if is_first else 204)
        self.end_headers()


def subscribe(name, **settings):
    request = {"name": f"projects/shop/subscriptions/{name}", "topic": topic, **settings}
    return subscriber.create_subscription(request).name


server = HTTPServer(("127.0.0.1", 0), Endpoint)
threading.Thread(target=server.serve_forever, daemon=True).start()
for name, wrapper in [("wrapped", {}), ("raw", {"no_wrapper": {"write_metadata": True}})]:
    endpoint = f"http://127.0.0.1:{server.server_port}/{name}"
    config = {"push_endpoint": endpoint, "attributes": {"x-logmill-allow-private": "true"}, **wrapper}
    subscribe(name, push_config=config, filter='attributes.n = "7"')
ordered = subscribe("ordered", enable_message_ordering=True, enable_exactly_once_delivery=True)

sent = [publisher.publish(topic, b"%d" % n, ordering_key=f"k{n % 3}", n=str(n)) for n in range(30)]
ids = [future.result(60) for future in sent]

received = queue.Queue()
pulling = subscriber.subscribe(ordered, lambda message: received.put((message, message.ack_with_response())))
by_key = {}
for _ in ids:
    message, acked = received.get(timeout=60)
    acked.result(60)
    by_key.setdefault(message.ordering_key, []).append(message.message_id)
assert by_key == {f"k{key}": ids[key::3] for key in range(3)}, by_key
pulling.cancel()

envelope = json.loads(pushed["/wrapped"].get(timeout=60)[1])
assert envelope["subscription"] == "projects/shop/subscriptions/wrapped", envelope
assert (base64.b64decode(envelope["message"]["data"]), envelope["message"]["messageId"]) == (b"7", ids[7]), envelope
headers, body = pushed["/raw"].get(timeout=60)
assert (body, headers["n"], headers["x-goog-pubsub-message-id"]) == (b"7", "7", ids[7]), headers
subscriber.delete_subscription(subscription="projects/shop/subscriptions/raw")
subscribe("raw")
