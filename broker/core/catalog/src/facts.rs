//! What the planner knows besides the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::TokenRecord;
use logmill_model::{
    CronName, DeploymentName, DeploymentSpec, GroupName, ModuleDescription, ModuleDigest, Offset,
    PartitionId, QueuePolicyParser, ReaderNaming, SealedSecret, Secret, Timestamp, TokenName,
    TopicName,
};
use logmill_wire::CronEntry;

use crate::{Error, Measure};

/// The broker's settings and time.
#[derive(Debug, Clone, Copy)]
pub struct Environment {
    pub now: Timestamp,
    /// The end offset of the catalog, from which new resources are numbered.
    pub next_id: u64,
    pub shard_count: u16,
    /// The memory of the machine, in bytes.
    pub memory_bytes: u64,
    /// Whether a deploy creates the topics that it needs.
    pub create_topics: bool,
    /// How the protocols name the readers of their topics.
    pub reader_namings: &'static [ReaderNaming],
    /// Validates the access policies of queues. If `None`, queues cannot have one.
    pub queue_policy_parser: Option<QueuePolicyParser>,
    /// The partition count of a topic that a cron entry creates, if it may.
    pub partitions_on_demand: Option<u32>,
}

/// The state of the broker outside the catalog. No method waits or changes anything.
///
/// A fact that takes time to gather may be unknown. The implementation then notes it and returns nothing, and its
/// owner gathers it, discards the plan and plans again.
pub trait Facts {
    /// The sum over all shards.
    fn measure(&self, measure: Measure) -> u64;
    /// The exports and imports of a module, if it was uploaded.
    fn module(&self, digest: ModuleDigest) -> Option<&ModuleDescription>;
    /// Whether an unfinished replay writes to a topic.
    fn is_replayed_to(&self, topic: &TopicName) -> bool;
    /// The consumer groups that read a topic or have offsets in it. One that the client may not see has no name.
    fn groups(&self, topic: &TopicName) -> Vec<Option<GroupName>>;
    /// Whether a topic is known to have no records, and none are scheduled for it.
    fn is_empty(&self, topic: &TopicName) -> bool;
    /// The start and end offsets of a partition in the controller shard.
    fn offsets(&self, partition: PartitionId) -> (Offset, Offset);
    /// Whether the owner of exclusive queues with this ID is connected.
    fn is_connected(&self, connection: u64) -> bool;
    /// Why a deployment has failed to start, if it has.
    fn failure(&self, name: &DeploymentName) -> Option<String>;
    /// Checks that the broker can read the secrets of a version, and may send its requests.
    fn check_requests(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), String>;
    /// Checks that the broker may send requests to a URL.
    fn check_url(&self, url: &str, allow_private: bool) -> Result<(), String>;
    /// Encrypts a secret for the resource that `purpose` names.
    fn seal(&self, purpose: &str, secret: &Secret) -> Result<SealedSecret, Error>;
    /// Decrypts a secret, if the broker has its key.
    fn unseal(&self, purpose: &str, secret: &SealedSecret) -> Option<Secret>;
    /// Unpredictable bytes.
    fn random(&self) -> Result<[u8; 32], Error>;
    fn crons(&self) -> BTreeMap<CronName, CronEntry>;
    fn tokens(&self) -> BTreeMap<TokenName, Arc<TokenRecord>>;

    /// Whether a consumer group or a replay uses a topic.
    fn is_held(&self, topic: &TopicName) -> bool {
        self.is_replayed_to(topic) || !self.groups(topic).is_empty()
    }
}
