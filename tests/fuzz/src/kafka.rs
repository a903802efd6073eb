//! Targets for the Kafka protocol.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use logmill_kafka::Session;
use logmill_service::Caller;

use crate::engine::with_engine;

/// A request without its length, run on an engine. The response has the right length and
/// correlation ID.
pub fn kafka_request(input: &[u8]) -> bool {
    with_engine(async |caller| respond(caller, input).await.is_some())
}

/// A record batch, given a matching length and checksum, and produced to partition 0 of `t`.
pub fn kafka_batch(input: &[u8]) -> bool {
    /// Produce v3 up to its records: no client ID or transaction, acks 1, one topic, one partition.
    const REQUEST: &[u8] =
        b"\0\0\0\x03\0\0\0\0\xff\xff\xff\xff\0\x01\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0";
    /// The position of the partition's error code in the body of the response.
    const ERROR_CODE: usize = 15;
    let length = u32::try_from(input.len()).unwrap();
    let mut batch = input.to_vec();
    // broker/protocols/kafka/src/records.rs documents the layout.
    if let Some(checked) = input.get(21..) {
        batch[8..12].copy_from_slice(&(length - 12).to_be_bytes());
        batch[17..21].copy_from_slice(&crc32c::crc32c(checked).to_be_bytes());
    }
    let request = [REQUEST, &length.to_be_bytes(), &batch].concat();
    with_engine(async |caller| {
        respond(caller, &request).await.unwrap().slice(ERROR_CODE..).get_i16() == 0
    })
}

/// Returns the body of the response; `None` if the request is malformed or has no response.
async fn respond(caller: Caller, request: &[u8]) -> Option<Bytes> {
    let address = ("localhost".to_owned(), 9092);
    let mut session = Session::new(
        caller.identity().peer().clone(),
        Arc::clone(caller.identity().home()),
        address,
    );
    let mut response = session.handle(Bytes::copy_from_slice(request)).await.ok()?.await?.bytes;
    assert_eq!(response.get_u32() as usize, response.len());
    assert_eq!(response.split_to(4), request[4..8]);
    Some(response)
}
