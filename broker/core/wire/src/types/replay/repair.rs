//! The preview and the confirmation of a repair, which is a replay whose result is applied.

use std::ops::Range;

use logmill_model::{Offset, TopicName, named_enum};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::StateValue;

/// What a repair would change, or has changed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairSummary {
    /// The numbers of changes.
    #[serde(flatten)]
    pub counts: RepairCounts,
    /// The first of the [new failures](RepairCounts::new_failures), with its cause.
    pub first_failure: Option<String>,
    /// A compacted topic among the destinations of the [unsent](RepairCounts::unsent) outputs.
    pub compacted: Option<TopicName>,
    /// The first keys that differ, by shard, lane and key.
    pub state_examples: Vec<StateDifference>,
    /// The records and timers that it leaves as they are.
    pub skipped: Vec<SkippedRecords>,
}

/// The numbers of a repair's changes. A changed output or request is one that is added and one that is retracted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairCounts {
    /// Keys and entries that only the repaired state has.
    pub keys_added: u64,
    /// Those with another value or due time.
    pub keys_changed: u64,
    /// Those that only the current state has.
    pub keys_removed: u64,
    /// Outputs that were missing.
    pub outputs_added: u64,
    /// Outputs that were wrong.
    pub outputs_retracted: u64,
    /// HTTP requests that were missing.
    pub requests_added: u64,
    /// HTTP requests that were wrong.
    pub requests_retracted: u64,
    /// The retractions whose content is no longer retained.
    pub without_content: u64,
    /// The added outputs and requests that [`RepairChoices::emit`] applies to.
    pub unsent: u64,
    /// Those of them that are only corrections after all, because their topic or its bindings cannot accept them.
    pub not_accepted: u64,
    /// Dead letters whose records and timers no longer fail.
    pub dead_letters_closed: u64,
    /// Records and timers that fail now, and did not before.
    pub new_failures: u64,
    /// Idempotency keys that are claimed now.
    pub claims: u64,
}

/// The decisions with which a repair is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepairChoices {
    /// Whether to send the outputs and requests of records and timers that never had any. Required if there are some.
    pub emit: Option<bool>,
    /// Whether records and timers that were done may become dead letters.
    pub accept_failures: bool,
}

impl RepairSummary {
    /// The most [state examples](Self::state_examples).
    pub const EXAMPLES_MAX: usize = 20;
    /// The most ranges of offsets in [`skipped`](Self::skipped). The replay's own count is always exact.
    pub const SKIPPED_RANGES_MAX: usize = 20_000;

    /// Adds the summary of another lane or shard.
    pub fn add(&mut self, other: Self) {
        let (counts, more) = (&mut self.counts, other.counts);
        counts.keys_added += more.keys_added;
        counts.keys_changed += more.keys_changed;
        counts.keys_removed += more.keys_removed;
        counts.outputs_added += more.outputs_added;
        counts.outputs_retracted += more.outputs_retracted;
        counts.requests_added += more.requests_added;
        counts.requests_retracted += more.requests_retracted;
        counts.without_content += more.without_content;
        counts.unsent += more.unsent;
        counts.not_accepted += more.not_accepted;
        counts.dead_letters_closed += more.dead_letters_closed;
        counts.new_failures += more.new_failures;
        counts.claims += more.claims;

        self.first_failure = self.first_failure.take().or(other.first_failure);
        self.compacted = self.compacted.take().or(other.compacted);
        self.state_examples.extend(other.state_examples);
        self.state_examples.truncate(Self::EXAMPLES_MAX);
        self.skipped.extend(other.skipped);
        let mut room = Self::SKIPPED_RANGES_MAX;
        self.skipped.retain_mut(|records| {
            records.offsets.truncate(room);
            room -= records.offsets.len();
            !records.offsets.is_empty()
        });
    }

    /// Why the repair cannot be applied with these choices, if it cannot.
    pub fn objection(&self, choices: RepairChoices) -> Option<String> {
        let RepairCounts { unsent, new_failures, .. } = self.counts;
        match (&self.first_failure, choices.emit, &self.compacted) {
            (Some(first), ..) if !choices.accept_failures => Some(format!(
                "the active version fails on records or timers that did not fail before ({new_failures}), such as {first}; fix it, or pass --accept-failures"
            )),
            (_, None, _) if unsent > 0 => Some(format!(
                "records or timers that never had an effect now have outputs or HTTP requests ({unsent}); pass --emit to send them now, or --no-emit to write them only as corrections"
            )),
            (_, Some(true), Some(topic)) => Some(format!(
                "topic {topic} is compacted, so old values would replace newer ones; pass --no-emit"
            )),
            _ => None,
        }
    }
}

/// A key or entry that a repair adds, changes or removes.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDifference {
    /// Its value in the current state.
    pub before: Option<StateValue>,
    /// Its value in the repaired state.
    pub after: Option<StateValue>,
    /// Whether a value was cut off after 1 KiB.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
}

/// The records or timers of a partition that a repair skips for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRecords {
    /// The topic, or its ID if it was deleted.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The reason.
    pub reason: SkipReason,
    /// The offsets, with exclusive ends.
    pub offsets: Vec<Range<Offset>>,
}

named_enum! {
    /// Why a replay does not pass a record or timer to the module.
    SkipReason {
        /// Its dead letter was purged.
        Purged = "purged",
        /// It failed, and was processed again after a reset.
        Superseded = "superseded",
        /// It awaits a retry or a redrive, or left the lane while it did.
        Unsettled = "unsettled",
        /// Its time to live had passed.
        Expired = "expired",
        /// Retention or compaction has removed it, or its dead letter.
        Removed = "removed",
    }
}
