"""Runs each scenario on the test host, as `../README.md` specifies."""

import base64
import json
import re
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from logmill import DeadLetter, Done, Drop, Message, Output, Retry, Timer, http
from logmill.testing import Call, Failure, Fetch, Response, TestDriver

from app import Conformance

SCENARIOS = sorted(file.parent for file in Path(__file__).parent.parent.glob("*/settings.json"))
START = datetime(2026, 1, 1, tzinfo=timezone.utc)
MILLISECOND = timedelta(milliseconds=1)

Json = dict[str, Any]
Headers = Json | list[tuple[str, object]]


def test_there_are_scenarios() -> None:
    assert SCENARIOS


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_a_scenario_has_its_expected_results(scenario: Path) -> None:
    runner = Runner(**json.loads((scenario / "settings.json").read_bytes()))
    expected = {line.pop("line"): line for line in read_lines(scenario / "expected.ndjson")}
    for number, step in enumerate(read_lines(scenario / "test.ndjson"), 1):
        result = runner.step(step)
        assert comparable(result) == comparable(expected.pop(number, {})), f"line {number}"
    assert not expected


class Runner:
    """An unknown setting, or field of a step, is an unexpected keyword argument."""

    def __init__(
        self,
        *,
        on: list[str],
        out: list[str],
        max_attempts: int,
        tables: list[str] | None = None,
        config: dict[str, str] | None = None,
        event_time: str | None = None,
        grace: str = "0s",
        idle: str = "0s",
        backoff: object = None,
        allow_http: object = None,
        http_repeat: object = None,
        http_max_attempts: object = None,
        memory: object = None,
        idempotency_keys: object = None,
    ) -> None:
        self.driver = TestDriver(
            Conformance,
            on=on,
            out=out,
            tables=tables or [],
            config=config,
            event_time=event_time,
            grace=duration(grace),
            idle=duration(idle),
            max_attempts=max_attempts,
            now=START,
        )
        self.topics = {each.partition("=")[0]: each.rpartition("=")[2] for each in out}

    def step(self, step: Json) -> Json:
        kinds = ("topic", "advance_time", "advance_watermark", "respond", "read_state")
        (kind,) = (kind for kind in kinds if kind in step)
        result: Json = getattr(self, kind)(**step) or {}
        calls = self.driver.take_calls()
        for call in calls:
            attempts = [attempt(call)]
            while attempts[-1]["verdict"] == "retry":
                self.driver.retry(call.input)
                call, *caused = self.driver.take_calls()
                calls += caused
                attempts.append(attempt(call))
            outputs = call.result.outputs if isinstance(call.result, Done) else ()
            found: Json = {
                "attempts": attempts,
                "outputs": [*map(self.output, outputs), *map(request, call.requests)],
            }
            if isinstance(timer := call.input, Timer):
                found |= {"key": text(timer.key), "name": timer.name}
                found |= {"clock": timer.domain.value, "due_ts": timer.at_ms}
                result.setdefault("timers", []).append(found)
            else:
                result |= found
        return result

    def topic(
        self,
        topic: str,
        key: object = None,
        value: object = None,
        headers: Headers | None = None,
        create_ts: int | None = None,
    ) -> None:
        message = Message(
            content(value),
            key=content(key),
            headers=header_contents(headers),
            create_time=self.driver.now if create_ts is None else create_ts,
        )
        self.driver.send(topic, message)

    def advance_time(self, advance_time: str) -> None:
        self.driver.advance(duration(advance_time))

    def advance_watermark(self, advance_watermark: int | str) -> None:
        if isinstance(advance_watermark, int):
            self.driver.advance_watermark(advance_watermark)
        else:
            self.driver.advance_watermark(self.driver.watermark + duration(advance_watermark))

    def respond(self, respond: str, **fields: Any) -> None:
        result = call_error(**fields) if "error" in fields else response(**fields)
        self.driver.respond(respond, result)

    def read_state(self, read_state: Json) -> Json:
        assert list(read_state) == ["key"]
        entries = self.driver.entries(content(read_state["key"]) or b"")
        return {"state": [{"name": name, "value": text(value)} for name, value in entries.items()]}

    def output(self, output: Output) -> Json:
        headers = [[name, text(value)] for name, value in output.headers]
        if output.ttl is not None:
            headers.append(["ttl", str(output.ttl // MILLISECOND)])
        if output.idempotency_key is not None:
            headers.append(["idempotency-key", text(output.idempotency_key)])
        return {
            "topic": self.topics[output.topic or next(iter(self.topics))],
            "key": text(output.key),
            "value": text(output.value),
            "headers": headers,
        }


def response(status: int = 200, headers: Headers | None = None, body: object = None) -> Response:
    pairs = [(name, value or b"") for name, value in header_contents(headers)]
    return Response(status, content(body), headers=pairs)


def call_error(error: str, may_have_arrived: bool = True) -> http.CallError:
    return http.CallError(error, may_have_arrived=may_have_arrived)


def attempt(call: Call) -> Json:
    return verdict(call) | {"calls": list(map(sent_call, call.fetches))}


def verdict(call: Call) -> Json:
    match call.result:
        case Drop(reason):
            return {"verdict": "drop", "reason": reason}
        case DeadLetter(reason):
            return {"verdict": "dead-letter", "reason": reason}
        case Failure("call-changed" | "invalid-record" | "missing-key" as reason):
            return {"verdict": "dead-letter", "reason": reason}
        case Retry(reason) | Failure(reason) if call.input.is_last_attempt:
            return {"verdict": "dead-letter", "reason": reason}
        case Retry(reason, timedelta() as after):
            return {"verdict": "retry", "reason": reason, "after_ms": after // MILLISECOND}
        case Retry(reason) | Failure(reason):
            return {"verdict": "retry", "reason": reason}
    return {"verdict": "done"}


def sent_call(fetch: Fetch) -> Json:
    return {
        "name": fetch.name,
        "method": fetch.request.method,
        "url": fetch.request.url,
        "headers": list(map(list, fetch.request.headers)),
        "body": text(fetch.request.body),
        "safe": fetch.safe,
    }


def request(sent: http.Request) -> Json:
    headers: list[object] = [["http-method", sent.method], ["http-url", sent.url]]
    headers += map(list, sent.headers)
    return {"topic": "_requests", "value": text(sent.body), "headers": headers}


def comparable(value: Any) -> Any:
    """Removes empty fields, and the parts that are not compared."""
    if isinstance(value, list):
        return list(map(comparable, value))
    if not isinstance(value, dict):
        return value
    fields = {name: comparable(field) for name, field in value.items() if field != []}
    if fields.get("topic") == "_requests":
        fields.pop("key", None)
    if fields.get("reason", "").startswith("error: "):
        fields["reason"] = "error"
    if "state" in fields:
        fields["state"] = [(entry["name"], entry["value"]) for entry in fields["state"]]
    return fields


def read_lines(file: Path) -> list[Json]:
    return [json.loads(line) for line in file.read_bytes().splitlines()]


def duration(text: str) -> timedelta:
    match = re.fullmatch(r"(\d+)(ms|s|m|h)", text)
    assert match, text
    return int(match[1]) * {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}[match[2]] * MILLISECOND


def header_contents(headers: Headers | None) -> list[tuple[str, bytes | None]]:
    pairs = headers.items() if isinstance(headers, dict) else headers or []
    return [(name, content(value)) for name, value in pairs]


def content(value: object) -> bytes | None:
    if value is None:
        return None
    if isinstance(value, dict):
        return base64.b64decode(value["base64"])
    if isinstance(value, str):
        return value.encode()
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def text(data: bytes | None) -> Any:
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}
