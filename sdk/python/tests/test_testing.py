import contextlib
import logging
import os
import random
import secrets
import tempfile
import time
import uuid
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone

import logmill
import pytest
from logmill import (
    Config,
    ConfigError,
    Consumer,
    Done,
    Drop,
    Filter,
    Message,
    Output,
    Position,
    Retry,
    Router,
    Verdict,
    clock,
    idempotency,
    keyed,
    state,
)
from logmill.log import Level
from logmill.testing import Failure, TestDriver, TestHost

from support import driver_for, failure_of

NOW = datetime(2030, 1, 31, 12, 0, 0, 123_000, tzinfo=timezone.utc)


def test_the_clock_reaches_the_standard_library() -> None:
    with TestHost(now=NOW) as host:
        assert clock.now() == datetime.now(timezone.utc) == NOW
        assert time.time_ns() == clock.now_ms() * 1_000_000
        host.now += timedelta(days=1)
        assert clock.now() == datetime.now(timezone.utc) == NOW + timedelta(days=1)
    assert datetime.now(timezone.utc) != host.now


def test_the_seed_reaches_the_standard_library() -> None:
    def draw(seed: int) -> list[object]:
        with TestHost(seed=seed):
            own = [logmill.random.number(), logmill.random.uuid(), random.Random().random()]
            own.append(tempfile.mktemp())
            return [*own, random.random(), uuid.uuid1(), uuid.uuid4(), secrets.token_hex()]

    urandom = os.urandom
    assert draw(1) == draw(1)
    assert not set(draw(1)) & set(draw(2))
    assert os.urandom is urandom


def test_a_host_serves_direct_calls() -> None:
    by = Position("orders", 0, 7)
    with TestHost(state={"a": "1"}, claimed={"old": by}) as host:
        state.set_json("b", [state.get_json("a", int)])
        assert idempotency.claim_key("old").seen == by
        assert not idempotency.claim_key("old")
        assert idempotency.claim_key("new")
        logging.getLogger("app").info("%d left", 3)
    assert (host.state, host.claims) == ({"a": b"1", "b": b"[1]"}, ["new"])
    assert host.take_log() == [(Level.INFO, "3 left")]
    with pytest.raises(RuntimeError, match="TestHost"):
        state.get("a")


def test_a_consumer_has_state_for_each_source_and_no_entries() -> None:
    class Counter(Consumer):
        def handle(self, message: Message) -> Verdict:
            if message.key:
                keyed.get("a")
            state.set_json("n", count := (state.get_json("n", int) or 0) + 1)
            return (
                Retry("busy")
                if message.value and message.attempt == 1
                else Done(Output(json=count))
            )

    driver = TestDriver(Counter, on=["a", "b"])
    driver.send("a", Message())
    driver.send("b", Message())
    assert driver.send("a", Message("retry")) == Retry("busy")
    driver.retry()
    assert [output.text for output in driver.take_outputs()] == ["1", "1", "2"]
    driver.send("a", Message(key="k"))
    with pytest.raises(AssertionError, match="only a StreamModule can use keyed"):
        driver.take_outputs()


def test_routers_and_filters_run_on_a_driver() -> None:
    class Copy(Router):
        def route(self, message: Message) -> Iterator[Output]:
            yield Output(json=message.offset, topic="copies")

    class Keyed(Filter):
        def matches(self, message: Message) -> bool:
            return message.key is not None

    assert TestDriver(Copy, on=["in"]).send("in", Message()) == Done(Output("null", topic="copies"))
    driver = TestDriver(Keyed, on=["in"])
    assert driver.send("in", Message(key="k")) == Done()
    assert isinstance(driver.send("in", Message()), Drop)


def test_a_module_cannot_catch_a_limit() -> None:
    def handle(message: Message) -> Verdict:
        with contextlib.suppress(BaseException):
            keyed.set("a", bytes((1 << 20) + 1))
        return Done()

    assert failure_of(handle).reason == "state-limit"
    output = Output(bytes(12 << 20))
    assert failure_of(lambda _: Done(output, output, output)).reason == "output-limit"


