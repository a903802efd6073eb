"""The parts of a component that run without WebAssembly."""

import importlib
import io
import sys
import uuid
from unittest.mock import MagicMock

import pytest
from logmill._guest import stdlib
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


def test_an_oversized_key_or_value_logs_its_line(monkeypatch: pytest.MonkeyPatch) -> None:
    bindings = MagicMock()
    for name in ("log", "state", "keyed"):
        monkeypatch.setitem(sys.modules, f"wit_world.imports.{name}", bindings)
    broker = importlib.import_module("logmill._guest.broker").Broker()
    del sys.modules["logmill._guest.broker"]
    broker.state_set("é" * 512, bytes(1 << 20))
    bindings.write.assert_not_called()
    broker.state_get("é" * 513)
    broker.keyed_set("a", bytes((1 << 20) + 1), None)
    key, value = (call.args[1].splitlines()[0] for call in bindings.write.call_args_list)
    assert "at most 1024 bytes, got 1026 (" in key
    assert "test_guest.py:" in value
