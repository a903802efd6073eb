//! The preview and the confirmation of a *repair*, which runs a deployment's active version again
//! on a *range* of past records, and applies the result.
//!
//! A repair replaces the module's state (its keys, and their named *entries*), and writes
//! *corrections* that add the missing outputs and *retract* the wrong ones. A compacted output
//! topic gets a new *last value* for each wrong key instead. A repair never sends a missing HTTP
//! request: it becomes a dead letter for the user to decide on.
//!
//! # Terms
//!
//! - A *reader* consumes an output topic. A *later stage* is a reader inside the broker.
//! - A failed record is *withheld* if it stays a dead letter although the module no longer fails on
//!   it. To *redrive* a dead letter is to have it processed again now.
//! - A *call* is an HTTP request whose response returns to the module. It is *safe* if it has no
//!   side effects, like `GET`.
//! - A record *claims* its idempotency key for a time *window*, in which other records with that
//!   key are dropped as duplicates.
//! - A record's *place* is where it belongs in the order of its topic. A *late* record arrived
//!   behind the watermark, and is *admitted* if the repair handles it in its place.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logmill_model::{Offset, Timestamp, TopicName};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{StateValue, VersionStart};

/// A report of what a repair would change, or has changed, and what it leaves as it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairSummary {
    /// The numbers of the repair's changes, by kind.
    #[serde(flatten)]
    pub counts: RepairCounts,
    /// The numbers of records, requests and keys that the repair does not put right.
    pub remaining: RepairRemainder,
    /// The first of the [new failures](RepairCounts::new_failures), with its cause.
    pub first_failure: Option<String>,
    /// The current causes of the records and timers that still fail; at most [`CAUSES_MAX`](Self::CAUSES_MAX).
    pub still_failing: Vec<StillFailing>,
    /// Descriptions of the first [changed calls](RepairRemainder::changed_calls), each with its
    /// record and its difference; at most [`EXAMPLES_MAX`](Self::EXAMPLES_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed_calls: Vec<String>,
    /// The kinds of state that the module used to update, but that the active version never
    /// touches, which suggests that it has renamed them. A kind is the first word of a key or of an
    /// entry's name, and is empty if that does not begin with a letter.
    pub unread_state: BTreeSet<String>,
    /// The causes for which records could not be handled in their right place; at most
    /// [`CAUSES_MAX`](Self::CAUSES_MAX). These records are the [withheld
    /// additions](RepairRemainder::withheld_additions) and the [unmoved
    /// records](RepairRemainder::unmoved_records).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_inserted: Vec<StillFailing>,
    /// The time from which a repair would have to start to admit the [late records before this
    /// one's start](RepairRemainder::late_before_start).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_for_late: Option<Timestamp>,
    /// If the deployment's input topics have corrections that precede the repair's start, the time
    /// from which a repair would have to start to apply them all. It is zero if retention has
    /// removed some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_for_corrections: Option<Timestamp>,
    /// The start of a possibly faulty version that has also handled records before the range. The
    /// repair leaves the results of those as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_range: Option<VersionStart>,
    /// The number of safe calls, by host, that have no recorded response, and that the repair may
    /// send only with `refetch`. It is an estimate, since each response may lead to further calls.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unanswered_calls: BTreeMap<String, u64>,
    /// The output topics that this repair or an earlier one in its range has corrected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub corrected_topics: BTreeSet<TopicName>,
    /// The known readers of the [`corrected_topics`](Self::corrected_topics).
    pub readers: BTreeSet<Downstream>,
    /// The topics for which this repair writes corrections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub topics_with_corrections: BTreeSet<TopicName>,
    /// The compacted topics that get new last values.
    pub rewritten_topics: BTreeSet<TopicName>,
    /// The inputs with corrections that this repair does not apply: lookup tables, compacted
    /// topics, and topics that another repair has corrected since this one began.
    pub corrected_sources: BTreeSet<TopicName>,
    /// The first state keys that the repair changes, ordered by shard, lane and key.
    pub state_examples: Vec<StateDifference>,
    /// The records and timers that the repair does not pass to the module, and so leaves as they
    /// are.
    pub skipped: Vec<SkippedRecords>,
}

