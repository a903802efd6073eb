//! Configures, starts and stops a broker: settings (`config.rs`), certificates and operator tokens
//! (`credentials.rs`), listeners and shutdown (`server.rs`), and the shards of a cluster (`shards.rs`).
//! It also provides the engine's outgoing HTTP client and span exporter.

#![forbid(unsafe_code)]

mod config;
mod connection_file;
mod credentials;
mod error;
mod files;
mod http_client;
mod identity;
mod limits;
mod listeners;
mod preflight;
mod private_file;
mod probes;
mod raw;
mod secrets_key;
mod server;
mod shards;
mod token;
mod traces;

pub use config::{Config, ListenAddress, Period, Settings};
pub use connection_file::ConnectionFile;
pub use credentials::Reloader;
pub use error::Error;
pub use logmill_http::{ConsoleMode, add_warning};
pub use private_file::check_secret_file;
pub use raw::{RawConnection, RawEndpoint};
pub use server::{Server, ServerFuture, create_data_directory, serve, serve_cluster};

#[cfg(test)]
mod tests;
