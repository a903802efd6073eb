//! Reads and writes frames, as in section 4.2 of the AMQP 0-9-1 specification.
//!
//! The crate `amq-protocol` encodes and decodes methods. The properties and the body of a message
//! pass through as bytes; `logmill_headers` parses the properties.

use amq_protocol::frame::{AMQPFrame, WriteContext, gen_frame};
use amq_protocol::protocol::constants::{
    FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD,
};
use amq_protocol::protocol::{AMQPClass, parse_class};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use logmill_service::admission::Account;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::error::{Code, Error, Result};

/// The bytes with which a client starts a connection: `AMQP` and the version 0-9-1.
pub(crate) const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\0\0\x09\x01";
/// A complete heartbeat frame.
pub(crate) const HEARTBEAT: [u8; 8] = [FRAME_HEARTBEAT, 0, 0, 0, 0, 0, 0, FRAME_END];
/// The size of a frame's header, which has its type (1 byte), its channel (2) and the size of its
/// payload (4).
const HEADER_BYTES: usize = 7;
/// The size of a frame without its payload: the header and the end marker.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1;
/// The ID of the class `basic`, which is the only one whose methods have content.
const BASIC_CLASS: u16 = 60;
/// The encoded class ID and method ID of `basic.qos`, with which its payload starts.
const QOS: [u8; 4] = [0, 60, 0, 10];
/// The free space in the read buffer before each read, in bytes, once the connection has shown that
/// it sends much.
const READ_BYTES: usize = 64 * 1024;
/// The free space in the read buffer before each read, in bytes, until a read has filled it.
const READ_BYTES_MIN: usize = 4 * 1024;

/// The content of a frame.
#[derive(Debug, PartialEq)]
pub(crate) enum Payload {
    Method(AMQPClass),
    Header { body_bytes: u64, properties: Bytes },
    Body(Bytes),
    Heartbeat,
}

/// Reads a stream, and splits it into frames.
pub(crate) struct Frames<R> {
    reader: R,
    /// The bytes that were read and not yet taken as a frame.
    buffer: BytesMut,
    /// How much free space to reserve in `buffer` before the next read.
    read_bytes: usize,
    /// The size limit of a frame, in bytes.
    pub(crate) bytes_max: usize,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    pub(crate) fn new(reader: R, bytes_max: usize) -> Self {
        Self { reader, buffer: BytesMut::new(), read_bytes: READ_BYTES_MIN, bytes_max }
    }

    /// Reads more bytes. Returns false at the end of the stream, or after a read error.
    /// Cancellation safe.
    pub(crate) async fn fill(&mut self) -> bool {
        self.buffer.reserve(self.read_bytes);
        let read = self.reader.read_buf(&mut self.buffer).await.unwrap_or(0);
        if read >= self.read_bytes {
            self.read_bytes = READ_BYTES;
        }
        read > 0
    }

    /// Removes the next encoded frame from the buffer, or returns `None` if it is incomplete. Fails
    /// if it exceeds the size limit.
    pub(crate) fn take_encoded(&mut self) -> Result<Option<Bytes>> {
        let Some(mut header) = self.buffer.get(..HEADER_BYTES) else { return Ok(None) };
        header.advance(3);
        let bytes = (header.get_u32() as usize).saturating_add(OVERHEAD_BYTES);
        let max = self.bytes_max;
        // RabbitMQ tolerates clients that apply the limit to the payload.
        if bytes > max.saturating_add(OVERHEAD_BYTES) {
            let text = format!("a frame of {bytes} bytes exceeds the limit of {max}");
            return Err(Code::BadFrame.error(text));
        }
        Ok((self.buffer.len() >= bytes).then(|| self.buffer.split_to(bytes).freeze()))
    }

    /// Removes and decodes the next frame in the buffer, and returns its channel and payload.
    /// `None` if it is incomplete. The payload's bytes keep the whole buffer alive.
    pub(crate) fn take(&mut self) -> Result<Option<(u16, Payload)>> {
        self.take_encoded()?.map(decode).transpose()
    }

