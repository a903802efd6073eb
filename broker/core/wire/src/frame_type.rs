//! Frame types and the frame header.
//!
//! # Layout (little-endian)
//!
//! | at | bytes | frame header |
//! |---:|---:|---|
//! | 0 | 1 | 0x4c |
//! | 1 | 1 | type |
//! | 2 | 2 | 0 |
//! | 4 | 4 | length of the body that follows |

use derive_more::Display;
use logmill_model::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, DETAIL_BYTES_MAX};

use crate::{Error, limits};

/// The size of a frame's header, in bytes.
pub(crate) const HEADER_BYTES: usize = 8;
/// The first byte of every frame.
pub(crate) const MAGIC: u8 = 0x4c;
/// Size of a produce frame's body before the batch, in bytes.
pub(crate) const PRODUCE_HEAD_BYTES: usize = 16;
/// Size of an append frame's body before the heads of its batches, in bytes.
pub(crate) const APPEND_HEAD_BYTES: usize = 16;
/// Size of the head of each batch in an append frame, in bytes.
pub(crate) const APPEND_BATCH_HEAD_BYTES: usize = 32;
/// Maximum body size of an append frame, in bytes.
const APPEND_BODY_BYTES_MAX: usize =
    APPEND_HEAD_BYTES + limits::APPEND_BATCHES_MAX * APPEND_BATCH_HEAD_BYTES + BATCH_BYTES_MAX;
/// Size of an ack's body without duplicates, in bytes.
pub(crate) const ACK_BYTES: usize = 48;
/// Size of each duplicate record in an ack, in bytes.
pub(crate) const DUPLICATE_RECORD_BYTES: usize = 16;
/// Size of a fault's body before the text, in bytes.
pub(crate) const FAULT_HEAD_BYTES: usize = 16;
/// Size of a progress frame's body, in bytes.
pub(crate) const PROGRESS_BYTES: usize = 16;
/// Size of an unevaluated frame's body before its offsets, in bytes.
pub(crate) const UNEVALUATED_HEAD_BYTES: usize = 12;
/// Size of a credit frame's body, in bytes.
pub(crate) const CREDIT_BYTES: usize = 8;

/// The kind of a stream, determined by its first frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamKind {
    /// The connection's first stream.
    Hello,
    /// One request, one reply.
    Control,
    /// Batches, and a response to each.
    Produce,
    /// Batches of one partition, limited by credit.
    Subscribe,
    /// A module's bytes, one reply.
    Upload,
}

macro_rules! frame_types {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal, $text:literal, $max:expr;)*) => {
        /// The type of a frame.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Display)]
        pub enum FrameType {
            $($(#[doc = $doc])* #[display($text)] $name,)*
        }

        impl FrameType {
            /// All types.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub(crate) fn from_number(number: u8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The type's number on the wire.
            pub const fn number(self) -> u8 {
                match self {
                    $(Self::$name => $number,)*
                }
            }

            /// Maximum body size, in bytes.
            pub const fn body_bytes_max(self) -> usize {
                match self {
                    $(Self::$name => $max,)*
                }
            }
        }
    };
}

frame_types! {
    /// Opens the hello stream: a [`Hello`](crate::Hello).
    Hello = 1, "hello", limits::HELLO_BYTES_MAX;
    /// Opens a control stream: a [`Request`](crate::Request).
    Request = 2, "request", limits::APPLY_BYTES_MAX;
    /// Opens a produce stream: a [`ProduceOpen`](crate::ProduceOpen).
    ProduceOpen = 3, "produce open", limits::OPEN_BYTES_MAX;
    /// Opens a subscribe stream: a [`SubscribeOpen`](crate::SubscribeOpen).
    SubscribeOpen = 4, "subscribe open", limits::OPEN_BYTES_MAX;
    /// Opens an upload stream: an [`Upload`](crate::Upload); the module's bytes follow the frame.
    Upload = 5, "upload", limits::REQUEST_BYTES_MAX;
    /// The broker's response to the first frame of a stream, or to an upload.
    Reply = 16, "reply", limits::REPLY_BYTES_MAX;
    /// An error response: a [`Fault`](crate::Fault).
    Fault = 17, "fault", FAULT_HEAD_BYTES + size_of::<u32>() + limits::FAULT_IMPACTS_BYTES_MAX + limits::FAULT_TEXT_BYTES_MAX;
    /// A part of a reply that exceeds one frame; the next part follows.
    Page = 18, "page", limits::REPLY_BYTES_MAX;
    /// A batch to append: a [`Produce`](crate::Produce).
    Produce = 32, "produce", PRODUCE_HEAD_BYTES + BATCH_BYTES_MAX;
    /// A batch is durable: an [`Ack`](crate::Ack).
    Ack = 33, "ack", ACK_BYTES + DUPLICATE_RECORD_BYTES * BATCH_RECORDS_MAX;
    /// Batches to append atomically: an [`Append`](crate::Append).
    Append = 34, "append", APPEND_BODY_BYTES_MAX;
    /// Credit that a subscriber returns.
    Credit = 48, "credit", CREDIT_BYTES;
    /// A batch of a partition: a [`Data`](crate::Data).
    Data = 49, "data", limits::DATA_BODY_BYTES_MAX;
    /// The progress of a subscription: a [`Progress`](crate::Progress).
    Progress = 50, "progress", PROGRESS_BYTES;
    /// Records on which a subscription's expression failed: an [`Unevaluated`](crate::Unevaluated).
    Unevaluated = 51, "unevaluated", UNEVALUATED_HEAD_BYTES + size_of::<u64>() * BATCH_RECORDS_MAX + DETAIL_BYTES_MAX;
}

impl FrameType {
    /// The kind of stream that this frame opens, if any.
    pub fn opens(self) -> Option<StreamKind> {
        match self {
            Self::Hello => Some(StreamKind::Hello),
            Self::Request => Some(StreamKind::Control),
            Self::ProduceOpen => Some(StreamKind::Produce),
            Self::SubscribeOpen => Some(StreamKind::Subscribe),
            Self::Upload => Some(StreamKind::Upload),
            _ => None,
        }
    }

    /// Checks a frame header. Returns the type and the length of the body.
    pub(crate) fn from_header(header: [u8; HEADER_BYTES]) -> Result<(Self, usize), Error> {
        let [magic, number, zero, null, length @ ..] = header;
        let (MAGIC, 0, 0, Some(frame)) = (magic, zero, null, Self::from_number(number)) else {
            return Err(Error::Header([magic, number, zero, null]));
        };
        let bytes = u32::from_le_bytes(length);
        let max = frame.body_bytes_max();
        match usize::try_from(bytes) {
            Ok(length) if length <= max => Ok((frame, length)),
            _ => Err(Error::TooLong { frame, bytes, max }),
        }
    }
}
