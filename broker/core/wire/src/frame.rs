//! Frames, and the encoding of their bodies. Everything on a stream is a frame, except the bytes of
//! an upload.
//!
//! A body consists of a *head*, which is encoded field by field with little-endian integers, and a
//! *payload* that is sent unchanged: a CBOR message or record batches. Either may be empty.
//! `PROTOCOL.md` has the layouts as tables.
//!
//! A *fault* is the frame for an error. A partition's *durable end* is the offset after its last
//! record on disk. *Credit* is the number of bytes that a subscriber allows to be in flight.

mod append;

use bytes::{Buf, BufMut, Bytes};
use logmill_model::{ENVELOPE_BYTES, Envelope, Offset, RecordBatch, Timestamp};

use crate::frame_type::{
    CREDIT_BYTES, FAULT_HEAD_BYTES, MAGIC, PRODUCE_HEAD_BYTES, PROGRESS_BYTES,
    UNEVALUATED_HEAD_BYTES,
};
use crate::{Error, ErrorCode, FrameType, Impact, Message as _, StreamKind, limits};

pub use append::{Ack, Append, AppendBatch};

/// The bit of a fault's flags that is set if the same request may succeed later.
const RETRYABLE: u8 = 1;
/// The bit of a fault's flags that is set if the request certainly had no effect.
const NO_SIDE_EFFECTS: u8 = 2;
/// The flag of a fault whose body includes [`Fault::impacts`].
const HAS_IMPACTS: u8 = 4;
/// The value of a fault's index field if the fault names no record, change or shard.
const NO_INDEX: u32 = u32::MAX;

/// The unit that a client and a broker exchange on a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A client opens a stream; the bytes are the CBOR message for that kind of stream.
    Open(StreamKind, Bytes),
    /// The broker replies to an opening or an upload; the bytes are the CBOR message.
    Reply(Bytes),
    /// A part of a reply that is too long for one frame. More parts follow, and the last one is a
    /// [`Reply`](Self::Reply).
    Page(Bytes),
    /// The broker rejects a request, or ends the stream.
    Fault(Fault),
    /// A client sends one batch to append to a partition.
    Produce(Produce),
    /// A client sends several batches to append atomically, or one that has a sequence number or an
    /// expected end offset.
    Append(Append),
    /// The broker confirms that a batch is durable.
    Ack(Ack),
    /// A subscriber returns this many bytes of credit.
    Credit(u64),
    /// The broker sends a batch to a subscriber.
    Data(Data),
    /// The broker reports the progress of a subscription.
    Progress(Progress),
    /// The broker reports records on which a subscription's expression failed.
    Unevaluated(Unevaluated),
}

/// A frame with one batch to append to a partition.
///
/// The body has the request ID (u64), the partition (u32) and the checksum (u32), followed by the
/// batch. Decoding the frame validates neither the batch nor its checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Produce {
    /// Request ID chosen by the client, starting at 1; echoed in the response.
    pub request: u64,
    /// The partition of the stream's topic to append to.
    pub partition: u32,
    /// The CRC-32C of the batch.
    pub crc: u32,
    /// The encoded record batch, as it is stored on disk.
    pub batch: Bytes,
}

impl Produce {
    /// Creates the frame for a batch.
    pub fn new(request: u64, partition: u32, batch: &RecordBatch) -> Self {
        Self { request, partition, crc: batch.crc(), batch: batch.bytes().clone() }
    }
}

