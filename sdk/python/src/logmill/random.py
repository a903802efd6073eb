"""Random bytes. If the broker repeats an attempt, the module gets the same bytes.

`random`, `secrets`, `uuid` and `os.urandom` of the standard library have the same source.
"""

import builtins
from uuid import UUID

from . import _host
from ._convert import to_random_count

__all__ = ["bytes", "number", "uuid"]


def bytes(count: int) -> builtins.bytes:
    """Returns `count` random bytes, at most 1 MiB."""
    return _host.current.random_bytes(to_random_count(count))


def uuid() -> UUID:
    """Returns a random UUID (version 4)."""
    return UUID(bytes=bytes(16), version=4)


def number() -> int:
    """Returns a uniformly distributed number of 64 bits."""
    return int.from_bytes(bytes(8), "big")
