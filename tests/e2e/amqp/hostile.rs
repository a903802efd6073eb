//! Invalid input costs only its own connection. `neighbors.rs` has the attacks by volume.

use std::time::Duration;

use logmill_tests::amqp::{
    self, AMQPContentHeader, AMQPFrame, Connection, FRAME_BYTES_MAX, Method, PROTOCOL_HEADER,
    Scope, basic, channel, connection, consumer, durable, encode, passive, persistent, route,
};
use logmill_tests::{pause, within};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{enqueue, start};

const FRAME_END: u8 = 0xce;

/// A frame of any type and content.
fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &channel.to_be_bytes(), &sized(payload), &[FRAME_END]].concat()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_be_bytes()[..], bytes].concat()
}

fn method(channel: u16, method: impl Method) -> Vec<u8> {
    encode(&AMQPFrame::Method(channel, method.into_class()))
}

fn header(body_size: u64) -> Vec<u8> {
    let header = AMQPContentHeader { class_id: 60, body_size, properties: persistent() };
    encode(&AMQPFrame::Header(1, header))
}

/// A table with one entry: 20,000 nested arrays.
fn nested_table() -> Vec<u8> {
    let mut entry = b"\x01n".to_vec();
    for inner in (0..20_000_u32).rev() {
        entry.push(b'A');
        entry.extend((5 * inner).to_be_bytes());
    }
    sized(&entry)
}

/// What an authenticated client with an open channel 1 must not send.
fn violations() -> Vec<(&'static str, Vec<u8>)> {
    let publish = || method(1, route("", "q"));
    let body = |bytes: &[u8]| frame(3, 1, bytes);
    let declare = b"\0\x32\0\x0a\0\0\x01q\0";
    // An empty body, and only the headers property.
    let with_headers = b"\0\x3c\0\0\0\0\0\0\0\0\0\0\x20\0";
    let nested_headers = frame(2, 1, &[&with_headers[..], &nested_table()].concat());
    let oversized = vec![0; FRAME_BYTES_MAX as usize + 1];
    vec![
        ("an unknown frame type", frame(9, 1, b"")),
        ("a wrong frame end", b"\x08\0\0\0\0\0\0\0".to_vec()),
        ("a frame of 4 GiB", b"\x01\0\x01\xff\xff\xff\xff".to_vec()),
        ("an oversized body frame", [publish(), header(1 << 19), body(&oversized)].concat()),
        ("an empty method", frame(1, 1, b"")),
        ("an unknown method", frame(1, 1, b"\0\x3c\x03\xe7")),
        ("a truncated method", frame(1, 1, &declare[..7])),
        ("a truncated table", frame(1, 1, &[&declare[..], b"\xff\xff\xff\xff"].concat())),
        ("nested arguments", frame(1, 1, &[&declare[..], &nested_table()].concat())),
        ("nested headers", [publish(), nested_headers].concat()),
        ("truncated properties", [publish(), frame(2, 1, with_headers)].concat()),
        ("a header without a method", header(1)),
        ("a body without a method", body(b"x")),
        ("a body without a header", [publish(), body(b"x")].concat()),
        ("two headers", [publish(), header(1), header(1)].concat()),
        ("a method within content", [publish(), header(2), body(b"x"), publish()].concat()),
        ("more body than declared", [publish(), header(1), body(b"xx")].concat()),
        ("content on channel 0", frame(3, 0, b"x")),
        ("a heartbeat on a channel", frame(8, 1, b"")),
        ("a channel that is not open", method(2, consumer("q"))),
        ("a channel that is already open", method(1, channel::Open {})),
        ("a second handshake", method(0, connection::Open { virtual_host: "/".into() })),
        ("a second protocol header", PROTOCOL_HEADER.to_vec()),
        ("a method of the broker", method(1, basic::QosOk {})),
    ]
}

/// Sends bytes, and returns everything that the broker sends until it closes the connection.
async fn exchange(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut response = Vec::new();
    // Both fail if the broker resets the connection.
    let _ = stream.write_all(bytes).await;
    let _ = within("the connection closes", stream.read_to_end(&mut response)).await;
    response
}

