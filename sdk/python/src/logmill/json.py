"""Converts between JSON and typed values.

| type | JSON |
|---|---|
| `None`, `bool`, `int`, `float`, `str` | the same; `1` is a `float`, but `1.0` is no `int` |
| dataclass, `TypedDict` | object; unknown members are ignored |
| a model of pydantic 1 or 2 | what its own validation and serialization define |
| `list`, `tuple`, `NamedTuple`, `set`, `frozenset` | array |
| `dict` | object; keys may also be `int`, `UUID`, `date` or an enum |
| `datetime`, `date` | RFC 3339 string; a `datetime` needs an offset |
| `Decimal` | string; a number is read exactly too |
| `UUID` | string |
| enum, `Literal` | the value |
| union | the first member that fits |
| `Any` | anything |
"""

import dataclasses
import json
import math
import re
import reprlib
import sys
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from itertools import accumulate
from json.encoder import c_make_encoder, encode_basestring  # type: ignore[attr-defined]
from types import NoneType, UnionType
from typing import Any, NoReturn, TypeVar, overload
from uuid import UUID

__all__ = ["DecodeError", "decode", "encode"]

T = TypeVar("T")
# A value is *plain* if it consists of the types that the JSON parser returns. A *reader* converts a
# plain value to a declared type, its *hint*, and a *writer* converts a value to a plain one. Both
# are created once for each type. Those of containers make no call for an item that stays as it is.
_Reader = Callable[[Any], Any]
_Writer = Callable[[Any], Any]


class DecodeError(ValueError):
    """Data does not have the expected form. The message begins with the location of the problem, as
    in `items[0].cents: expected an integer`.
    """

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem)
        self.problem = problem
        self.path = path
        """Where in a JSON document the problem is, such as `.items[0].cents`."""

    def __str__(self) -> str:
        return f"{self.path.removeprefix('.')}: {self.problem}" if self.path else self.problem


@overload
def decode(data: str | bytes) -> Any: ...
@overload
def decode(data: str | bytes, type: type[T]) -> T: ...
@overload
def decode(data: str | bytes, type: object) -> Any: ...
def decode(data: str | bytes, type: Any = Any) -> Any:
    """Parses JSON as a `type`. Raises `DecodeError` if it is not one, has more than 128 levels
    of nesting or overflows a `float`, and `TypeError` if the type has no JSON form.
    """
    parser: Any = _UNTYPED if type is Any or type is dict else _TYPED
    try:
        text = data if isinstance(data, str) else data.decode()
        size = len(text)
        if size > _SHALLOW_CHARACTERS and _is_too_deep(text):
            raise ValueError(f"more than {_DEPTH_MAX} levels of nesting")
        try:
            plain, end = parser.scan_once(text, 0)
        except StopIteration:
            # Unlike its scanner, the parser skips leading whitespace and describes each error.
            plain, end = parser.decode(text), size
        if end != size and text[end:].strip(" \t\n\r"):
            plain = parser.decode(text)
    except ValueError as error:
        raise DecodeError(f"invalid JSON: {error}") from None

    return plain if type is Any or type is plain.__class__ else _reader(type)(plain)


def encode(value: object, type: object = ...) -> bytes:
    """Returns compact JSON in UTF-8.

    Raises `TypeError` or `ValueError` if the value has no JSON form. With a `type`, also raises
    `TypeError` unless `decode` would return an equal value for that type.
    """
    if (type is ... or type is dict or type is Any) and _is_flat(value):
        return "".join(_ENCODER(value, 0)).encode()
    plain = _to_plain(value)
    text = "".join(_ENCODER(plain, 0))
    if type is not ...:
        try:
            # Parsing would return `plain` again, unless that is nested too deeply.
            read = decode(text, type) if _is_too_deep(text) else _reader(type)(plain)
            change = _find_change(value, read)
        except DecodeError as error:
            raise TypeError(f"the value is not a valid {_name(type)}: {error}") from None
        if change:
            raise TypeError(
                f"value{change}; declare a type that describes the value instead of {_name(type)}"
            )
    return text.encode()


