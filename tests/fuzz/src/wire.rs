//! Targets for Logmill's own protocol.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use logmill_wire::{
    Accepts, Decoded, Decoder, FrameType, Hello, Message, Request, Response, SubscribeOpen, Upload,
};

/// A stream of frames. The result doesn't depend on how the stream is split into packets.
pub fn frame(input: &[u8]) -> bool {
    let whole = reencode(input, usize::MAX);
    assert!(whole.len() <= input.len());
    assert_eq!(reencode(input, 7), whole);
    assert_eq!(reencode(&whole, usize::MAX), whole);
    !whole.is_empty()
}

/// Decodes frames up to the first malformed one, and returns their encoding.
fn reencode(stream: &[u8], packet_bytes: usize) -> BytesMut {
    let mut decoder = Decoder::new(Accepts::new(FrameType::ALL));
    let mut encoded = BytesMut::new();
    for mut packet in stream.chunks(packet_bytes).map(Bytes::copy_from_slice) {
        loop {
            match decoder.feed(&mut packet) {
                Decoded::Frame(frame) => frame.encode(&mut encoded).unwrap(),
                Decoded::Incomplete => break,
                Decoded::Malformed(_) => return encoded,
            }
        }
    }
    encoded
}

/// The CBOR body of a frame. A valid one survives a round trip.
pub fn message(input: &[u8]) -> bool {
    round_trip::<Hello>(input)
        | round_trip::<SubscribeOpen>(input)
        | round_trip::<Upload>(input)
        | round_trip::<Request>(input)
        | round_trip::<Response>(input)
}

fn round_trip<M: Message + Debug>(input: &[u8]) -> bool {
    let Ok(message) = M::from_bytes(input) else { return false };
    let decoded = M::from_bytes(&message.to_bytes().unwrap()).unwrap();
    assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
    true
}
