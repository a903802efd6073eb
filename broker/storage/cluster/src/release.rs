//! Decides which releases may be in one cluster.
//!
//! Patch releases can be mixed, since they change neither the format nor the messages between
//! brokers. For any other release, all brokers must stop first. A starting broker checks that in the
//! heartbeats. A broker that was only suspended has none, so each broker also checks the bucket's
//! format before it opens a shard.

use std::fmt;

use logmill_log::FORMAT_VERSION;
use serde::{Deserialize, Serialize};

/// What must be the same for all brokers of a cluster. It is the default in the heartbeat of a
/// broker that predates it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    /// The major and minor version, such as `1.2`.
    pub(crate) version: String,
    /// The format that the broker writes.
    pub(crate) format: u8,
}

impl Release {
    /// Returns the release of this broker.
    pub(crate) fn own() -> Self {
        let version =
            concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
        Self { version: version.to_owned(), format: FORMAT_VERSION }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return f.write_str("an earlier release");
        }
        write!(f, "release {} with format {}", self.version, self.format)
    }
}