/// The numbers of a repair's changes. A changed output or request is one that is added and one that is retracted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairCounts {
    /// The number of keys and entries that only the repaired state has.
    pub keys_added: u64,
    /// The number of keys and entries that get another value or due time.
    pub keys_changed: u64,
    /// The number of keys and entries that only the current state has.
    pub keys_removed: u64,
    /// The number of outputs that were missing, except in compacted topics.
    pub outputs_added: u64,
    /// The number of outputs that were wrong, except in compacted topics.
    pub outputs_retracted: u64,
    /// The number of outputs that were right, but belong in another place of their topic.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub outputs_moved: u64,
    /// The number of corrections that have no known place, so that clients reading the corrected
    /// topic and later stages reject them. Corrections of delayed outputs are not counted.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub unplaced_corrections: u64,
    /// The number of late records that are now handled where they would have been on time.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub late_admitted: u64,
    /// The number of safe HTTP calls that were new or had changed, and that the repair has sent.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub calls_refetched: u64,
    /// The number of outputs of timers that fire only in the repair. They are written only as
    /// corrections, so a queue, webhook, binding or consumer group never gets them.
    pub missed_timer_outputs: u64,
    /// The number of keys in compacted output topics that get a new last value or a tombstone.
    pub last_values: u64,
    /// The number of HTTP requests that were missing. Each becomes a dead letter.
    pub requests_added: u64,
    /// The number of added requests that have the record key of a retracted request which may have
    /// succeeded.
    pub requests_conflicting: u64,
    /// The number of HTTP requests that were wrong.
    pub requests_retracted: u64,
    /// The number of retracted requests that have certainly not arrived, and never will.
    pub requests_withdrawn: u64,
    /// The number of retractions whose original content is no longer retained.
    pub without_content: u64,
    /// The number of dead letters that are closed because their records and timers no longer fail.
    pub dead_letters_closed: u64,
    /// The number of dead letters that stay open but change: their record gets another content, or
    /// they get the reason `probable-duplicate`, which warns that a redrive would probably repeat
    /// an effect.
    pub dead_letters_updated: u64,
    /// The number of records and timers that fail now, and did not before.
    pub new_failures: u64,
    /// The number of idempotency keys that the repair claims or releases.
    pub claims: u64,
}

/// The numbers of records, requests and keys that a repair does not put right.
/// [`RepairSummary::incomplete_reasons`] explains those that need attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairRemainder {
    /// Failed records and timers that stay dead letters, because they would now make an HTTP request or a new call.
    pub withheld_for_requests: u64,
    /// Failed records and timers that stay dead letters, because a reader would miss their outputs.
    pub withheld_for_readers: u64,
    /// Failed records that stay dead letters, because another record took their idempotency key outside the window.
    pub probable_duplicates: u64,
    /// Records and timers that await a retry, a redrive or the response to a call, so the repair
    /// leaves them out. One counts only if a version other than the active one has failed on it, or
    /// if the repair would change its content. Added, moved and late records that still wait behind
    /// another record count too.
    pub awaiting_retry: u64,
    /// Records that a correction has added to an input topic, and that the module fails on or that
    /// cannot be handled at their place in the past.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub withheld_additions: u64,
    /// Late or moved records that keep their original outcome, because they cannot be handled in
    /// their right place.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub unmoved_records: u64,
    /// Records that were dropped for an idempotency key which a corrected record of another partition no longer claims.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub false_duplicates: u64,
    /// Idempotency keys that an earlier version has claimed for a record, and that the active version does not claim for it.
    /// Counts only those that stay claimed, because an HTTP request of that record may have arrived.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub obsolete_claims: u64,
    /// Records that count as duplicates because an earlier version has claimed their idempotency
    /// key for a record for which the active version does not; see
    /// [`obsolete_claims`](Self::obsolete_claims).
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub blocked_by_obsolete_claims: u64,
    /// Records that were late behind a watermark which a wrong event time of a corrected record may have raised.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub behind_wrong_watermark: u64,
    /// Corrected records that are skipped, because they had failed and their dead letters are no longer retained.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub forgotten_failures: u64,
    /// The number of records and timers whose outputs would change, but are not corrected because
    /// that would write about an erased key. Counts only those that may affect other keys, in this
    /// stage or a later one.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub erased_records: u64,
    /// Late records that would be admitted, but whose place precedes the repair's start.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub late_before_start: u64,
    /// HTTP requests that were not sent, and are open dead letters with the reason `unsent` or
    /// `conflicting`, including those that this repair adds.
    pub withheld_requests: u64,
    /// The withheld requests that have the reason `conflicting`: a wrong request for the same
    /// record key may have succeeded.
    pub conflicting_requests: u64,
    /// Wrong HTTP requests that may have reached their receiver, and are open dead letters with the
    /// reason `retracted`, including those that this repair adds.
    pub arrived_requests: u64,
    /// Records and timers that have sent an unsafe call which the active version makes differently. The repair gives the
    /// module the recorded response, and sends nothing.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub changed_calls: u64,
    /// Wrong delayed outputs that are not due yet, and that the repair could not find to cancel
    /// them. If the shard was split, the original shard has them.
    pub uncanceled_outputs: u64,
    /// Keys of compacted output topics whose last value is wrong, and whose right value precedes the range.
    pub unresolved_keys: u64,
    /// Keys of compacted output topics that differ, but that another writer has since written or deleted.
    pub overwritten_keys: u64,
    /// Records that were behind the watermark when they arrived.
    pub late_records: u64,
}

