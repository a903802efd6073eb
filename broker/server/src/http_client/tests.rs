//! Tests with endpoints that are slow, never finish or disconnect early.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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
    let request = HttpRequest {
        method: reqwest::Method::POST,
        url: url.parse().unwrap(),
        headers: reqwest::header::HeaderMap::new(),
        body: "body".into(),
        allow_private,
        time_max: Duration::from_millis(500),
        response_bytes_max: 10,
    };
    Requests::new().send(request).await
}

#[tokio::test]
async fn a_private_address_is_reached_only_with_a_grant() {
    let port = receiver(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", false).await.port();
    for host in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433"] {
        let url = format!("http://{host}:{port}/");
        let rejected = send(url.clone(), false).await.unwrap_err();
        let HttpError::Failed(why) = rejected else { panic!("{host}: {rejected:?}") };
        assert!(why.contains("is not a public address"), "{host}: {why}");
    }
    let response = send(format!("http://localhost:{port}/"), true).await.unwrap();
    assert_eq!(
        (response.status, &response.body[..], response.is_truncated),
        (200, &b"ok"[..], false)
    );
}

#[tokio::test]
async fn responses_are_limited_in_time_and_size() {
    for (response, closes, expected) in [
        (&b""[..], false, Err(HttpError::TimedOut)),
        (b"HTTP/1.1 200 OK\r\n", false, Err(HttpError::TimedOut)),
        // A body that never ends.
        (b"HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n12345678901234", false, Ok((200, true))),
        // A body that is cut off or stalls after the status has arrived.
        (b"HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n123", true, Ok((200, true))),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n123", false, Ok((200, true))),
        (b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1/\r\n\r\n", true, Ok((302, false))),
    ] {
        let address = receiver(response, closes).await;
        let response = send(format!("http://{address}/"), true).await;
        assert_eq!(response.map(|response| (response.status, response.is_truncated)), expected);
    }
    let reset = receiver(b"", true).await;
    assert!(matches!(send(format!("http://{reset}/"), true).await, Err(HttpError::Failed(_))));
}
