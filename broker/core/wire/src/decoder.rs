//! Decodes the bytes of a stream into frames, as they arrive.
//!
//! A frame is a fixed-size header, which has its type and length, followed by a body.

use bytes::{Buf, Bytes};

use crate::frame_type::HEADER_BYTES;
use crate::{Error, Frame, FrameType};

/// The number of bytes that the decoder may allocate for a body at first. The header's length is
/// only the sender's claim, so the buffer grows further only as bytes arrive.
const STEP_BYTES: usize = 8 * 1024;

/// The set of frame types that a stream accepts. Others are rejected at their header, so a client
/// cannot make a broker buffer frames that only a broker may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepts(u64);

impl Accepts {
    /// The frames that a broker accepts on a connection's first stream.
    pub const HELLO: Self = Self::new(&[FrameType::Hello]);
    /// The frames that a broker accepts at the start of every stream but the first.
    pub const OPENINGS: Self = Self::new(&[
        FrameType::Request,
        FrameType::ProduceOpen,
        FrameType::SubscribeOpen,
        FrameType::Upload,
    ]);
    /// The frames that a broker accepts on a produce stream, after its first frame.
    pub const PRODUCER: Self = Self::new(&[FrameType::Produce, FrameType::Append]);
    /// The frames that a broker accepts on a subscribe stream, after its first frame.
    pub const SUBSCRIBER: Self = Self::new(&[FrameType::Credit]);
    /// The frames that a client accepts in response to a stream's first frame or to an upload.
    pub const REPLY: Self = Self::new(&[FrameType::Reply, FrameType::Page, FrameType::Fault]);
    /// The frames that a client accepts on a produce stream, after the broker's reply.
    pub const ACKS: Self = Self::new(&[FrameType::Ack, FrameType::Fault]);
    /// The frames that a client accepts on a subscribe stream, after the broker's reply.
    pub const DATA: Self = Self::new(&[
        FrameType::Data,
        FrameType::Progress,
        FrameType::Unevaluated,
        FrameType::Fault,
    ]);

    /// Creates the set of these frame types.
    pub const fn new(frames: &[FrameType]) -> Self {
        let mut bits = 0;
        let mut index = 0;
        while index < frames.len() {
            bits |= 1 << frames[index].number();
            index += 1;
        }
        Self(bits)
    }

    fn has(self, frame: FrameType) -> bool {
        self.0 & (1 << frame.number()) != 0
    }
}

/// The result of feeding bytes to a decoder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded {
    /// All bytes were consumed, and the frame is incomplete.
    Incomplete,
    /// A complete frame. The bytes after it remain in the input.
    Frame(Frame),
    /// The bytes are not a valid frame. The stream is unusable, because the start of the next frame
    /// is unknown.
    Malformed(Error),
}

/// Decodes the frames of one direction of a stream, from chunks of any size.
///
/// No input makes the decoder panic. It allocates at most a frame's checked length, and only as
/// the bytes arrive. Each frame has its own allocation, so keeping a small batch never keeps a
/// large buffer.
///
/// ```
/// use bytes::Bytes;
/// use logmill_wire::{Accepts, Decoded, Decoder, Frame};
///
/// let mut sent = Vec::new();
/// Frame::Credit(4096).encode(&mut sent)?;
/// let mut decoder = Decoder::new(Accepts::SUBSCRIBER);
/// let mut arrived = Bytes::from(sent);
/// let mut first_half = arrived.split_to(7);
/// assert_eq!(decoder.feed(&mut first_half), Decoded::Incomplete);
/// assert_eq!(decoder.feed(&mut arrived), Decoded::Frame(Frame::Credit(4096)));
/// # Ok::<(), logmill_wire::Error>(())
/// ```
#[derive(Debug)]
pub struct Decoder {
    accepts: Accepts,
    header: [u8; HEADER_BYTES],
    /// The number of bytes of `header` that have arrived.
    header_bytes: usize,
    /// The part of the current frame's body that has arrived.
    body: Vec<u8>,
    /// The current frame's type and body length, once its header is complete and checked.
    expected: Option<(FrameType, usize)>,
}

impl Decoder {
    /// Creates a decoder for the beginning of a stream.
    pub fn new(accepts: Accepts) -> Self {
        Self {
            accepts,
            header: [0; HEADER_BYTES],
            header_bytes: 0,
            body: Vec::new(),
            expected: None,
        }
    }

    /// Changes the accepted frame types, from the next frame on.
    pub fn accept(&mut self, accepts: Accepts) {
        self.accepts = accepts;
    }

    /// Whether the decoder is between two frames: only there may a stream end.
    pub fn is_between_frames(&self) -> bool {
        self.header_bytes == 0
    }

    /// Returns the number of bytes allocated for the current frame's body, and the number that the
    /// body still lacks. Both are 0 until a header is complete.
    pub fn incomplete(&self) -> (usize, usize) {
        let length = self.expected.map_or(0, |(_, length)| length);
        (self.body.capacity(), length - self.body.len())
    }

    /// Consumes `bytes` until a frame is complete or none are left. If bytes remain after a frame,
    /// call this again.
    pub fn feed(&mut self, bytes: &mut Bytes) -> Decoded {
        match self.step(bytes) {
            Ok(Some(frame)) => Decoded::Frame(frame),
            Ok(None) => Decoded::Incomplete,
            Err(error) => Decoded::Malformed(error),
        }
    }

    /// Consumes `bytes` up to the end of the current frame. Returns `None` if they end first.
    fn step(&mut self, bytes: &mut Bytes) -> Result<Option<Frame>, Error> {
        let taken = (HEADER_BYTES - self.header_bytes).min(bytes.len());
        let start = self.header_bytes;
        bytes.copy_to_slice(&mut self.header[start..start + taken]);
        self.header_bytes += taken;
        if self.header_bytes < HEADER_BYTES {
            return Ok(None);
        }

        let (frame, length) = match self.expected {
            Some(expected) => expected,
            None => self.check_header()?,
        };
        self.take_body(bytes, length);
        if self.body.len() < length {
            return Ok(None);
        }

        let body = Bytes::from(std::mem::take(&mut self.body));
        self.header_bytes = 0;
        self.expected = None;
        Frame::from_body(frame, body).map(Some)
    }

    /// Validates the complete header, and stores and returns the frame's type and body length.
    fn check_header(&mut self) -> Result<(FrameType, usize), Error> {
        let (frame, length) = FrameType::from_header(self.header)?;
        if !self.accepts.has(frame) {
            return Err(Error::Unexpected(frame));
        }
        self.expected = Some((frame, length));
        Ok((frame, length))
    }

    /// Moves input into the body, until that has `length` bytes. The buffer doubles as needed, but
    /// never exceeds `length`.
    fn take_body(&mut self, bytes: &mut Bytes, length: usize) {
        let taken = bytes.split_to((length - self.body.len()).min(bytes.len()));
        let needed = self.body.len() + taken.len();
        if needed > self.body.capacity() {
            let room = needed.max(self.body.len() * 2).max(STEP_BYTES).min(length);
            self.body.reserve_exact(room - self.body.len());
        }
        self.body.extend_from_slice(&taken);
    }
}

#[cfg(test)]
mod tests;
