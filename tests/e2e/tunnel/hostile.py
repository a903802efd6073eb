"""Misuses the tunnel, for the tests in tunnel.rs: `hostile.py HOST:PORT TOKEN`."""

import contextlib
import socket
import sys

from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

ADDRESS, TOKEN = sys.argv[1:]
BEARER = {"Authorization": f"Bearer {TOKEN}"}
TIMEOUT_SECONDS = 50


def open_tunnel(query="", headers=BEARER, **options):
    return connect(f"ws://{ADDRESS}/tunnel{query}", additional_headers=headers, proxy=None, **options)


def status_of(query="", headers=BEARER):
    try:
        open_tunnel(query, headers).close()
    except InvalidStatus as error:
        return error.response.status_code
    return 101


def assert_closed_after(message):
    with open_tunnel() as tunnel:
        try:
            tunnel.send(message)
            # The broker would also close an unused tunnel, but only later.
            received = tunnel.recv(timeout=3)
        except ConnectionClosed:
            return
        raise AssertionError(f"the broker has responded with {received!r}")


def a_tunnel_needs_a_token_and_no_browser():
    assert status_of() == 101
    assert status_of(headers={}) == 401
    assert status_of(headers={"Authorization": "Bearer wrong"}) == 401
    assert status_of(headers=BEARER | {"Origin": f"http://{ADDRESS}"}) == 403


def a_tunnel_leads_only_to_a_broker():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as victim:
        victim.bind(("127.0.0.1", 0))
        assert status_of(f"?broker=127.0.0.1:{victim.getsockname()[1]}") == 421
    assert status_of("?target=1") == 400


def a_message_is_one_datagram():
    assert_closed_after(bytes(4097))
    assert_closed_after("text")


def a_token_has_few_handshakes_at_a_time():
    with contextlib.ExitStack() as tunnels:
        for _ in range(100):
            try:
                tunnels.enter_context(open_tunnel())
            except InvalidStatus as error:
                assert error.response.status_code in (429, 503), error
                return
    raise AssertionError("100 tunnels are waiting for a handshake")


def a_peer_that_never_reads_is_disconnected():
    """Each ping has a response. The library would read those, so this uses a plain socket."""
    host, port = ADDRESS.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=TIMEOUT_SECONDS) as peer:
        peer.sendall(
            f"GET /tunnel HTTP/1.1\r\nHost: {ADDRESS}\r\nAuthorization: Bearer {TOKEN}\r\n"
            "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
        )
        assert peer.recv(1000).startswith(b"HTTP/1.1 101")
        # A ping of 125 bytes, with a mask of zeros.
        ping = b"\x89\xfd" + bytes(4 + 125)
        try:
            for _ in range(10_000):
                peer.sendall(ping * 1000)
        except ConnectionError:
            return
    raise AssertionError("the broker has accepted 1.3 GB of pings")


a_tunnel_needs_a_token_and_no_browser()
a_tunnel_leads_only_to_a_broker()
a_message_is_one_datagram()
a_peer_that_never_reads_is_disconnected()
a_token_has_few_handshakes_at_a_time()