    /// Reads until a frame is complete, and returns its channel and payload. `None` if the stream
    /// ends first.
    pub(crate) async fn next(&mut self) -> Result<Option<(u16, Payload)>> {
        loop {
            if let Some(frame) = self.take()? {
                return Ok(Some(frame));
            }
            if !self.fill().await {
                return Ok(None);
            }
        }
    }

    /// Discards the buffered bytes.
    pub(crate) fn clear(&mut self) {
        self.buffer.clear();
    }
}

/// Decodes a complete frame into its channel and payload.
pub(crate) fn decode(mut frame: Bytes) -> Result<(u16, Payload)> {
    if frame.last() != Some(&FRAME_END) {
        return Err(Code::BadFrame.error("a frame has no end marker"));
    }

    let kind = frame.get_u8();
    let channel = frame.get_u16();
    let size = frame.get_u32();
    frame.truncate(size as usize);

    let payload = match kind {
        FRAME_METHOD => Payload::Method(decode_method(&frame)?),
        // A content header starts with its class (2 bytes), an unused weight (2) and the size of
        // the body (8).
        FRAME_HEADER if frame.len() >= 12 && frame.starts_with(&BASIC_CLASS.to_be_bytes()) => {
            frame.advance(4);
            let body_bytes = frame.get_u64();
            Payload::Header { body_bytes, properties: frame }
        }
        FRAME_HEADER if frame.len() >= 12 => {
            return Err(Code::UnexpectedFrame.error("a content header must have the class basic"));
        }
        FRAME_BODY => Payload::Body(frame),
        FRAME_HEARTBEAT if channel != 0 => {
            return Err(Code::UnexpectedFrame.error("a heartbeat must be on channel 0"));
        }
        FRAME_HEARTBEAT if frame.is_empty() => Payload::Heartbeat,
        _ => return Err(Code::BadFrame.error(format!("invalid frame of type {kind}"))),
    };
    Ok((channel, payload))
}

/// Decodes the payload of a method frame. Rejects a `basic.qos` that limits the prefetch by size.
fn decode_method(payload: &[u8]) -> Result<AMQPClass> {
    let Ok(([], method)) = parse_class(payload) else {
        let text = "a method is unknown or malformed, or has a name that is not UTF-8";
        return Err(Code::BadFrame.error(text));
    };
    // The library skips the field `prefetch_size`, so this reads it from the bytes.
    if payload.strip_prefix(&QOS).is_some_and(|fields| !fields.starts_with(&[0; 4])) {
        return Err(Error::unsupported("a prefetch_size other than 0").fatal());
    }
    Ok(method)
}

/// Rejects a `name` with a NUL character, which could not be sent back to a client unchanged.
/// `what` describes the name in the error.
pub(crate) fn check_name(what: &str, name: &str) -> Result<()> {
    if name.contains('\0') {
        return Err(Code::PreconditionFailed.error(format!("{what} must not contain NUL")));
    }
    Ok(())
}

/// Appends the frame of a `method` to `out`. Its short strings must come from
/// [`short`](crate::short_string::short).
pub(crate) fn put_method(out: &mut Vec<u8>, channel: u16, method: AMQPClass) {
    let frame = AMQPFrame::Method(channel, method);
    let written = gen_frame(&frame)(WriteContext::from(Vec::<u8>::with_capacity(128)));
    out.extend_from_slice(&written.expect("the broker sends only valid methods").write);
}

/// Appends the content header and the body frames of a message to `out`. They must follow the frame
/// of its method.
pub(crate) fn put_content(
    out: &mut Vec<u8>,
    channel: u16,
    properties: &[u8],
    body: &[u8],
    frame_bytes_max: usize,
) {
    let mut header = [0; 12];
    header[..2].copy_from_slice(&BASIC_CLASS.to_be_bytes());
    header[4..].copy_from_slice(&(body.len() as u64).to_be_bytes());
    put_frame(out, FRAME_HEADER, channel, &[header.as_slice(), properties]);
    for chunk in body.chunks(frame_bytes_max - OVERHEAD_BYTES) {
        put_frame(out, FRAME_BODY, channel, &[chunk]);
    }
}

