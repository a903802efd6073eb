//! The format number of data directories, buckets and backups.
//!
//! A broker reads every format from [`FORMAT_MIN`] on, and writes only [`FORMAT_VERSION`]. Since
//! earlier brokers then no longer accept the data, an operator must agree to that *upgrade*.
//! `broker/internals/compatibility.md` has the rules for changing a format.

use serde::Deserialize;

/// The format that this broker writes. Increment it with any addition to what is stored, so that an
/// earlier broker never ignores it, and add golden data for it (`tests/golden/README.md`).
///
/// It is in the header of every log file, and in the field `format` of `cluster.json`, `shards.json`
/// and the descriptions of backups. Those places never change, so that any broker can report the
/// number.
pub const FORMAT_VERSION: u8 = 33;

/// The earliest format that this broker reads. **It never rises within a major release.**
pub const FORMAT_MIN: u8 = 30;

/// Stored data has a format that this broker cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data has format {found}, but this version of Logmill supports only formats {FORMAT_MIN} to {FORMAT_VERSION}; use the version that wrote it, or an empty directory or bucket"
)]
pub struct FormatMismatch {
    /// The format of the data.
    pub found: u32,
}

/// Stored data has an earlier format, and the operator has not agreed to upgrade it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data has format {found}, and this version of Logmill writes format {FORMAT_VERSION}, which earlier versions cannot read; make a backup with the earlier version, and then run `logmill serve` once with --upgrade-format"
)]
pub struct UpgradeRequired {
    /// The format of the data.
    pub found: u8,
}

/// The file that identifies a cluster, in its bucket and in the data directory of each member.
pub const CLUSTER_FILE: &str = "cluster.json";
/// The manifest of a cluster's backup.
pub(crate) const SHARDS_FILE: &str = "shards.json";

/// Fails unless this broker can read the format `found`.
pub(crate) fn require_readable(found: u32) -> Result<(), FormatMismatch> {
    let readable = u32::from(FORMAT_MIN)..=u32::from(FORMAT_VERSION);
    if readable.contains(&found) { Ok(()) } else { Err(FormatMismatch { found }) }
}

/// Checks the field `format` of a JSON object, which is 0 if it is missing. Accepts invalid JSON,
/// which the caller reports when it parses the other fields.
///
/// # Errors
/// If this broker cannot read that format.
pub fn require_json_format(json: &[u8]) -> Result<(), FormatMismatch> {
    #[derive(Deserialize)]
    struct Numbered {
        #[serde(default)]
        format: u32,
    }
    match serde_json::from_slice::<Numbered>(json) {
        Ok(Numbered { format }) => require_readable(format),
        Err(_) => Ok(()),
    }
}
