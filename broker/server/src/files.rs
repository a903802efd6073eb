//! The names of the server's own files.

/// The directory for the server's own files, within the data directory.
pub(crate) const DIRECTORY: &str = "server";
/// The file with the self-signed certificate and its key.
pub(crate) const IDENTITY_FILE: &str = "identity.pem";
/// The file with the operator token that the server created.
pub(crate) const TOKEN_FILE: &str = "admin.token";
pub(crate) const CONNECTION_FILE: &str = "connection.json";
/// The file that a broker of a cluster writes to check that its disk works. It exists only during
/// that check.
pub(crate) const PROBE_FILE: &str = "probe";
