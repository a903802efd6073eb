//! The preview and the confirmation of a repair, which is a replay whose result is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logmill_model::{Offset, Timestamp, TopicName, named_enum};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::StateValue;

/// What a repair would change, or has changed, and what it leaves as it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairSummary {
    /// The numbers of changes.
    #[serde(flatten)]
    pub counts: RepairCounts,
    /// The numbers of records, requests and keys that the repair does not put right.
    pub remaining: RepairRemainder,
    /// The first of the [new failures](RepairCounts::new_failures), with its cause.
    pub first_failure: Option<String>,
    /// The current causes of the records and timers that still fail; at most [`CAUSES_MAX`](Self::CAUSES_MAX).
    pub still_failing: Vec<StillFailing>,
    /// The first of the [changed calls](RepairRemainder::changed_calls), each with its record and its difference; at most
    /// [`EXAMPLES_MAX`](Self::EXAMPLES_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed_calls: Vec<String>,
    /// The kinds of state whose earlier names the lanes have updated, but the active version never touches. A kind is the first
    /// word of a key or of an entry's name, and is empty if that does not begin with a letter.
    pub unread_state: BTreeSet<String>,
    /// Why records could not be handled in their right place; at most [`CAUSES_MAX`](Self::CAUSES_MAX). These are the
    /// [withheld additions](RepairRemainder::withheld_additions) and the [unmoved records](RepairRemainder::unmoved_records).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_inserted: Vec<StillFailing>,
    /// The start that would admit the [late records before the start](RepairRemainder::late_before_start).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_for_late: Option<Timestamp>,
    /// Set if the sources have corrections that precede the repair's start, to the start that would apply them all. It
    /// is zero if retention has removed some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_for_corrections: Option<Timestamp>,
    /// By host, the safe calls that a repair without `refetch` would have to send. It is an estimate, since each response
    /// may lead to further calls.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unanswered_calls: BTreeMap<String, u64>,
    /// The output topics that this repair or an earlier one in its range has corrected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub corrected_topics: BTreeSet<TopicName>,
    /// The readers of those topics.
    pub readers: BTreeSet<Downstream>,
    /// The topics for which this repair writes corrections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub topics_with_corrections: BTreeSet<TopicName>,
    /// The compacted topics that get new last values.
    pub rewritten_topics: BTreeSet<TopicName>,
    /// The inputs with corrections that this repair does not apply: tables, compacted sources, and sources that another repair
    /// has corrected since this one began.
    pub corrected_sources: BTreeSet<TopicName>,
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
    /// Keys and entries with another value or due time.
    pub keys_changed: u64,
    /// Keys and entries that only the current state has.
    pub keys_removed: u64,
    /// Outputs that were missing, except in compacted topics.
    pub outputs_added: u64,
    /// Outputs that were wrong, except in compacted topics.
    pub outputs_retracted: u64,
    /// Outputs that were right, but belong in another place of their topic.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub outputs_moved: u64,
    /// Corrections that have no known place, so that corrected reads and later stages reject them. Those of delayed outputs are
    /// not counted.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub unplaced_corrections: u64,
    /// Late records that are now handled where they would have been on time.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub late_admitted: u64,
    /// Safe HTTP calls that were new or had changed, and were sent.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub calls_refetched: u64,
    /// The outputs of timers that have fired only in the repair, and that a queue, webhook, binding or consumer group misses.
    pub missed_timer_outputs: u64,
    /// Keys of compacted output topics that get a new last value or a tombstone.
    pub last_values: u64,
    /// HTTP requests that were missing. Each becomes a dead letter.
    pub requests_added: u64,
    /// The added requests that have the record key of a retracted request which may have succeeded.
    pub requests_conflicting: u64,
    /// HTTP requests that were wrong.
    pub requests_retracted: u64,
    /// The retracted requests that have certainly not arrived, and never will.
    pub requests_withdrawn: u64,
    /// The retractions whose content is no longer retained.
    pub without_content: u64,
    /// Dead letters whose records and timers no longer fail.
    pub dead_letters_closed: u64,
    /// Dead letters that stay open, and get another value or the reason `probable-duplicate`.
    pub dead_letters_updated: u64,
    /// Records and timers that fail now, and did not before.
    pub new_failures: u64,
    /// Idempotency keys that are claimed now, or released.
    pub claims: u64,
}

