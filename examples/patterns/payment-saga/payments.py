"""A mock payment service: it declines some cards, and charges once per idempotency key.

It responds to each first charge with 503, so the caller cannot tell whether the charge has happened.

    payments.py PORT
"""

import http.server
import json
import sys

charged = {}


class Payments(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        key = self.headers["idempotency-key"]
        payment = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if payment["card"] == "stolen":
            return self.respond(402, {"error": "card refused"})
        if key not in charged:
            charged[key] = payment
            print("charged", payment["order"], "in all", len(charged), flush=True)
            return self.respond(503, {"error": "try again"})
        self.respond(200, {"order": payment["order"], "paid": payment["cents"]})

    def respond(self, status, body):
        body = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Payments)
print("listening on", server.server_port, flush=True)
server.serve_forever()
