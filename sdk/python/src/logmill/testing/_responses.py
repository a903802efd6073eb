"""The results that a test supplies for a module's HTTP calls."""

from typing import NamedTuple, TypeAlias

from .._convert import to_text, wrong_type
from ..http import CallError, Response

Result: TypeAlias = Response | CallError

# The broker also retries each status of 5xx, and each of 4xx with a `retry-after` header.
_RETRIED_STATUSES = (408, 425, 429)
_COMPRESSIONS = ("gzip", "x-gzip", "deflate", "br", "zstd")


class _Supplied(NamedTuple):
    pattern: str
    result: Result

    def matches(self, name: str) -> bool:
        if self.pattern.endswith("*"):
            return name.startswith(self.pattern[:-1])
        return name == self.pattern


class Responses:
    """The results of `respond`, which stand in for the receivers and the broker's retries."""

    def __init__(self) -> None:
        self._unused: list[_Supplied] = []
        self._used: list[_Supplied] = []

    def add(self, pattern: str, result: Result) -> None:
        if not isinstance(result, (Response, CallError)):
            raise wrong_type("result", "a Response or a CallError", result)
        if isinstance(result, Response) and _is_compressed(result):
            raise ValueError(
                "the broker decompresses a response before the handler gets it; "
                "supply the plain body, without content-encoding"
            )
        self._unused.append(_Supplied(to_text("name", pattern), _after_retries(result)))

    def take(self, name: str) -> Result | None:
        """Returns the oldest unused result that matches a call's name, or else the last matching
        one again. Returns None if the test has supplied none.
        """
        for index, supplied in enumerate(self._unused):
            if supplied.matches(name):
                self._used.append(self._unused.pop(index))
                return supplied.result
        for supplied in reversed(self._used):
            if supplied.matches(name):
                return supplied.result
        return None


def describe_missing(name: str) -> str:
    """Returns the message with which a test fails if it has supplied no result for a call."""
    return (
        f'call "{name}" has no response; before the handler runs, supply one with '
        f'respond("{name}", Response(...)) of the driver or host'
    )


def deliver(name: str, result: Result) -> Response:
    """Returns a response, or raises a new error that names the call."""
    if isinstance(result, Response):
        return result
    raise CallError(
        result.reason, status=result.status, may_have_arrived=result.may_have_arrived, name=name
    )


def _is_compressed(response: Response) -> bool:
    """Returns whether the broker would decompress a response. It leaves a range as it is."""
    codings = (response.header("content-encoding") or "").lower().split(",")
    is_whole = bool(response.body) and response.status != 206
    return is_whole and any(coding.strip() in _COMPRESSIONS for coding in codings)


def _after_retries(result: Result) -> Result:
    """Converts a response that the broker would retry to the failure of its last try."""
    if isinstance(result, CallError):
        return result
    is_server_error = 500 <= result.status <= 599
    is_postponed = result.status >= 400 and result.header("retry-after") is not None
    if not (is_server_error or is_postponed or result.status in _RETRIED_STATUSES):
        return result
    reason = f"the receiver responded with {result.status}"
    return CallError(reason, status=result.status, may_have_arrived=is_server_error)
