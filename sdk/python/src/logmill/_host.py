"""The *host*: the functions that the broker offers to a module. `current` is the implementation in
use, which is that of a component or of `logmill.testing`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn, Protocol, cast

if TYPE_CHECKING:
    from .http import Request, Response
    from .idempotency import Position
    from .keyed import Due
    from .log import Level


class Pending(BaseException):
    """Leaves the handler while an HTTP call or an idempotency claim awaits its result.

    The broker then discards that run of the handler, even if the module catches this. It is not an
    `Exception`, so that `except Exception` lets it pass.
    """


class Scanned(Protocol):
    """A state entry that a scan returns, as an object of whichever class the host uses."""

    @property
    def name(self) -> str: ...
    @property
    def value(self) -> bytes: ...


class Host(Protocol):
    """The functions that a module imports from the broker. Their callers have checked all
    arguments.
    """

    def write_log(self, level: Level, text: str, /) -> None: ...
    def now_ms(self) -> int: ...
    def random_bytes(self, count: int, /) -> bytes: ...
    def state_get(self, key: str, /) -> bytes | None: ...
    def state_set(self, key: str, value: bytes, /) -> None: ...
    def state_delete(self, key: str, /) -> None: ...
    def claim_key(self, key: str, /) -> Position | None: ...
    def http_send(self, request: Request, /) -> None: ...
    def http_fetch(self, name: str, request: Request, safe: bool, /) -> Response:
        """Raises `Pending` or `CallError` if the call has no response."""

    def keyed_get(self, name: str, /) -> bytes | None: ...
    def keyed_set(self, name: str, value: bytes, due: Due | None, /) -> None: ...
    def keyed_delete(self, name: str, /) -> None: ...
    def keyed_scan(self, prefix: str, after: str | None, limit: int, /) -> Sequence[Scanned]: ...
    def keyed_declare(self, name: str, layout: str, /) -> bool:
        """Returns whether the answer holds for the rest of `batch`. Raises `ValueError` if the
        layout does not fit that of an earlier version.
        """

    def event_time_ms(self) -> int: ...
    def watermark_ms(self) -> int: ...
    def processing_time_ms(self) -> int: ...
    def table_get(self, topic: str, key: bytes, /) -> bytes | None: ...


class _Absent:
    """Stands in for the host outside of a module's calls. It prints log lines, and raises an error
    for any other function.
    """

    def write_log(self, level: Level, text: str) -> None:
        print(f"{level.name}: {text}")

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise RuntimeError(
            "the broker is only available during a call of the module, not at import; "
            "in a test, use TestDriver or `with TestHost():` from logmill.testing"
        )


def unavailable(interface: str) -> RuntimeError:
    """Returns the error for using an interface, such as `keyed`, that this kind of module lacks."""
    kinds = "StreamModule" if interface in ("keyed", "tables") else "Consumer or StreamModule"
    return RuntimeError(f"only a {kinds} can use {interface}")


current = cast(Host, _Absent())
batch = object()
"""Stands for the broker's current call of the module, all of whose records are of one lane."""
