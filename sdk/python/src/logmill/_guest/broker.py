"""Implements the SDK's calls of the broker in a component, with the bindings that componentize-py
generates.
"""

import importlib
from typing import Any, NoReturn

from componentize_py_types import Err

from .. import _trace
from .._host import Pending, unavailable
from ..http import CallError, Request, Response, Secret
from ..idempotency import Position
from ..keyed import _EVENT, Due
from ..log import Level
from .batch import EVENT_TIME_AT, PROCESSING_TIME_AT, WATERMARK_AT, read_clock


class _Missing:
    """Stands in for a WIT interface that this kind of module lacks. Each function raises
    an error.
    """

    def __init__(self, feature: str) -> None:
        self._feature = feature

    def __getattr__(self, name: str) -> Any:
        return self._fail

    def _fail(self, *arguments: object) -> NoReturn:
        raise unavailable(self._feature)


def interface(name: str, feature: str | None = None) -> Any:
    """Returns the generated bindings of a WIT interface. If this kind of module lacks the
    interface, each function raises an error that names `feature`, which is the SDK's name for it.
    """
    try:
        return importlib.import_module(f"wit_world.imports.{name}")
    except ModuleNotFoundError:
        return _Missing(feature or name)


_host = interface("host")
_state = interface("lane_state", "state")
_idempotency = interface("idempotency")
_http = interface("http")
_keyed = interface("keyed_state", "keyed")
_IS_STREAM_MODULE = not isinstance(_keyed, _Missing)
_PERMANENT = _keyed.Lifetime_Permanent() if _IS_STREAM_MODULE else None
_LEVELS = {level: _host.Level[level.name] for level in Level}
_NAME_BYTES_MAX = 1 << 10
# A name of this length is within the limit, since a character has at most 4 bytes.
_SHORT_NAME_CHARACTERS = _NAME_BYTES_MAX // 4
_VALUE_BYTES_MAX = 1 << 20


class StateLimit(Exception):
    """The heading of the log entry for a state key or value that is too large. It is
    never raised.
    """


def _log_excess(name: str, value: bytes = b"") -> None:
    """Logs the Python stack if a name or value exceeds the broker's limit. The broker is about to
    abort the call, and cannot see that stack itself.
    """
    if (size := len(name.encode())) > _NAME_BYTES_MAX:
        text = f"a key or name must have at most {_NAME_BYTES_MAX} bytes, got {size}"
    elif len(value) > _VALUE_BYTES_MAX:
        text = f"a value must have at most {_VALUE_BYTES_MAX} bytes, got {len(value)}"
    else:
        return
    _host.log(_LEVELS[Level.ERROR], _trace.here(StateLimit(text)))


class Broker:
    """The implementation of `Host` that calls the real broker."""

    def __init__(self) -> None:
        self.now_ms = _host.now
        self.random_bytes = _host.random
        self.keyed_scan = _keyed.scan
        self.table_get = interface("keyed_state", "tables").lookup
        self.encoded_attempt = b""
        """The encoded attempt that a batch call is handling, or empty outside of a batch. Reading a
        clock from it is much faster than calling the broker.
        """

    def write_log(self, level: Level, text: str) -> None:
        _host.log(_LEVELS[level], text)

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
        seen = _idempotency.claim(key.encode())
        if seen is None:
            return None
        if not seen.topic:
            # Another record in flight has claimed the key.
            raise Pending
        return Position(seen.topic, seen.partition, seen.offset)

    def http_send(self, request: Request) -> None:
        _http.send(_to_request(request))

    def http_fetch(self, name: str, request: Request, safe: bool) -> Response:
        progress = _http.fetch(name, _to_request(request), safe)
        if isinstance(progress, _http.Progress_Pending):
            raise Pending
        result = progress.value
        if isinstance(progress, _http.Progress_Failed):
            raise CallError(
                result.reason,
                status=result.status,
                may_have_arrived=result.may_have_arrived,
                name=name,
            )
        return Response(result.status, result.body, headers=result.headers)

    def keyed_get(self, name: str) -> Any:
        if len(name) > _SHORT_NAME_CHARACTERS:
            _log_excess(name)
        return _keyed.get(name)

    def keyed_set(self, name: str, value: bytes, due: Due | None) -> None:
        lifetime = _PERMANENT
        if due is not None:
            if due._domain is _EVENT:
                time = _keyed.Due_EventTime(due._at_ms)
            else:
                time = _keyed.Due_ProcessingTime(due._at_ms)
            lifetime = (
                _keyed.Lifetime_Timer(time) if due._is_timer else _keyed.Lifetime_Expires(time)
            )
        if len(name) > _SHORT_NAME_CHARACTERS or len(value) > _VALUE_BYTES_MAX:
            _log_excess(name, value)
        _keyed.set(name, value, lifetime)

    def keyed_delete(self, name: str) -> None:
        if len(name) > _SHORT_NAME_CHARACTERS:
            _log_excess(name)
        _keyed.delete(name)

    def keyed_declare(self, name: str, layout: str) -> Any:
        try:
            return _keyed.declare(name, layout)
        except Err as error:
            raise ValueError(error.value) from None

    def event_time_ms(self) -> Any:
        if _IS_STREAM_MODULE and self.encoded_attempt:
            return read_clock(self.encoded_attempt, EVENT_TIME_AT)[0]
        return _keyed.get_clocks().event_time

    def watermark_ms(self) -> Any:
        if _IS_STREAM_MODULE and self.encoded_attempt:
            return read_clock(self.encoded_attempt, WATERMARK_AT)[0]
        return _keyed.get_clocks().watermark

    def processing_time_ms(self) -> Any:
        if _IS_STREAM_MODULE and self.encoded_attempt:
            return read_clock(self.encoded_attempt, PROCESSING_TIME_AT)[0]
        return _keyed.get_clocks().processing_time


def _to_request(request: Request) -> object:
    headers = [(name, _header_value(value)) for name, value in request.headers]
    return _http.Request(request.method, request.url, headers, request.body)


def _header_value(value: str | Secret) -> object:
    if isinstance(value, Secret):
        return _http.HeaderValue_Secret(_http.Secret(value.name, value.prefix))
    return _http.HeaderValue_Text(value)
