//! The file `connection.json`, in which a broker publishes its addresses and credentials for
//! clients on its machine.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{Error, Fingerprint, Trust};

/// The most bytes that are read from a connection file.
const BYTES_MAX: u64 = 64 * 1024;
/// The advice in the error for a path that leads to no connection file.
const PATH_HINT: &str = "specify a broker's data directory, the connection.json in it, quic://HOST:PORT, or the URL of its HTTP port";

fn unusable(path: &Path, what: String) -> Error {
    Error::ConnectionFile { path: path.display().to_string(), what }
}

/// The contents of `connection.json`, which a broker writes so that programs on its machine can
/// connect to it.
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
    /// The broker's QUIC address, as `HOST:PORT`.
    pub address: String,
    /// The broker's HTTP address as `HOST:PORT`, or `None` if it has no HTTP listener.
    pub http: Option<String>,
    /// The address for Kafka clients as `HOST:PORT`, or `None` if the broker has no such listener.
    #[serde(default)]
    pub kafka: Option<String>,
    /// The address for AMQP clients as `HOST:PORT`, or `None` if the broker has no such listener.
    #[serde(default)]
    pub amqp: Option<String>,
    /// The address for Google Pub/Sub clients as `HOST:PORT`, or `None` if the broker has no such
    /// listener.
    #[serde(default)]
    pub pubsub: Option<String>,
    /// The address for Redis Streams clients as `HOST:PORT`, or `None` if the broker has no such
    /// listener.
    #[serde(default)]
    pub redis: Option<String>,
    /// The fingerprint of the broker's certificate.
    pub fingerprint: Fingerprint,
    /// The host name in the broker's certificate, if the operator provides the certificate.
    /// Renewing such a certificate leaves copies of this file with an outdated fingerprint.
    #[serde(default)]
    pub server_name: Option<String>,
    /// The token for clients, or `None` if only the operator knows it and the broker does not.
    #[serde(default)]
    pub token: Option<String>,
    /// The broker's data directory, on its machine.
    #[serde(default)]
    pub data: Option<PathBuf>,
    /// The path from which this file was read. It is not part of the JSON.
    #[serde(skip)]
    pub path: String,
}

impl ConnectionFile {
    /// Reads a connection file. `path` is the file itself, a broker's data directory, or the
    /// directory of a project that has `.logmill/connection.json`.
    ///
    /// # Errors
    /// [`Error::ConnectionFile`] if the file is missing, unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, Error> {
        if !path.is_dir() {
            return Self::read(path);
        }
        let candidates =
            ["connection.json", ".logmill/connection.json"].map(|candidate| path.join(candidate));
        // If a file's metadata cannot be read, reading the file reports why.
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        let exists = |candidate: &&PathBuf| !candidate.symlink_metadata().is_err_and(is_missing);
        match candidates.iter().find(exists) {
            Some(file) => Self::read(file),
            None => {
                Err(unusable(path, format!("this directory has no connection.json; {PATH_HINT}")))
            }
        }
    }

    fn read(path: &Path) -> Result<Self, Error> {
        let text = read_text(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => unusable(path, format!("it does not exist; {PATH_HINT}")),
            _ => unusable(path, error.to_string()),
        })?;
        let mut file: Self =
            serde_json::from_str(&text).map_err(|error| unusable(path, error.to_string()))?;
        file.path = path.display().to_string();
        Ok(file)
    }

    /// Returns how to verify the broker's certificate: normally by the fingerprint in this file.
    ///
    /// An operator's certificate is renewed, which outdates the fingerprint in a copy of the file. So
    /// such a copy relies on the machine's certificate authorities instead.
    pub(crate) fn trust(&self) -> Trust {
        if self.server_name.is_none() || self.is_original() {
            Trust::Fingerprint(self.fingerprint)
        } else {
            Trust::System
        }
    }

    /// Returns whether this is the file in the broker's data directory, which the broker keeps up to
    /// date, rather than a copy.
    fn is_original(&self) -> bool {
        let Some(data) = &self.data else { return false };
        let Ok(original) = data.join("connection.json").canonicalize() else { return false };
        Path::new(&self.path).canonicalize().is_ok_and(|path| path == original)
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(BYTES_MAX).read_to_end(&mut bytes)?;
    logmill_model::decode_text(bytes)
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
