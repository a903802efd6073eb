//! The wire protocol between a broker and its clients: encoding and decoding, without I/O.
//!
//! The specification is this crate's `PROTOCOL.md`; tests check its examples and tables. **This
//! crate uses no sockets, tasks or clocks, and never allocates from an unchecked length**: the
//! sender may be hostile.
//!
//! Read [`Frame`] first (everything sent on a stream), then [`Decoder`] (how bytes become frames),
//! then the messages in frames: [`Hello`], [`Request`], [`ProduceOpen`], [`SubscribeOpen`],
//! [`Upload`].

#![forbid(unsafe_code)]
#![warn(missing_docs, unnameable_types)]

mod cbor;
mod code;
mod credit;
mod decoder;
#[cfg(test)]
mod document;
mod error;
mod frame;
mod frame_buffer;
mod frame_type;
mod hello;
pub mod limits;
mod open;
mod operation;
pub mod ops;
mod request_table;
pub mod tunnel;
mod types;

pub use cbor::Message;
pub use code::ErrorCode;
pub use credit::Credit;
pub use decoder::{Accepts, Decoded, Decoder};
pub use error::Error;
pub use frame::{Ack, Append, AppendBatch, Data, Fault, Frame, Produce, Progress, Unevaluated};
pub use frame_buffer::FrameBuffer;
pub use frame_type::{FrameType, StreamKind};
pub use hello::{BrokerName, Hello, Limits, Welcome};
pub use open::{
    CorrectedRead, CorrectedSnapshot, ProduceOpen, ProduceOpened, SubscribeOpen, SubscribeOpened,
    Upload,
};
pub use operation::{Control, Effect, Operation, Sharded};
pub use ops::{Request, Response};
pub use request_table::{RequestTable, TypedRequest};
pub use types::*;

/// The ALPN protocol ID for the TLS handshake.
pub const ALPN: &[u8] = b"logmill/1";
/// The newest protocol version that this crate implements, sent in the [`Hello`]. A connection uses the
/// lower of the client's and the broker's. New operations and optional fields need no new version.
pub const VERSION: u32 = 11;
/// The earliest protocol version that this crate implements. **It never rises within a major release.**
pub const VERSION_MIN: u32 = 11;
