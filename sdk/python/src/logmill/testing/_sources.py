"""The offsets and event times of a test driver's *sources*, the topics that its module reads.

The watermark follows the slowest source. A source that has had no record for a while is *idle*, and
no longer holds the watermark back.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import TypeAlias

from .._convert import time_ms
from .._message import Message
from ._times import parse_time_ms

EventTime: TypeAlias = str | Callable[[Message], datetime | int]

# A record does not move the watermark if its event time is further ahead of its append time.
_FUTURE_MS_MAX = 60_000


@dataclass
class _Source:
    active_ms: int
    """The append time of the source's last record that could advance the watermark, or the start of
    the test if it has had none.
    """
    next_offset: int = 0
    highest_ms: int | None = None
    """The highest event time among the source's records, or None before the first."""


class Sources:
    def __init__(self, topics: Iterable[str], now_ms: int, grace_ms: int, idle_ms: int) -> None:
        """With an `idle_ms` of 0, no source is ever idle."""
        self._sources = {topic: _Source(now_ms) for topic in topics}
        self._grace_ms = grace_ms
        self._idle_ms = idle_ms

    def __contains__(self, topic: str) -> bool:
        return topic in self._sources

    def append(self, topic: str) -> int:
        """Returns the offset of a new record."""
        source = self._sources[topic]
        source.next_offset += 1
        return source.next_offset - 1

    def observe(self, topic: str, event_ms: int, append_ms: int) -> None:
        """Advances a source by a record with these times, unless its event time is in
        the future.
        """
        source = self._sources.get(topic)
        if source and event_ms <= append_ms + _FUTURE_MS_MAX:
            source.active_ms = max(source.active_ms, append_ms)
            source.highest_ms = max(source.highest_ms or 0, event_ms)

    def watermark_ms(self, now_ms: int) -> int:
        """Returns the lowest event time that the active sources have reached, minus the grace. If
        all sources are idle, the watermark advances with the clock.
        """
        active = [
            source.highest_ms or 0
            for source in self._sources.values()
            if not self._idle_ms or now_ms < source.active_ms + self._idle_ms
        ]
        if not active:
            return self.idle_watermark_ms(now_ms) or 0
        return max(min(active) - self._grace_ms, 0)

    def idle_times_ms(self) -> list[int]:
        """Returns the time at which each source becomes idle, or nothing if sources never do."""
        sources = self._sources.values() if self._idle_ms else ()
        return [source.active_ms + self._idle_ms for source in sources]

    def idle_watermark_ms(self, now_ms: int) -> int | None:
        """Returns the watermark that advances with the clock while all sources are idle. Returns
        None if a source is not idle, or none has had a record.
        """
        since_ms = max(self.idle_times_ms(), default=None)
        highest = [
            each.highest_ms for each in self._sources.values() if each.highest_ms is not None
        ]
        if since_ms is None or now_ms < since_ms or not highest:
            return None
        return max(max(highest) - self._grace_ms, 0) + now_ms - since_ms


def event_time_reader(setting: EventTime) -> Callable[[Message], int | None]:
    """Returns a function that reads a record's event time, as the deployment's `event_time` says.

    That function raises `ValueError`, `LookupError` or `TypeError` for a record without a time. It
    returns None for a tombstone if the time is in the value.
    """
    if callable(setting):
        return lambda message: _to_ms(setting(message))
    kind, _, argument = setting.partition(":")
    if setting in ("create-time", "upstream"):
        return lambda message: message.create_time_ms
    if kind == "header" and argument:
        return lambda message: _to_ms(message.header_text(argument))
    if kind == "json" and argument.startswith("/"):
        return lambda message: (
            None if message.value is None else _to_ms(_follow(argument, message.json()))
        )
    raise ValueError(
        f"event_time must be create-time, upstream, header:NAME or json:/POINTER, got {setting!r}"
    )


def _follow(pointer: str, value: object) -> object:
    """Returns the part of a JSON value at a JSON pointer, or None if an object lacks it."""
    for token in pointer.split("/")[1:]:
        if isinstance(value, list):
            value = value[int(token)]
        elif isinstance(value, dict):
            value = value.get(token.replace("~1", "/").replace("~0", "~"))
        else:
            return None
    return value


def _to_ms(value: object) -> int:
    if value is None:
        raise LookupError("it is missing")
    if not isinstance(value, str):
        return time_ms("it", value)
    if (ms := parse_time_ms(value.encode())) is None:
        raise ValueError(f"it must be milliseconds or RFC 3339, got {value!r}")
    return ms
