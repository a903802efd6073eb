"""The types of the native extension, which `src/lib.rs` implements and documents."""

from collections.abc import Sequence
from typing import Any, final

from ._types import Data

def connect(options: str) -> Operation: ...
def finish_all() -> Operation: ...

@final
class Handle:
    def call(self, request: str, data: Data | None = None) -> Operation: ...
    def send(
        self,
        is_awaited: bool,
        value: Data | None,
        key: Data | None,
        headers: Sequence[tuple[str, Data]] | None,
        idempotency_key: str | None,
        partition: int | None,
        create_time_ms: int | None,
    ) -> Operation: ...
    def next(self) -> Operation: ...

@final
class Operation:
    def wait(self, timeout: float | None = None) -> Any: ...
    def poll(self, wakeups: Wakeups, token: int) -> Any: ...
    def cancel(self) -> None: ...

@final
class Wakeups:
    def fileno(self) -> int: ...
    def take(self) -> list[int]: ...
