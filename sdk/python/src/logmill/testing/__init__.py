"""Runs modules in unit tests, without WebAssembly and without a broker.

A `TestDriver` calls a module as the broker does: it passes records of several topics, applies
verdicts, fires timers and returns HTTP responses. A `TestHost` serves direct calls of a handler.
"""

from ._driver import Call, TestDriver
from ._host import TestHost
from ._lane import Failure
from ._reply import Response

__all__ = ["Call", "Failure", "Response", "TestDriver", "TestHost"]
