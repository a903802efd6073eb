//! The server: QUIC endpoint, connections, request handlers, HTTP endpoint, settings and shutdown.
//!
//! | what | where |
//! |---|---|
//! | settings | `config.rs` |
//! | certificate, tokens, `connection.json` | `credentials.rs`, `identity.rs`, `token.rs`, `connection_file.rs` |
//! | the key that encrypts secrets in the log | `secrets_key.rs` |
//! | a client connects | `endpoint.rs`, `admission.rs`, `transport.rs`, `hello.rs` |
//! | a client opens a stream | `connection.rs`, `stream.rs` |
//! | a request, a batch, a subscription, an upload | `handlers/` |
//! | errors for clients | `fault.rs` |
//! | the HTTP endpoint and metrics | `http.rs`, `metrics.rs` |
//! | the console, and what it says has happened | `http/console.rs`, `events.rs` |
//! | traces of modules for OpenTelemetry | `traces.rs` |
//! | HTTP requests that the broker sends | `http_client.rs` |
//! | start and stop | `server.rs` |
//! | which shards this broker owns | `process.rs`, `shards.rs` |
//! | raw QUIC, for benchmarks | `raw.rs` |
//!
//! **This crate keeps no state beyond a stream**: durable state is in the engine, and the wire format
//! in `logmill-wire`. The memory that clients can use is limited in `limits.rs` and reserved first.

#![forbid(unsafe_code)]

mod config;
mod server;

mod connection_file;
mod credentials;
mod error;
mod events;
mod identity;
mod preflight;
mod private_file;
mod secrets_key;
mod token;

mod client;
mod connection;
mod endpoint;
mod handlers;
mod hello;
mod shards;
mod stream;
mod transport;
mod unsent;

mod fault;
mod http;
mod http_client;
mod raw;
mod traces;

pub use config::{Config, ConsoleMode, KafkaAddress, Settings};
pub use connection_file::ConnectionFile;
pub use credentials::Reloader;
pub use error::Error;
pub use events::add_warning;
#[doc(hidden)]
pub use http::fuzzing;
pub use raw::{RawConnection, RawEndpoint};
pub use server::{Server, ServerFuture, create_data_directory, serve, serve_cluster};

#[cfg(test)]
mod tests;
