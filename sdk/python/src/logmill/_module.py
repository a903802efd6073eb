"""The base classes of the four kinds of modules."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

from ._config import Config
from ._message import Message, Output
from ._verdict import Verdict
from .keyed import Timer


class Module:
    """The common base class of all kinds of modules."""

    def __init__(self, config: Config) -> None:
        """Creates an instance of the module, before any record. An exception fails the deployment.

        Any of several instances may get the next record of a key. So use attributes only for values
        that never change, such as settings, and the state for data.
        """


class Consumer(Module, ABC):
    """A module that returns a verdict for each record of its topics."""

    @abstractmethod
    def handle(self, message: Message) -> Verdict:
        """Handles one record. An exception is a failed attempt; the instance is kept."""


class StreamModule(Consumer):
    """A consumer with state per key, timers, windows, joins and tables."""

    def on_timer(self, timer: Timer) -> Verdict:
        """Handles a timer that has become due. The state that it accesses is that of the timer's
        key, from which the timer's own entry has been removed.

        A timer is retried, dead-lettered and redriven like a record.
        """
        raise NotImplementedError(f'timer "{timer.name}" fired, but `on_timer` is not implemented')


class Router(Module, ABC):
    """A module that copies produced records to additional topics. Each record also stays in its own
    topic.
    """

    @abstractmethod
    def route(self, message: Message) -> Iterable[Output]:
        """Returns or yields the additional outputs for a record that is being produced. An
        exception rejects the producer's whole batch.
        """


class Filter(Module, ABC):
    """A module that selects the records that a subscriber gets."""

    @abstractmethod
    def matches(self, message: Message) -> bool:
        """Returns whether the subscriber gets this record. An exception ends the subscription."""
