//! The format number of data directories, buckets and backups.

use serde::Deserialize;

/// The only format that this broker reads and writes. Increment it when anything stored changes
/// incompatibly, and regenerate the golden data (`tests/golden/README.md`).
///
/// It is in the header of every log file, and in the field `format` of `cluster.json` and
/// `shards.json`. Those places never change, so that any broker can report the number.
pub const FORMAT_VERSION: u8 = 30;

/// Stored data has another format than [`FORMAT_VERSION`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data has format {found}, but this version of Logmill supports only format {}; use the version that wrote it, or an empty directory or bucket",
    FORMAT_VERSION
)]
pub struct FormatMismatch {
    /// The format of the data.
    pub found: u32,
}

/// The file that identifies a cluster, in its bucket and in the data directory of each member.
pub const CLUSTER_FILE: &str = "cluster.json";
/// The manifest of a cluster's backup.
pub(crate) const SHARDS_FILE: &str = "shards.json";

/// Checks the field `format` of a JSON object, which is 0 if it is missing. Accepts invalid JSON,
/// which the caller reports when it parses the other fields.
///
/// # Errors
/// If the number is not [`FORMAT_VERSION`].
pub fn require_json_format(json: &[u8]) -> Result<(), FormatMismatch> {
    #[derive(Deserialize)]
    struct Numbered {
        #[serde(default)]
        format: u32,
    }
    match serde_json::from_slice::<Numbered>(json) {
        Ok(Numbered { format }) if format != u32::from(FORMAT_VERSION) => {
            Err(FormatMismatch { found: format })
        }
        _ => Ok(()),
    }
}
