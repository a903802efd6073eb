//! A buffer of encoded frames that are about to be written to a stream.

use bytes::{Bytes, BytesMut};

use crate::{Error, Frame};

/// Payloads up to this many bytes are copied after their header. To fill a packet, QUIC scans all
/// unacknowledged chunks, so many small chunks cost more than the copy.
const COPIED_PAYLOAD_MAX: usize = 4096;

/// Encoded frames that wait to be written to a stream, in order. Large payloads are shared instead
/// of copied.
#[derive(Debug, Default)]
pub struct FrameBuffer {
    /// The finished chunks of the output. Each is a large payload, or the copied bytes between two
    /// of these.
    chunks: Vec<Bytes>,
    /// The unfinished chunk that follows `chunks`, to which headers and small payloads are
    /// appended.
    last: BytesMut,
}

impl FrameBuffer {
    /// Encodes a frame at the end of the buffer.
    ///
    /// # Errors
    /// [`Error::TooLong`] if the frame exceeds the limit of its type. The buffer is then unchanged.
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

    /// Returns the size of all buffered frames, in bytes.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.last.len()
    }

    /// Returns the bytes of all buffered frames. The caller writes the chunks in order, and removes
    /// them.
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
