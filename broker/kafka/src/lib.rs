//! Kafka's protocol on the engine of Logmill, so that its clients produce, consume and share work in groups.
//!
//! | to | see |
//! |---|---|
//! | find which requests and versions there are | `api.rs` |
//! | read and write messages | `codec.rs`, `messages.rs` |
//! | translate record batches | `records.rs` |
//! | answer requests | `requests/`, a file for each kind |
//!
//! This crate knows no sockets: a [`Session`] gets the bytes of requests and returns those of answers.

#![forbid(unsafe_code)]

mod api;
mod api_names;
mod codec;
mod error;
mod messages;
mod records;
mod requests;
mod session;

pub use api::Rejected;
pub use codec::Malformed;
pub use session::{Answer, Broker, Frame, Later, Node, Reserved, Session};