def _find_change(written: Any, read: Any) -> str | None:
    """Compares a value with the result of reading it back. Returns the path and a description of
    the first difference, or None. `==` would not do, since that of a dataclass may ignore fields.
    """
    kind: Any = type(written)
    if kind in _SCALARS and written == read:
        return None
    if (names := _field_names(kind)) is not None and type(read) is kind:
        for name in names:
            old = getattr(written, name)
            new = getattr(read, name, ...)
            if old is not new and (change := _find_change(old, new)):
                return f".{name}{change}"
        return None

    if isinstance(read, dict) and isinstance(written, _MAPPINGS) and written.keys() == read.keys():
        parts: Iterable[tuple[Any, object]] = written.items()
    elif _is_like_sequence(written, read):
        parts = enumerate(written)
    elif written == read or _is_same_instant(written, read):
        return None
    else:
        return f": {_REPR.repr(written)} would be read as {_REPR.repr(read)}"
    for key, old in parts:
        if old is not read[key] and (change := _find_change(old, read[key])):
            return f"[{key!r}]{change}"
    return None


def _is_like_sequence(written: Any, read: Any) -> bool:
    kind = list if isinstance(read, list) else tuple
    return isinstance(written, kind) and isinstance(read, kind) and len(written) == len(read)


def _is_same_instant(written: object, read: object) -> bool:
    """Returns whether both values are datetimes for the same instant. `==` is false across time
    zones during the hour in which daylight saving time ends.
    """
    return isinstance(written, datetime) and isinstance(read, datetime) and not written - read


class _Number(float):
    """A number with a fraction, which keeps its digits in case it is read as a `Decimal`."""

    __slots__ = ("text",)
    text: str


def _parse_finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("a number is out of range")
    return number


def _parse_number(text: str) -> _Number:
    number = _Number(_parse_finite(text))
    number.text = text
    return number


def _is_too_deep(text: str) -> bool:
    """Returns whether a JSON text has more than `_DEPTH_MAX` levels of nesting. This is checked
    before parsing, because the parser recurses in C, where a stack overflow is a trap instead of a
    `RecursionError`.
    """
    if len(text) <= _SHALLOW_CHARACTERS or text.count("[") + text.count("{") <= _DEPTH_MAX:
        return False
    unescaped = text.encode(errors="replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    # Splitting at the quotes makes every other part the inside of a string, which is skipped.
    brackets = b"".join(unescaped.translate(None, _NOT_STRUCTURE).split(b'"')[::2])
    return max(accumulate(map(_DEPTH_STEPS.__getitem__, brackets)), default=0) > _DEPTH_MAX


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not a number")


# The two parsers. The typed one keeps the digits of each number, in case it becomes a `Decimal`.
_UNTYPED = json.JSONDecoder(parse_constant=_reject_constant, parse_float=_parse_finite)
_TYPED = json.JSONDecoder(parse_constant=_reject_constant, parse_float=_parse_number)
# The encoder that `JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))` would
# create anew for each value. It does not look for cycles, which a plain value cannot have.
_ENCODER = c_make_encoder(None, None, encode_basestring, None, ":", ",", False, False, False)
_REPR = reprlib.Repr()
_REPR.maxother = 80
_DEPTH_MAX = 128
# Valid JSON of this length is not too deep, since a level takes two brackets.
_SHALLOW_CHARACTERS = 2 * _DEPTH_MAX
_DEPTH_STEPS = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'[]{}"')
# The most classes in each cache. It needs a bound, since a module may create classes in each call.
_CLASSES_MAX = 1024
# `dict` comes first, since `isinstance` is slow for an abstract class.
_MAPPINGS = (dict, Mapping)
_SCALARS = frozenset((NoneType, bool, int, float, str))
_INTEGER_KEY = re.compile(r"-?[0-9]{1,100}")
_RFC_3339 = re.compile(r"(\d{4}-\d\d-\d\d)[Tt ](\d\d:\d\d:\d\d)(?:\.(\d+))?([Zz]|[+-]\d\d:\d\d)")


def _is_flat(value: object) -> bool:
    """Returns whether a value is a `dict` from strings to JSON scalars, as most outputs and entries
    are. Such a value can be encoded without a conversion.
    """
    if type(value) is not dict:
        return False
    for key, item in value.items():
        if type(key) is not str or type(item) not in _SCALARS:
            return False
    return True


def _to_plain(value: object) -> Any:
    """Converts a value to the types that the JSON parser returns. The result shares no container
    with the value.
    """
    kind: Any = type(value)
    return value if kind in _SCALARS else _writer(kind)(value)


@lru_cache(_CLASSES_MAX)
def _field_names(kind: type) -> tuple[str, ...] | None:
    """Returns the names of a dataclass's fields, or None for any other class."""
    if not dataclasses.is_dataclass(kind):
        return None
    return tuple(field.name for field in dataclasses.fields(kind))


