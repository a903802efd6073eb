//! The types for erasing record keys, and for the deadline by which deleted data leaves storage.
//!
//! An *erasure* hides the records of some keys at once. Their bytes are removed later, by a *full
//! pass*: a periodic run of the log cleaner that removes all deleted, expired and superseded data.

use bytes::Bytes;
use derive_more::Display;
use logmill_model::{DeploymentName, ShardId, Timestamp, TopicName, TopicPattern};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{Impact, Mode};

/// The ID of an erasure. IDs start at 1, and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(Display)]
#[serde(transparent)]
pub struct ErasureId(pub u64);

/// A request to erase record keys from some topics, and from what the broker derived from those.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ErasureRequest {
    /// The record keys: at least one and at most [`KEYS_MAX`](Self::KEYS_MAX), none of them empty.
    pub keys: Vec<Bytes>,
    /// The topics to erase them from. Each pattern must match at least one.
    pub topics: Vec<TopicPattern>,
    /// Whether to go ahead although the keys have unprocessed records, open dead letters or unsent
    /// HTTP requests. No `mode` accepts that, since one of them may be a refund.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub drop_unprocessed: bool,
    /// Whether to preview the erasure, or which of its impacts are accepted.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
}

impl ErasureRequest {
    /// The maximum number of keys in one request.
    pub const KEYS_MAX: usize = 1000;
    /// The maximum total size of the keys in one request, in bytes.
    pub const KEYS_BYTES_MAX: usize = 256 << 10;
    /// The maximum number of topic patterns in one request.
    pub const PATTERNS_MAX: usize = 256;
}

/// What an erasure removes, and what it leaves.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureReport {
    /// The erasure that has begun; absent in a dry run.
    pub erasure: Option<ErasureStatus>,
    /// The topics from which the keys are erased, by name.
    pub topics: Vec<ErasedTopic>,
    /// The consumer modules whose state or history has the keys, by name.
    pub modules: Vec<ErasedModule>,
    /// The topics that the patterns do not match, although records flow between them and the
    /// matched ones. The keys are **not** erased from them. Omits topics that the client may not
    /// see, and those that a search has found not to have the keys.
    pub missed_topics: Vec<TopicName>,
    /// The topics that the erased ones feed, directly or not, and that have the keys or may have
    /// them, by name. The keys are **not** erased from them. Omits topics that the client may not
    /// see.
    #[serde(default)]
    pub remaining_topics: Vec<RemainingTopic>,
    /// Whether the erased topics also feed some that the client may not see. Those are not searched,
    /// and may have the keys.
    #[serde(default)]
    pub feeds_hidden_topics: bool,
    /// The destructive effects that the request's `mode` must accept.
    pub impacts: Vec<Impact>,
    /// Describes the work that the keys still have, and that the erasure drops. Each item is a
    /// phrase such as "2 records that billing has not processed". Not determined if the request has
    /// `drop_unprocessed`, except in a dry run.
    pub unprocessed: Vec<String>,
    /// The time by which the bytes will have left the disk or the bucket, unless a repair or a
    /// failure delays that.
    pub removed_by: Timestamp,
}

impl ErasureReport {
    /// Whether no topic that the erased ones feed has the keys.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.remaining_topics.is_empty() && !self.feeds_hidden_topics
    }
}

/// A topic that an erased one feeds, and that keeps the keys or may keep them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemainingTopic {
    /// The topic's name.
    pub name: TopicName,
    /// The number of records with the keys that were found, including delayed ones.
    pub records: u64,
    /// Whether the topic may have more, since it is too large to search, its shard did not respond,
    /// or the client may not read it.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_partly_counted: bool,
}

/// A topic from which keys are erased.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedTopic {
    /// The topic's name.
    pub name: TopicName,
    /// Whether the broker derives the topic from a matched one, as it does dead letters, timers and
    /// corrections. If not, a pattern has matched it.
    pub is_derived: bool,
    /// The number of records with the keys. Only a dry run counts them.
    pub records: Option<u64>,
    /// Whether the topic is too large to search for a preview, so that `records` counts only among
    /// its newest records. The erasure covers all of them.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_partly_counted: bool,
}

