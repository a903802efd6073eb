"""A fake payment provider with an unreliable API, which delivers every webhook twice.

`serve` accepts charges. `pay` reports a bank transfer. Both sign webhooks as Stripe does, with the
secret in WEBHOOK_SECRET.
"""

import argparse
import hmac
import json
import os
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.error import HTTPError
from urllib.request import Request, urlopen

BROKER_URL = os.environ.get("BROKER_URL", "http://127.0.0.1:7461")
SECRET = os.environ["WEBHOOK_SECRET"].encode()


def send_webhook(customer: str, order: str, cents: int) -> None:
    event = {"id": f"evt_{uuid.uuid4().hex}", "type": "payment.received"}
    body = json.dumps({**event, "customer": customer, "order": order, "cents": cents})
    now = int(time.time())
    signature = hmac.new(SECRET, f"{now}.{body}".encode(), "sha256").hexdigest()
    headers = {"content-type": "application/json", "stripe-signature": f"t={now},v1={signature}"}
    url = f"{BROKER_URL}/topics/payments/records"
    for _ in range(2):
        with urlopen(Request(url, body.encode(), headers), timeout=30) as response:
            print("webhook", order, response.read().decode().strip(), flush=True)


class Charges(BaseHTTPRequestHandler):
    """Declines expired cards. It makes any other charge, but responds with 503 until that is
    repeated with its idempotency key.
    """

    charged: set[str] = set()

    def do_POST(self) -> None:
        charge = json.loads(self.rfile.read(int(self.headers["content-length"])))
        order, key = charge["order"], self.headers["idempotency-key"]
        if charge["method"] == "expired-card":
            print("declined", order, key, flush=True)
            self.respond(402, b'{"error": "the card has expired"}')
        elif key in self.charged:
            print("repeated", order, key, flush=True)
            self.respond(202, b'{"status": "pending"}')
        else:
            print("charged", order, key, flush=True)
            self.charged.add(key)
            self.respond(503, b'{"error": "try again"}')
            if charge["method"] == "card":
                send_webhook(charge["customer"], order, charge["cents"])

    def respond(self, status: int, body: bytes) -> None:
        self.send_response_only(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("serve").add_argument("--port", type=int, default=8090)
    pay = commands.add_parser("pay")
    pay.add_argument("customer")
    pay.add_argument("order")
    pay.add_argument("cents", type=int)
    args = parser.parse_args()

    if args.command == "serve":
        server = HTTPServer(("127.0.0.1", args.port), Charges)
        print(f"listening on 127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
    else:
        try:
            send_webhook(args.customer, args.order, args.cents)
        except HTTPError as error:
            sys.exit(f"webhook rejected with {error.code}: {error.read().decode().strip()}")


if __name__ == "__main__":
    main()
