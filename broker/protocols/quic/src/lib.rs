//! The native protocol over QUIC. The crate `logmill-wire` defines its format.
//!
//! `endpoint.rs` accepts connections, `hello.rs` authenticates them, and `connection.rs` passes
//! each stream to one of the `handlers/`. `link.rs` connects the brokers of a cluster to each
//! other, on the same port.

#![forbid(unsafe_code)]

mod client;
mod connection;
mod endpoint;
mod error;
mod handlers;
mod hello;
mod limits;
mod link;
mod read_ahead;
mod stream;
pub mod transport;

pub use endpoint::accept;
pub use link::{LINK_ALPN, LinkAcceptor, QuicLinks};
