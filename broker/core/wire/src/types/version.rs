//! The description of a deployment's version. Each deploy that changes the module or a setting
//! creates one.

use logmill_model::{ModuleDigest, Timestamp};
use serde::{Deserialize, Serialize};

use crate::SettingChange;

/// One version in the history of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionDescription {
    /// The version's number.
    pub version: u32,
    /// The digest of the version's module, or `None` for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// Whether this is the version that the deployment runs now.
    pub active: bool,
    /// When the version was deployed.
    pub created_ts: Timestamp,
    /// The note given at deploy time.
    pub note: Option<String>,
    /// The number of records that this version has finished processing.
    pub records: u64,
    /// The settings that differ from the previous version.
    pub changed: Vec<SettingChange>,
}