/// A group of records and timers that still fail in a repair, for one cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StillFailing {
    /// The failure's reason, and the first line of its error text.
    pub cause: String,
    /// The number of records and timers with this cause.
    pub records: u64,
    /// The position of the first record or timer with this cause, as text.
    pub example: String,
}

/// A known reader of one of a deployment's output topics.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Downstream {
    /// The output topic that is read.
    pub topic: TopicName,
    /// The kind of reader.
    pub kind: ReaderKind,
    /// The name of the deployment or consumer group; None if the token that started the replay may not see it.
    pub name: Option<String>,
    /// Whether the records that this reader gets leave the broker, directly or through later
    /// stages. A record that it misses is then an action that never happens. False if the replayed
    /// version does not write the topic, and only other versions of the deployment do.
    pub acts: bool,
    /// Whether the reader is a module that affects the outside only through its own HTTP requests
    /// and those of later stages. Their repairs report each request that is missed.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub acts_only_by_http: bool,
}

logmill_model::open_enum! {
    /// The kinds of [`Downstream`] readers.
    ReaderKind {
        /// A consumer module that processes the topic's records.
        Module = "module",
        /// A stream module that uses the topic as a lookup table.
        Table = "table",
        /// A binding, which copies the topic's matching records to other topics.
        Binding = "binding",
        /// A queue, which leases the topic's records to workers.
        Queue = "queue",
        /// A webhook, which sends the topic's records to a URL.
        Webhook = "webhook",
        /// A consumer group.
        Group = "group",
    }
}

impl ReaderKind {
    /// Whether such a reader is a later stage: a reader inside the broker, whose own results depend
    /// on the topic.
    pub fn is_stage(self) -> bool {
        matches!(self, Self::Module | Self::Table | Self::Binding)
    }
}