def test_a_record_without_an_event_time_is_invalid() -> None:
    result = driver_for(lambda _: Done(), event_time="json:/at").send("in", Message("{}"))
    assert result == Failure("invalid-record", "the record has no event time: it is missing")


def test_settings_are_parsed_or_reported() -> None:
    config = Config({"limit": "20", "strict": "false"})
    assert (config.parse("limit", int), config.parse("strict", bool)) == (20, False)
    assert (config.parse("pages", int), config.get("pages")) == (None, None)
    assert (config.require("limit"), config.require("limit", int)) == ("20", 20)
    with pytest.raises(ConfigError, match="deploy with --config pages=VALUE"):
        config.require("pages", int)
    with pytest.raises(ConfigError, match="deploy with --config pages=VALUE"):
        config["pages"]
    with pytest.raises(ConfigError, match="invalid config strict=false"):
        config.parse("strict", int)


def test_a_driver_accepts_the_config_values_of_a_project_file() -> None:
    class Configured(Consumer):
        def __init__(self, config: Config) -> None:
            self.config = dict(config)

        def handle(self, message: Message) -> Verdict:
            return Done()

    driver = TestDriver(Configured, on=[], config={"a": 20, "b": 1.5, "c": True, "d": "1.10"})
    assert driver.module.config == {"a": "20", "b": "1.5", "c": "true", "d": "1.10"}
    with pytest.raises(TypeError, match="config a must be str, int, float or bool, got list"):
        Config({"a": [1]})  # type: ignore[arg-type]


def test_a_tombstone_has_no_value_bytes() -> None:
    assert Message(b"\xff").value_bytes == b"\xff"
    with pytest.raises(logmill.DecodeError, match="no value"):
        _ = Message().value_bytes


def test_the_limit_of_a_state_key_applies_to_reads() -> None:
    assert failure_of(lambda _: state.get("k" * 1025)).reason == "state-limit"


def test_headers_are_plain_data_and_may_be_null() -> None:
    driver = driver_for(lambda message: Done(Output(headers=message.headers)))
    message = Message(headers={"ttl": "forever", "deliver-at": "noon", "idempotency-key": None})
    driver.send("in", message)
    [output] = driver.take_outputs()
    assert output.headers == (
        ("ttl", b"forever"),
        ("deliver-at", b"noon"),
        ("idempotency-key", None),
    )
    assert (output.ttl, output.deliver_at, output.header("idempotency-key")) == (None, None, None)


def test_an_output_has_typed_fields() -> None:
    output = Output(create_time=5, deliver_at=NOW, ttl=timedelta(hours=1), idempotency_key="k")
    assert (output.create_time_ms, output.deliver_at) == (5, NOW)
    assert (output.ttl, output.idempotency_key, output.headers) == (timedelta(hours=1), b"k", ())
    assert Output(deliver_at=output.deliver_at_ms) == Output(deliver_at=NOW) != Output()


@pytest.mark.parametrize(
    ("output", "problem"),
    [
        (Output(idempotency_key=""), "has an empty idempotency key"),
        (
            Output(deliver_at=NOW + timedelta(365, milliseconds=1)),
            "has a delay of more than 365 days",
        ),
    ],
)
def test_an_invalid_field_fails_the_attempt(output: Output, problem: str) -> None:
    result = driver_for(lambda _: Done(output), now=NOW).send("in", Message())
    assert result == Failure("invalid-output", f"output 0 {problem}")


def test_the_fifth_attempt_is_the_last_by_default() -> None:
    driver = driver_for(lambda message: Retry(str(message.is_last_attempt)))
    results = [driver.send("in", Message()), *(driver.retry() for _ in range(4))]
    assert results == [Retry("False")] * 4 + [Retry("True")]
    with pytest.raises(ValueError, match="max_attempts must be at least 1"):
        driver_for(lambda _: Done(), max_attempts=0)
