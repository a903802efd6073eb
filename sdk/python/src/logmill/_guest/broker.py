"""The broker's functions, through the generated bindings."""

import importlib
from collections.abc import Callable
from typing import Any, NoReturn

from .. import _trace
from .._host import unavailable
from ..http import Request, Secret
from ..idempotency import Position
from ..keyed import Due, Entry, TimeDomain
from ..log import Level


class _Missing:
    """An interface that the module's world lacks."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        return self._fail

    def _fail(self, *arguments: object) -> NoReturn:
        raise unavailable(self._name)


def interface(name: str) -> Any:
    try:
        return importlib.import_module(f"wit_world.imports.{name}")
    except ModuleNotFoundError:
        return _Missing(name)


_log = interface("log")
_state = interface("state")
_idempotency = interface("idempotency")
_http = interface("http")
_keyed = interface("keyed")
_LEVELS = {level: _log.Level[level.name] for level in Level}
_NAME_BYTES_MAX = 1 << 10
_VALUE_BYTES_MAX = 1 << 20


class StateLimit(Exception):
    """Names the entry in the log. It is never raised."""


def _log_excess(name: str, value: bytes = b"") -> None:
    """Logs the stack if the broker is about to stop the call, since it cannot see Python's."""
    if (size := len(name.encode())) > _NAME_BYTES_MAX:
        text = f"a key or name must have at most {_NAME_BYTES_MAX} bytes, got {size}"
    elif len(value) > _VALUE_BYTES_MAX:
        text = f"a value must have at most {_VALUE_BYTES_MAX} bytes, got {len(value)}"
    else:
        return
    _log.write(_LEVELS[Level.ERROR], _trace.here(StateLimit(text)))


def _checked(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a function whose arguments are a key or name, and possibly a value."""

    def call(*arguments: Any) -> Any:
        _log_excess(*arguments)
        return function(*arguments)

    return call


class Broker:
    """Implements `Host`."""

    def __init__(self) -> None:
        self.now_ms = interface("clock").now
        self.random_bytes = interface("random").bytes
        self.state_get = _checked(_state.get)
        self.state_set = _checked(_state.set)
        self.state_delete = _checked(_state.delete)
        self.keyed_get = _checked(_keyed.get)
        self.keyed_delete = _checked(_keyed.delete)
        self.event_time_ms = _keyed.event_time
        self.watermark_ms = _keyed.watermark
        self.processing_time_ms = _keyed.processing_time
        self.table_get = interface("tables").get

    def write_log(self, level: Level, text: str) -> None:
        _log.write(_LEVELS[level], text)

    def claim_key(self, key: str) -> Position | None:
        seen = getattr(_idempotency.claim_key(key), "value", None)
        return None if seen is None else Position(seen.topic, seen.partition, seen.offset)

    def http_send(self, request: Request) -> None:
        headers = [(name, _header_value(value)) for name, value in request.headers]
        _http.send(
            _http.Request(request.method, request.url, headers, request.body, request.reply_to)
        )

    def keyed_set(self, name: str, value: bytes, due: Due | None) -> None:
        raw = None
        if due is not None:
            time = _keyed.Time(0 if due.domain is TimeDomain.PROCESSING else 1)
            raw = _keyed.Due(time, due.at_ms, bool(due.is_timer))
        _log_excess(name, value)
        _keyed.set(name, value, raw)

    def keyed_scan(self, prefix: str, after: str | None, limit: int) -> list[Entry]:
        return [Entry(entry.name, entry.value) for entry in _keyed.scan(prefix, after, limit)]


def _header_value(value: str | Secret) -> object:
    if isinstance(value, Secret):
        return _http.HeaderValue_Secret((value.prefix, value.name))
    return _http.HeaderValue_Text(value)
