//! Sends and receives the frames of Logmill's protocol over a QUIC stream. Each request, producer
//! and partition of a subscription has a stream of its own.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use logmill_wire::{
    Accepts, Decoded, Decoder, ErrorCode, Fault, Frame, FrameBuffer, Message, StreamKind,
};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::time::timeout;

use crate::Error;

/// The most bytes that one read takes from a stream.
const READ_BYTES_MAX: usize = 1024 * 1024;
/// How long opening a stream waits for a free one, while the connection is at the broker's limit on
/// streams, before it logs a warning.
const STREAM_PATIENCE: Duration = Duration::from_secs(10);
/// How long opening a stream continues to wait for a free one after it has logged a warning about
/// the wait, before it fails.
const STREAM_TIMEOUT: Duration = Duration::from_secs(50);

/// Opens a stream of this kind, and sends its first message. If the connection has no free stream,
/// waits up to a minute for one.
pub(crate) async fn open(
    connection: &Connection,
    kind: StreamKind,
    message: &impl Message,
) -> Result<(FrameWriter, FrameReader), Error> {
    // The message may exceed its size limit.
    let bytes = message.to_bytes().map_err(|error| Error::Options(error.to_string()))?;

    let mut opening = pin!(connection.open_bi());
    let (send, receive) = match timeout(STREAM_PATIENCE, &mut opening).await {
        Ok(opened) => opened?,
        Err(_) => {
            let advice = "each producer, subscription and request takes one; reuse producers, or use another client";
            tracing::warn!("waiting for a free stream: {advice}");
            let none_free =
                |_| Fault::new(ErrorCode::Overloaded, format!("no stream is free: {advice}"));
            timeout(STREAM_TIMEOUT, opening).await.map_err(none_free)??
        }
    };

    let mut writer = FrameWriter::new(send);
    let reader = FrameReader::new(receive, Accepts::REPLY);
    match writer.send(&Frame::Open(kind, bytes)).await {
        // Stopped: the broker responded without reading further, and the response has the reason.
        Ok(()) | Err(quinn::WriteError::Stopped(_)) => Ok((writer, reader)),
        Err(error) => Err(error.into()),
    }
}

/// The receiving half of a stream.
pub(crate) struct FrameReader {
    stream: RecvStream,
    decoder: Decoder,
    /// The bytes that have been received, but not yet passed to the decoder.
    rest: Bytes,
}

impl FrameReader {
    pub(crate) fn new(stream: RecvStream, accepts: Accepts) -> Self {
        Self { stream, decoder: Decoder::new(accepts), rest: Bytes::new() }
    }

    /// Returns the next frame, or `None` at a regular end of the stream. This method is cancel
    /// safe: no frame is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, Error> {
        loop {
            match self.decoder.feed(&mut self.rest) {
                Decoded::Frame(frame) => return Ok(Some(frame)),
                Decoded::Malformed(error) => return Err(error.into()),
                Decoded::Incomplete => {}
            }
            match self.stream.read_chunk(READ_BYTES_MAX, true).await? {
                Some(chunk) => self.rest = chunk.bytes,
                None if self.decoder.is_between_frames() => return Ok(None),
                None => return Err(Error::Protocol("a stream ended inside a frame".to_owned())),
            }
        }
    }

    /// Receives the broker's response to the opening of the stream or to an upload, which may be
    /// split into pages. Afterward, the stream accepts the frame types in `then`.
    pub(crate) async fn reply<M: Message>(&mut self, then: Accepts) -> Result<M, Error> {
        let mut message = Vec::new();
        loop {
            let (bytes, is_complete) = match self.next().await? {
                Some(Frame::Page(bytes)) => (bytes, false),
                Some(Frame::Reply(bytes)) => (bytes, true),
                Some(Frame::Fault(fault)) => return Err(fault.into()),
                Some(other) => return Err(unexpected(&other)),
                None => {
                    return Err(Error::Protocol("a stream ended without a response".to_owned()));
                }
            };
            M::check_length(message.len() + bytes.len())?;
            message.extend_from_slice(&bytes);
            if is_complete {
                self.decoder.accept(then);
                return Ok(M::from_bytes(&message)?);
            }
        }
    }

    /// Reads the unframed bytes after the last frame, up to the end of the stream.
    #[cfg(test)]
    pub(crate) async fn rest(&mut self, bytes_max: usize) -> Vec<u8> {
        let mut rest = self.rest.to_vec();
        rest.extend(self.stream.read_to_end(bytes_max).await.unwrap());
        rest
    }

    /// Requests that the broker stop sending on this stream (QUIC `STOP_SENDING`).
    pub(crate) fn stop(&mut self) {
        // This fails if the stream has already ended.
        let _ = self.stream.stop(VarInt::from_u32(0));
    }
}

/// Returns the error for a frame that is valid on its stream, but that the caller does not expect
/// at this point.
pub(crate) fn unexpected(frame: &Frame) -> Error {
    Error::Protocol(format!("unexpected {} frame", frame.frame_type()))
}

/// The sending half of a stream.
pub(crate) struct FrameWriter {
    stream: SendStream,
    queue: FrameBuffer,
}

impl FrameWriter {
    pub(crate) fn new(stream: SendStream) -> Self {
        Self { stream, queue: FrameBuffer::default() }
    }

    /// Queues a frame for the next [`flush`](Self::flush).
    pub(crate) fn push(&mut self, frame: &Frame) -> Result<(), quinn::WriteError> {
        // Batches and messages are checked when they are created.
        self.queue.push(frame).map_err(|_| quinn::WriteError::ClosedStream)
    }

    /// Returns the total size of the frames that are queued for the next flush.
    pub(crate) fn buffered(&self) -> usize {
        self.queue.bytes()
    }

    /// Sends the queued frames, and waits for flow control. If the future is dropped, the stream is
    /// unusable.
    pub(crate) async fn flush(&mut self) -> Result<(), quinn::WriteError> {
        let chunks = self.queue.chunks();
        self.stream.write_all_chunks(chunks).await?;
        chunks.clear();
        Ok(())
    }

    /// Sends a frame; waits for flow control. If the future is dropped, the stream is unusable.
    pub(crate) async fn send(&mut self, frame: &Frame) -> Result<(), quinn::WriteError> {
        self.push(frame)?;
        self.flush().await
    }

    /// Sends bytes without a frame around them, as for the body of an upload.
    pub(crate) async fn send_raw(&mut self, bytes: Bytes) -> Result<(), quinn::WriteError> {
        self.stream.write_chunk(bytes).await
    }

    /// Ends the sending half of the stream, which tells the broker that nothing more follows.
    pub(crate) fn finish(&mut self) {
        // This fails if the broker has already stopped the stream.
        let _ = self.stream.finish();
    }
}
