"""Runs modules in unit tests, without WebAssembly and without a broker.

A `TestDriver` calls a module as the broker does: it passes records of several topics, applies
verdicts, fires timers and answers `http.fetch`. A `TestHost` serves a handler that a test calls
directly.
"""

from ..http import Response
from ._calls import Fetch
from ._driver import Call, TestDriver
from ._host import TestHost
from ._lane import Failure

__all__ = ["Call", "Failure", "Fetch", "Response", "TestDriver", "TestHost"]
