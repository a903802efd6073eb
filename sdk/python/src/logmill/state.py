"""A consumer's state: keys and values, kept from record to record.

Changes are committed together with the outputs if the verdict is `Done`, and discarded otherwise.
Each partition of each source topic has its own state. A key has at most 1 KiB and a value at most
1 MiB; an attempt that exceeds a limit fails as `state-limit`.
"""

from typing import Any, TypeVar, overload

from . import _host, json
from ._convert import Data, to_bytes, to_text

__all__ = ["delete", "get", "get_json", "get_text", "set", "set_json"]

T = TypeVar("T")


def get(key: str) -> bytes | None:
    """Returns the value of a state key, including changes of this call, or None if it is
    not set.
    """
    return _host.current.state_get(to_text("a state key", key))


def get_text(key: str) -> str | None:
    """Returns the value of a key as text. Raises `UnicodeDecodeError` if it is not UTF-8."""
    value = get(key)
    return None if value is None else value.decode()


@overload
def get_json(key: str) -> Any: ...
@overload
def get_json(key: str, type: type[T]) -> T | None: ...
def get_json(key: str, type: Any = Any) -> Any:
    """Parses the value of a state key with `logmill.json.decode`. Returns None if it is not set.

    Raises `DecodeError` if a field of a dataclass seems to be renamed, so that its default would
    replace the stored value.
    """
    value = get(key)
    if value is None:
        return None
    if not hasattr(type, "__dataclass_fields__"):
        return json.decode(value, type)

    stored: Any = json.decode(value, object)
    result = json._reader(type)(stored)
    names = json._field_names(type) or ()
    if (
        tuple(stored) != names
        and (lost := stored.keys() - names)
        and (new := names - stored.keys())
    ):
        raise json.DecodeError(
            f"an earlier version has stored {key!r} with the field {min(lost)}, but without "
            f"{min(new)}; keep that field in the type, use a new key, or rebuild the state with "
            "`logmill replay MODULE --from earliest --apply`"
        )
    return result


def set(key: str, value: Data) -> None:
    """Sets the value of a state key. The change is committed only if the verdict is `Done`."""
    _host.current.state_set(to_text("a state key", key), to_bytes("a state value", value))


def set_json(key: str, value: object, type: object = Any) -> None:
    """Sets a key to a value as JSON. Raises `TypeError` or `ValueError` unless `get_json` would
    return an equal value for the same `type`.
    """
    set(key, json.encode(value, type))


def delete(key: str) -> None:
    """Deletes a key, if it exists."""
    _host.current.state_delete(to_text("a state key", key))
