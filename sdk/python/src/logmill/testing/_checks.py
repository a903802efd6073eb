"""The test driver's copy of the broker's checks of a verdict, its outputs and its HTTP requests.

They run in the broker's order, so that both report the same failure. The broker stores a request as
a record, so the limits of a record also apply to requests.
"""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from .._convert import Header, duration_ms
from .._message import Output
from .._verdict import Done, Retry, Verdict
from ..http import Request, Secret
from ._lane import Failure

# The limit on the total size of the outputs and requests of one handler call.
_CALL_BYTES_MAX = 34 << 20
# The most outputs of one handler call, and separately the most requests.
_CALL_RECORDS_MAX = 262_144
_VALUE_BYTES_MAX = 16 << 20
# The limit on the encoded size of a record without its value.
_METADATA_BYTES_MAX = (1 << 20) + (64 << 10)
_RECORD_OVERHEAD_BYTES = 28
_HEADER_OVERHEAD_BYTES = 6
_HEADERS_MAX = 992
_HEADER_NAME_BYTES_MAX = 65_535
_URL_BYTES_MAX = 8 << 10
_RETRY_MS_MAX = 7 * 86_400_000
_DELAY_MS_MAX = 365 * 86_400_000
# The request headers that a module must not set: those of the connection, and the broker's own.
_OWN_HEADER = re.compile(
    "connection|content-length|expect|host|te|trailer|transfer-encoding|upgrade|proxy-.*|http-.*"
)
_TOKEN = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True)
class Checks:
    """The settings against which the result of one handler call is checked."""

    granted: Collection[str] | None
    """The aliases and topics that the deployment grants as outputs, or None if it grants all."""
    now_ms: int

    def check(self, verdict: Verdict, requests: Sequence[Request]) -> Failure | None:
        """Returns the first failure that the broker would report for a verdict and its requests."""
        if not isinstance(verdict, Done):
            return _check_totals((), requests) or _check_retry(verdict)
        if failure := _check_totals(verdict.outputs, requests):
            return failure
        for index, output in enumerate(verdict.outputs):
            if failure := self._check_grant(output.topic):
                return failure
            if problem := self._output_problem(output):
                return Failure("invalid-output", f"output {index} {problem}")
        for request in requests:
            if problem := request_problem(request):
                return Failure("invalid-output", f"HTTP request: {problem}")
        return None

    def _check_grant(self, name: str | None) -> Failure | None:
        granted = self.granted
        if granted is None:
            return None
        if name is None:
            if len(granted) == 1:
                return None
            problem = "output without a topic needs exactly one grant"
        else:
            if name in granted:
                return None
            problem = f'output to "{name}" is not granted'
        return Failure("not-granted", f"{problem}; granted topics: {', '.join(granted)}")

    def _output_problem(self, output: Output) -> str | None:
        if output.deliver_at_ms is not None and output.deliver_at_ms - self.now_ms > _DELAY_MS_MAX:
            return "has a delay of more than 365 days"
        if output.idempotency_key == b"":
            return "has an empty idempotency key"
        if problem := _size_problem(output):
            return problem
        for name, _ in output.headers:
            if len(name.encode()) > _HEADER_NAME_BYTES_MAX:
                return "has a header name longer than 65,535 bytes"
            if name.startswith(("dlq-", "logmill-")):
                return f'has the header "{name}", which is reserved for the broker'
        return None


def _check_retry(verdict: Verdict) -> Failure | None:
    after = verdict.after if isinstance(verdict, Retry) else None
    if after is not None and (ms := duration_ms("after", after)) > _RETRY_MS_MAX:
        return Failure("invalid-output", f"retry delay must be at most 7 days, got {ms} ms")
    return None


def _check_totals(outputs: Sequence[Output], requests: Sequence[Request]) -> Failure | None:
    if (count := max(len(outputs), len(requests))) > _CALL_RECORDS_MAX:
        detail = f"a call may have at most {_CALL_RECORDS_MAX} outputs or requests, got {count}"
        return Failure("output-limit", detail)
    size = sum(_record_bytes(out) + len((out.topic or "").encode()) for out in outputs)
    # The broker does not count the overhead of a request's headers here.
    size += sum(
        _record_bytes(record) - len(record.headers) * _HEADER_OVERHEAD_BYTES
        for record in map(_to_record, requests)
    )
    if size > _CALL_BYTES_MAX:
        detail = f"outputs and requests must have at most {_CALL_BYTES_MAX} bytes, got {size}"
        return Failure("output-limit", detail)
    return None


def _size_problem(output: Output) -> str | None:
    if (value_size := len(output.value or b"")) > _VALUE_BYTES_MAX:
        return f"has {value_size} bytes, at most {_VALUE_BYTES_MAX} are allowed"
    if (size := _record_bytes(output) - value_size) > _METADATA_BYTES_MAX:
        return f"has {size} bytes besides its value, at most {_METADATA_BYTES_MAX} are allowed"
    if len(_stored_headers(output)) > _HEADERS_MAX:
        return f"has more than {_HEADERS_MAX} headers"
    return None


def _record_bytes(output: Output) -> int:
    """Returns the encoded size of the record that an output becomes."""
    size = _RECORD_OVERHEAD_BYTES + len(output.key or b"") + len(output.value or b"")
    for name, value in _stored_headers(output):
        size += _HEADER_OVERHEAD_BYTES + len(name.encode()) + len(value or b"")
    return size


def _stored_headers(output: Output) -> list[Header]:
    """Returns an output's own headers, and those in which the broker stores its time to live and
    its idempotency key.
    """
    headers = list(output.headers)
    if output.ttl is not None:
        headers.append(("ttl", b"%d" % duration_ms("ttl", output.ttl)))
    if output.idempotency_key is not None:
        headers.append(("idempotency-key", output.idempotency_key))
    return headers


def _to_record(request: Request, host: str | None = None) -> Output:
    """Returns the record in which the broker would store a request, with `host` as its key."""
    headers = [("http-method", request.method), ("http-url", request.url)]
    for name, value in request.headers:
        if isinstance(value, Secret):
            headers.append(("http-secret", f"{name}: {value.prefix}${value.name}"))
        else:
            headers.append((name, value))
    return Output(request.body, key=host, headers=headers)


def request_problem(request: Request) -> str | None:
    """Returns why the broker would reject a request of `http.send` or `http.fetch`, or None."""
    host = _parse_host(request.url)
    if not _TOKEN.fullmatch(request.method) or request.method in ("CONNECT", "TRACE"):
        return f'bad method "{request.method}"'
    if host is None:
        return (
            "bad URL; use https://HOST/PATH of at most 8 KiB, without spaces, user name or password"
        )
    for name, value in request.headers:
        if not _TOKEN.fullmatch(name):
            return f'bad header name "{name}"'
        if _OWN_HEADER.fullmatch(name.lower()):
            return f"header {name} is set by the broker; leave it out"
        if re.search(r"[\0-\x08\n-\x1f\x7f]", value.prefix if isinstance(value, Secret) else value):
            return f"header {name} has a control character"
    return _size_problem(_to_record(request, host))


def _parse_host(url: str) -> str | None:
    """Returns the `HOST:PORT` of a URL, or None if the broker would reject the URL."""
    if len(url.encode()) > _URL_BYTES_MAX or re.search(r"[\s\0-\x1f\x7f-\x9f]", url):
        return None
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        return None
    if parts.scheme not in _PORTS or not parts.hostname or parts.username or parts.password:
        return None
    return f"{parts.hostname}:{port or _PORTS[parts.scheme]}"
