//! The deploy request and its result. Field names are those of the CLI's JSON.

use std::collections::BTreeSet;

use logmill_model::{
    Backoff, BuiltIn, DeploymentName, Idempotency, ModuleDigest, Offset, Order, OutputGrant,
    StartPosition, TopicName, Unrouted, World,
};
use serde::{Deserialize, Serialize};

/// A deploy request. A None setting is inherited from the previous version, or else the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeployRequest {
    /// The deployment.
    pub name: DeploymentName,
    /// The module, already uploaded.
    pub digest: ModuleDigest,
    /// The module's world; None if it exports only one.
    pub world: Option<World>,
    /// The topics it reads.
    pub on: Option<Vec<TopicName>>,
    /// The topics that it may write to.
    pub out: Option<Vec<OutputGrant>>,
    /// The configuration passed to the module's `init`, before the changes below.
    pub config: Option<Vec<(String, String)>>,
    /// Configuration keys to set; others stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_set: Vec<(String, String)>,
    /// Configuration keys to remove; each must exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_unset: Vec<String>,
    /// Where a new deployment starts; rejected for an existing one. Consumers only.
    pub from: Option<StartPosition>,
    /// Failed attempts until a record is dead-lettered. Consumers only.
    pub max_attempts: Option<u32>,
    /// How long a failed record waits for its next attempt. Consumers only.
    pub backoff: Option<Backoff>,
    /// Which records are blocked by a record awaiting retry. Consumers only.
    pub order: Option<Order>,
    /// Maximum number of parked records per lane under [`Order::Key`]. Consumers only.
    pub max_parked: Option<u32>,
    /// The dead-letter topic. Consumers only.
    pub dlq: Option<TopicName>,
    /// The source of a record's idempotency key. Consumers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency: Option<Idempotency>,
    /// How long an idempotency key stays claimed, in milliseconds. Consumers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_window_ms: Option<u64>,
    /// The policy for records without a route. Routers and bindings only.
    pub unrouted: Option<Unrouted>,
    /// Hosts that the module may send HTTP requests to. Consumers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_http: Option<Vec<String>>,
    /// Whether the hosts may resolve to private addresses. Consumers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_private: Option<bool>,
    /// Secrets for request headers, as pairs of name and source. Consumers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Vec<(String, String)>>,
    /// The built-in behavior of a deployment without a module.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub built_in: Option<BuiltIn>,
    /// Memory limit per instance, in bytes.
    pub memory_bytes: Option<u64>,
    /// Time limit per call, in milliseconds.
    pub deadline_ms: Option<u64>,
    /// Limit on the module state of a lane, in bytes. Consumers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_state_bytes: Option<u64>,
    /// Whether to deploy it paused.
    pub paused: bool,
    /// A note for `module versions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Confirms the removal of sources that have module state or unprocessed records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub confirmed: bool,
    /// The [names](Self::setting_names) of the settings that a project file declares; None without a project
    /// file. A setting that the file declared before, and that is absent now, returns to its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<BTreeSet<String>>,
}

impl DeployRequest {
    /// Deploys this module under this name, with all other settings None.
    pub fn new(name: DeploymentName, digest: ModuleDigest) -> Self {
        Self {
            name,
            digest,
            world: None,
            on: None,
            out: None,
            config: None,
            config_set: Vec::new(),
            config_unset: Vec::new(),
            from: None,
            max_attempts: None,
            backoff: None,
            order: None,
            max_parked: None,
            dlq: None,
            idempotency: None,
            idempotency_window_ms: None,
            unrouted: None,
            allow_http: None,
            allow_private: None,
            secrets: None,
            built_in: None,
            memory_bytes: None,
            deadline_ms: None,
            max_state_bytes: None,
            paused: false,
            note: None,
            confirmed: false,
            declared: None,
        }
    }

    /// The field names of the inheritable settings that it sets.
    pub fn setting_names(&self) -> BTreeSet<String> {
        let settings = [
            ("on", self.on.is_some()),
            ("out", self.out.is_some()),
            ("config", self.config.is_some()),
            ("max_attempts", self.max_attempts.is_some()),
            ("backoff", self.backoff.is_some()),
            ("order", self.order.is_some()),
            ("max_parked", self.max_parked.is_some()),
            ("dlq", self.dlq.is_some()),
            ("idempotency", self.idempotency.is_some()),
            ("idempotency_window_ms", self.idempotency_window_ms.is_some()),
            ("unrouted", self.unrouted.is_some()),
            ("allow_http", self.allow_http.is_some()),
            ("allow_private", self.allow_private.is_some()),
            ("secrets", self.secrets.is_some()),
            ("memory_bytes", self.memory_bytes.is_some()),
            ("deadline_ms", self.deadline_ms.is_some()),
            ("max_state_bytes", self.max_state_bytes.is_some()),
        ];
        settings
            .into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(name, _)| name.to_owned())
            .collect()
    }

    /// The requested output topics, without the dead-letter topic.
    pub fn outputs(&self) -> impl Iterator<Item = &TopicName> {
        let alternate = self.unrouted.iter().filter_map(Unrouted::alternate);
        self.out.iter().flatten().map(|grant| &grant.topic).chain(alternate)
    }
}

/// The result of a deploy request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployed {
    /// The deployment.
    pub name: DeploymentName,
    /// Its active version: a new one, or the previous one if module and settings are the same.
    pub version: u32,
    /// The module.
    pub digest: ModuleDigest,
    /// The first offset for each lane of a consumer.
    pub start: Vec<StartOffset>,
    /// Missing topics that were created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub created: Vec<TopicName>,
    /// The previous active version; None for a new deployment.
    #[serde(default)]
    pub previous_version: Option<u32>,
    /// The settings that changed; empty for a new deployment.
    #[serde(default)]
    pub changed: Vec<SettingChange>,
}

/// A changed setting of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    /// Its name, such as `max_attempts` or `config.team`; `digest` is the module, and `state`
    /// whether it is paused.
    pub setting: String,
    /// The previous value; None if it was not set.
    pub before: Option<String>,
    /// The new value; None if it was removed.
    pub after: Option<String>,
}

/// The first offset that a version handles in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartOffset {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The offset of the next new record: the new version handles all records from there on.
    pub offset: Offset,
    /// Number of earlier records awaiting retry, which the new version retries.
    #[serde(default)]
    pub parked: u64,
    /// How many existing records a new lane skips because it starts after them.
    #[serde(default)]
    pub skipped: u64,
}
