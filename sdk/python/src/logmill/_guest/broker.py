"""The broker's functions, through the generated bindings."""

import importlib
from dataclasses import dataclass
from typing import Any, NoReturn

from .. import _trace
from .._host import unavailable
from ..http import Request, Secret
from ..idempotency import Position
from ..keyed import _EVENT, Due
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
# A name of this length is within the limit, since a character has at most 4 bytes.
_SHORT_NAME_CHARACTERS = _NAME_BYTES_MAX // 4
_VALUE_BYTES_MAX = 1 << 20


@dataclass(slots=True)
class _Case:
    """A case of a WIT enum. The bindings only read `value`, which is a slow property in `Enum`."""

    value: int


_PROCESSING_CASE, _EVENT_CASE = _Case(0), _Case(1)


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


class Broker:
    """Implements `Host`."""

    def __init__(self) -> None:
        self.now_ms = interface("clock").now
        self.random_bytes = interface("random").bytes
        self.keyed_scan = _keyed.scan
        self.event_time_ms = _keyed.event_time
        self.watermark_ms = _keyed.watermark
        self.processing_time_ms = _keyed.processing_time
        self.table_get = interface("tables").get

    def write_log(self, level: Level, text: str) -> None:
        _log.write(_LEVELS[level], text)

    def state_get(self, key: str) -> Any:
        if len(key) > _SHORT_NAME_CHARACTERS:
            _log_excess(key)
        return _state.get(key)

    def state_set(self, key: str, value: bytes) -> None:
        if len(key) > _SHORT_NAME_CHARACTERS or len(value) > _VALUE_BYTES_MAX:
            _log_excess(key, value)
        _state.set(key, value)

    def state_delete(self, key: str) -> None:
        if len(key) > _SHORT_NAME_CHARACTERS:
            _log_excess(key)
        _state.delete(key)

    def claim_key(self, key: str) -> Position | None:
        seen = getattr(_idempotency.claim_key(key), "value", None)
        return None if seen is None else Position(seen.topic, seen.partition, seen.offset)

    def http_send(self, request: Request) -> None:
        headers = [(name, _header_value(value)) for name, value in request.headers]
        _http.send(
            _http.Request(request.method, request.url, headers, request.body, request.reply_to)
        )

    def keyed_get(self, name: str) -> Any:
        if len(name) > _SHORT_NAME_CHARACTERS:
            _log_excess(name)
        return _keyed.get(name)

    def keyed_set(self, name: str, value: bytes, due: Due | None) -> None:
        raw = None
        if due is not None:
            time = _EVENT_CASE if due._domain is _EVENT else _PROCESSING_CASE
            raw = _keyed.Due(time, due._at_ms, bool(due._is_timer))
        if len(name) > _SHORT_NAME_CHARACTERS or len(value) > _VALUE_BYTES_MAX:
            _log_excess(name, value)
        _keyed.set(name, value, raw)

    def keyed_delete(self, name: str) -> None:
        if len(name) > _SHORT_NAME_CHARACTERS:
            _log_excess(name)
        _keyed.delete(name)


def _header_value(value: str | Secret) -> object:
    if isinstance(value, Secret):
        return _http.HeaderValue_Secret((value.prefix, value.name))
    return _http.HeaderValue_Text(value)