@lru_cache(_CLASSES_MAX)
def _writer(kind: Any) -> _Writer:
    """Returns the function that converts instances of a class to plain JSON values. Raises
    `TypeError` if the class has no JSON form.
    """
    if (names := _field_names(kind)) is not None:
        return lambda value: {
            name: item if type(item := getattr(value, name)) in _SCALARS else _to_plain(item)
            for name in names
        }
    if _is_model(kind):
        if hasattr(kind, "model_dump_json"):
            return lambda model: _UNTYPED.decode(model.model_dump_json(by_alias=True))
        return lambda model: _UNTYPED.decode(model.json(by_alias=True))
    for bases, write in _WRITERS:
        if issubclass(kind, bases):
            return write
    raise TypeError(f"{kind.__name__} has no JSON form")


def _write_array(items: Iterable[object]) -> list[object]:
    return [item if type(item) in _SCALARS else _to_plain(item) for item in items]


def _write_mapping(value: Mapping[object, object]) -> object:
    members = {}
    for key, item in value.items():
        name = key if type(key) is str else _to_key(key)
        members[name] = item if type(item) in _SCALARS else _to_plain(item)
    if len(members) < len(value):
        raise ValueError("two keys of a mapping have the same JSON form")
    return members


def _to_text(plain: object) -> str:
    return "".join(_ENCODER(plain, 0))


def _write_time(value: date) -> str:
    if isinstance(value, datetime) and value.utcoffset() is None:
        raise ValueError(f"a datetime must have a time zone, got {value}")
    return value.isoformat().replace("+00:00", "Z")


# The writers by base class. The first entry that fits a class is used.
_WRITERS: list[tuple[type | tuple[type, ...], _Writer]] = [
    ((list, tuple), _write_array),
    (Mapping, _write_mapping),
    (Enum, lambda member: _to_plain(member.value)),
    (date, _write_time),
    ((Decimal, UUID), str),
    ((set, frozenset), lambda items: sorted(_write_array(items), key=_to_text)),
    # These convert an instance of a subclass, whatever that overrides.
    (str, str.__str__),
    (int, int.__int__),
    (float, float.__float__),
]


def _to_key(key: object) -> str:
    plain = _to_plain(key)
    if isinstance(plain, bool) or not isinstance(plain, (str, int)):
        raise TypeError(f"{type(key).__name__} cannot be the key of a JSON object")
    return str(plain)


# The cache of readers. It needs no bound, since it has one for each type in the module's source.
_readers: dict[object, _Reader] = {}


def _reader(hint: Any) -> _Reader:
    """Returns the cached function that converts a plain JSON value to the type `hint`."""
    read = _readers.get(hint) or _readers.get((hint, repr(hint)))
    if read is None:
        read = _new_reader(hint)
        key = (hint, repr(hint)) if _is_ordered(hint) else hint
        _readers[key] = read
    return read


def _is_ordered(hint: object) -> bool:
    """Returns whether a type contains a union or literal with several alternatives. Their order
    matters for reading, but `==` of types ignores it, so the type alone is no key for the cache.
    """
    parts = [part for part in typing.get_args(hint) if part is not NoneType]
    is_choice = typing.get_origin(hint) in (typing.Union, UnionType, typing.Literal)
    return (is_choice and len(parts) > 1) or any(map(_is_ordered, parts))


def _unconverted(hint: object) -> frozenset[object]:
    """Returns the classes of the plain values that the reader for `hint` returns unchanged, so that
    a container need not call it for them.
    """
    if hint is Any:
        return _SCALARS | {_Number, list, dict}
    if typing.get_origin(hint) in (typing.Union, UnionType) and not _is_ordered(hint):
        return _SCALARS.intersection(typing.get_args(hint))
    return _SCALARS & {hint}


