"""A module on the plain bindings of componentize-py, which runs the command in each record's value.

It uses every function of the package `logmill:module`, and can be built for each of its worlds. Pass an absolute
path to the WIT package:

    componentize-py -d "$PWD/wit" -w consumer-module componentize consumer -p tests/guests/python -o consumer.wasm
"""

import json
import sys
from contextlib import suppress

from componentize_py_types import Err
from wit_world.imports import host, types

# The bindings have only the interfaces of the chosen world.
with suppress(ImportError):
    from wit_world.imports import http, idempotency, lane_state
with suppress(ImportError):
    from wit_world.imports import keyed_state


class Consumer:
    def init(self, config):
        pass

    def handle(self, message, attempt):
        try:
            instruction = json.loads(message.value or b"null")
        except ValueError as error:
            return types.Verdict_DeadLetter(f"not JSON: {error}")
        match instruction.get("do"):
            case None:
                return types.Verdict_Drop("no instruction")
            case "echo":
                host.log(host.Level.INFO, f"echo at {host.now()}")
                return types.Verdict_Done([copy_of(message)])
            case "raise":
                raise RuntimeError("scripted")
            case "print":
                print("to stdout")
                print("to stderr", file=sys.stderr)
                return types.Verdict_Done([])
            case "retry":
                if not attempt.is_last:
                    return types.Verdict_Retry(types.Retry(after_ms=None, reason="scripted"))
                return report(f"attempt {attempt.number}")
            case "random":
                return report(f"{len(host.random(16))} random bytes")
            case "source":
                return report("no source" if host.source() is None else "source")
            case "claim":
                owner = idempotency.claim(message.key)
                return report("first" if owner is None else f"seen at offset {owner.offset}")
            case "lane-state":
                return report(use_lane_state())
            case "send":
                http.send(request("POST", instruction["url"]))
                return types.Verdict_Done([])
            case "fetch":
                return report(fetch(instruction["url"]))
            # The remaining commands need the world `stream-module`.
            case "keyed-state":
                return report(use_keyed_state())
            case "timer":
                due = keyed_state.Due_ProcessingTime(keyed_state.get_clocks().processing_time + 1000)
                keyed_state.set("alarm", b"ring", keyed_state.Lifetime_Timer(due))
                return types.Verdict_Done([])
            case "lookup":
                return report(f"row {keyed_state.lookup(instruction['table'], message.key)}")
            case other:
                return types.Verdict_DeadLetter(f"unknown: {other}")


class Timers:
    def on_timer(self, timer, attempt):
        return report(f"{timer.entry.name}={timer.entry.value.decode()} at {timer.due.value}")


class Router:
    def init(self, config):
        pass

    def route(self, message):
        return [copy_of(message)]


class Filter:
    def init(self, config):
        pass

    def matches(self, message):
        return message.key is not None


def use_lane_state():
    lane_state.set("name", b"value")
    stored = lane_state.get("name")
    lane_state.delete("name")
    return f"{stored}, then {lane_state.get('name')}"


def use_keyed_state():
    due = keyed_state.Due_EventTime(keyed_state.get_clocks().event_time + 1000)
    keyed_state.set("a", b"permanent", keyed_state.Lifetime_Permanent())
    keyed_state.set("b", b"expires", keyed_state.Lifetime_Expires(due))
    names = [entry.name for entry in keyed_state.scan("", None, 10)]
    keyed_state.delete("a")
    return f"{names}, then {keyed_state.get('a')} and {keyed_state.get('b')}"


def fetch(url):
    match http.fetch("page", request("GET", url), True):
        case http.Progress_Responded(response):
            return f"{response.status} {response.body.decode()}"
        case http.Progress_Failed(failure):
            return f"failed: {failure.reason}"
        case http.Progress_Pending():
            raise Err("")


def request(method, url):
    return http.Request(method, url, headers=[("x-test", http.HeaderValue_Text("yes"))], body=b"")


def report(text):
    return types.Verdict_Done([output(key=None, value=text.encode(), headers=[])])


def copy_of(message):
    return output(message.key, message.value, message.headers)


def output(key, value, headers):
    return types.Output(
        topic=None,
        key=key,
        value=value,
        headers=headers,
        create_time=None,
        deliver_at=None,
        ttl_ms=None,
        idempotency_key=None,
    )
