"""Schemathesis hooks: NDJSON bodies, resources that exist, and no long polls."""

import json
import os
import re
import zlib

import requests
import schemathesis

NDJSON = "application/x-ndjson"
URL = os.environ["LOGMILL_URL"]
BROKER = requests.Session()
BROKER.headers["Authorization"] = "Bearer " + os.environ["LOGMILL_TOKEN"]
BROKER.trust_env = False


@schemathesis.serializer(NDJSON)
def write_lines(context, value):
    if isinstance(value, bytes):
        return value
    if not isinstance(value, list):
        # Wrapped, since an object alone would be a valid body with one line.
        value = [[value]]
    return "".join(json.dumps(item) + "\n" for item in value).encode()


@schemathesis.deserializer(NDJSON)
def read_lines(context, response):
    return [json.loads(line) for line in response.content.splitlines()]


def matches(pattern, value):
    return isinstance(value, str) and re.fullmatch(pattern, value)


def is_replaced(name):
    """Selects most valid names. The others cover the responses for missing resources."""
    return matches(r"[A-Za-z0-9][\w.-]{0,99}", name) and name.isascii() and zlib.crc32(name.encode()) % 8


def new_lease():
    BROKER.post(f"{URL}/topics/orders/records", data="x", timeout=60).raise_for_status()
    received = BROKER.post(f"{URL}/queues/mails/receive?wait=30s", timeout=60)
    received.raise_for_status()
    return received.json()["lease"]["id"]


def simplify(case):
    """Removes valid options, of which a random combination is almost always rejected."""
    for name in ["content-encoding", "ce-specversion", "ttl", "deliver-at", "idempotency-key"]:
        case.headers.pop(name, None)
    negative = [place for place, part in case.meta.components.items() if part.mode.is_negative]
    if "query" not in negative:
        case.query = {}


@schemathesis.hook
def before_call(context, case, kwargs):
    path = case.path_parameters or {}
    for parameter, existing in [("topic", "orders"), ("queue", "mails")]:
        if is_replaced(path.get(parameter)):
            path[parameter] = existing
    if "topic" in path and case.method == "POST" and zlib.crc32(repr(case.query).encode()) % 4:
        simplify(case)
    if is_replaced(path.get("id")):
        path["id"] = new_lease()
    if isinstance(case.query, dict) and matches("[0-9]+(ms|s|m|h|d)", case.query.get("wait")):
        case.query["wait"] = "1ms"
