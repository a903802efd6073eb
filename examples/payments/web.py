"""A web app that places orders and shows balances, with no database of its own.

    GET  /CUSTOMER   returns the balance
    POST /CUSTOMER   places the order in the body, and returns the balance that includes it

It authenticates to the broker with the token in WEB_TOKEN. It does not authenticate its users.
"""

import argparse
import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote, unquote, urlencode
from urllib.request import Request, urlopen

BROKER_URL = os.environ.get("BROKER_URL", "http://127.0.0.1:7461")
TOKEN = os.environ["WEB_TOKEN"]


# ANCHOR: broker
def place_order(customer: str, order: dict[str, Any]) -> str:
    """Appends an order, once per ID, and returns the position of its record."""
    query = {"key": customer, "header": f"idempotency-key={order['id']}"}
    record = json.loads(call("/topics/orders/records", query, json.dumps(order).encode()))
    return f"{record['topic']}/{record['partition']}@{record['offset']}"


def read_balance(customer: str, after: str | None = None) -> int:
    """Returns a balance in cents, once the module has processed the record at `after`."""
    query = {"entry-prefix": "balance", **({"processed": after} if after else {})}
    entry = call(f"/modules/billing/state/{quote(customer, safe='')}", query)
    return int(json.loads(entry)["value"]) if entry else 0
    # ANCHOR_END: broker


def call(path: str, query: dict[str, str], body: bytes | None = None) -> bytes:
    headers = {"authorization": f"Bearer {TOKEN}", "content-type": "application/json"}
    request = Request(f"{BROKER_URL}{path}?{urlencode(query)}", body, headers)
    with urlopen(request, timeout=30) as response:
        return bytes(response.read())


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
            position = place_order(customer, order) if order else None
            balance = read_balance(customer, after=position)
        except HTTPError as error:
            self.respond(error.code, json.load(error))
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
