"""Lets a consumer make HTTP requests, to hosts that the deployment grants with `--allow-http`.

`fetch` makes a *call*: a request whose response the handler needs. `send` and its shortcuts return
nothing: the broker sends their requests once the verdict `Done` is durable.

The broker sends each request at least once. It retries after a timeout, a lost connection, the
statuses 408, 425, 429 and 5xx, and a 4xx status with `retry-after`, always with the same
idempotency key. A request to another host fails the attempt as `not-granted`. So does an unsafe
call, unless `--http-repeat` states how its host recognizes a repeated one.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn, TypeAlias, TypeVar, overload

from . import _host
from ._charset import decode_body
from ._convert import Data, to_bytes, to_text, to_unsigned, wrong_type
from ._frozen import private_slots
from ._message import UNSET
from .json import DecodeError, decode, encode

__all__ = [
    "CallError",
    "Request",
    "Response",
    "Secret",
    "delete",
    "fetch",
    "patch",
    "post",
    "put",
    "send",
]

T = TypeVar("T")

_JSON_HEADER = ("content-type", "application/json")
# The part of a secret's `repr` by which it is found in a request. No escaping changes it.
_SECRET_MARK = "__filled_in_by_the_broker__"
_SECRET_ADVICE = (
    "a Secret can only be the whole value of a header, "
    'as in headers={"authorization": http.Secret("token", prefix="Bearer ")}'
)


# This is no dataclass, since that would have a JSON form.
class Secret:
    """A header value that the broker fills in, so that the module never sees it. Using it as text,
    or in a URL or a body, raises `TypeError`.
    """

    __slots__ = ("_name", "_prefix")

    def __init__(self, name: str, prefix: str = "") -> None:
        self._name = to_text("the name of a secret", name)
        self._prefix = to_text("the prefix of a secret", prefix)

    @property
    def name(self) -> str:
        """The name under which the deployment grants the secret: `--secret NAME=env:VARIABLE`."""
        return self._name

    @property
    def prefix(self) -> str:
        """The text before the secret, such as `"Bearer "`."""
        return self._prefix

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and (self.name, self.prefix) == (other.name, other.prefix)

    def __hash__(self) -> int:
        return hash((self.name, self.prefix))

    def __repr__(self) -> str:
        return f"Secret(name={self.name!r}, prefix={self.prefix!r}, value={_SECRET_MARK})"

    def __str__(self) -> NoReturn:
        raise TypeError(f"the secret {self.name!r} cannot be converted to text; {_SECRET_ADVICE}")

    def __format__(self, spec: str) -> str:
        return str(self)


_RequestHeaders: TypeAlias = Mapping[str, str | Secret] | Iterable[tuple[str, str | Secret]]


class _Body:
    """The methods for reading a body, which `Request` and `Response` share."""

    __slots__ = ()

    body: bytes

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
        """Parses the body as JSON, with `logmill.json.decode`. Raises `DecodeError` if the body is
        not a `type`.
        """
        return decode(self.text, type)


@dataclass(frozen=True, slots=True)
class Request(_Body):
    """A request that a module has made, as `logmill.testing` reports it."""

    method: str
    url: str
    headers: tuple[tuple[str, str | Secret], ...] = ()
    body: bytes = b""


@private_slots
@dataclass(init=False, frozen=True)
class Response(_Body):
    """The response to a call. In a test, create one: `Response(402, json={"code": "declined"})`.

    `json` replaces `body`, and sets `content-type` unless `headers` does.
    """

    __slots__ = ("_body", "_headers", "_status")

    status: int
    headers: tuple[tuple[str, str], ...]
    """The headers in their order, with names in lowercase. A value that is not UTF-8 is decoded as
    Latin-1.
    """
    body: bytes

    def __init__(
        self,
        status: int = 200,
        body: Data | None = None,
        *,
        json: object = UNSET,
        headers: Mapping[str, Data] | Iterable[tuple[str, Data]] = (),
    ) -> None:
        pairs = []
        for name, value in headers.items() if isinstance(headers, Mapping) else headers:
            text = _decode_header_value(to_bytes(f"header {name!r}", value))
            pairs.append((to_text("a header name", name).lower(), text))
        if json is not UNSET and not _has_content_type(pairs):
            pairs.append(_JSON_HEADER)

        self._status = to_unsigned("status", status, 16)
        self._headers = tuple(pairs)
        self._body = _to_body(body, json)

    @property
    def text(self) -> str:
        """The body as text, decoded from the `charset` of its `content-type`, by default UTF-8.
        Raises `DecodeError` if it is not valid in that charset.
        """
        return decode_body(self.body, self.header("content-type") or "")

    @property
    def ok(self) -> bool:
        """Whether the status is between 200 and 299."""
        return 200 <= self.status <= 299

    def header(self, name: str) -> str | None:
        """Returns the value of a header, or None if the response has none of this name. The name is
        not case-sensitive. The values of a repeated header are joined with `", "`.
        """
        wanted = name.lower()
        values = [value for found, value in self.headers if found == wanted]
        return ", ".join(values) if values else None


class CallError(Exception):
    """A call has no response: the broker's tries ran out, the response was too large, or the call
    was rejected after a try that may have arrived.

    In a test, create one: `CallError("the connection was refused", may_have_arrived=False)`.
    """

    def __init__(
        self,
        reason: str,
        *,
        status: int | None = None,
        may_have_arrived: bool = True,
        name: str | None = None,
    ) -> None:
        super().__init__(reason)
        self.reason = reason
        """A human-readable description of the failure."""
        self.status = status
        """The status of the last try; None if the receiver did not respond to it."""
        self.may_have_arrived = may_have_arrived
        """Whether the receiver may have acted on the request. If so, let the attempt fail or return
        `Retry`: the next attempt sends the same request with the same idempotency key.
        """
        self.name = name
        """The name of the call. `fetch` always sets it."""

    def __str__(self) -> str:
        call = "the call" if self.name is None else f'call "{self.name}"'
        effect = "may have arrived" if self.may_have_arrived else "had no effect"
        return f"{call} failed, and its request {effect}: {self.reason}"


def fetch(
    name: str,
    method: str,
    url: str,
    *,
    headers: _RequestHeaders = (),
    body: Data | None = None,
    json: object = UNSET,
    safe: bool | None = None,
) -> Response:
    """Makes a call, and returns its response, also one with a status of 3xx or 4xx. Raises
    `CallError` if there is none. `headers`, `body` and `json` are as for `send`.

    **The handler runs again from its start after each response.** The first time, this function
    leaves the handler with an exception that `except Exception` does not catch. The broker discards
    the changes of that run, sends the request, and calls the handler again. Then this function
    returns the stored response. So build the same request in each run.

    `name` has 1 to 128 bytes, and identifies the call within its record or timer. The attempt fails
    as `invalid-call` if the request is malformed, if the run has already used the name or made 32
    calls, or if the deployment is ordered by key and the run has read `logmill.state`.

    A `safe` call has no effect on its receiver; by default, only GET and HEAD are safe. An unsafe
    call is *pinned* unless it certainly had no effect. Every later run, also of a later attempt,
    must repeat the pinned calls with the same name, method, URL and body, and gets their stored
    responses. Otherwise the record becomes the dead letter `call-changed`.
    """
    request = _build_request(method, url, headers, body, json)
    if safe is None:
        safe = request.method.upper() in ("GET", "HEAD")
    elif not isinstance(safe, bool):
        raise wrong_type("safe", "True or False", safe)
    return _host.current.http_fetch(to_text("the name of a call", name), request, safe)


def send(
    method: str,
    url: str,
    *,
    headers: _RequestHeaders = (),
    body: Data | None = None,
    json: object = UNSET,
) -> None:
    """Queues a request, and returns nothing. To get the response, use `fetch`.

    The broker sends the request once the verdict `Done` is durable; any other verdict discards it.
    `json` replaces `body`, and sets `content-type` unless `headers` does.
    """
    _host.current.http_send(_build_request(method, url, headers, body, json))


def post(
    url: str, *, headers: _RequestHeaders = (), body: Data | None = None, json: object = UNSET
) -> None:
    """Queues a POST request like `send`, and returns nothing. For the response, use `fetch`."""
    send("POST", url, headers=headers, body=body, json=json)


def put(
    url: str, *, headers: _RequestHeaders = (), body: Data | None = None, json: object = UNSET
) -> None:
    """Queues a PUT request like `send`, and returns nothing. For the response, use `fetch`."""
    send("PUT", url, headers=headers, body=body, json=json)


def patch(
    url: str, *, headers: _RequestHeaders = (), body: Data | None = None, json: object = UNSET
) -> None:
    """Queues a PATCH request like `send`, and returns nothing. For the response, use `fetch`."""
    send("PATCH", url, headers=headers, body=body, json=json)


def delete(
    url: str, *, headers: _RequestHeaders = (), body: Data | None = None, json: object = UNSET
) -> None:
    """Queues a DELETE request like `send`, and returns nothing. For the response, use `fetch`."""
    send("DELETE", url, headers=headers, body=body, json=json)


def _build_request(
    method: str, url: str, headers: _RequestHeaders, body: Data | None, json: object
) -> Request:
    pairs = [
        (
            to_text("a header name", name),
            value if isinstance(value, Secret) else to_text(f"header {name!r}", value),
        )
        for name, value in (headers.items() if isinstance(headers, Mapping) else headers)
    ]
    if json is not UNSET and not _has_content_type(pairs):
        pairs.append(_JSON_HEADER)
    request = Request(
        to_text("method", method), to_text("url", url), tuple(pairs), _to_body(body, json)
    )

    # Formatting a list or a dict uses the `repr` of a secret in it, which raises no error.
    texts = [request.url, *(value for _, value in pairs if isinstance(value, str))]
    if _SECRET_MARK.encode() in request.body or any(_SECRET_MARK in text for text in texts):
        raise TypeError(f"the request contains the repr of a secret; {_SECRET_ADVICE}")
    return request


def _has_content_type(headers: Iterable[tuple[str, object]]) -> bool:
    return any(name.lower() == "content-type" for name, _ in headers)


def _to_body(body: Data | None, json: object) -> bytes:
    if json is UNSET:
        return b"" if body is None else to_bytes("body", body)
    if body is not None:
        raise TypeError("pass either body or json, not both")
    return encode(json)


def _decode_header_value(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")
