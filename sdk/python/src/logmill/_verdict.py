"""Verdicts: the decisions of a consumer on its records and timers."""

from dataclasses import dataclass
from datetime import timedelta
from typing import final

from ._convert import duration_ms, to_text, wrong_type
from ._frozen import private_slots
from ._message import Output


class Verdict:
    """A consumer's decision on a record or timer: `Done`, `Retry`, `DeadLetter` or `Drop`.

    `first & second` combines the verdicts of two steps of a handler. If both are done, the result
    is done with the outputs of both. Otherwise it is the first verdict that is not done, which
    discards the changes of both steps.
    """

    __slots__ = ()

    def __and__(self, other: "Verdict") -> "Verdict":
        if not isinstance(other, Verdict):
            return NotImplemented
        if not isinstance(self, Done):
            return self
        if self._outputs and isinstance(other, Done):
            return Done(*self._outputs, *other._outputs)
        return other


@final
@private_slots
@dataclass(init=False, frozen=True)
class Done(Verdict):
    """The verdict for a handled record. The outputs and all state changes are committed
    together.
    """

    __slots__ = ("_outputs",)

    outputs: tuple[Output, ...]

    def __init__(self, *outputs: Output) -> None:
        for output in outputs:
            if not isinstance(output, Output):
                raise wrong_type("an argument of Done", "an Output (unpack a list with *)", output)
        self._outputs = outputs


DONE = Done()


@final
@dataclass(frozen=True, slots=True)
class Retry(Verdict):
    """The verdict that requests another attempt later. The record becomes a dead letter when its
    attempts run out.
    """

    reason: str
    after: timedelta | None = None
    """The delay before the next attempt, at most 7 days. None uses the deployment's backoff."""

    def __post_init__(self) -> None:
        to_text("reason", self.reason)
        if self.after is not None:
            duration_ms("after", self.after)


@final
@dataclass(frozen=True, slots=True)
class DeadLetter(Verdict):
    """The verdict for a record that cannot be processed, and becomes a dead letter at once."""

    reason: str

    def __post_init__(self) -> None:
        to_text("reason", self.reason)


@final
@dataclass(frozen=True, slots=True)
class Drop(Verdict):
    """The verdict that skips a record. The broker only counts it, and discards the state
    changes.
    """

    reason: str

    def __post_init__(self) -> None:
        to_text("reason", self.reason)
