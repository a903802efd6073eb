"""Runs a function as the handler of a module."""

from collections.abc import Callable
from typing import Any

from logmill import Done, Message, StreamModule, Timer, Verdict
from logmill.testing import Failure, TestDriver


def driver_for(
    handle: Callable[[Message], Any],
    on_timer: Callable[[Timer], Verdict] = lambda timer: Done(),
    **settings: Any,
) -> TestDriver[Any]:
    methods = {"handle": staticmethod(handle), "on_timer": staticmethod(on_timer)}
    return TestDriver(type("Module", (StreamModule,), methods), **{"on": ["in"], **settings})


def failure_of(handle: Callable[[Message], Any]) -> Failure:
    result = driver_for(handle).send("in", Message("", key="k"))
    assert isinstance(result, Failure)
    return result
