"""A consumer's decision on a record."""

from dataclasses import dataclass
from datetime import timedelta
from typing import final

from ._convert import duration_ms, to_text, wrong_type
from ._frozen import private_slots
from ._message import Output


class Verdict:
    """`Done`, `Retry`, `DeadLetter` or `Drop`.

    `first & second` combines the verdicts of two steps: done with the outputs of both, or else the
    first that is not done, which discards the changes of both.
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
    """Handled. The outputs and all changes of the state are committed together."""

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
    """Try again later. The record becomes a dead letter when its attempts run out."""

    reason: str
    after: timedelta | None = None
    """How long to wait, at most 7 days; None uses the deployment's backoff."""

    def __post_init__(self) -> None:
        to_text("reason", self.reason)
        if self.after is not None:
            duration_ms("after", self.after)


@final
@dataclass(frozen=True, slots=True)
class DeadLetter(Verdict):
    """Cannot be processed. The record becomes a dead letter."""

    reason: str

    def __post_init__(self) -> None:
        to_text("reason", self.reason)


@final
@dataclass(frozen=True, slots=True)
class Drop(Verdict):
    """Of no concern to this module. The record is only counted."""

    reason: str

    def __post_init__(self) -> None:
        to_text("reason", self.reason)
