//! Frame types and the frame header.
//!
//! A frame is a header and a *body*. The *head* of a body is its fixed part, before the batch or
//! text. A *fault* frame reports an error, an *unevaluated* frame the records on which a filter
//! expression failed, and a *credit* frame allows the broker to send more bytes to a subscriber.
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
/// Size of an ack's body before its list of deduplicated records, in bytes.
pub(crate) const ACK_BYTES: usize = 48;
/// Size of an ack's entry for one record that was dropped as a duplicate, in bytes.
pub(crate) const DUPLICATE_RECORD_BYTES: usize = 16;
/// Size of a fault's body before its impacts and its text, in bytes.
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
    /// The connection's first stream, on which the client authenticates.
    Hello,
    /// A stream for one request and its response.
    Control,
    /// A stream on which the client sends batches, and the broker acks or rejects each.
    Produce,
    /// A stream on which the broker sends the batches of one partition, as far as the client's
    /// credit allows.
    Subscribe,
    /// A stream on which the client sends a module or a large record value, and the broker replies
    /// once.
    Upload,
}

/// Declares [`FrameType`] from rows of a variant, its number on the wire, its name in errors, and
/// the maximum size of its body.
macro_rules! frame_types {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal, $text:literal, $max:expr;)*) => {
        /// The type of a frame.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Display)]
        pub enum FrameType {
            $($(#[doc = $doc])* #[display($text)] $name,)*
        }

        impl FrameType {
            /// All frame types, by ascending number.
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

            /// Returns the maximum size of the body of such a frame, in bytes.
            pub const fn body_bytes_max(self) -> usize {
                match self {
                    $(Self::$name => $max,)*
                }
            }
        }
    };
}

frame_types! {
    /// Opens the hello stream with a [`Hello`](crate::Hello).
    Hello = 1, "hello", limits::HELLO_BYTES_MAX;
    /// Opens a control stream with a [`Request`](crate::Request).
    Request = 2, "request", limits::APPLY_BYTES_MAX;
    /// Opens a produce stream with a [`ProduceOpen`](crate::ProduceOpen).
    ProduceOpen = 3, "produce open", limits::OPEN_BYTES_MAX;
    /// Opens a subscribe stream with a [`SubscribeOpen`](crate::SubscribeOpen).
    SubscribeOpen = 4, "subscribe open", limits::OPEN_BYTES_MAX;
    /// Opens an upload stream with an [`Upload`](crate::Upload). The uploaded bytes follow the
    /// frame.
    Upload = 5, "upload", limits::REQUEST_BYTES_MAX;
    /// The broker's response to the first frame of a stream, or to an upload.
    Reply = 16, "reply", limits::REPLY_BYTES_MAX;
    /// An error response: a [`Fault`](crate::Fault).
    Fault = 17, "fault", FAULT_HEAD_BYTES + size_of::<u32>() + limits::FAULT_IMPACTS_BYTES_MAX + limits::FAULT_TEXT_BYTES_MAX;
    /// A part of a reply that exceeds one frame; the next part follows.
    Page = 18, "page", limits::REPLY_BYTES_MAX;
    /// A batch to append: a [`Produce`](crate::Produce).
    Produce = 32, "produce", PRODUCE_HEAD_BYTES + BATCH_BYTES_MAX;
    /// The confirmation that a batch is durable: an [`Ack`](crate::Ack).
    Ack = 33, "ack", ACK_BYTES + DUPLICATE_RECORD_BYTES * BATCH_RECORDS_MAX;
    /// Batches to append atomically: an [`Append`](crate::Append).
    Append = 34, "append", APPEND_BODY_BYTES_MAX;
    /// A number of bytes that a subscriber has consumed, so that the broker may send as many more.
    Credit = 48, "credit", CREDIT_BYTES;
    /// A batch for a subscriber: a [`Data`](crate::Data).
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
        let [magic, number, reserved_1, reserved_2, length @ ..] = header;
        let frame = match Self::from_number(number) {
            Some(frame) if magic == MAGIC && reserved_1 == 0 && reserved_2 == 0 => frame,
            _ => return Err(Error::Header([magic, number, reserved_1, reserved_2])),
        };

        let bytes = u32::from_le_bytes(length);
        let max = frame.body_bytes_max();
        match usize::try_from(bytes) {
            Ok(length) if length <= max => Ok((frame, length)),
            _ => Err(Error::TooLong { frame, bytes, max }),
        }
    }
}