/// An error that the broker sends to a client.
///
/// The body has the request ID (u64), the code (u16), flags (u8), a zero byte, and the index (u32,
/// `0xffffffff` for none). Bit 0 of the flags is `retryable`, and bit 1 `no_side_effects`. With bit
/// 2, the impacts follow as a length (u32) and CBOR. The rest is the text, as UTF-8.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The request ID of the rejected produce or append frame; the stream then continues. 0 means
    /// that the stream ends here, and that every frame that the broker accepted has had its
    /// response.
    pub request: u64,
    /// The kind of error, by which a client decides what to do.
    pub code: ErrorCode,
    /// Whether the same request may succeed later, unchanged.
    pub retryable: bool,
    /// Whether the request certainly had no effect.
    pub no_side_effects: bool,
    /// The index of the record in its batch, or of the change in its request, that caused the
    /// error, if there is one. For [`ErrorCode::OtherShard`], the number of the shard to use
    /// instead.
    pub index: Option<u32>,
    /// Human-readable text: what failed, why, and what to do.
    pub text: String,
    /// For [`ErrorCode::ConfirmationRequired`], all destructive effects that the request would
    /// have. A frame omits them if they exceed
    /// [`FAULT_IMPACTS_BYTES_MAX`](limits::FAULT_IMPACTS_BYTES_MAX).
    pub impacts: Vec<Impact>,
}

impl Fault {
    /// Creates a fault that ends its stream, with the flags of its code. Truncates a long text.
    pub fn new(code: ErrorCode, text: impl Into<String>) -> Self {
        let mut text = text.into();
        text.truncate(text.floor_char_boundary(limits::FAULT_TEXT_BYTES_MAX));
        Self {
            request: 0,
            code,
            retryable: code.is_retryable(),
            no_side_effects: code.has_no_side_effects(),
            index: None,
            text,
            impacts: Vec::new(),
        }
    }

    /// Creates a fault with the code [`ErrorCode::BadRequest`].
    pub fn bad_request(text: impl Into<String>) -> Self {
        Self::new(ErrorCode::BadRequest, text)
    }

    /// Creates a fault with the code [`ErrorCode::ShuttingDown`].
    pub fn shutting_down() -> Self {
        Self::new(ErrorCode::ShuttingDown, "the broker is shutting down; connect again later")
    }

    /// Makes this fault the response to the produce or append frame with this request ID, so that
    /// it does not end the stream.
    #[must_use]
    pub fn for_request(self, request: u64) -> Self {
        Self { request, ..self }
    }

    /// Attributes this fault to the record at this index of the batch, or with `None` to no record.
    #[must_use]
    pub fn at_record(self, index: Option<u32>) -> Self {
        Self { index, ..self }
    }
}

/// A frame that delivers one batch to a subscriber.
///
/// The body has the envelope (64 bytes), followed by the batch. The subscriber verifies the batch
/// against the checksum in the envelope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Data {
    /// The metadata that the broker has added to the batch, such as its base offset and append
    /// time.
    pub envelope: Envelope,
    /// The encoded record batch, as it is stored on disk.
    pub batch: Bytes,
}

impl Data {
    /// Returns the size of the frame's body in bytes, which is the credit that it uses.
    pub fn body_bytes(&self) -> u64 {
        (ENVELOPE_BYTES + self.batch.len()) as u64
    }
}

/// A frame that reports how far a subscription has read. The body has `next` and `end`, each as a
/// u64.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The offset that the subscription reads next. All earlier records were sent or filtered out.
    pub next: Offset,
    /// The partition's durable end; equal to `next` if all existing records were sent.
    pub end: Offset,
}

/// A frame that lists the records of one batch that a subscription omits because its filter
/// expression failed on them.
///
/// The body has the append time (u64), the number of records (u32) and their offsets (u64 each),
/// followed by the error as UTF-8.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unevaluated {
    /// The append time of the batch.
    pub append_ts: Timestamp,
    /// The offsets of the records, ascending.
    pub offsets: Vec<Offset>,
    /// The expression's error for the first omitted record, at most 1 KiB.
    pub first_error: String,
}

impl Unevaluated {
    /// Returns the size of the frame's body in bytes, which is the credit that it uses.
    pub fn body_bytes(&self) -> usize {
        UNEVALUATED_HEAD_BYTES + size_of::<u64>() * self.offsets.len() + self.first_error.len()
    }

    fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.append_ts.0);
        out.put_u32_le(u32::try_from(self.offsets.len()).expect("the body's size was checked"));
        for offset in &self.offsets {
            out.put_u64_le(offset.0);
        }
        out.put_slice(self.first_error.as_bytes());
    }

    fn decode(body: Bytes) -> Result<Self, LayoutError> {
        let mut body = at_least(body, UNEVALUATED_HEAD_BYTES)?;
        let append_ts = Timestamp(body.get_u64_le());
        let count = body.get_u32_le() as usize;
        let mut body = at_least(body, count.saturating_mul(size_of::<u64>()))?;
        let offsets = (0..count).map(|_| Offset(body.get_u64_le())).collect();
        let first_error = std::str::from_utf8(&body).map_err(|_| LayoutError::NotUtf8)?;
        Ok(Self { append_ts, offsets, first_error: first_error.to_owned() })
    }
}

impl Frame {
    /// The frame's type.
    pub fn frame_type(&self) -> FrameType {
        match self {
            Self::Open(StreamKind::Hello, _) => FrameType::Hello,
            Self::Open(StreamKind::Control, _) => FrameType::Request,
            Self::Open(StreamKind::Produce, _) => FrameType::ProduceOpen,
            Self::Open(StreamKind::Subscribe, _) => FrameType::SubscribeOpen,
            Self::Open(StreamKind::Upload, _) => FrameType::Upload,
            Self::Reply(_) => FrameType::Reply,
            Self::Page(_) => FrameType::Page,
            Self::Fault(_) => FrameType::Fault,
            Self::Produce(_) => FrameType::Produce,
            Self::Append(_) => FrameType::Append,
            Self::Ack(_) => FrameType::Ack,
            Self::Credit(_) => FrameType::Credit,
            Self::Data(_) => FrameType::Data,
            Self::Progress(_) => FrameType::Progress,
            Self::Unevaluated(_) => FrameType::Unevaluated,
        }
    }

    /// Returns the end of the body that is sent unchanged: a message, or batches. It is empty for
    /// the other frames.
    pub fn payload(&self) -> Bytes {
        match self {
            Self::Open(_, bytes) | Self::Reply(bytes) | Self::Page(bytes) => bytes.clone(),
            Self::Produce(produce) => produce.batch.clone(),
            Self::Append(append) => append.payload(),
            Self::Data(data) => data.batch.clone(),
            Self::Fault(_)
            | Self::Ack(_)
            | Self::Credit(_)
            | Self::Progress(_)
            | Self::Unevaluated(_) => Bytes::new(),
        }
    }

    /// Returns the size of the body without its payload, in bytes.
    fn head_bytes(&self) -> usize {
        match self {
            Self::Open(..) | Self::Reply(_) | Self::Page(_) => 0,
            Self::Fault(fault) => {
                let impacts_bytes = match fault.encoded_impacts() {
                    Some(impacts) => size_of::<u32>() + impacts.len(),
                    None => 0,
                };
                FAULT_HEAD_BYTES + impacts_bytes + fault.text.len()
            }
            Self::Produce(_) => PRODUCE_HEAD_BYTES,
            Self::Append(append) => append.head_bytes(),
            Self::Ack(ack) => ack.bytes(),
            Self::Credit(_) => CREDIT_BYTES,
            Self::Data(_) => ENVELOPE_BYTES,
            Self::Progress(_) => PROGRESS_BYTES,
            Self::Unevaluated(records) => records.body_bytes(),
        }
    }

