//! The names of the server's own files.

/// The server's directory in the data directory.
pub(crate) const DIRECTORY: &str = "server";
pub(crate) const IDENTITY_FILE: &str = "identity.pem";
pub(crate) const TOKEN_FILE: &str = "admin.token";
pub(crate) const CONNECTION_FILE: &str = "connection.json";
/// Exists only while a cluster member checks that it can write.
pub(crate) const PROBE_FILE: &str = "probe";