/// Encodes the frame by which the broker that has authenticated a client names the client's
/// `account` to a broker that relays the connection. The account is the credential, such as a
/// token, against whose connection limit the relaying broker must count the connection.
///
/// The frame precedes `open-ok`. It is a body frame on channel 0, which AMQP does not use, and
/// never reaches the client.
pub(crate) fn encode_account(account: &Account) -> Vec<u8> {
    let mut out = Vec::new();
    put_frame(&mut out, FRAME_BODY, 0, &[account.encode().as_bytes()]);
    out
}

/// Appends a frame of the type `kind` to `out`, whose payload is the concatenation of `parts`.
fn put_frame(out: &mut Vec<u8>, kind: u8, channel: u16, parts: &[&[u8]]) {
    let size: usize = parts.iter().map(|part| part.len()).sum();
    out.put_u8(kind);
    out.put_u16(channel);
    out.put_u32(u32::try_from(size).expect("bounded by the size of a record"));
    for part in parts {
        out.extend_from_slice(part);
    }
    out.put_u8(FRAME_END);
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn first(bytes: &[u8]) -> Result<Option<(u16, Payload)>> {
        Frames::new(bytes, 4096).next().await
    }

    #[tokio::test]
    async fn a_body_is_split_at_the_frame_limit() {
        let mut out = Vec::new();
        put_content(&mut out, 3, &[0, 0], &[7; 4089], 4096);
        let mut frames = Frames::new(out.as_slice(), 4096);
        let header = Payload::Header { body_bytes: 4089, properties: vec![0_u8, 0].into() };
        let body = |bytes: usize| Payload::Body(vec![7_u8; bytes].into());
        for payload in [header, body(4088), body(1)] {
            assert_eq!(frames.next().await, Ok(Some((3, payload))));
        }
        assert_eq!(frames.next().await, Ok(None));
    }

    #[tokio::test]
    async fn malformed_frames_are_fatal() {
        let frames: [&[u8]; 6] = [
            b"\x03\0\x01\xff\xff\xff\xff",
            b"\x08\0\0\0\0\0\0\0",
            b"\x08\0\0\0\0\0\x01\0\xce",
            b"\x09\0\0\0\0\0\0\xce",
            b"\x02\0\x01\0\0\0\x02\0\x3c\xce",
            b"\x01\0\x01\0\0\0\x04\0\x3c\0\x28\xce",
        ];
        for frame in frames {
            let error = first(frame).await.unwrap_err();
            assert_eq!((error.code, error.is_fatal), (Code::BadFrame, true), "{frame:?}");
        }
    }

    #[tokio::test]
    async fn a_heartbeat_on_a_channel_and_a_header_of_another_class_are_unexpected() {
        let frames: [&[u8]; 2] =
            [b"\x08\0\x01\0\0\0\0\xce", b"\x02\0\x01\0\0\0\x0e\0\x32\0\0\0\0\0\0\0\0\0\0\0\0\xce"];
        for frame in frames {
            let error = first(frame).await.unwrap_err();
            assert_eq!((error.code, error.is_fatal), (Code::UnexpectedFrame, true), "{frame:?}");
        }
    }

    #[tokio::test]
    async fn a_prefetch_size_is_rejected() {
        let qos = b"\x01\0\x01\0\0\0\x0b\0\x3c\0\x0a\0\0\0\x01\0\0\0\xce";
        assert_eq!(first(qos).await.unwrap_err().code, Code::NotImplemented);
    }

    #[test]
    fn any_error_text_can_be_sent() {
        let error = Code::NotFound.error("\0é".repeat(200));
        let mut out = Vec::new();
        put_method(&mut out, 1, error.close_channel());
        assert_eq!(decode(out.into()), Ok((1, Payload::Method(error.close_channel()))));
    }
}
