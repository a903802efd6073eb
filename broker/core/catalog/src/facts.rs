//! The inputs of the planner besides the catalog: the broker's settings, and the *facts* about its
//! current state. The planner is the code that decides what a request changes.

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

/// The broker's settings and the current time, which stay fixed while one request is planned.
#[derive(Debug, Clone, Copy)]
pub struct Environment {
    pub now: Timestamp,
    /// The number from which the IDs of new topics and deployments are assigned. It is the end
    /// offset of the internal topic that stores the catalog.
    pub next_id: u64,
    pub shard_count: u16,
    /// The memory of the machine, in bytes.
    pub memory_bytes: u64,
    /// Whether a deploy creates the topics that it needs and that do not exist yet.
    pub create_topics: bool,
    /// The rules by which other protocols derive the names of deployments from the topics that they
    /// read.
    pub reader_namings: &'static [ReaderNaming],
    /// The function that validates the access policy of a queue. If `None`, queues cannot have a
    /// policy.
    pub queue_policy_parser: Option<QueuePolicyParser>,
    /// The partition count of a topic that is created because a new cron entry produces to it. If
    /// `None`, such a topic must already exist.
    pub partitions_on_demand: Option<u32>,
}

/// The state of the broker outside the catalog. No method waits or changes anything.
///
/// A fact that takes time to gather may be unknown. The implementation then notes the question and
/// returns 0 or `None`. The caller of the planner gathers the missing facts, discards the plan and
/// plans again.
pub trait Facts {
    /// Returns a quantity, such as the number of records in a topic, summed over all shards.
    fn measure(&self, measure: Measure) -> u64;
    /// Returns the exports and imports of a module, or `None` if it was not uploaded.
    fn module(&self, digest: ModuleDigest) -> Option<&ModuleDescription>;
    /// Returns whether an unfinished replay writes to a topic.
    fn is_replayed_to(&self, topic: &TopicName) -> bool;
    /// Returns the consumer groups that read a topic or have offsets in it. A group that the client
    /// may not see is `None`.
    fn groups(&self, topic: &TopicName) -> Vec<Option<GroupName>>;
    /// Returns whether a topic is known to have no records, and neither delayed records nor cron
    /// entries are scheduled for it.
    fn is_empty(&self, topic: &TopicName) -> bool;
    /// Returns the start and end offsets of a partition in the controller shard.
    fn offsets(&self, partition: PartitionId) -> (Offset, Offset);
    /// Returns whether the connection with this ID, which can own exclusive queues, is still open.
    fn is_connected(&self, connection: u64) -> bool;
    /// Returns the reason why a deployment has failed to start, or `None` if it has not failed.
    fn failure(&self, name: &DeploymentName) -> Option<String>;
    /// Checks that the broker can read the secrets of a deployment with these settings, and may
    /// send its HTTP requests.
    ///
    /// # Errors
    /// The reason why it cannot, as a message for the client.
    fn check_requests(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), String>;
    /// Checks that the broker may send HTTP requests to a URL. `allow_private` also permits
    /// addresses in private networks.
    ///
    /// # Errors
    /// The reason why it may not, as a message for the client.
    fn check_url(&self, url: &str, allow_private: bool) -> Result<(), String>;
    /// Encrypts a secret so that it can be decrypted only for the same `purpose`, a string that
    /// identifies the resource.
    ///
    /// # Errors
    /// [`Error::NoFact`] if the encryption fails.
    fn seal(&self, purpose: &str, secret: &Secret) -> Result<SealedSecret, Error>;
    /// Decrypts a secret that was sealed for `purpose`. Returns `None` if that fails, for example
    /// because the broker has lost the key.
    fn unseal(&self, purpose: &str, secret: &SealedSecret) -> Option<Secret>;
    /// Returns unpredictable bytes, for use in a secret.
    ///
    /// # Errors
    /// [`Error::NoFact`] if the system cannot provide any.
    fn random(&self) -> Result<[u8; 32], Error>;
    /// Returns a copy of all cron entries.
    fn crons(&self) -> BTreeMap<CronName, CronEntry>;
    /// Returns a copy of all stored tokens.
    fn tokens(&self) -> BTreeMap<TokenName, Arc<TokenRecord>>;

    /// Returns whether a consumer group or a replay uses a topic.
    fn is_held(&self, topic: &TopicName) -> bool {
        self.is_replayed_to(topic) || !self.groups(topic).is_empty()
    }
}
