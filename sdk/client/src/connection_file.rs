//! `connection.json`: how to reach a broker on this machine.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{Error, Fingerprint, Trust};

const BYTES_MAX: u64 = 64 * 1024;
/// Hint for an invalid path.
const PATH_HINT: &str =
    "specify a broker's data directory, the connection.json in it, or quic://HOST:PORT";

fn bad(path: &Path, what: String) -> Error {
    Error::ConnectionFile { path: path.display().to_string(), what }
}

/// The file that a broker writes for programs on its machine.
///
/// ```no_run
/// # async fn example() -> Result<(), logmill_client::Error> {
/// use logmill_client::{Client, ConnectOptions, ConnectionFile};
///
/// let file = ConnectionFile::load("data/connection.json".as_ref())?;
/// let client = Client::connect(ConnectOptions::from(file)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct ConnectionFile {
    /// The QUIC address: `HOST:PORT`.
    pub address: String,
    /// The HTTP address: `HOST:PORT`.
    pub http: Option<String>,
    /// The address for Kafka clients: `HOST:PORT`.
    #[serde(default)]
    pub kafka: Option<String>,
    /// The address for AMQP clients: `HOST:PORT`.
    #[serde(default)]
    pub amqp: Option<String>,
    /// The address for Google Pub/Sub clients: `HOST:PORT`.
    #[serde(default)]
    pub pubsub: Option<String>,
    /// The address for Redis Streams clients: `HOST:PORT`.
    #[serde(default)]
    pub redis: Option<String>,
    /// The fingerprint of the broker's certificate.
    pub fingerprint: Fingerprint,
    /// The certificate's host name, if the operator provides the certificate. Renewing it leaves
    /// copies of this file with an outdated fingerprint.
    #[serde(default)]
    pub server_name: Option<String>,
    /// The client's token. None if the broker doesn't know it, only the operator does.
    #[serde(default)]
    pub token: Option<String>,
    /// The broker's data directory, on its machine.
    #[serde(default)]
    pub data: Option<PathBuf>,
    /// The path of the file.
    #[serde(skip)]
    pub path: String,
}

impl ConnectionFile {
    /// Reads a connection file, given by its path or its directory: a broker's data directory, or a
    /// project's.
    ///
    /// # Errors
    /// [`Error::ConnectionFile`].
    pub fn load(path: &Path) -> Result<Self, Error> {
        if !path.is_dir() {
            return Self::read(path);
        }
        let candidates =
            ["connection.json", ".logmill/connection.json"].map(|candidate| path.join(candidate));
        // If its metadata cannot be read, reading the file reports why.
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        let exists = |candidate: &&PathBuf| !candidate.symlink_metadata().is_err_and(is_missing);
        match candidates.iter().find(exists) {
            Some(file) => Self::read(file),
            None => Err(bad(path, format!("this directory has no connection.json; {PATH_HINT}"))),
        }
    }

    fn read(path: &Path) -> Result<Self, Error> {
        let mut bytes = Vec::new();
        let bad = |what: String| bad(path, what);
        let opened = std::fs::File::open(path);
        let read = opened.and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes));
        let read = read.and_then(|_| logmill_model::decode_text(bytes));
        let text = read.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => bad(format!("it does not exist; {PATH_HINT}")),
            _ => bad(error.to_string()),
        })?;
        let mut file: Self = serde_json::from_str(&text).map_err(|error| bad(error.to_string()))?;
        file.path = path.display().to_string();
        Ok(file)
    }

    /// How to verify the broker. A copy cannot use the fingerprint of a certificate that is renewed,
    /// because it would become outdated.
    pub(crate) fn trust(&self) -> Trust {
        if self.server_name.is_none() || self.is_original() {
            Trust::Fingerprint(self.fingerprint)
        } else {
            Trust::System
        }
    }

    /// Whether the broker keeps this file up to date.
    fn is_original(&self) -> bool {
        let original = self.data.as_ref().map(|data| data.join("connection.json").canonicalize());
        matches!(original, Some(Ok(path)) if Path::new(&self.path).canonicalize().is_ok_and(|canonical| canonical == path))
    }
}

impl std::fmt::Debug for ConnectionFile {
    /// Omits the token, which is a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectionFile")
            .field("address", &self.address)
            .field("http", &self.http)
            .field("fingerprint", &self.fingerprint)
            .field("server_name", &self.server_name)
            .field("data", &self.data)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}
