//! Versions of a deployment. Field names are those of the CLI's JSON.

use logmill_model::{ModuleDigest, Timestamp};
use serde::{Deserialize, Serialize};

use crate::SettingChange;

/// A version of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionDescription {
    /// Its number.
    pub version: u32,
    /// The module; None for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// Whether it is the active one.
    pub active: bool,
    /// When it was deployed.
    pub created_ts: Timestamp,
    /// The note given at deploy time.
    pub note: Option<String>,
    /// Number of records that it has settled.
    pub records: u64,
    /// How its settings differ from those of the previous version.
    pub changed: Vec<SettingChange>,
}
