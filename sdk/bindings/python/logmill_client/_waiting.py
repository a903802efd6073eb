"""Blocks the calling thread or greenlet until an operation has its result."""

import os
import select
import time
from types import BuiltinFunctionType
from typing import Any

from ._native import Operation, Wakeups

_SPARE_WAKEUPS_MAX = 16
# Unused `Wakeups` that later calls can reuse. Each has a pair of sockets, which a forked process
# must not share with its parent.
_spare_wakeups: list[Wakeups] = []
os.register_at_fork(after_in_child=_spare_wakeups.clear)


def wait(operation: Operation, timeout: float | None = None) -> Any:
    """Returns an operation's result, or cancels it and raises `TimeoutError` after `timeout` s."""
    # gevent and eventlet replace `select`. Blocking their thread would stop all its greenlets.
    if type(select.select) is BuiltinFunctionType:
        return operation.wait(timeout)
    return _wait_in_select(operation, timeout)


def _wait_in_select(operation: Operation, timeout: float | None) -> Any:
    """Implements `wait` with `select`, which lets other greenlets run meanwhile."""
    deadline = None if timeout is None else time.monotonic() + timeout
    try:
        wakeups = _spare_wakeups.pop()
    except IndexError:
        wakeups = Wakeups()

    process = os.getpid()
    try:
        while (result := operation.poll(wakeups, 0)) is wakeups:
            remaining = None if deadline is None else deadline - time.monotonic()
            if remaining is not None and remaining <= 0:
                raise TimeoutError("the call has not completed in time")
            select.select([wakeups.fileno()], [], [], remaining)
            # A fork copies this greenlet, and the copy must not take the parent's wakeup.
            if os.getpid() == process:
                wakeups.take()
        return result
    finally:
        operation.cancel()
        if os.getpid() == process and len(_spare_wakeups) < _SPARE_WAKEUPS_MAX:
            _spare_wakeups.append(wakeups)
