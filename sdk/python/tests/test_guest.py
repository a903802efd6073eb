"""The parts of a component that run without WebAssembly."""

import importlib
import io
import sys
import uuid
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from logmill import (
    Done,
    InvalidRecord,
    Message,
    StreamModule,
    TimeDomain,
    Timer,
    Verdict,
    _host,
    http,
    idempotency,
    keyed,
)
from logmill._guest import batch, stdlib
from logmill.log import Level
from logmill.testing import TestHost


def test_bytes_on_standard_output_become_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stdlib, "_is_running", True)
    stdout = stdlib._streams[0]
    with TestHost() as host:
        io.TextIOWrapper(stdout.buffer, "utf-8", write_through=True).write("caf")
        for data in (b"\xc3", b"\xa9\n\xff", b"\xc3"):
            assert stdout.buffer.write(data) == len(data)
        stdlib.end_call()
    assert host.take_log() == [(Level.INFO, "café"), (Level.INFO, r"\xff\xc3")]


def test_a_call_does_not_change_the_next_ones_uuids() -> None:
    with TestHost():
        first = uuid.uuid1(node=1, clock_seq=1)
        stdlib.end_call()
        assert uuid.uuid1(node=1, clock_seq=1) == first


@pytest.fixture
def bindings(monkeypatch: pytest.MonkeyPatch) -> Iterator[MagicMock]:
    """Stands in for all modules that componentize-py generates for a stream module."""
    mock = MagicMock()
    mock.Err = type("Err", (Exception,), {})
    mock.Progress_Pending = type("Pending", (), {})
    mock.Due_EventTime = type("EventTime", (SimpleNamespace,), {})
    for name in ("host", "lane_state", "keyed_state", "idempotency", "http", "batch_source"):
        monkeypatch.setitem(sys.modules, f"wit_world.imports.{name}", mock)
    for name in ("wit_world", "wit_world.imports", "componentize_py_types"):
        monkeypatch.setitem(sys.modules, name, mock)
    # `init` replaces these two.
    monkeypatch.setattr(_host, "current", _host.current)
    monkeypatch.setattr(stdlib, "_is_running", False)
    monkeypatch.setattr(stdlib, "adopt_logging", lambda: None)
    yield mock
    for name in ("broker", "exports"):
        sys.modules.pop(f"logmill._guest.{name}", None)


def exports_for(handler: Callable[[Any], object]) -> Any:
    """The initialized exports of a module that passes its records and timers to `handler`."""
    methods = {"handle": staticmethod(handler), "on_timer": staticmethod(handler)}
    exports = importlib.import_module("logmill._guest.exports").Exports
    exports.module_class = type("Module", (StreamModule,), methods)
    exports.load = lambda: None
    exports().init([])
    return exports()


def test_an_oversized_key_or_value_logs_its_line(bindings: MagicMock) -> None:
    broker = importlib.import_module("logmill._guest.broker").Broker()
    broker.state_set("é" * 512, bytes(1 << 20))
    bindings.log.assert_not_called()
    broker.state_get("é" * 513)
    broker.keyed_set("a", bytes((1 << 20) + 1), None)
    key, value = (call.args[1].splitlines()[0] for call in bindings.log.call_args_list)
    assert "at most 1024 bytes, got 1026 (" in key
    assert "test_guest.py:" in value


def test_a_pending_call_is_an_empty_error_that_is_not_logged(bindings: MagicMock) -> None:
    bindings.fetch.return_value = bindings.Progress_Pending()
    bindings.settle.return_value = b""
    exports = exports_for(lambda _: http.fetch("price", "GET", "https://shop"))

    exports.handle_batch(bytes(80))
    bindings.settle.assert_called_once_with(batch.encode_error(""))
    with pytest.raises(bindings.Err, match=r"^$"):
        exports.handle(MagicMock(), MagicMock())
    bindings.log.assert_not_called()


def test_a_busy_claim_leaves_the_handler_quietly(bindings: MagicMock) -> None:
    bindings.claim.return_value = SimpleNamespace(topic="", partition=0, offset=0)
    bindings.settle.return_value = b""
    claims = []
    exports = exports_for(lambda _: claims.append(idempotency.claim_key("k")))

    exports.handle_batch(bytes(80))
    assert claims == []
    bindings.settle.assert_called_once_with(batch.encode_error(""))
    bindings.log.assert_not_called()


def test_a_clock_is_read_from_the_attempt_only_during_a_batch(bindings: MagicMock) -> None:
    bindings.get_clocks.return_value.watermark = 2
    bindings.settle.return_value = b""
    watermarks = []

    def handle(message: Message) -> Verdict:
        watermarks.append(keyed.watermark_ms())
        return Done()

    exports = exports_for(handle)
    exports.handle_batch(bytes(64) + (1).to_bytes(8, "little") + bytes(8))
    exports.handle(MagicMock(), MagicMock())
    assert watermarks == [1, 2]


def test_a_single_record_or_timer_has_its_attempt(bindings: MagicMock) -> None:
    inputs = []

    def handle(input: Any) -> Verdict:
        inputs.append(input)
        return Done()

    exports = exports_for(handle)
    attempt = SimpleNamespace(number=3, is_last=True, first_failed_time=9)
    exports.handle(MagicMock(headers=[SimpleNamespace(name="h", value=None)]), attempt)
    entry = SimpleNamespace(name="n", value=b"v")
    due = bindings.Due_EventTime(value=6)
    exports.on_timer(SimpleNamespace(key=b"k", entry=entry, due=due), attempt)

    message, timer = inputs
    assert (message.attempt, message.is_last_attempt, message.first_failed_time_ms) == (3, True, 9)
    assert message.headers == (("h", None),)
    assert timer == Timer(b"k", "n", b"v", TimeDomain.EVENT, 6, 3, is_last_attempt=True)


def test_an_invalid_record_is_a_verdict_in_both_calls_but_not_for_a_timer(
    bindings: MagicMock,
) -> None:
    def handle(_: object) -> Verdict:
        raise InvalidRecord("cents: is missing")

    expected = "invalid-record: cents: is missing ("
    timer = b"\1" + bytes(79)
    bindings.settle.side_effect = [timer, b""]
    exports = exports_for(handle)

    exports.handle_batch(bytes(80))
    of_record, of_timer = (call.args[0] for call in bindings.settle.call_args_list)
    assert of_record.startswith(b"\2" + expected.encode())
    assert of_timer.startswith(batch.encode_error("InvalidRecord: cents: is missing ("))

    exports.handle(MagicMock(), MagicMock())
    assert bindings.types.Verdict_DeadLetter.call_args.args[0].startswith(expected)
