"""Lets a consumer send HTTP requests, to hosts that the deployment grants with `--allow-http`.

The broker sends them once the verdict `Done` is durable; any other verdict discards them. It
retries until the receiver responds, always with the same `idempotency-key` header. A request to
another host fails the attempt as `not-granted`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, overload

from . import _host
from ._convert import Data, to_bytes, to_text
from ._message import UNSET
from .json import DecodeError, decode, encode

__all__ = ["Request", "Secret", "delete", "get", "patch", "post", "put", "send"]

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Secret:
    """A header value that the broker fills in, so that the module never sees it."""

    name: str
    """The name under which the deployment grants it: `--secret NAME=env:VARIABLE`."""
    prefix: str = ""
    """The text before the secret, such as `"Bearer "`."""

    def __post_init__(self) -> None:
        to_text("the name of a secret", self.name)
        to_text("the prefix of a secret", self.prefix)


@dataclass(frozen=True, slots=True)
class Request:
    """A request that a module has sent, as `logmill.testing` reports it."""

    method: str
    url: str
    headers: tuple[tuple[str, str | Secret], ...] = ()
    body: bytes = b""
    reply_to: str | None = None

    @property
    def text(self) -> str:
        """The body as text. Raises `DecodeError` if it is not UTF-8."""
        try:
            return self.body.decode()
        except UnicodeDecodeError:
            raise DecodeError("the body is not UTF-8") from None

    @overload
    def json(self) -> Any: ...
    @overload
    def json(self, type: type[T]) -> T: ...
    def json(self, type: Any = Any) -> Any:
        """The body as by `logmill.json.decode`. Raises `DecodeError` if it is not a `type`."""
        return decode(self.text, type)


def send(
    method: str,
    url: str,
    *,
    headers: Mapping[str, str | Secret] | Iterable[tuple[str, str | Secret]] = (),
    body: Data | None = None,
    json: object = UNSET,
    reply_to: str | None = None,
) -> None:
    """Queues a request. `get`, `post`, `put`, `patch` and `delete` call this with their method.

    `json` replaces `body`, and sets `content-type` unless `headers` does. `reply_to` is an output
    that receives the response: its body becomes the record's value, and its status the
    `http-status` header.
    """
    pairs = [
        (
            to_text("a header name", name),
            value if isinstance(value, Secret) else to_text(f"header {name!r}", value),
        )
        for name, value in (headers.items() if isinstance(headers, Mapping) else headers)
    ]
    if json is not UNSET:
        if body is not None:
            raise TypeError("a request takes either body or json, not both")
        body = encode(json)
        if all(name.lower() != "content-type" for name, _ in pairs):
            pairs.append(("content-type", "application/json"))
    request = Request(
        to_text("method", method),
        to_text("url", url),
        tuple(pairs),
        b"" if body is None else to_bytes("body", body),
        None if reply_to is None else to_text("reply_to", reply_to),
    )
    _host.current.http_send(request)


get = partial(send, "GET")
post = partial(send, "POST")
put = partial(send, "PUT")
patch = partial(send, "PATCH")
delete = partial(send, "DELETE")
