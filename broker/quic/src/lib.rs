//! The native protocol over QUIC. `endpoint.rs` accepts connections, `hello.rs` authenticates them, and
//! `connection.rs` passes each stream to one of the `handlers/`. `logmill-wire` has the format.

#![forbid(unsafe_code)]

mod client;
mod connection;
mod endpoint;
mod error;
mod handlers;
mod hello;
mod limits;
mod read_ahead;
mod stream;
pub mod transport;

pub use endpoint::accept;
