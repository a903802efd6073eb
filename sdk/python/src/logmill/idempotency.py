"""Idempotency keys, which let a consumer act only once on records that duplicate each other.

A record *claims* a key, such as an order's ID. For the deployment's idempotency window, a later
record that claims the same key learns that it is a duplicate.
"""

from dataclasses import dataclass

from . import _host
from ._convert import to_text

__all__ = ["Claim", "Position", "claim_key"]

_KEY_BYTES_MAX = 1 << 10


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The position of a record in the log."""

    topic: str
    partition: int
    offset: int


@dataclass(frozen=True, slots=True)
class Claim:
    """The result of `claim_key`. It is true if this record has claimed the key."""

    seen: Position | None
    """The record that claimed the key earlier, within the deployment's idempotency window. None if
    the current record is the first.
    """

    @property
    def is_first(self) -> bool:
        """Whether the current record is the first to claim the key."""
        return self.seen is None

    def __bool__(self) -> bool:
        return self.seen is None


def claim_key(key: str) -> Claim:
    """Claims a key of 1 to 1,024 bytes for this record.

    The claim is committed if the verdict is `Done` or `Drop`. Any other verdict releases the key,
    unless an unsafe `http.fetch` has followed the claim and may have had an effect.

    Keys are shared by all topics and partitions of the deployment. If another record in flight
    claims the same key, this does not return: the broker aborts the call, without counting an
    attempt, and repeats it once that record has its outcome.
    """
    key = to_text("an idempotency key", key)
    if not 0 < (size := len(key.encode())) <= _KEY_BYTES_MAX:
        raise ValueError(f"an idempotency key must have 1 to {_KEY_BYTES_MAX} bytes, got {size}")
    return Claim(_host.current.claim_key(key))
