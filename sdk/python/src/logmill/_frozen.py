"""Makes frozen dataclasses cheap to create, for the classes that are needed for each record."""

from dataclasses import FrozenInstanceError, fields
from operator import attrgetter
from typing import Any, NoReturn, TypeVar

C = TypeVar("C", bound=type[Any])


def private_slots(cls: C) -> C:
    """Makes each field `NAME` of a frozen dataclass a read-only view of its slot `_NAME`.

    `__init__` can then assign to the slots, which is many times as fast as `object.__setattr__`.
    The SDK may also read them directly. For a field that is computed, `_NAME` is a property.
    """
    del cls.__setattr__, cls.__delattr__
    for field in fields(cls):
        setattr(cls, field.name, _view(field.name))
    return cls


def _view(name: str) -> property:
    def assign(self: object, value: object) -> NoReturn:
        raise FrozenInstanceError(f"cannot assign to field {name!r}")

    return property(attrgetter(f"_{name}"), assign, doc="")