    /// Writes everything before the [`payload`](Self::payload), so that a batch is sent without
    /// copying it.
    ///
    /// # Errors
    /// [`Error::TooLong`] if the body exceeds the limit of the frame's type; nothing is written.
    pub fn encode_head(&self, out: &mut impl BufMut) -> Result<(), Error> {
        let frame = self.frame_type();
        let max = frame.body_bytes_max();
        let length = self.head_bytes() + self.payload().len();
        let bytes = u32::try_from(length).unwrap_or(u32::MAX);
        if length > max {
            return Err(Error::TooLong { frame, bytes, max });
        }

        out.put_slice(&[MAGIC, frame.number(), 0, 0]);
        out.put_u32_le(bytes);
        match self {
            Self::Open(..) | Self::Reply(_) | Self::Page(_) => {}
            Self::Fault(fault) => fault.encode(out),
            Self::Produce(produce) => {
                out.put_u64_le(produce.request);
                out.put_u32_le(produce.partition);
                out.put_u32_le(produce.crc);
            }
            Self::Append(append) => append.encode_head(out),
            Self::Ack(ack) => ack.encode(out),
            Self::Credit(bytes) => out.put_u64_le(*bytes),
            // The envelope of a data frame has a fixed size, without room for a watermark.
            Self::Data(data) => {
                Envelope { watermark: None, has_lineage: false, ..data.envelope }.encode(out)
            }
            Self::Progress(Progress { next, end }) => {
                out.put_u64_le(next.0);
                out.put_u64_le(end.0);
            }
            Self::Unevaluated(records) => records.encode(out),
        }
        Ok(())
    }

    /// Writes the whole frame, including a copy of its payload.
    ///
    /// # Errors
    /// [`Error::TooLong`] if the body exceeds the limit of the frame's type; nothing is written.
    pub fn encode(&self, out: &mut impl BufMut) -> Result<(), Error> {
        self.encode_head(out)?;
        out.put_slice(&self.payload());
        Ok(())
    }

    /// Decodes the body of a frame of this type. The caller has checked its length against the
    /// type's limit.
    pub(crate) fn from_body(frame: FrameType, body: Bytes) -> Result<Self, Error> {
        let decoded = match frame {
            FrameType::Reply => return Ok(Self::Reply(body)),
            FrameType::Page => return Ok(Self::Page(body)),
            FrameType::Fault => Fault::decode(body).map(Self::Fault),
            FrameType::Produce => Produce::decode(body).map(Self::Produce),
            FrameType::Append => Append::decode(body).map(Self::Append),
            FrameType::Ack => Ack::decode(body).map(Self::Ack),
            FrameType::Credit => {
                exactly(body, CREDIT_BYTES).map(|mut body| Self::Credit(body.get_u64_le()))
            }
            FrameType::Data => Data::decode(body).map(Self::Data),
            FrameType::Progress => exactly(body, PROGRESS_BYTES).map(|mut body| {
                let next = Offset(body.get_u64_le());
                let end = Offset(body.get_u64_le());
                Self::Progress(Progress { next, end })
            }),
            FrameType::Unevaluated => Unevaluated::decode(body).map(Self::Unevaluated),
            FrameType::Hello
            | FrameType::Request
            | FrameType::ProduceOpen
            | FrameType::SubscribeOpen
            | FrameType::Upload => {
                let kind = frame.opens().expect("these are the frames that open a stream");
                return Ok(Self::Open(kind, body));
            }
        };
        decoded.map_err(|error| Error::Layout { frame, what: error.to_string() })
    }
}

