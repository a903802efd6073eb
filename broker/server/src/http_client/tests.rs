//! Tests with endpoints that are slow, never finish or disconnect early.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

/// Responds to each connection with these bytes, then either closes it or keeps it open.
async fn receiver(response: &'static [u8], closes: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            let _ = stream.write_all(response).await;
            if !closes {
                open.push(stream);
            }
        }
    });
    address
}

async fn send(url: String, allow_private: bool) -> Result<HttpResponse, HttpError> {
    send_with(&Requests::new(None), url, allow_private).await
}

async fn send_with(
    client: &Requests,
    url: String,
    allow_private: bool,
) -> Result<HttpResponse, HttpError> {
    client.send(HttpRequest { allow_private, ..request(&url) }).await
}

fn request(url: &str) -> HttpRequest {
    HttpRequest {
        method: Method::POST,
        url: url.parse().unwrap(),
        headers: reqwest::header::HeaderMap::new(),
        body: "body".into(),
        allow_private: true,
        time_max: Duration::from_millis(500),
        response_bytes_max: 10,
        large_bodies: None,
    }
}

#[tokio::test]
async fn a_private_address_is_reached_only_with_a_grant() {
    let port = receiver(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", false).await.port();
    for host in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433"] {
        let url = format!("http://{host}:{port}/");
        let rejected = send(url.clone(), false).await.unwrap_err();
        let HttpError::Unreachable(why) = rejected else { panic!("{host}: {rejected:?}") };
        assert!(why.contains("is not a public address"), "{host}: {why}");
    }
    let response = send(format!("http://localhost:{port}/"), true).await.unwrap();
    assert_eq!((response.status, &response.body[..], response.cut), (200, &b"ok"[..], None));
}

#[tokio::test]
async fn responses_are_limited_in_time_and_size() {
    let cut = |cut| Ok((200, Some(cut)));
    for (response, closes, expected) in [
        (&b""[..], false, Err(HttpError::TimedOut)),
        (b"HTTP/1.1 200 OK\r\n", false, Err(HttpError::TimedOut)),
        // A body that never ends.
        (
            b"HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n12345678901234",
            false,
            cut(BodyCut::TooLarge),
        ),
        // A body that is cut off or stalls after the status has arrived.
        (b"HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n123", true, cut(BodyCut::Incomplete)),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n123", false, cut(BodyCut::TimedOut)),
        (b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1/\r\n\r\n", true, Ok((302, None))),
    ] {
        let address = receiver(response, closes).await;
        let response = send(format!("http://{address}/"), true).await;
        assert_eq!(response.map(|response| (response.status, response.cut)), expected);
    }
    let reset = receiver(b"", true).await;
    assert!(matches!(send(format!("http://{reset}/"), true).await, Err(HttpError::Failed(_))));
}

#[tokio::test]
async fn a_host_is_unreachable_if_connecting_or_the_tls_handshake_fails() {
    // It reserves a port, but does not listen.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = socket.local_addr().unwrap();
    let plain = receiver(b"HTTP/1.1 400 Bad Request\r\n\r\n", true).await;
    for url in [format!("http://{closed}/"), format!("https://{plain}/")] {
        let failed = send(url.clone(), true).await;
        assert!(matches!(failed, Err(HttpError::Unreachable(_))), "{url}: {failed:?}");
    }
}

#[tokio::test]
async fn behind_a_proxy_a_host_is_unreachable_until_the_tunnel_and_tls_are_established() {
    const TUNNEL: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";
    // The proxy sends its response, and nothing after it.
    for (response, scheme, is_connected) in [
        (&b""[..], "http", false),
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n", "http", false),
        (TUNNEL, "https", false),
        (TUNNEL, "http", true),
    ] {
        let address = receiver(response, false).await;
        let client = Requests::new(Some(&Proxy::parse(&format!("http://{address}")).unwrap()));
        let failed = send_with(&client, format!("{scheme}://1.1.1.1/"), false).await.unwrap_err();
        if is_connected {
            assert_eq!(failed, HttpError::TimedOut);
        } else {
            assert!(matches!(failed, HttpError::Unreachable(_)), "{scheme}: {failed:?}");
        }
    }
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        assert!(head.len() < 4096);
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

#[tokio::test]
async fn an_empty_body_has_a_length_unless_the_method_takes_no_body() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let client = Requests::new(None);
    for (method, has_length) in
        [("POST", true), ("PUT", true), ("PATCH", true), ("DELETE", true), ("GET", false)]
    {
        let empty = HttpRequest {
            method: method.parse().unwrap(),
            body: "".into(),
            time_max: Duration::from_secs(30),
            ..request(&url)
        };
        let receiving = async { read_head(&mut listener.accept().await.unwrap().0).await };
        let (_, head) = tokio::join!(client.send(empty), receiving);
        assert_eq!(head.contains("content-length: 0\r\n"), has_length, "{head}");
    }
}

async fn listen_as_proxy() -> (TcpListener, Proxy) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://user:p%40ss@{}", listener.local_addr().unwrap());
    (listener, Proxy::parse(&url).unwrap())
}

#[tokio::test]
async fn a_private_proxy_is_asked_only_for_allowed_addresses() {
    let (listener, proxy) = listen_as_proxy().await;
    let client = Requests::new(Some(&proxy));
    for host in ["localhost", "169.254.169.254", "[::1]"] {
        let denied = send_with(&client, format!("http://{host}/"), false).await.unwrap_err();
        assert!(format!("{denied:?}").contains("is not a public address"), "{host}: {denied:?}");
    }
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let head = read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await.unwrap();
        head
    });
    let failed = send_with(&client, "http://1.1.1.1/".to_owned(), false).await.unwrap_err();
    let failed = format!("{failed:?}");
    assert!(failed.contains("the egress proxy did not connect to 1.1.1.1:80"), "{failed}");
    let head = serving.await.unwrap();
    assert!(head.starts_with("CONNECT 1.1.1.1:80 "), "{head}");
    assert!(head.contains("Basic dXNlcjpwQHNz"), "{head}");
}

#[tokio::test]
async fn a_proxy_gets_an_address_and_tls_verifies_the_name() {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = identity.cert.der().clone();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.clone()).unwrap();
    let trust = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let server = rustls::ServerConfig::builder().with_no_client_auth();
    let server = server.with_single_cert(vec![certificate], key.into()).unwrap();
    let (listener, proxy) = listen_as_proxy().await;
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let tunnel = read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
        let mut stream = acceptor.accept(stream).await.unwrap();
        let request = read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        stream.flush().await.unwrap();
        (tunnel, request, stream)
    });
    let client = ProxyClient::with_tls(&proxy, true, &Arc::new(trust));
    let request = Request::new(Method::GET, "https://localhost/hook".parse().unwrap());
    let deadline = Instant::now() + Duration::from_secs(30);
    assert_eq!(client.execute(request, deadline).await.unwrap().status().as_u16(), 204);
    let (tunnel, request, _stream) = serving.await.unwrap();
    assert!(tunnel.contains(":443 HTTP/1.1") && !tunnel.contains("localhost"), "{tunnel}");
    assert!(request.starts_with("GET /hook ") && request.contains("host: localhost"), "{request}");
    assert!(!request.contains("Basic"), "{request}");
}

#[test]
fn an_invalid_proxy_is_rejected_without_quoting_its_password() {
    for url in ["", "proxy:3128", "socks5://u:hunter2@proxy", "http://u:hunter2@proxy/path"] {
        let error = Proxy::parse(url).err().unwrap().to_string();
        assert!(error.contains("egress_proxy") && !error.contains("hunter2"), "{url}: {error}");
    }
}