/// What is left after a repair. See [`RepairSummary::incomplete_reasons`] for the counts that need attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairRemainder {
    /// Failed records and timers that stay dead letters, because they would now make an HTTP request or a new call.
    pub withheld_for_requests: u64,
    /// Failed records and timers that stay dead letters, because a reader would miss their outputs.
    pub withheld_for_readers: u64,
    /// Failed records that stay dead letters, because another record took their idempotency key outside the window.
    pub probable_duplicates: u64,
    /// Records and timers that await a retry, a redrive or a response, and that another version has failed on or whose content
    /// the repair would change.
    pub awaiting_retry: u64,
    /// Records that a correction has added to a source, and that the module fails on or cannot handle in the past.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub withheld_additions: u64,
    /// Late or moved records that keep their recorded attempt, because they cannot be handled in their right place.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub unmoved_records: u64,
    /// Records that were dropped for an idempotency key which a corrected record of another partition no longer claims.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub false_duplicates: u64,
    /// Idempotency keys that an earlier version has claimed for a record, and that the active version does not claim for it.
    /// They stay claimed until their window ends.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub obsolete_claims: u64,
    /// Records that count as duplicates because such a claim has their key.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub blocked_by_obsolete_claims: u64,
    /// Records that were late behind a watermark which a wrong event time of a corrected record may have raised.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub behind_wrong_watermark: u64,
    /// Corrected records that are skipped, because they had failed and their dead letters are no longer retained.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub forgotten_failures: u64,
    /// Late records that would be admitted, but whose place precedes the repair's start.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub late_before_start: u64,
    /// Open dead letters with the reason `unsent` or `conflicting`, including those that this repair adds.
    pub withheld_requests: u64,
    /// The withheld requests that have the reason `conflicting`.
    pub conflicting_requests: u64,
    /// Open dead letters with the reason `retracted`, including those that this repair adds.
    pub arrived_requests: u64,
    /// Records and timers that have sent an unsafe call which the active version makes differently. The repair gives the
    /// module the recorded response, and sends nothing.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub changed_calls: u64,
    /// Wrong delayed outputs that are not due yet, and that the repair has not found. After a split, the original shard has them.
    pub uncanceled_outputs: u64,
    /// Keys of compacted output topics whose last value is wrong, and whose right value precedes the range.
    pub unresolved_keys: u64,
    /// Keys of compacted output topics that differ, but that another writer has since written or deleted.
    pub overwritten_keys: u64,
    /// Records that were behind the watermark when they arrived.
    pub late_records: u64,
}

/// The records and timers that still fail for one cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StillFailing {
    /// The reason, and the first line of the details.
    pub cause: String,
    /// The number of records and timers.
    pub records: u64,
    /// The position of the first one.
    pub example: String,
}

/// A known reader of one of a deployment's output topics.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Downstream {
    /// The output topic.
    pub topic: TopicName,
    /// How it reads the topic.
    pub kind: ReaderKind,
    /// The name of the deployment or consumer group; None if the token that started the replay may not see it.
    pub name: Option<String>,
    /// Whether the records that it reads leave the broker, directly or through later stages. A record that it misses
    /// is then an action that never happens. False if only other versions write the topic.
    pub acts: bool,
    /// Whether it is a module that acts only through its own HTTP requests and those of later stages. Their repairs report each
    /// request that is missed.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub acts_only_by_http: bool,
}

named_enum! {
    /// The kinds of [`Downstream`] readers.
    ReaderKind {
        /// A consumer that has the topic as a source.
        Module = "module",
        /// A stream module that has the topic as a table.
        Table = "table",
        /// A binding.
        Binding = "binding",
        /// A queue.
        Queue = "queue",
        /// A webhook.
        Webhook = "webhook",
        /// A consumer group.
        Group = "group",
    }
}

impl ReaderKind {
    /// Whether it is a later stage: a reader inside the broker, whose own results depend on the topic.
    pub fn is_stage(self) -> bool {
        matches!(self, Self::Module | Self::Table | Self::Binding)
    }
}

named_enum! {
    /// A risk of a repair, or of redriving a dead letter. Each must be accepted by name.
    RepairImpact as "impact" {
        /// Records and timers that were done become dead letters.
        NewFailures = "new-failures",
        /// The active version ignores state from before the range, as it would after a rename.
        UnreadState = "unread-state",
        /// Readers of a compacted output, other than tables, get its new last values as new records.
        NewLastValues = "new-last-values",
        /// Failed records are repaired although readers miss their outputs, which become only corrections.
        MissedOutputs = "missed-outputs",
        /// A redrive sends a request although a wrong one with the same record key may have succeeded. Or a repair uses the
        /// response to an unsafe call that the active version makes differently.
        ConflictingRequests = "conflicting-requests",
        /// A repair starts after some corrections of its sources, so the deployment never gets those.
        SkippedCorrections = "skipped-corrections",
        /// A redrive processes a record although it, or another with its idempotency key, has had effects.
        ProbableDuplicates = "probable-duplicates",
        /// A redrive forgets the HTTP calls that a record has sent, so their effects may be repeated.
        RepeatedCalls = "repeated-calls",
    }
}

impl RepairImpact {
    /// The impacts that a repair can have.
    pub const OF_REPAIR: [Self; 6] = [
        Self::NewFailures,
        Self::UnreadState,
        Self::NewLastValues,
        Self::MissedOutputs,
        Self::ConflictingRequests,
        Self::SkippedCorrections,
    ];
    /// The impacts that a redrive can have.
    pub const OF_REDRIVE: [Self; 3] =
        [Self::ConflictingRequests, Self::ProbableDuplicates, Self::RepeatedCalls];
}

/// The decisions with which a repair is confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepairChoices {
    /// Must include all [impacts](RepairSummary::impacts) of the repair.
    pub accept: BTreeSet<RepairImpact>,
}

