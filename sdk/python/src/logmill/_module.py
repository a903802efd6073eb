"""The kinds of modules."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

from ._config import Config
from ._message import Message, Output
from ._verdict import Verdict
from .keyed import Timer


class Module:
    """What all kinds of modules have."""

    def __init__(self, config: Config) -> None:
        """Creates an instance, before any record. An exception fails the deployment.

        Any of several instances may get the next record of a key. So use attributes only for what
        never changes, such as settings, and the state for data.
        """


class Consumer(Module, ABC):
    """Returns a verdict for each record of its topics."""

    @abstractmethod
    def handle(self, message: Message) -> Verdict:
        """Handles one record. An exception is a failed attempt; the instance is kept."""


class StreamModule(Consumer):
    """A consumer with state per key, timers, windows, joins and tables."""

    def on_timer(self, timer: Timer) -> Verdict:
        """Handles a timer, with the entries of its key. The timer's own entry has been removed.

        A timer is retried, dead-lettered and redriven like a record.
        """
        raise NotImplementedError(f'timer "{timer.name}" fired, but `on_timer` is not implemented')


class Router(Module, ABC):
    """Copies produced records to additional topics. The record stays in its own topic."""

    @abstractmethod
    def route(self, message: Message) -> Iterable[Output]:
        """Returns or yields the copies. An exception rejects the producer's whole batch."""


class Filter(Module, ABC):
    """Selects the records that a subscriber gets."""

    @abstractmethod
    def matches(self, message: Message) -> bool:
        """Whether the subscriber gets this record. An exception ends the subscription."""
