"""The component's exports. No exception of the module leaves them, since that would be a trap."""

from collections.abc import Callable
from typing import Any, TypeVar

from componentize_py_types import Err
from wit_world.imports import types

from .. import _call, _host
from .._config import Config
from .._convert import duration_ms
from .._message import Message, Output
from .._verdict import DeadLetter, Done, Drop, Retry, Verdict
from ..keyed import TimeDomain, Timer
from . import batch, stdlib
from .broker import Broker, interface

T = TypeVar("T")

_broker = Broker()
_settle = interface("batch_source").settle


class Exports:
    """Implements all exported interfaces. componentize-py creates one object for each function."""

    load: Any = None
    """Sets `module_class`, unless the build has."""
    module_class: Any = None
    module: Any = None

    def init(self, config: list[tuple[str, str]]) -> None:
        _host.current = _broker
        if Exports.load:
            _attempt(None, Exports.load)
        stdlib.start()
        create = Exports.module_class
        Exports.module = _attempt(create.__init__, lambda: create(Config(config)))
        stdlib.adopt_logging()

    def handle(self, message: Any) -> object:
        handle = self.module.handle
        return _attempt(handle, lambda: _to_verdict(_call.decide(handle, _to_message(message))))

    def handle_batch(self, attempt: bytes) -> None:
        handle = self.module.handle
        while attempt:
            input = batch.decode_attempt(attempt)
            handler = handle if type(input) is Message else self.module.on_timer
            try:
                result = handler(input)
                if type(result) is not Done:
                    _call.check_verdict(handler, result)
                verdict = batch.encode_verdict(result)
            except BaseException as error:
                verdict = batch.encode_error(_call.report(error, handler))
            stdlib.end_call()
            attempt = _settle(verdict)

    def on_timer(self, raw: Any) -> object:
        domain = TimeDomain[raw.due.time.name]
        timer = Timer(raw.key, raw.entry.name, raw.entry.value, domain, raw.due.at, raw.attempt)
        on_timer = self.module.on_timer
        return _attempt(on_timer, lambda: _to_verdict(_call.decide(on_timer, timer)))

    def route(self, message: Any) -> list[object]:
        outputs = _attempt(
            self.module.route, lambda: _call.route(self.module, _to_message(message))
        )
        return [_to_output(output) for output in outputs]

    def matches(self, message: Any) -> bool:
        module = self.module
        return _attempt(module.matches, lambda: _call.matches(module, _to_message(message)))


def _attempt(handler: object, call: Callable[[], T]) -> T:
    try:
        return call()
    except BaseException as error:
        text = _call.report(error, handler)
    finally:
        stdlib.end_call()
    raise Err(text)


def _to_message(raw: Any) -> Message:
    message = Message.__new__(Message)
    message.topic = raw.topic
    message.partition = raw.partition
    message.offset = raw.offset
    message.key = raw.key
    message.value = raw.value
    message.headers = tuple(raw.headers)
    message.create_time_ms = raw.create_time
    message.append_time_ms = raw.append_time
    message.attempt = raw.attempt
    message.first_failed_time_ms = raw.first_failed_time
    return message


def _to_output(output: Output) -> object:
    return types.Output(output._topic, output._key, output._value, list(output._headers))


def _to_verdict(verdict: Verdict) -> object:
    if isinstance(verdict, Done):
        return types.Verdict_Done([_to_output(output) for output in verdict.outputs])
    if isinstance(verdict, Retry):
        after_ms = None if verdict.after is None else duration_ms("after", verdict.after)
        return types.Verdict_Retry(types.RetryRequest(after_ms, verdict.reason))
    if isinstance(verdict, DeadLetter):
        return types.Verdict_DeadLetter(verdict.reason)
    assert isinstance(verdict, Drop)
    return types.Verdict_Drop(verdict.reason)