impl RepairCounts {
    fn add(&mut self, more: Self) {
        self.keys_added += more.keys_added;
        self.keys_changed += more.keys_changed;
        self.keys_removed += more.keys_removed;
        self.outputs_added += more.outputs_added;
        self.outputs_retracted += more.outputs_retracted;
        self.outputs_moved += more.outputs_moved;
        self.unplaced_corrections += more.unplaced_corrections;
        self.late_admitted += more.late_admitted;
        self.calls_refetched += more.calls_refetched;
        self.missed_timer_outputs += more.missed_timer_outputs;
        self.last_values += more.last_values;
        self.requests_added += more.requests_added;
        self.requests_conflicting += more.requests_conflicting;
        self.requests_retracted += more.requests_retracted;
        self.requests_withdrawn += more.requests_withdrawn;
        self.without_content += more.without_content;
        self.dead_letters_closed += more.dead_letters_closed;
        self.dead_letters_updated += more.dead_letters_updated;
        self.new_failures += more.new_failures;
        self.claims += more.claims;
    }
}

impl RepairRemainder {
    fn add(&mut self, more: Self) {
        self.withheld_for_requests += more.withheld_for_requests;
        self.withheld_for_readers += more.withheld_for_readers;
        self.probable_duplicates += more.probable_duplicates;
        self.awaiting_retry += more.awaiting_retry;
        self.withheld_additions += more.withheld_additions;
        self.unmoved_records += more.unmoved_records;
        self.false_duplicates += more.false_duplicates;
        self.obsolete_claims += more.obsolete_claims;
        self.blocked_by_obsolete_claims += more.blocked_by_obsolete_claims;
        self.behind_wrong_watermark += more.behind_wrong_watermark;
        self.forgotten_failures += more.forgotten_failures;
        self.late_before_start += more.late_before_start;
        self.withheld_requests += more.withheld_requests;
        self.conflicting_requests += more.conflicting_requests;
        self.changed_calls += more.changed_calls;
        self.uncanceled_outputs += more.uncanceled_outputs;
        self.arrived_requests += more.arrived_requests;
        self.unresolved_keys += more.unresolved_keys;
        self.overwritten_keys += more.overwritten_keys;
        self.late_records += more.late_records;
    }
}

impl RepairSummary {
    /// The most [state examples](Self::state_examples).
    pub const EXAMPLES_MAX: usize = 20;
    /// The most items in [`still_failing`](Self::still_failing) and in [`unread_state`](Self::unread_state).
    pub const CAUSES_MAX: usize = 10;
    /// The most ranges of offsets in [`skipped`](Self::skipped). The replay's own count is always exact.
    pub const SKIPPED_RANGES_MAX: usize = 20_000;

    /// Adds the summary of another lane or shard.
    pub fn add(&mut self, other: Self) {
        self.counts.add(other.counts);
        self.remaining.add(other.remaining);
        self.first_failure = self.first_failure.take().or(other.first_failure);
        for failing in other.still_failing {
            self.add_still_failing(failing);
        }
        for failing in other.not_inserted {
            self.add_not_inserted(failing);
        }
        self.start_for_late = self.start_for_late.into_iter().chain(other.start_for_late).min();
        self.start_for_corrections =
            self.start_for_corrections.into_iter().chain(other.start_for_corrections).min();
        for (host, calls) in other.unanswered_calls {
            *self.unanswered_calls.entry(host).or_default() += calls;
        }
        self.corrected_topics.extend(other.corrected_topics);
        self.topics_with_corrections.extend(other.topics_with_corrections);
        self.changed_calls.extend(other.changed_calls);
        self.changed_calls.truncate(Self::EXAMPLES_MAX);
        let unread = std::mem::take(&mut self.unread_state).into_iter().chain(other.unread_state);
        self.unread_state = unread.take(Self::CAUSES_MAX).collect();
        self.readers.extend(other.readers);
        self.rewritten_topics.extend(other.rewritten_topics);
        self.corrected_sources.extend(other.corrected_sources);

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

    /// Counts a changed call, and keeps its description if it is among the first.
    pub fn add_changed_call(&mut self, description: String) {
        self.remaining.changed_calls += 1;
        if self.changed_calls.len() < Self::EXAMPLES_MAX {
            self.changed_calls.push(description);
        }
    }

    /// Adds records that still fail to those with the same cause.
    pub fn add_still_failing(&mut self, failing: StillFailing) {
        add_by_cause(&mut self.still_failing, failing);
    }

    /// Adds records that could not be inserted to those with the same cause.
    pub fn add_not_inserted(&mut self, failing: StillFailing) {
        add_by_cause(&mut self.not_inserted, failing);
    }
}

fn add_by_cause(all: &mut Vec<StillFailing>, failing: StillFailing) {
    if let Some(same) = all.iter_mut().find(|same| same.cause == failing.cause) {
        same.records += failing.records;
    } else if all.len() < RepairSummary::CAUSES_MAX {
        all.push(failing);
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
        /// It failed, and repairing it would need an action in the past. Its dead letter stays open.
        Withheld = "withheld",
    }
}
