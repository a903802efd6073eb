"""The functions that a component exports to the broker. They catch every exception of the user's
module, since an uncaught one would be a trap.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from componentize_py_types import Err
from wit_world.imports import types

from .. import _call, _host
from .._config import Config
from .._convert import duration_ms
from .._host import Pending
from .._message import InvalidRecord, Message, Output
from .._verdict import DeadLetter, Done, Drop, Retry, Verdict
from ..keyed import TimeDomain, Timer
from . import batch, stdlib
from .broker import Broker, interface

T = TypeVar("T")

_broker = Broker()
_settle = interface("batch_source").settle
_keyed = interface("keyed_state")
# The verdict for a run that waits for an HTTP call or a claim. The broker ignores it.
_PENDING_VERDICT = batch.encode_error("")


class Exports:
    """Implements all exported interfaces. componentize-py creates one object for each function, so
    the module is kept in attributes of the class.
    """

    load: Any = None
    """The function that imports the user's project, and sets `module_class`."""
    module_class: Any = None
    module: Any = None

    def init(self, config: list[tuple[str, str]]) -> None:
        _host.current = _broker
        _attempt(None, Exports.load)
        stdlib.start()
        create = Exports.module_class
        Exports.module = _attempt(create.__init__, lambda: create(Config(config)))
        stdlib.adopt_logging()

    def handle(self, raw: Any, attempt: Any) -> object:
        message = _to_message(raw)
        message.attempt = attempt.number
        message.is_last_attempt = attempt.is_last
        message.first_failed_time_ms = attempt.first_failed_time
        handle = self.module.handle
        return _attempt(handle, lambda: _to_verdict(_call.handle_record(handle, message)))

    def handle_batch(self, attempt: bytes) -> None:
        """Handles the encoded `attempt`, and then each one that the broker returns for a
        verdict.
        """
        _host.batch = object()
        handle = self.module.handle
        while attempt:
            _broker.encoded_attempt = attempt
            input = batch.decode_attempt(attempt)
            handler = handle if type(input) is Message else self.module.on_timer
            try:
                # This is `_call.handle_record` or `_call.decide`, without the cost of their calls.
                try:
                    result = handler(input)
                except InvalidRecord as error:
                    if type(input) is not Message:
                        raise
                    result = _call.invalid_record_verdict(error, handler)
                if type(result) is not Done:
                    _call.check_verdict(handler, result)
                verdict = batch.encode_verdict(result)
            except Pending:
                verdict = _PENDING_VERDICT
            except BaseException as error:
                verdict = batch.encode_error(_call.report(error, handler))
            stdlib.end_call()
            attempt = _settle(verdict)
        _broker.encoded_attempt = b""

    def on_timer(self, raw: Any, attempt: Any) -> object:
        is_event_time = isinstance(raw.due, _keyed.Due_EventTime)
        timer = Timer(
            key=raw.key,
            name=raw.entry.name,
            value=raw.entry.value,
            domain=TimeDomain.EVENT if is_event_time else TimeDomain.PROCESSING,
            at_ms=raw.due.value,
            attempt=attempt.number,
            is_last_attempt=attempt.is_last,
        )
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
    """Returns the result of `call`, or converts its exception into the error of a WIT `result`.
    `handler` is the module's method, which a trace names if it has no other location.
    """
    _host.batch = object()
    try:
        return call()
    except Pending:
        text = ""
    except BaseException as error:
        text = _call.report(error, handler)
    finally:
        stdlib.end_call()
    raise Err(text)


def _to_message(raw: Any) -> Message:
    """Converts a record of the bindings to a `Message` in its first attempt. A router or filter has
    no other attempts.
    """
    message = Message.__new__(Message)
    message.topic = raw.topic
    message.partition = raw.partition
    message.offset = raw.offset
    message.key = raw.key
    message.value = raw.value
    message.headers = tuple([(header.name, header.value) for header in raw.headers])
    message.create_time_ms = raw.create_time
    message.append_time_ms = raw.append_time
    message.attempt = 1
    message.is_last_attempt = False
    message.first_failed_time_ms = None
    return message


def _to_output(output: Output) -> object:
    headers = [types.Header(name, value) for name, value in output._headers]
    return types.Output(output._topic, output._key, output._value, headers, *output._options)


def _to_verdict(verdict: Verdict) -> object:
    if isinstance(verdict, Done):
        return types.Verdict_Done([_to_output(output) for output in verdict.outputs])
    if isinstance(verdict, Retry):
        after_ms = None if verdict.after is None else duration_ms("after", verdict.after)
        return types.Verdict_Retry(types.Retry(after_ms, verdict.reason))
    if isinstance(verdict, DeadLetter):
        return types.Verdict_DeadLetter(verdict.reason)
    assert isinstance(verdict, Drop)
    return types.Verdict_Drop(verdict.reason)
