"""Describes the *layout* of a state, window or join: its kind, its lengths and the types of its
values. The broker rejects a layout that does not fit that of an earlier version, whose entries
would be misread. `keyed-state.declare` in `wit/module.wit` has the rules, and the words are those
of the Rust SDK.
"""

import dataclasses
import typing
from collections.abc import Iterator, Mapping, Sequence
from datetime import date
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any
from uuid import UUID

from . import json
from ._codec import is_codec
from ._convert import U64_MAX
from .keyed import TimeDomain

# The most parts of a type that are described. A recursive type has no end of them.
_PARTS_MAX = 256
# The types that are not stored as JSON.
_RAW: dict[object, str] = {str: "text", bytes: "bytes", None: "nothing", NoneType: "nothing"}
# The JSON types that each class can read. The first entry that fits a class is used.
_WORDS: list[tuple[type | tuple[type, ...], tuple[str, ...]]] = [
    (bool, ("boolean",)),
    ((int, float), ("number",)),
    (Decimal, ("number", "string")),
    ((str, date, UUID), ("string",)),
    (Mapping, ("object",)),
    ((Sequence, set, frozenset), ("array",)),
]


def length(aspect: str, ms: int) -> str:
    """Returns the line for a length in milliseconds, where `U64_MAX` is no bound."""
    return f"{aspect}: none" if ms == U64_MAX else f"{aspect}: {ms} ms"


def clock(domain: TimeDomain) -> str:
    return "clock: event time" if domain is TimeDomain.EVENT else "clock: processing time"


def of_key(path: str, hint: object) -> Iterator[str]:
    """Yields the lines for the type of a map's keys. A custom one has none."""
    if hint is int or hint is str:
        yield f"type of {path}: {'number' if hint is int else 'text'}"
    elif typing.get_origin(hint) is tuple:
        yield f"type of {path}: pair"
        yield from of_key(f"{path}.1", typing.get_args(hint)[1])


def of_value(path: str, kind: object) -> Iterator[str]:
    """Yields the lines for the type of a value and of its parts, the outer ones first. A `Codec`
    has none, so its `decode` decides what it can read.
    """
    if is_codec(kind):
        return
    if kind in _RAW:
        yield f"type of {path}: {_RAW[kind]}"
        return

    pending = {path: [kind]}
    for _ in range(_PARTS_MAX):
        if not pending:
            return
        path = next(iter(pending))
        members = [member for hint in pending.pop(path) for member in _members(hint)]
        described = [_describe(member) for member in members]
        if not described or not all(words for words, _ in described):
            continue

        types = {word for words, _ in described for word in words}
        yield f"type of {path}: {', '.join(sorted(types))}"
        fields = set()
        for _, parts in described:
            for step, hint in parts.items():
                pending.setdefault(path + step, []).append(hint)
                if step != "[]":
                    fields.add(step.removeprefix("."))
        if fields:
            yield f"fields of {path}: {', '.join(sorted(fields))}"


def _members(hint: Any, depth: int = 0) -> list[Any]:
    """Returns the alternatives of a type other than None, without aliases and annotations."""
    origin = typing.get_origin(hint)
    inner: Sequence[object]
    if hint is None or hint is NoneType:
        return []
    if origin in (typing.Union, UnionType):
        inner = typing.get_args(hint)
    elif origin is typing.Annotated or json._name(origin) in (
        "Required",
        "NotRequired",
        "ReadOnly",
    ):
        inner = typing.get_args(hint)[:1]
    elif isinstance(hint, typing.NewType):
        inner = [hint.__supertype__]
    elif type(hint).__name__ == "TypeAliasType" and depth < _PARTS_MAX:
        inner = [hint.__value__]
    elif origin is typing.Literal:
        inner = [type(choice) for choice in typing.get_args(hint)]
    elif isinstance(hint, type) and not origin and issubclass(hint, Enum):
        inner = [type(member.value) for member in hint]
    else:
        return [hint]
    return [member for part in inner for member in _members(part, depth + 1)]


def _describe(hint: Any) -> tuple[tuple[str, ...], dict[str, object]]:
    """Returns the JSON types that a type can read, or none if it reads any. Also returns the types
    of its parts: each field as `.NAME`, or all items or values as `[]`.
    """
    kind: Any = typing.get_origin(hint) or hint
    if not isinstance(kind, type):
        return (), {}
    if json._is_model(kind):
        return _describe_model(kind)
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__"):
        return ("object",), {f".{name}": part for name, part, _ in json._members(kind)}

    words = next((words for bases, words in _WORDS if issubclass(kind, bases)), ())
    arguments = typing.get_args(hint)
    if arguments and (kind is not tuple or arguments[-1] is ...):
        return words, {"[]": arguments[0 if kind is tuple else -1]}
    return words, {}


def _describe_model(kind: Any) -> tuple[tuple[str, ...], dict[str, object]]:
    """Implements `_describe` for a model of pydantic 1 or 2."""
    fields = kind.model_fields if hasattr(kind, "model_fields") else kind.__fields__
    if "__root__" in fields or getattr(kind, "__pydantic_root_model__", False):
        return (), {}
    parts: dict[str, object] = {}
    for name, field in fields.items():
        parts[f".{field.alias or name}"] = getattr(field, "outer_type_", None) or field.annotation
    return ("object",), parts
