//! Frames that are about to be written to a stream.

use bytes::{Bytes, BytesMut};

use crate::{Error, Frame};

/// Payloads up to this many bytes are copied after their header. To fill a packet, QUIC scans all
/// unacknowledged chunks, so many small chunks cost more than the copy.
const COPIED_PAYLOAD_MAX: usize = 4096;

/// Encoded frames in order. Large payloads are not copied.
#[derive(Debug, Default)]
pub struct FrameBuffer {
    chunks: Vec<Bytes>,
    /// The bytes that follow `chunks`.
    last: BytesMut,
}

impl FrameBuffer {
    /// Adds a frame.
    ///
    /// # Errors
    /// As [`Frame::encode_head`]; nothing was added.
    pub fn push(&mut self, frame: &Frame) -> Result<(), Error> {
        frame.encode_head(&mut self.last)?;
        let payload = frame.payload();
        if payload.len() <= COPIED_PAYLOAD_MAX {
            self.last.extend_from_slice(&payload);
        } else {
            self.chunks.extend([self.last.split().freeze(), payload]);
        }
        Ok(())
    }

    /// The size of all frames, in bytes.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.last.len()
    }

    /// All frames, for the caller to write and remove.
    pub fn chunks(&mut self) -> &mut Vec<Bytes> {
        if !self.last.is_empty() {
            self.chunks.push(self.last.split().freeze());
        }
        &mut self.chunks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_their_order_and_only_large_payloads_are_chunks_of_their_own() {
        let frame = |length| Frame::Reply(vec![7; length].into());
        let large = COPIED_PAYLOAD_MAX + 1;
        let mut buffer = FrameBuffer::default();
        let mut encoded = Vec::new();
        for length in [1, 2, large, 3, 0] {
            buffer.push(&frame(length)).unwrap();
            frame(length).encode(&mut encoded).unwrap();
        }
        assert_eq!(buffer.bytes(), encoded.len());
        let chunks = buffer.chunks();
        assert_eq!((chunks.len(), chunks[1].len()), (3, large));
        assert_eq!(chunks.concat(), encoded);
    }
}
