"""The requests, responses and errors of `logmill.http`, on a plain `TestHost`."""

import contextlib
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import logmill.testing
import pytest
from logmill import DecodeError, http
from logmill.http import CallError, Request, Response
from logmill.testing import Fetch, TestHost

URL = "https://shop/orders"


def fetch_with(result: Response | CallError) -> Response:
    with TestHost() as host:
        host.respond("order", result)
        return http.fetch("order", "POST", URL)


def test_send_and_fetch_build_the_same_request() -> None:
    secret = http.Secret("token", prefix="Bearer ")
    with TestHost() as host:
        host.respond("order", Response())
        http.post(URL, headers={"authorization": secret}, json=[1])
        http.fetch("order", "POST", URL, headers={"authorization": secret}, json=[1])
    headers = (("authorization", secret), ("content-type", "application/json"))
    request = Request("POST", URL, headers, b"[1]")
    assert host.requests == [request]
    assert host.fetches == [Fetch("order", request, safe=False)]


def test_each_shortcut_sends_its_method() -> None:
    with TestHost() as host:
        for shortcut in (http.post, http.put, http.patch, http.delete):
            shortcut(URL, headers={"a": "b"}, body="c")
    methods = ("POST", "PUT", "PATCH", "DELETE")
    assert host.requests == [Request(method, URL, (("a", "b"),), b"c") for method in methods]


@pytest.mark.parametrize(
    ("method", "safe", "expected"),
    [
        ("GET", None, True),
        ("head", None, True),
        ("POST", None, False),
        ("OPTIONS", None, False),
        ("GET", False, False),
        ("POST", True, True),
    ],
)
def test_only_get_and_head_are_safe_by_default(
    method: str, safe: bool | None, expected: bool
) -> None:
    with TestHost() as host:
        host.respond("order", Response())
        http.fetch("order", method, URL, safe=safe)
    assert host.fetches[0].safe is expected


@pytest.mark.parametrize("kind", [Response, lambda body: Request("POST", URL, body=body)])
def test_a_body_is_read_as_text_or_json(kind: Any) -> None:
    valid = kind(body=b"[1]")
    assert (valid.text, valid.json(), valid.json(tuple[int])) == ("[1]", [1], (1,))
    with pytest.raises(DecodeError, match="the body is not UTF-8"):
        kind(body=b"\xff").json()


@pytest.mark.parametrize(
    ("parameters", "body", "text"),
    [
        ("; charset=ISO-8859-1", b"\xe9\x80\x81", "é€\x81"),
        (';a=b; Charset="iso-8859-15"', b"\xa4", "€"),
        ("; charset=Shift_JIS", b"\x93\xfa", "日"),
        ("; charset=utf-16", b"\xe9\x00", "é"),
        ("; charset=utf-16", b"\xfe\xff\x00\xe9", "é"),
        ("", b"\xef\xbb\xbf\xc3\xa9", "é"),
        ("; charset=utf8mb4", b"\xc3\xa9", "é"),
        ("; charset=unicode_escape", b"\\x41", "\\x41"),
    ],
)
def test_text_is_decoded_from_the_charset(parameters: str, body: bytes, text: str) -> None:
    response = fetch_with(Response(200, body, headers={"content-type": f"text/plain{parameters}"}))
    assert (response.text, response.body) == (text, body)


def test_json_is_decoded_from_the_charset_and_invalid_text_is_an_error() -> None:
    def response(charset: str) -> Response:
        return Response(200, b'"\xe9"', headers={"content-type": f"a/json; charset={charset}"})

    assert response("latin1").json() == "é"
    with pytest.raises(DecodeError, match="the body is not Shift_JIS"):
        response("Shift_JIS").json()


