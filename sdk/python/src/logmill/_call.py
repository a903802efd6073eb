"""Calls the methods of a user's module and checks their results, in a component and in tests."""

from collections.abc import Callable, Iterable
from types import CoroutineType
from typing import Any

from . import _host, _trace
from ._convert import wrong_type
from ._message import InvalidRecord, Message, Output
from ._module import Filter, Router
from ._verdict import DeadLetter, Done, Drop, Retry, Verdict
from .log import Level

_VERDICTS = (Done, Retry, DeadLetter, Drop)

INVALID_RECORD_PREFIX = "invalid-record: "
"""The broker reports a `DeadLetter` whose text has this prefix as the failure `invalid-record`. The
rest of the text is the failure's detail.
"""


def handle_record(handle: Callable[[Any], object], message: Message) -> Verdict:
    """Calls a module's `handle` like `decide`, but converts an `InvalidRecord` to its verdict."""
    try:
        return decide(handle, message)
    except InvalidRecord as error:
        return invalid_record_verdict(error, handle)


def invalid_record_verdict(error: InvalidRecord, handle: object) -> DeadLetter:
    """Returns the verdict for a record for which a module's `handle` has raised `error`."""
    trace = _trace.Trace(error, handle)
    return DeadLetter(INVALID_RECORD_PREFIX + trace.with_location(str(error)))


def decide(handler: Callable[[Any], object], argument: object) -> Verdict:
    """Calls a module's `handle` or `on_timer`. Raises `TypeError` unless it returns a verdict."""
    return check_verdict(handler, handler(argument))


def check_verdict(handler: object, verdict: object) -> Verdict:
    if isinstance(verdict, _VERDICTS):
        return verdict
    raise _wrong_result(handler, "Done, Retry, DeadLetter or Drop", verdict)


def route(router: Router, message: Message) -> list[Output]:
    result: object = router.route(message)
    if not isinstance(result, Iterable):
        raise _wrong_result(router.route, "a list of Outputs", result)
    outputs = list(result)
    for output in outputs:
        if not isinstance(output, Output):
            raise _wrong_result(router.route, "a list of Outputs only", output)
    return outputs


def matches(module: Filter, message: Message) -> bool:
    result: object = module.matches(message)
    if isinstance(result, bool):
        return result
    raise _wrong_result(module.matches, "True or False", result)


def report(error: BaseException, handler: object) -> str:
    """Logs the complete trace of an exception that `handler` has raised, and returns a brief one as
    the text of the failed attempt.
    """
    try:
        trace = _trace.Trace(error, handler)
        complete, brief = trace.complete(), trace.brief()
    except Exception:
        # An exception from here would be a trap, after which the broker discards the instance.
        complete = brief = f"{type(error).__name__}: <the exception cannot be read>"
    _host.current.write_log(Level.ERROR, complete)
    return brief


def _wrong_result(handler: object, expected: str, result: object) -> TypeError:
    name = getattr(handler, "__name__", "the handler")
    if isinstance(result, CoroutineType):
        result.close()
        return TypeError(f"{name} must not be async")
    return wrong_type(f"the result of {name}", expected, result)
