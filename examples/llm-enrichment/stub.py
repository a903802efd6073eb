"""A stand-in for an OpenAI-compatible API. It takes two seconds, and allows ten requests a second.

stub.py PORT
"""

import json
import sys
import threading
import time
from collections import deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REQUESTS_PER_SECOND = 10
KEYWORDS = {"readme": "documentation", "package": "dependencies", "error": "bug"}

lock = threading.Lock()
accepted: deque[float] = deque(maxlen=REQUESTS_PER_SECOND)


def is_within_limit() -> bool:
    with lock:
        now = time.monotonic()
        if len(accepted) == REQUESTS_PER_SECOND and now - accepted[0] < 1:
            return False
        accepted.append(now)
        return True


class Completions(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if not is_within_limit():
            print("rejected a request", flush=True)
            self.respond(429, {"error": {"message": "rate limit exceeded"}})
            return
        time.sleep(2)
        title = request["messages"][-1]["content"].lower()
        label = next((label for word, label in KEYWORDS.items() if word in title), "question")
        self.respond(200, {"choices": [{"message": {"role": "assistant", "content": label}}]})

    def respond(self, status: int, body: object) -> None:
        encoded = json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(encoded)))
        self.end_headers()
        self.wfile.write(encoded)


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Completions)
    print(f"listening on 127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
