"""A web app that places orders and shows balances, with no database of its own.

    GET  /CUSTOMER   returns the balance
    POST /CUSTOMER   places the order in the body, and returns the balance that includes it

It finds the broker as `logmill` does, and uses the token in WEB_TOKEN. It does not authenticate its
users.
"""

import argparse
import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

import logmill_client
from logmill_client import Ack

# ANCHOR: broker
client = logmill_client.connect(token=os.environ["WEB_TOKEN"])
orders = client.producer("orders")


def place_order(customer: str, order: dict[str, Any]) -> Ack:
    """Appends an order, once per ID."""
    return orders.send(json.dumps(order), key=customer, idempotency_key=str(order["id"]))


def read_balance(customer: str, after: Ack | None = None) -> int:
    """Returns a balance in cents, once the module has processed the record of `after`."""
    entries = client.state("billing", customer, entry="balance", processed=after)
    return int(entries[0].json()) if entries else 0
    # ANCHOR_END: broker


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.show_balance(order=None)

    def do_POST(self) -> None:
        try:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            order = {"id": body["id"], "cents": body["cents"]}
        except (KeyError, TypeError, ValueError):
            self.respond(400, {"error": "expected a JSON object with id and cents"})
        else:
            self.show_balance(order)

    def show_balance(self, order: dict[str, Any] | None) -> None:
        customer = unquote(self.path.removeprefix("/"))
        try:
            ack = place_order(customer, order) if order else None
            balance = read_balance(customer, after=ack)
        except logmill_client.Error as error:
            self.respond(503 if error.retryable else 500, {"code": error.code, "error": str(error)})
        else:
            self.respond(200, {"customer": customer, "balance": balance})

    def respond(self, status: int, body: object) -> None:
        self.send_response_only(status)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(f"{json.dumps(body)}\n".encode())


def main() -> None:
    parser = argparse.ArgumentParser(description="Places orders and shows balances.")
    parser.add_argument("--port", type=int, default=8080)
    server = ThreadingHTTPServer(("127.0.0.1", parser.parse_args().port), Shop)
    print(f"listening on 127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
