//! Kafka's protocol on the service layer, so that its clients produce, consume and share work in groups.
//!
//! | to | see |
//! |---|---|
//! | find which requests and versions there are | `api.rs` |
//! | read and write messages | `codec.rs`, `messages.rs` |
//! | translate record batches | `records.rs` |
//! | answer requests | `requests/`, a file for each kind |
//!
//! Only `listener.rs` uses sockets: a [`Session`] turns the bytes of requests into those of responses.

#![forbid(unsafe_code)]

mod api;
mod api_names;
mod codec;
mod error;
mod limits;
mod listener;
mod messages;
mod records;
mod requests;
mod session;

pub use api::Rejected;
pub use codec::Malformed;
pub use listener::{serve, split_host};
pub use session::{Answer, Frame, Session};