def _new_reader(hint: Any) -> _Reader:
    origin = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if hint is Any or hint is object:
        return lambda value: value
    if hint in _SIMPLE:
        return _SIMPLE[hint]
    if origin is typing.Annotated or _name(origin) in ("Required", "NotRequired", "ReadOnly"):
        return _reader(arguments[0])
    if isinstance(hint, typing.NewType):
        return _reader(hint.__supertype__)
    if type(hint).__name__ == "TypeAliasType":
        resolve = cache(lambda: _reader(hint.__value__))
        return lambda value: resolve()(value)
    if origin in (typing.Union, UnionType):
        return _union_reader(arguments)
    if origin is typing.Literal:
        return _choice_reader(arguments)
    if origin is tuple and arguments and arguments[-1] is not ...:
        return _tuple_reader(arguments, lambda *items: items)
    if origin in (list, tuple, set, frozenset, Sequence):
        return _array_reader(arguments[0] if arguments else Any, origin)
    if origin in (dict, Mapping):
        return _dict_reader(*arguments or (str, Any))
    if isinstance(hint, type):
        if issubclass(hint, Enum):
            return _choice_reader(tuple(hint))
        if _is_model(hint):
            return _model_reader(hint)
        if dataclasses.is_dataclass(hint) or hasattr(hint, "__required_keys__"):
            return _object_reader(hint)
        if issubclass(hint, tuple) and hasattr(hint, "_fields"):
            return _tuple_reader(tuple(typing.get_type_hints(hint).values()), hint)
    raise TypeError(f"{_name(hint)} has no JSON form")


def _name(hint: Any) -> str:
    name = None if typing.get_args(hint) else getattr(hint, "__name__", None)
    return name or str(hint)


def _expected(what: str, value: object) -> DecodeError:
    containers: dict[type, str] = {list: "an array", dict: "an object"}
    found = containers.get(type(value)) or json.dumps(value)
    return DecodeError(f"expected {what}, got {found if len(found) <= 40 else found[:37] + '...'}")


def _at(step: str | int, read: _Reader, value: object) -> Any:
    """Reads a member or an item, and adds its name or index to the path of a `DecodeError`."""
    try:
        return read(value)
    except DecodeError as error:
        error.path = (f"[{step}]" if isinstance(step, int) else f".{step}") + error.path
        raise


def _exact_reader(kind: type, what: str) -> _Reader:
    def read(value: object) -> object:
        if type(value) is kind:
            return value
        raise _expected(what, value)

    return read


def _parsing_reader(kinds: tuple[type, ...], what: str, parse: _Reader) -> _Reader:
    """Returns a reader that accepts plain values of the classes `kinds`, and converts them with
    `parse`. `what` describes the expected value in an error.
    """

    def read(value: object) -> object:
        try:
            if isinstance(value, kinds) and type(value) is not bool:
                return parse(value)
        except (ValueError, ArithmeticError):
            pass
        raise _expected(what, value)

    return read


def _parse_decimal(value: object) -> Decimal:
    number = Decimal(value.text if isinstance(value, _Number) else str(value))
    if not number.is_finite():
        raise ValueError(value)
    return number


def _parse_datetime(text: str) -> datetime:
    # `fromisoformat` accepts different forms in each version of Python.
    match = _RFC_3339.fullmatch(text)
    if not match:
        raise ValueError(text)
    day, time, fraction, offset = match.groups("")
    offset = offset.upper().replace("Z", "+00:00")
    return datetime.fromisoformat(f"{day}T{time}.{fraction:0<6.6}{offset}")


_SIMPLE: dict[object, _Reader] = {
    None: _exact_reader(NoneType, "null"),
    NoneType: _exact_reader(NoneType, "null"),
    bool: _exact_reader(bool, "true or false"),
    int: _exact_reader(int, "an integer"),
    str: _exact_reader(str, "a string"),
    float: _parsing_reader((float, int), "a number", float),
    Decimal: _parsing_reader((str, int, float), "a decimal number", _parse_decimal),
    datetime: _parsing_reader((str,), "a time such as 2030-01-31T12:00:00Z", _parse_datetime),
    date: _parsing_reader((str,), "a date such as 2030-01-31", date.fromisoformat),
    UUID: _parsing_reader((str,), "a UUID", UUID),
}


def _choice_reader(choices: tuple[object, ...]) -> _Reader:
    pairs = [(_to_plain(choice), choice) for choice in choices]

    def read(value: object) -> object:
        for plain, choice in pairs:
            if plain == value and isinstance(plain, bool) == isinstance(value, bool):
                return choice
        raise _expected(" or ".join(json.dumps(plain) for plain, _ in pairs), value)

    return read


def _union_reader(members: tuple[object, ...]) -> _Reader:
    readers = [(_name(member), _reader(member)) for member in members if member is not NoneType]
    is_optional = len(readers) < len(members)

    def read(value: object) -> object:
        if value is None and is_optional:
            return None
        if len(readers) == 1:
            return readers[0][1](value)
        problems = []
        for name, read_member in readers:
            try:
                return read_member(value)
            except DecodeError as error:
                problems.append(f"{name} ({error})")
        raise DecodeError(f"is neither {' nor '.join(problems)}")

    return read


