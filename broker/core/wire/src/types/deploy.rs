//! The deploy request and its result. Field names are those of the CLI's JSON.

use std::collections::BTreeSet;

use crate::Mode;
use bytes::Bytes;
use logmill_model::{
    DeploymentName, DeploymentPatch, ModuleDigest, Offset, Owner, RecordConditions, TopicName,
    TopicPolicy, WebhookSettings, World,
};
use serde::{Deserialize, Serialize};

/// A deploy request. A setting that it does not change is inherited from the previous version, or else the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeployRequest {
    /// The deployment.
    pub name: DeploymentName,
    /// The module, already uploaded; None for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The module's world; None if it exports only one.
    pub world: Option<World>,
    /// The settings to change.
    #[serde(flatten)]
    pub patch: DeploymentPatch,
    /// Configuration keys to set after the patch is applied; others stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_set: Vec<(String, String)>,
    /// Configuration keys to remove; each must exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_unset: Vec<String>,
    /// Whether to deploy it paused.
    pub paused: bool,
    /// A note for `module versions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The accepted impacts, such as the loss of module state, unprocessed records, idempotency keys
    /// or open dead letters.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
    /// The [names](DeploymentPatch::names) of the settings that a project file declares; None without a project
    /// file. A setting that the file declared before, and that is absent now, returns to its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<BTreeSet<String>>,
    /// Whether the request is the whole specification, so that an absent setting gets its default. An existing
    /// deployment then keeps only its position (`from` applies to a new one), its pause, and the
    /// predecessor of a queue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub complete: bool,
    /// The owner of a new deployment. An existing one keeps its own, or none, and rejects another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Makes it the request for a client's new queue, which reads the topic of its name and skips the records of a deleted
    /// queue. The same commit creates that topic with this policy, or gives its retention to a
    /// [vacant](logmill_model::TopicLifetime::Vacant) one that nothing reads. Needs `admin` on the topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_topic: Option<Box<TopicPolicy>>,
    /// The shard offset of the topics that it creates, if none of its sources exists. Otherwise they inherit
    /// that of the sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard_offset: Option<u16>,
}

impl DeployRequest {
    /// Deploys this module under this name, without changing any setting.
    pub fn new(name: DeploymentName, digest: ModuleDigest) -> Self {
        Self { digest: Some(digest), ..Self::from_patch(name, None, DeploymentPatch::default()) }
    }

    /// Creates or changes a queue. None keeps its lease duration.
    pub fn queue(name: DeploymentName, lease_ms: Option<u64>, patch: DeploymentPatch) -> Self {
        let lease_ms = lease_ms.or(patch.lease_ms);
        Self::from_patch(name, Some(World::Queue), DeploymentPatch { lease_ms, ..patch })
    }

    /// Creates or changes a binding.
    pub fn binding(name: DeploymentName, copied: RecordConditions, patch: DeploymentPatch) -> Self {
        let conditions = Some(copied);
        Self::from_patch(name, Some(World::Binding), DeploymentPatch { conditions, ..patch })
    }

    /// Creates or changes a webhook whose keys the broker has already sealed.
    pub fn webhook(name: DeploymentName, target: WebhookSettings, patch: DeploymentPatch) -> Self {
        let target = Some(target);
        Self::from_patch(name, Some(World::Webhook), DeploymentPatch { target, ..patch })
    }

    fn from_patch(name: DeploymentName, world: Option<World>, patch: DeploymentPatch) -> Self {
        Self {
            name,
            digest: None,
            world,
            patch,
            config_set: Vec::new(),
            config_unset: Vec::new(),
            paused: false,
            note: None,
            mode: Mode::default(),
            declared: None,
            complete: false,
            owner: None,
            queue_topic: None,
            shard_offset: None,
        }
    }
}

/// The result of a deploy request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployed {
    /// The deployment.
    pub name: DeploymentName,
    /// Its active version: a new one, or the previous one if module and settings are the same.
    pub version: u32,
    /// The module; None for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The first offset for each lane of a consumer.
    pub start: Vec<StartOffset>,
    /// Missing topics that were created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub created: Vec<TopicName>,
    /// The previous active version; None for a new deployment.
    pub previous_version: Option<u32>,
    /// The settings that changed; empty for a new deployment.
    pub changed: Vec<SettingChange>,
    /// Whether it is a stream module.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stream: bool,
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
    pub parked: u64,
    /// How many existing records a new lane skips because it starts after them.
    pub skipped: u64,
}

/// A part of a deployment's WebAssembly component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentChunk {
    /// The size of the whole component, in bytes.
    pub size: u64,
    /// At most [`COMPONENT_CHUNK_BYTES_MAX`](crate::limits::COMPONENT_CHUNK_BYTES_MAX) bytes; empty only at
    /// the end.
    pub bytes: Bytes,
}