logmill_model::open_enum! {
    /// A risk of a repair, or of redriving a dead letter. Each must be accepted by name.
    RepairImpact as "impact" {
        /// Records and timers that were processed successfully become dead letters.
        NewFailures = "new-failures",
        /// The active version ignores state from before the range, as it would after a rename.
        UnreadState = "unread-state",
        /// Readers of a compacted output, other than tables, get its new last values as new records.
        NewLastValues = "new-last-values",
        /// Failed records are repaired although readers never get their outputs, which are written
        /// only as corrections.
        MissedOutputs = "missed-outputs",
        /// A redrive sends a request although a wrong one with the same record key may have succeeded. Or a repair uses the
        /// response to an unsafe call that the active version makes differently.
        ConflictingRequests = "conflicting-requests",
        /// A repair starts after some corrections of its input topics, so the deployment never gets
        /// those.
        SkippedCorrections = "skipped-corrections",
        /// A redrive processes a record although it, or another with its idempotency key, may have had effects.
        ProbableDuplicates = "probable-duplicates",
        /// A redrive sends HTTP calls again that their hosts will not recognize, so their effects may be repeated.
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
#[serde(default, remote = "Self", deny_unknown_fields)]
pub struct RepairChoices {
    /// The risks that the user accepts. They must include all [impacts](RepairSummary::impacts) of
    /// the repair.
    pub accept: BTreeSet<RepairImpact>,
}

logmill_model::strict_fields!(RepairChoices);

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
        self.erased_records += more.erased_records;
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
    /// The maximum length of [`state_examples`](Self::state_examples) and of
    /// [`changed_calls`](Self::changed_calls).
    pub const EXAMPLES_MAX: usize = 20;
    /// The maximum length of [`still_failing`](Self::still_failing),
    /// [`not_inserted`](Self::not_inserted) and [`unread_state`](Self::unread_state).
    pub const CAUSES_MAX: usize = 10;
    /// The maximum total number of offset ranges in [`skipped`](Self::skipped). The replay's count
    /// of skipped records is exact even if the list is cut off.
    pub const SKIPPED_RANGES_MAX: usize = 20_000;

    /// Adds the summary of another lane or shard of the same repair. Lists are cut off at their
    /// limits.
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
        self.before_range =
            self.before_range.into_iter().chain(other.before_range).reduce(VersionStart::merge);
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

    /// Removes everything that may quote records or state. The counts stay.
    pub fn remove_examples(&mut self) {
        self.first_failure = None;
        self.still_failing.clear();
        self.not_inserted.clear();
        self.changed_calls.clear();
        self.state_examples.clear();
    }

    /// Counts an unsafe call that the active version makes differently, and keeps its description
    /// if it is among the first.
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

    /// Adds records that could not be handled in their right place to those with the same cause.
    pub fn add_not_inserted(&mut self, failing: StillFailing) {
        add_by_cause(&mut self.not_inserted, failing);
    }
}

/// Adds `failing` to the group with the same cause. A new cause is dropped once there are
/// [`RepairSummary::CAUSES_MAX`] groups.
fn add_by_cause(all: &mut Vec<StillFailing>, failing: StillFailing) {
    if let Some(same) = all.iter_mut().find(|same| same.cause == failing.cause) {
        same.records += failing.records;
    } else if all.len() < RepairSummary::CAUSES_MAX {
        all.push(failing);
    }
}

/// A key or entry of the module's state that a repair adds, changes or removes.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDifference {
    /// The value in the current state, or `None` if the repair adds it.
    pub before: Option<StateValue>,
    /// The value in the repaired state, or `None` if the repair removes it.
    pub after: Option<StateValue>,
    /// Whether a value was cut off after 1 KiB.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
}

/// The records or timers of a partition that a repair skips for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRecords {
    /// The topic of the skipped records, or its ID if it was deleted.
    pub topic: String,
    /// The partition of the skipped records.
    pub partition: u32,
    /// The reason why the records are skipped.
    pub reason: SkipReason,
    /// The offsets of the skipped records, as ranges with exclusive ends.
    pub offsets: Vec<Range<Offset>>,
}

logmill_model::open_enum! {
    /// Why a replay does not pass a record or timer to the module.
    SkipReason {
        /// The record failed, and its dead letter was purged.
        Purged = "purged",
        /// The record failed, and was processed again after a reset.
        Superseded = "superseded",
        /// The record awaits a retry or a redrive, or was removed from the deployment's pending
        /// records while it did.
        Unsettled = "unsettled",
        /// The record's time to live had passed.
        Expired = "expired",
        /// Retention or compaction has removed the record, or its dead letter.
        Removed = "removed",
        /// The record failed, and repairing it would need an action in the past, such as an HTTP
        /// request. Its dead letter stays open.
        Withheld = "withheld",
    }
}