/// A consumer module that an erasure affects.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedModule {
    /// The name of the module's deployment.
    pub name: DeploymentName,
    /// The number of its state entries and table rows under the keys. Only a dry run counts them.
    pub entries: Option<u64>,
    /// The number of its pending timers under the keys, which will never fire. Only a dry run counts
    /// them.
    pub timers: Option<u64>,
    /// Whether the module has state that belongs to no record key. That state is **not** erased,
    /// although it may describe the keys.
    pub has_shared_state: bool,
}

logmill_model::open_enum! {
    /// How far an erasure has come. In a cluster, it is the earliest phase of any shard.
    ErasurePhase {
        /// The keys are being hidden. New records with them may be erased too.
        Hiding = "hiding",
        /// No client or module can read the keys' earlier records or state. The bytes stay for as
        /// long as a repair of other keys may need them.
        Hidden = "hidden",
        /// A full pass is removing the bytes.
        Removing = "removing",
        /// The bytes have left the disk or the bucket.
        Removed = "removed",
    }
}

/// The progress of an erasure. It never includes the keys.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureStatus {
    /// The erasure's ID.
    pub id: ErasureId,
    /// The step that the erasure has reached.
    pub phase: ErasurePhase,
    /// When the erasure was requested.
    pub created_ts: Timestamp,
    /// The number of erased keys.
    pub keys: u32,
    /// The time by which the bytes will have left the disk or the bucket, unless a repair or a
    /// failure delays that. In the phase `removed`, the time when they had.
    pub removed_by: Timestamp,
    /// What the next phase waits for, if that is more than the next full pass.
    pub waiting: Option<String>,
}

impl ErasureStatus {
    /// Adds another shard's progress with the same erasure.
    pub fn merge(&mut self, other: Self) {
        self.removed_by = self.removed_by.max(other.removed_by);
        if other.phase < self.phase || (other.phase == self.phase && self.waiting.is_none()) {
            self.phase = other.phase;
            self.waiting = other.waiting;
        }
    }
}

/// Whether a shard meets its *deletion deadline*: the time within which deleted, expired and
/// superseded data leaves its storage.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionStatus {
    /// The shard that this status describes; 0 in a standalone broker.
    pub shard: ShardId,
    /// The length of the deadline, in milliseconds.
    pub deadline_ms: u64,
    /// The latest full pass that was completed, if any. Everything that was deleted before it began
    /// is gone.
    pub completed: Option<CompletedPass>,
    /// The full pass that is running, if any.
    pub running: Option<RunningPass>,
    /// The latest full pass, if it has failed. The broker tries again by itself.
    pub failed: Option<FailedPass>,
    /// The time by which another full pass must be complete.
    pub due_ts: Timestamp,
    /// Whether the latest pass has failed, or three quarters of the deadline have passed without a
    /// complete one.
    pub is_at_risk: bool,
    /// The number of erasures whose bytes are not removed yet.
    pub pending_erasures: u64,
}

/// A full pass that has removed everything that was deleted before it began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedPass {
    /// The number of the pass. A shard counts its passes from 1.
    pub number: u64,
    /// When the pass began.
    pub began_ts: Timestamp,
    /// When the pass ended.
    pub ended_ts: Timestamp,
}

/// The progress of a running full pass.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPass {
    /// The number of the pass.
    pub number: u64,
    /// When the pass began.
    pub began_ts: Timestamp,
    /// The bytes of the log that are finished.
    pub done_bytes: u64,
    /// The bytes of the log that the pass examines; 0 until that is known.
    pub total_bytes: u64,
    /// What the pass is waiting for, if anything, such as "an open transaction".
    pub waiting: Option<String>,
}

/// A full pass that could not remove everything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedPass {
    /// The number of the pass.
    pub number: u64,
    /// The obstacle, such as a full disk or a corrupt file.
    pub reason: String,
}

/// One shard's part of a request to clean the log now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanProgress {
    /// The number of the first full pass that begins after the request.
    pub pass: u64,
    /// The shard's passes so far.
    pub status: DeletionStatus,
}

impl CleanProgress {
    /// Whether the shard has removed everything that was deleted before the request.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.status.completed.is_some_and(|completed| completed.number >= self.pass)
    }

    /// Returns the reason if the requested pass has failed.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        let failed = self.status.failed.as_ref()?;
        (failed.number >= self.pass && !self.is_done()).then_some(&failed.reason)
    }
}
