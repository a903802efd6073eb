//! The types that shards exchange during an erasure of record keys.
//!
//! A *survey* finds what an erasure would remove from a shard, and which unfinished work it would
//! drop.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Csn, DeploymentId, GroupName, Offset, PartitionId, TopicId};
use serde::{Deserialize, Serialize};

use crate::internal::ErasureRecord;

/// Whether a shard has delivered the records that it committed before an erasure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Drained {
    /// All of those records are in their partitions.
    Done,
    /// Some of those records are still on their way.
    Waiting {
        /// The newest commit whose forwarded records are awaited; `None` if that is not fixed yet.
        /// The next request repeats it, so that later traffic cannot prolong the wait.
        through: Option<Csn>,
        /// What the shard waits for, as a noun phrase.
        reason: String,
    },
}

/// A request to survey a shard for an erasure that has not begun.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SurveyQuery {
    pub erasure: ErasureRecord,
    /// Whether to count all records with the keys, and not only the unfinished ones.
    pub counts_all: bool,
    /// Whether to look for unfinished work.
    pub finds_work: bool,
    /// The committed offsets of the consumer groups in the erasure's topics, which only the
    /// controller shard knows.
    pub groups: Vec<(GroupName, PartitionId, Offset)>,
}

/// What an erasure would remove from one or more shards.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Survey {
    pub topics: BTreeMap<TopicId, TopicSurvey>,
    pub modules: BTreeMap<DeploymentId, ModuleSurvey>,
    /// The number of records in each kind of unfinished work.
    pub work: BTreeMap<Work, u64>,
    /// The work that may have further records with the keys, among those that were not searched.
    pub unchecked: BTreeSet<Work>,
}

/// The records of one topic that an erasure would remove.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct TopicSurvey {
    /// The number of records found.
    pub records: u64,
    /// Whether some of the topic's records were not searched.
    pub is_partial: bool,
}

/// The state of one module that an erasure would remove or leave.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct ModuleSurvey {
    /// The number of state entries and table rows under the keys.
    pub entries: u64,
    /// The number of pending timers under the keys.
    pub timers: u64,
    /// Whether the module has, or may have, state that belongs to no record key.
    pub has_shared_state: bool,
    /// Whether the state was not loaded, so that its entries could not be counted.
    pub is_unknown: bool,
}

impl ModuleSurvey {
    /// The survey of a state that is not loaded.
    pub const UNKNOWN: Self =
        Self { entries: 0, timers: 0, has_shared_state: true, is_unknown: true };
}

/// A kind of unfinished work that an erasure would drop.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Work {
    /// Records that this module, queue or webhook has not processed.
    Records(DeploymentId),
    /// Records for which this module is in the middle of its HTTP calls.
    Calls(DeploymentId),
    /// HTTP requests of this module that have not been delivered.
    Requests(DeploymentId),
    /// Open dead letters in this topic.
    DeadLetters(TopicId),
    /// Delayed records for this topic.
    Delayed(TopicId),
    /// Records that wait to be forwarded to this topic's partitions in another shard.
    Forwarding(TopicId),
    /// Records after the committed offsets of this consumer group.
    Group(GroupName),
}

impl Survey {
    /// Counts `records` more records of unfinished work.
    pub fn add_work(&mut self, work: Work, records: u64) {
        if records > 0 {
            *self.work.entry(work).or_default() += records;
        }
    }

    /// Adds the survey of another shard.
    pub fn merge(&mut self, other: Self) {
        for (id, more) in other.topics {
            let topic = self.topics.entry(id).or_default();
            topic.records += more.records;
            topic.is_partial |= more.is_partial;
        }
        for (id, more) in other.modules {
            let module = self.modules.entry(id).or_default();
            module.entries += more.entries;
            module.timers += more.timers;
            module.has_shared_state |= more.has_shared_state;
            module.is_unknown |= more.is_unknown;
        }
        for (work, records) in other.work {
            self.add_work(work, records);
        }
        self.unchecked.extend(other.unchecked);
    }
}