#[tokio::test]
async fn invalid_frames_close_only_their_connection() {
    let (broker, mut bystander) = start().await;
    bystander.call(durable("q", &[])).await;
    bystander.call(consumer("q")).await;
    for (name, bytes) in violations() {
        let mut client = Connection::open(&broker).await;
        client.writer.raw(&bytes);
        let closed = within(name, client.closed()).await;
        // The socket is reset if the broker leaves input unread.
        let is_hard_error = closed.scope == Scope::Connection && closed.code > 500;
        assert!(is_hard_error || closed.scope == Scope::Socket, "{name}: {closed:?}");
    }

    let mut client = Connection::open(&broker).await;
    client.writer.raw(&[method(1, route("", "q")), header(u64::MAX)].concat());
    client.closed().await.assert_channel(406, "size");
    let complete = [method(1, route("", "q")), header(2), frame(3, 1, b"xx")].concat();
    for length in [3, complete.len() - 10, complete.len() - 1] {
        let mut client = Connection::open(&broker).await;
        client.writer.raw(&complete[..length]);
        client.writer.flush().await.unwrap();
    }

    let mut flood = Connection::open(&broker).await;
    assert!((1..u16::MAX).contains(&flood.channel_max), "{}", flood.channel_max);
    for id in 2..=flood.channel_max + 1 {
        flood.writer.method(id, channel::Open {});
    }
    assert_eq!(flood.closed().await.scope, Scope::Connection);

    enqueue(&mut bystander, "q", &["the only message"]).await;
    assert_eq!(bystander.message().await.text(), "the only message");
    assert!(!broker.stderr().contains("panicked"), "{}", broker.stderr());
}

#[tokio::test]
async fn an_invalid_or_slow_handshake_closes_its_connection() {
    let (broker, mut bystander) = start().await;
    let address = amqp::address(&broker);
    for other in [b"AMQP\0\x01\0\0", b"GET / HT"] {
        assert_eq!(exchange(&address, other).await, PROTOCOL_HEADER);
    }
    let nested_properties = frame(1, 0, &[&b"\0\x0a\0\x0b"[..], &nested_table()].concat());
    let unauthenticated = [method(1, channel::Open {}), method(1, durable("q", &[]))].concat();
    let open = method(0, connection::Open { virtual_host: "/".into() });
    for bytes in [b"\x01\0\0\xff\xff\xff\xff".to_vec(), nested_properties, unauthenticated, open] {
        exchange(&address, &[PROTOCOL_HEADER, &bytes].concat()).await;
    }
    assert!(!broker.has_topic("q").await);

    // Progress does not extend the deadline.
    let mut slow = TcpStream::connect(&address).await.unwrap();
    slow.write_all(&[PROTOCOL_HEADER, b"\x01\0\0\0\0\x0f\0"].concat()).await.unwrap();
    let trickle = async {
        while slow.write_all(&[0]).await.is_ok() {
            pause(Duration::from_millis(100)).await;
        }
    };
    tokio::join!(within("the slow connection closes", trickle), exchange(&address, b""));
    bystander.call(durable("q", &[])).await;
}

#[tokio::test]
async fn a_large_frame_is_rejected_before_authentication() {
    let (broker, _bystander) = start().await;
    let mut client = Connection::without_handshake(&amqp::address(&broker)).await.unwrap();
    client.writer.raw(PROTOCOL_HEADER);
    client.next::<connection::Start>().await.unwrap();
    // The start of a frame of 64 KiB, which an open connection accepts.
    client.writer.raw(b"\x01\0\0\0\x01\0\0");
    let closed = client.closed().await;
    assert_eq!((closed.scope, closed.code), (Scope::Connection, 501), "{closed:?}");
}

#[tokio::test]
async fn too_many_incomplete_messages_close_their_connection() {
    let (_broker, mut client) = start().await;
    let mut channels = Vec::new();
    for _ in 0..5 {
        client.open_channel().await.unwrap();
        channels.push(client.channel);
    }
    for id in channels {
        client.writer.method(id, route("", "q"));
        let header =
            AMQPContentHeader { class_id: 60, body_size: 16_000_000, properties: persistent() };
        client.writer.frame(&AMQPFrame::Header(id, header));
        for _ in 0..110 {
            client.writer.frame(&AMQPFrame::Body(id, vec![0; 100_000]));
        }
    }
    let closed = client.closed().await;
    assert_eq!((closed.scope, closed.code), (Scope::Connection, 506), "{closed:?}");
    assert!(closed.text.contains("incomplete"), "{closed:?}");
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_too_many_consumers_close_their_connection() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    // The limit is for all channels together.
    for _ in 0..2 {
        for _ in 0..8192 {
            client.send(basic::Consume { nowait: true, ..consumer("q") });
        }
        client.open_channel().await.unwrap();
    }
    assert_eq!(client.call(passive("q")).await.consumer_count, 16_384);
    let closed = client.rejected(consumer("q")).await;
    assert_eq!((closed.scope, closed.code), (Scope::Connection, 530), "{closed:?}");
    assert!(closed.text.contains("16384 consumers"), "{closed:?}");
}