@pytest.mark.parametrize(
    "misuse",
    [
        lambda secret: http.post(URL, body=secret),
        lambda secret: http.post(URL, json={"tokens": [secret]}),
        lambda secret: http.post(URL, body=urlencode({"token": secret})),
        lambda secret: http.post(URL, body=str({"token": secret})),
        lambda secret: http.post(URL, headers={"authorization": f"Bearer {secret}"}),
        lambda secret: http.post(URL, headers={"authorization": f"Bearer {secret!r}"}),
        lambda secret: http.fetch("order", "GET", f"{URL}?token={secret:>8}"),
        lambda secret: http.fetch("order", "GET", f"{URL}?{urlencode({'tokens': [secret]})}"),
    ],
)
def test_a_secret_outside_a_header_is_an_error(misuse: Callable[[Any], object]) -> None:
    with TestHost() as host, pytest.raises(TypeError, match="Secret"):
        misuse(http.Secret("token"))
    assert (host.requests, host.fetches) == ([], [])


def test_a_rejection_with_retry_after_stands_for_a_call_whose_tries_ran_out() -> None:
    with pytest.raises(CallError, match="had no effect: the receiver responded with 403"):
        fetch_with(Response(403, headers={"Retry-After": "1"}))
    assert fetch_with(Response(202, headers={"Retry-After": "1"})).ok


def test_a_compressed_response_cannot_be_supplied() -> None:
    with pytest.raises(ValueError, match="supply the plain body"):
        fetch_with(Response(200, b"\x1f\x8b", headers={"content-encoding": "gzip"}))


def test_a_response_has_its_headers_as_text() -> None:
    response = Response(headers=[("X-Tag", "é".encode()), ("empty", ""), ("x-tag", b"\xe8")])
    assert response.headers == (("x-tag", "é"), ("empty", ""), ("x-tag", "è"))
    assert response.header("X-TAG") == "é, è"
    assert response.header("empty") == ""
    assert response.header("missing") is None


def test_json_sets_the_content_type_of_a_response_unless_it_has_one() -> None:
    assert Response(json=None) == Response(
        200, "null", headers={"content-type": "application/json"}
    )
    assert Response(json=1, headers={"Content-Type": "a/b"}).header("content-type") == "a/b"
    with pytest.raises(TypeError, match="either body or json"):
        Response(body="1", json=1)


def test_tests_and_modules_share_the_class_of_responses() -> None:
    assert logmill.testing.Response is http.Response


@pytest.mark.parametrize(("status", "ok"), [(200, True), (299, True), (301, False), (404, False)])
def test_a_final_status_is_a_response(status: int, ok: bool) -> None:
    response = fetch_with(Response(status))
    assert (response.status, response.ok) == (status, ok)


@pytest.mark.parametrize(
    ("status", "may_have_arrived"),
    [(408, False), (425, False), (429, False), (500, True), (599, True)],
)
def test_a_retried_status_is_an_error(status: int, may_have_arrived: bool) -> None:
    with pytest.raises(CallError) as raised:
        fetch_with(Response(status))
    assert raised.value.reason == f"the receiver responded with {status}"
    assert (raised.value.status, raised.value.may_have_arrived) == (status, may_have_arrived)


@pytest.mark.parametrize(
    ("may_have_arrived", "effect"), [(True, "may have arrived"), (False, "had no effect")]
)
def test_an_error_names_its_call(may_have_arrived: bool, effect: str) -> None:
    with pytest.raises(CallError) as raised:
        fetch_with(CallError("no connection", may_have_arrived=may_have_arrived))
    assert str(raised.value) == f'call "order" failed, and its request {effect}: no connection'
    assert raised.value.status is None


def test_a_call_takes_the_oldest_unused_result_and_then_the_last_used_one() -> None:
    with TestHost() as host:
        host.respond("page-*", Response(body="first"))
        host.respond("page-1", Response(body="second"))
        host.respond("page", Response(body="unrelated"))
        names = ("page-1", "page-1", "page-2", "page-1")
        bodies = [http.fetch(name, "GET", URL).text for name in names]
    assert bodies == ["first", "second", "first", "second"]


def test_a_module_cannot_hide_a_missing_response() -> None:
    with (
        pytest.raises(AssertionError, match=r'call "order" has no response.*respond\("order"'),
        TestHost(),
        contextlib.suppress(BaseException),
    ):
        http.fetch("order", "GET", URL)


def test_a_result_of_another_type_is_rejected() -> None:
    with pytest.raises(TypeError, match="result must be a Response or a CallError, got int"):
        TestHost().respond("order", 200)  # type: ignore[arg-type]
