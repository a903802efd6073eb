//! The target for AMQP.

use std::io::Cursor;
use std::sync::Arc;

use logmill_service::Origin;
use logmill_service::admission::Handshakes;
use logmill_service::tcp::{TcpClient, Visitor};

use crate::engine::with_engine;

/// The protocol header, `start-ok` as guest, `tune-ok`, `open` of `/`, and the opening of channel 1.
const OPENING: [&[u8]; 5] = [
    b"AMQP\0\0\x09\x01",
    b"\x01\0\0\0\0\0\x1f\0\x0a\0\x0b\0\0\0\0\x05PLAIN\0\0\0\x0c\0guest\0guest\0\xce",
    b"\x01\0\0\0\0\0\x0c\0\x0a\0\x1f\0\0\0\0\0\0\0\0\xce",
    b"\x01\0\0\0\0\0\x08\0\x0a\0\x28\x01/\0\0\xce",
    b"\x01\0\x01\0\0\0\x05\0\x14\0\x0a\0\xce",
];

/// All bytes that a client sends, run on an engine. Unless they start with a protocol header, they follow a
/// handshake and the opening of channel 1. They are accepted unless the broker closes the connection.
pub fn amqp_connection(input: &[u8]) -> bool {
    let mut bytes = if input.starts_with(b"AMQP") { Vec::new() } else { OPENING.concat() };
    bytes.extend_from_slice(input);
    with_engine(async move |caller| {
        let address = caller.identity().peer().address;
        let client = TcpClient {
            service: Arc::clone(&caller.identity().peer().service),
            stream: Box::new(tokio::io::join(Cursor::new(bytes), tokio::io::sink())),
            origin: Origin { address, is_loopback: true, is_tls: false, hops: 0 },
            visitor: Visitor::new(&Handshakes::default(), address),
            local: None,
        };
        Box::pin(logmill_amqp::serve_client(client)).await.is_ok()
    })
}
