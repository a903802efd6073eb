//! The request that creates or changes a deployment, and its result.
//!
//! A *deployment* is a named, versioned handler of records. Its *world* is its kind: a WebAssembly
//! module (consumer, router or filter), a queue, a binding (which copies matching records to other
//! topics) or a webhook. Its *sources* are the topics that it reads, and a *lane* processes one of
//! their partitions. A *project file* is a `logmill.toml`.

use std::collections::BTreeSet;

use crate::Mode;
use bytes::Bytes;
use logmill_model::{
    DeploymentName, DeploymentPatch, ModuleDigest, Offset, Owner, RecordConditions, TopicName,
    TopicPolicy, WebhookSettings, World,
};
use serde::{Deserialize, Serialize};

/// A request to create a deployment, or a new version of one. A setting that it omits keeps its
/// value from the previous version, or else has its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeployRequest {
    /// The name of the deployment to create or change.
    pub name: DeploymentName,
    /// The digest of a module that was already uploaded, or `None` for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The kind of deployment. May be `None` for a module that exports only one world.
    pub world: Option<World>,
    /// The settings to change.
    #[serde(flatten)]
    pub patch: DeploymentPatch,
    /// Keys and values to set in the module's configuration after the patch is applied. Other keys
    /// stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_set: Vec<(String, String)>,
    /// Keys to remove from the module's configuration. Each must exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_unset: Vec<String>,
    /// Whether to pause the deployment. A deployment that is already paused stays so even with
    /// `false`, unless the request creates a new version of a module and does not set `complete`.
    pub paused: bool,
    /// A note about the new version, which `logmill module versions` shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The destructive effects that the client accepts, such as the loss of module state,
    /// unprocessed records, idempotency keys or open dead letters.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
    /// The [names](DeploymentPatch::names) of the settings that a project file declares; None without a project
    /// file. A setting that the file declared before, and that is absent now, returns to its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<BTreeSet<String>>,
    /// Whether the request is the whole specification, so that an absent setting gets its default.
    /// An existing deployment then keeps only its position (`from` applies to a new one), whether
    /// it is paused, and for a queue the time at which an earlier one of its name was deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub complete: bool,
    /// The project and environment that own a new deployment. An existing one keeps its owner, or
    /// stays without one; the request is rejected if it has another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// For a new queue that an SQS or AMQP client declares, the policy of its topic. The queue then
    /// reads the topic of its own name, and skips the records that a deleted queue has left there.
    ///
    /// The same commit creates that topic. If the topic exists, [waits for a
    /// queue](logmill_model::TopicLifetime::Vacant) of its name and has no readers, it gets the
    /// policy's retention instead. Needs the right `admin` on the topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_topic: Option<Box<TopicPolicy>>,
    /// The shard of the first partition of each topic that the request creates. It applies only if
    /// none of the sources exists; otherwise new topics are placed like the sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard_offset: Option<u16>,
}

impl DeployRequest {
    /// Creates a request that deploys a module under this name, without changing any setting.
    pub fn new(name: DeploymentName, digest: ModuleDigest) -> Self {
        Self { digest: Some(digest), ..Self::from_patch(name, None, DeploymentPatch::default()) }
    }

    /// Creates a request that creates or changes a queue. `lease_ms` overrides the lease duration
    /// in `patch`; if neither has one, the queue keeps its own.
    pub fn queue(name: DeploymentName, lease_ms: Option<u64>, patch: DeploymentPatch) -> Self {
        let lease_ms = lease_ms.or(patch.lease_ms);
        Self::from_patch(name, Some(World::Queue), DeploymentPatch { lease_ms, ..patch })
    }

    /// Creates a request that creates or changes a binding, which copies the records that match
    /// `copied`.
    pub fn binding(name: DeploymentName, copied: RecordConditions, patch: DeploymentPatch) -> Self {
        let conditions = Some(copied);
        Self::from_patch(name, Some(World::Binding), DeploymentPatch { conditions, ..patch })
    }

    /// Creates a request that creates or changes a webhook. The broker must already have encrypted
    /// the secrets in `target`.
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
    /// The deployment's name.
    pub name: DeploymentName,
    /// The deployment's active version: a new one, or the previous one if the module and settings
    /// are the same.
    pub version: u32,
    /// The digest of the module, or `None` for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The offset at which the version starts in each source partition, for a consumer.
    pub start: Vec<StartOffset>,
    /// The missing topics that the request created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub created: Vec<TopicName>,
    /// The previous active version; None for a new deployment.
    pub previous_version: Option<u32>,
    /// The settings that changed; empty for a new deployment.
    pub changed: Vec<SettingChange>,
    /// Whether the deployment is a stream module: one that has timers and state per record key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stream: bool,
}

/// A changed setting of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    /// The setting's name, such as `max_attempts` or `config.team`. `digest` stands for the module,
    /// and `state` for whether the deployment is paused.
    pub setting: String,
    /// The previous value; None if it was not set.
    pub before: Option<String>,
    /// The new value; None if it was removed.
    pub after: Option<String>,
}

/// The first offset that a version handles in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartOffset {
    /// The source topic.
    pub topic: TopicName,
    /// The partition of the source topic.
    pub partition: u32,
    /// The offset of the next new record: the new version handles all records from there on.
    pub offset: Offset,
    /// The number of earlier records that await a retry, which the new version makes.
    pub parked: u64,
    /// The number of existing records that a new lane skips because it starts after them.
    pub skipped: u64,
}

/// A part of a deployment's WebAssembly component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentChunk {
    /// The size of the whole component, in bytes.
    pub size: u64,
    /// The component's bytes from the requested offset, at most
    /// [`COMPONENT_CHUNK_BYTES_MAX`](crate::limits::COMPONENT_CHUNK_BYTES_MAX). Empty only at the
    /// end of the component.
    pub bytes: Bytes,
}