def _array_reader(item_hint: object, kind: Any) -> _Reader:
    read_item = _reader(item_hint)
    kept = _unconverted(item_hint)
    collect = list if kind is Sequence else kind

    def read(value: object) -> object:
        if not isinstance(value, list):
            raise _expected("an array", value)
        if kept and kept.issuperset(map(type, value)):
            return collect(value)
        return collect([_at(index, read_item, item) for index, item in enumerate(value)])

    return read


def _tuple_reader(hints: tuple[object, ...], create: Callable[..., object]) -> _Reader:
    # Resolved at the first value, since a class may refer to itself.
    readers = cache(lambda: list(enumerate(map(_reader, hints))))

    def read(value: object) -> object:
        if not isinstance(value, list) or len(value) != len(hints):
            raise _expected(f"an array of {len(hints)} items", value)
        return create(*[_at(index, read_item, value[index]) for index, read_item in readers()])

    return read


def _dict_reader(key_hint: Any, item_hint: object) -> _Reader:
    read_text = _reader(key_hint)
    read_item = _reader(item_hint)
    kept = _unconverted(item_hint)

    def read_key(key: str) -> object:
        if key_hint is int and _INTEGER_KEY.fullmatch(key):
            return int(key)
        try:
            return read_text(key)
        except DecodeError:
            if not _INTEGER_KEY.fullmatch(key):
                raise
            return read_text(int(key))

    def read(value: object) -> object:
        if not isinstance(value, dict):
            raise _expected("an object", value)
        if key_hint is str and (item_hint is Any or kept.issuperset(map(type, value.values()))):
            return value.copy()
        return {_at(key, read_key, key): _at(key, read_item, item) for key, item in value.items()}

    return read


def _object_reader(kind: Any) -> _Reader:
    """Returns the reader for a dataclass or a `TypedDict`."""
    # Resolved at the first value, since a class may refer to itself or to a later one.
    members: list[tuple[str, frozenset[object], _Reader, bool]] = []

    def read(value: object) -> object:
        if not isinstance(value, dict):
            raise _expected("an object", value)
        if not members:
            members[:] = [
                (name, _unconverted(hint), _reader(hint), is_required)
                for name, hint, is_required in _members(kind)
            ]
        found = {}
        for name, kept, read_member, is_required in members:
            if name in value:
                item = value[name]
                found[name] = item if type(item) in kept else _at(name, read_member, item)
            elif is_required:
                raise DecodeError("is missing", f".{name}")
        try:
            return kind(**found)
        except ValueError as error:  # From `__post_init__`.
            raise DecodeError(str(error)) from error

    return read


def _is_model(kind: type) -> bool:
    return any(
        base.__name__ == "BaseModel" and base.__module__.startswith("pydantic.")
        for base in kind.__mro__
    )


def _model_reader(kind: Any) -> _Reader:
    def read(value: object) -> object:
        try:
            # Version 2 has its own rules for JSON, such as a string for a strict `datetime`.
            if hasattr(kind, "model_validate_json"):
                return kind.model_validate_json(_to_text(value))
            return kind.parse_raw(_to_text(value))
        except ValueError as error:
            first: Any = {"loc": (), "msg": error}
            if hasattr(error, "errors"):
                first = error.errors()[0]
            steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in first["loc"])
            raise DecodeError(str(first["msg"]), "".join(steps)) from error

    return read


def _members(kind: Any) -> list[tuple[str, object, bool]]:
    """Lists the members of a dataclass or `TypedDict`: each name, type, and whether it is
    required.
    """
    scope = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    # A class that is defined in a function can still refer to itself.
    own = None if scope.get(kind.__name__) is kind else {kind.__name__: kind}
    hints = typing.get_type_hints(kind, localns=own, include_extras=True)
    if dataclasses.is_dataclass(kind):
        missing = dataclasses.MISSING
        return [
            (
                field.name,
                hints[field.name],
                field.default is missing and field.default_factory is missing,
            )
            for field in dataclasses.fields(kind)
            if field.init
        ]
    # `__required_keys__` overlooks markers in annotations that are strings.
    markers = {"Required": True, "NotRequired": False}
    return [
        (name, hint, markers.get(_name(typing.get_origin(hint)), name in kind.__required_keys__))
        for name, hint in hints.items()
    ]
