//! The Kafka protocol on top of the service layer: producers, consumers and consumer groups.
//!
//! | Concern | File |
//! |---|---|
//! | supported APIs and versions | `api.rs` |
//! | message encoding | `codec.rs`, `messages.rs` |
//! | record batch conversion | `records.rs` |
//! | the order in which a fetch serves partitions | `backlog.rs` |
//! | request handlers | `requests/`, one file per area |
//!
//! Only `listener.rs` uses sockets: a [`Session`] maps request bytes to response bytes.

#![forbid(unsafe_code)]

mod api;
mod api_names;
mod backlog;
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
pub use error::topic_error_code;
pub use listener::serve;
pub use session::split_host;
pub use session::{Frame, ResponseFuture, Session};
