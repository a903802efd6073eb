//! Server startup and shutdown errors. Errors of a single client are sent to that client.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// Why a server failed to start or to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is unknown, missing or invalid. The text names the setting and its source, and
    /// says what to do.
    #[error("{0}")]
    Config(String),
    /// A file or directory cannot be used. The text names its path, what is wrong, and what to do.
    #[error("{0}")]
    File(String),
    /// The certificate and key cannot be used for TLS.
    #[error("cannot use the certificate: {0}")]
    Tls(#[from] rustls::Error),
    /// A certificate or token could not be created.
    #[error("cannot create a {0}")]
    Create(String),
    /// An address could not be listened on.
    #[error(
        "cannot listen on {address}: {cause}; if another server uses it, stop that one or choose another address (`logmill serve --free-ports` replaces the default ones)"
    )]
    Listen { address: SocketAddr, cause: io::Error },
    /// The engine failed to start or to stop.
    #[error(transparent)]
    Engine(#[from] logmill_engine::Error),
    /// The journal could not be written or synced. No further writes are acknowledged.
    #[error("the journal failed: {0}; check the disk, then restart the broker")]
    Journal(String),
    /// A task without which the broker cannot run has panicked.
    #[error("the {task} panicked; this is a bug in Logmill; restart the broker")]
    Panicked { task: &'static str },
    /// The engine did not stop in time.
    #[error("shutdown timed out after {seconds} s; the next start will recover")]
    Unsettled { seconds: u64 },
}

impl Error {
    /// The error for a failed file operation. `verb` names the operation, such as `read`.
    pub(crate) fn file(verb: &str, path: &Path, cause: io::Error) -> Self {
        Self::File(format!("cannot {verb} {}: {cause}", path.display()))
    }

    /// The error for a file with the wrong content or mode. `problem` continues a sentence that
    /// begins with the path.
    pub(crate) fn content(path: &Path, problem: impl Display) -> Self {
        Self::File(format!("{} {problem}", path.display()))
    }

    pub(crate) fn create(item: &str, cause: impl Display) -> Self {
        Self::Create(format!("{item}: {cause}"))
    }

    pub(crate) fn config(error: figment::Error) -> Self {
        let texts: Vec<String> = error.into_iter().map(|error| error.to_string()).collect();
        Self::Config(format!("invalid setting: {}", texts.join("; ")))
    }
}