/// The reason why a frame's body is invalid.
#[derive(Debug, thiserror::Error)]
enum LayoutError {
    #[error("body must be {0} bytes")]
    Length(usize),
    #[error("body must be at least {0} bytes")]
    TooShort(usize),
    #[error("unknown flags")]
    UnknownFlags,
    #[error("reserved bytes are not zero")]
    Reserved,
    #[error("a field whose flag is unset must be zero")]
    UnsetField,
    #[error("text is not UTF-8")]
    NotUtf8,
    #[error(transparent)]
    Impacts(#[from] Error),
    #[error(transparent)]
    Envelope(#[from] logmill_model::Error),
    #[error("batch length does not match the envelope")]
    EnvelopeMismatch,
    #[error("must have 1 to {max} batches, got {0}", max = limits::APPEND_BATCHES_MAX)]
    BatchCount(usize),
    #[error("invalid batch length")]
    BatchLength,
    #[error("truncated duplicate record")]
    TruncatedDuplicate,
    #[error("duplicate record indices must be ascending")]
    DuplicateOrder,
}

/// Returns `body` if it has exactly `length` bytes.
fn exactly(body: Bytes, length: usize) -> Result<Bytes, LayoutError> {
    if body.len() == length { Ok(body) } else { Err(LayoutError::Length(length)) }
}

/// Returns `body` if it has at least `length` bytes, so that reading them cannot panic.
fn at_least(body: Bytes, length: usize) -> Result<Bytes, LayoutError> {
    if body.len() >= length { Ok(body) } else { Err(LayoutError::TooShort(length)) }
}

impl Produce {
    fn decode(body: Bytes) -> Result<Self, LayoutError> {
        let mut body = at_least(body, PRODUCE_HEAD_BYTES)?;
        Ok(Self {
            request: body.get_u64_le(),
            partition: body.get_u32_le(),
            crc: body.get_u32_le(),
            batch: body,
        })
    }
}

impl Fault {
    /// Returns the impacts as CBOR, or `None` if there are none or they exceed their size limit.
    fn encoded_impacts(&self) -> Option<Bytes> {
        if self.impacts.is_empty() { None } else { self.impacts.to_bytes().ok() }
    }

    fn encode(&self, out: &mut impl BufMut) {
        let impacts = self.encoded_impacts();
        let mut flags = 0;
        if self.retryable {
            flags |= RETRYABLE;
        }
        if self.no_side_effects {
            flags |= NO_SIDE_EFFECTS;
        }
        if impacts.is_some() {
            flags |= HAS_IMPACTS;
        }

        out.put_u64_le(self.request);
        out.put_u16_le(self.code.number());
        out.put_slice(&[flags, 0]);
        out.put_u32_le(self.index.unwrap_or(NO_INDEX));
        if let Some(impacts) = impacts {
            out.put_u32_le(u32::try_from(impacts.len()).expect("their size is limited"));
            out.put_slice(&impacts);
        }
        out.put_slice(self.text.as_bytes());
    }

    fn decode(body: Bytes) -> Result<Self, LayoutError> {
        let mut body = at_least(body, FAULT_HEAD_BYTES)?;
        let request = body.get_u64_le();
        let code = ErrorCode::from_number(body.get_u16_le());
        let flags = body.get_u8();
        let zero = body.get_u8();
        if flags & !(RETRYABLE | NO_SIDE_EFFECTS | HAS_IMPACTS) != 0 || zero != 0 {
            return Err(LayoutError::UnknownFlags);
        }
        let index = body.get_u32_le();

        let mut impacts = Vec::new();
        if flags & HAS_IMPACTS != 0 {
            body = at_least(body, size_of::<u32>())?;
            let length = body.get_u32_le() as usize;
            body = at_least(body, length)?;
            impacts = Vec::from_bytes(&body.split_to(length))?;
        }

        let text = std::str::from_utf8(&body).map_err(|_| LayoutError::NotUtf8)?;
        Ok(Self {
            request,
            code,
            retryable: flags & RETRYABLE != 0,
            no_side_effects: flags & NO_SIDE_EFFECTS != 0,
            index: (index != NO_INDEX).then_some(index),
            text: text.to_owned(),
            impacts,
        })
    }
}

impl Data {
    fn decode(body: Bytes) -> Result<Self, LayoutError> {
        let mut batch = at_least(body, ENVELOPE_BYTES)?;
        let head = batch.split_to(ENVELOPE_BYTES);
        let envelope = Envelope::decode(&head)?;
        if envelope.bytes as usize != batch.len() {
            return Err(LayoutError::EnvelopeMismatch);
        }
        Ok(Self { envelope, batch })
    }
}
