//! Handshakes: each kind of bad client gets its own error and changes nothing.

use std::time::Duration;

use logmill_wire::{Frame, Hello, Request, StreamKind, VERSION, ops};
use quinn::ConnectionError;
use tokio::time::Instant;

use super::support::{Site, audit_entries, soon};

fn hello(version: u32, token: &str) -> Hello {
    Hello { version, client: "raw".into(), token: token.into(), shard: logmill_model::ShardId(0) }
}

#[tokio::test]
async fn a_client_with_the_token_gets_the_limits() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    assert_eq!(client.welcome.version, VERSION);
    assert_eq!(client.welcome.epoch, server.engine().epoch());
    assert_eq!(client.welcome.limits.record_bytes_max, 16 << 20);
    assert_eq!(client.welcome.limits.batch_bytes_max, 2 << 20);
    // The limits from before the hello no longer apply: all promised streams can be opened.
    let mut streams = Vec::new();
    for _ in 0..client.welcome.limits.streams_max {
        streams.push(client.open().await);
    }
}

#[tokio::test]
async fn another_protocol_is_rejected_in_the_handshake() {
    let site = Site::new();
    let server = site.start().await;
    match soon(site.handshake(&server, b"logmill/2")).await {
        Err(ConnectionError::ConnectionClosed(close)) => {
            // TLS alert 120, no_application_protocol, as RFC 9001 maps it.
            assert_eq!(u64::from(close.error_code), 0x178);
            assert!(!close.reason.is_empty());
        }
        other => panic!("{:?}", other.map(|_| "let in")),
    }
}

#[tokio::test]
async fn a_bad_hello_closes_the_connection_with_its_code_and_reason() {
    let site = Site::new();
    let server = site.start().await;
    let token = site.token();
    let before = server.engine().durable_csn();
    for (hello, code, says) in [
        (hello(VERSION, "guess"), 1, "token"),
        (hello(VERSION, ""), 1, "token"),
        (hello(VERSION, &token[1..]), 1, "token"),
        (hello(logmill_wire::VERSION_MIN - 1, &token), 3, "version"),
        (Hello { client: "x".repeat(201), ..hello(VERSION, &token) }, 2, "200"),
    ] {
        let unauthenticated = site.unauthenticated(&server).await;
        if let Err(fault) = unauthenticated.send_hello(hello).await {
            assert_eq!(u64::from(fault.code.number()), code, "{}", fault.text);
            assert!(fault.no_side_effects && !fault.retryable);
        } else {
            panic!("let in");
        }
        let (closed, reason) = unauthenticated.closed().await;
        assert_eq!(closed, code, "{reason}");
        assert!(reason.contains(says), "{reason}");
        assert!(!reason.contains(&token));
    }
    assert_eq!(audit_entries(&server, 3).await, [["-", "authenticate", "unauthenticated"]; 3]);
    assert_eq!(server.engine().durable_csn().0, before.0 + 3, "one commit per denial");
    site.client(&server).await;
}

#[tokio::test]
async fn anything_but_a_hello_is_a_bad_request() {
    let site = Site::new();
    let server = site.start().await;
    let request = Request::Status(ops::Status);
    for (bytes, says) in [
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "malformed frame"),
        (vec![0; 64], "malformed frame"),
        (frame(StreamKind::Control, &request), "unexpected request frame"),
        // It announces 4 GiB.
        (vec![0x4c, 1, 0, 0, 255, 255, 255, 255], "at most 4096"),
        // A map that says it has 2^32 entries.
        (vec![0x4c, 1, 0, 0, 5, 0, 0, 0, 0xba, 255, 255, 255, 255], "malformed hello"),
    ] {
        let unauthenticated = site.unauthenticated(&server).await;
        unauthenticated.open().await.send_bytes(&bytes).await;
        let (code, reason) = unauthenticated.closed().await;
        assert_eq!(code, 2, "{reason}");
        assert!(reason.contains(says), "{reason}");
    }
    // A stream that ends at once, and one that ends within a hello.
    for part in [&b""[..], &[0x4c, 1, 0, 0, 9]] {
        let unauthenticated = site.unauthenticated(&server).await;
        let mut stream = unauthenticated.open().await;
        stream.send_bytes(part).await;
        stream.send.finish().unwrap();
        let (code, reason) = unauthenticated.closed().await;
        assert_eq!(code, 2, "{reason}");
    }
    site.client(&server).await;
}

fn frame(kind: StreamKind, message: &impl logmill_wire::Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    Frame::Open(kind, message.to_bytes().unwrap()).encode(&mut bytes).unwrap();
    bytes
}

/// Two clients at once: one sends nothing, the other stops within a frame.
#[tokio::test]
async fn a_late_hello_closes_the_connection() {
    let site = Site::new();
    let server = site.start().await;
    let began = Instant::now();
    let silent = site.unauthenticated(&server).await;
    let slow = site.unauthenticated(&server).await;
    let mut begun = slow.open().await;
    begun.send_bytes(&[0x4c, 1, 0, 0]).await;
    for unauthenticated in [silent, slow] {
        let (code, reason) = unauthenticated.closed().await;
        assert_eq!(code, 2);
        assert!(reason.contains("within 5 s"), "{reason}");
    }
    assert!(began.elapsed() >= Duration::from_secs(5));
    site.client(&server).await;
}

#[tokio::test]
async fn a_client_has_one_stream_until_its_hello_is_accepted() {
    let site = Site::new();
    let server = site.start().await;
    let unauthenticated = site.unauthenticated(&server).await;
    let first = unauthenticated.open().await;
    let mut second = std::pin::pin!(unauthenticated.connection.open_bi());
    tokio::select! {
        biased;
        _ = &mut second => panic!("a second stream"),
        () = std::future::ready(()) => {}
    }
    drop(first);
    assert!(unauthenticated.connection.open_uni().now_or_never().is_none());
    let unauthenticated = site.unauthenticated(&server).await;
    unauthenticated.hello(&site.token()).await.unwrap();
    soon(unauthenticated.connection.open_bi()).await.unwrap();
}

trait NowOrNever: Future + Sized {
    /// The output, if it is ready at once.
    fn now_or_never(self) -> Option<Self::Output> {
        let mut this = std::pin::pin!(self);
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        match this.as_mut().poll(&mut cx) {
            std::task::Poll::Ready(output) => Some(output),
            std::task::Poll::Pending => None,
        }
    }
}

impl<F: Future> NowOrNever for F {}

#[tokio::test]
async fn one_operator_token_cannot_use_all_connections() {
    let site = Site::new();
    let config = crate::Config { connections_max: Some(4), ..site.config() };
    let server = site.start_with(config).await;
    let mut clients = Vec::new();
    // Three of the four shared slots, and six of the eight reserved ones.
    for _ in 0..9 {
        clients.push(site.client(&server).await);
    }
    let connect = async || site.unauthenticated(&server).await.hello(&site.token()).await;
    let rejected = connect().await.unwrap_err();
    assert!(rejected.retryable && rejected.text.contains("with 9 open"), "{rejected:?}");
    clients[0].connection.close(0_u32.into(), b"");
    // Its permit is free when the broker notices that it disconnected.
    soon(async { while connect().await.is_err() {} }).await;
}
