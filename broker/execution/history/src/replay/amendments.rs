//! The changes that a repair makes to recorded outcomes.
//!
//! Decisions are never rewritten. A repair logs an *amendment* for each outcome that differs; its corrections are
//! derived from these, and later replays compare with them.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_catalog::Catalog;
use logmill_model::{
    CorrectionCause, HttpOutput, Offset, PartitionId, Timer, Timestamp, TopicName,
    serialize_as_array,
};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_state::database::Database;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{REPAIR_PAGE, RecordPosition, SwapStep};
use logmill_wasm::Failure;
use logmill_wire::{Decision, RepairSummary, ReplayTimer, SkipReason, SkippedRecords};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Result;
use super::claims::ClaimOwner;
use super::compare::{EffectiveOutcome, OriginalAttempt, Outcome, timer_hash};
use super::history::{RecordedCommit, is_dead_letter};
use super::job::Job;
use super::outputs::RecordedOutput;
use super::parked::key_hash;
use super::spill::SpillMap;
use crate::limits::REPAIR_PAGE_BYTES;

/// Identifies an outcome within a lane's history, in the order of time.
pub(super) type AmendmentKey = [u64; 5];

/// An item of a page of amendments. Its first field is the lane.
#[derive(Serialize, Deserialize)]
pub(super) enum RepairEntry {
    Outcome(PartitionId, Box<Amendment>),
    /// A failed attempt that the repair has not repeated, since the lane was yet to retry it.
    Deferred(PartitionId, AmendmentKey),
    /// The hash of a key that the repair has claimed in any lane.
    Claim(u64, ClaimOwner),
}

/// The new outcome of a record or timer.
pub(super) struct Amendment {
    pub key: AmendmentKey,
    pub cause: CorrectionCause,
    pub partition: PartitionId,
    /// Set for a timer that the lane has not fired.
    pub new_timer: Option<ReplayTimer>,
    pub replaced: Option<Decision>,
    pub outcome: Outcome,
    /// Whether it never had outputs before, and whether it had HTTP requests.
    pub is_first_effect: bool,
    pub had_requests: bool,
    /// Whether the module got the value of an edited dead letter.
    pub is_edited: bool,
    pub retracted: Vec<RecordedOutput>,
    pub kept: Vec<RecordedOutput>,
    pub added: Vec<RecordWrite>,
    pub dead_letter: Option<Box<RecordWrite>>,
}

serialize_as_array!(Amendment [
    key, cause, partition, new_timer, replaced, outcome, is_first_effect, had_requests, is_edited, retracted, kept,
    added, dead_letter
]);

/// The key of a commit's attempt.
pub(super) fn attempt_key(commit: &RecordedCommit, index: usize) -> AmendmentKey {
    [commit.decisions.time.0, commit.hash, 0, index as u64, 0]
}

/// The key of a timer that the lane has not fired, and that fires before the attempt with this index.
pub(super) fn timer_key(commit: &RecordedCommit, index: usize, timer: &Timer) -> AmendmentKey {
    let [time, hash, kind] = timers_of(commit);
    [time, hash, kind, index as u64, timer_hash(timer)]
}

/// The common prefix of the keys of such timers.
pub(super) fn timers_of(commit: &RecordedCommit) -> [u64; 3] {
    [commit.decisions.time.0, commit.hash, 1]
}

/// Compares outputs as multisets. Returns the old ones that are kept and retracted, and the new ones that are added.
pub(super) fn difference(
    old: Vec<RecordedOutput>,
    new: &[RecordWrite],
) -> ([Vec<RecordedOutput>; 2], Vec<RecordWrite>) {
    let mut unmatched = old.iter().counts_by(|output| output.hash);
    let mut take = |hash| {
        unmatched.get_mut(&hash).filter(|count| **count > 0).map(|count| *count -= 1).is_some()
    };
    let added = new.iter().filter(|write| !take(hash_of(write))).cloned().collect();
    (old.into_iter().partition(|output| !take(output.hash) || output.is_duplicate).into(), added)
}

impl From<Amendment> for EffectiveOutcome {
    fn from(
        Amendment { outcome, is_first_effect, had_requests, mut kept, added, .. }: Amendment,
    ) -> Self {
        let had_requests = had_requests || added.iter().any(RecordWrite::is_request);
        kept.extend(added.into_iter().map(|write| RecordedOutput {
            destination: write.topic.to_string(),
            hash: hash_of(&write),
            record: Some(write.record),
            deliver_at: write.deliver_at,
            is_duplicate: false,
        }));
        Self {
            outcome,
            had_outputs: !is_first_effect || outcome.outputs > 0,
            had_requests,
            corrected: Some(kept),
        }
    }
}

fn hash_of(write: &RecordWrite) -> u32 {
    OutputsHash::default().add(write)
}

impl Amendment {
    /// The retraction that keeps its first effect from being sent, since that may only have moved from another record
    /// or timer. A dead letter has certainly had none, so only an equal request counts.
    pub(super) fn veto(&self, write: &RecordWrite) -> Option<u64> {
        let key = self.cause.key.as_deref();
        match self.replaced.is_some_and(is_dead_letter) || key.is_none() {
            true => write.is_request().then(|| retraction(key, Some(hash_of(write)))),
            false => Some(retraction(key, None)),
        }
    }
}

/// Collects values in encoded pages.
pub(super) struct Pages {
    full: SpillMap<Bytes>,
    count: u64,
    /// The values of the last page.
    open: Vec<u8>,
}

impl Pages {
    pub(super) fn new(db: &Database) -> Self {
        Self { full: SpillMap::new(db), count: 0, open: Vec::new() }
    }

    pub(super) fn push(&mut self, value: &impl Serialize) -> Result<()> {
        self.open.extend_from_slice(REPAIR_PAGE.body(&REPAIR_PAGE.encode(value))?);
        if self.open.len() >= REPAIR_PAGE_BYTES { self.close() } else { Ok(()) }
    }

    /// Ends the last page, and frees its memory.
    pub(super) fn close(&mut self) -> Result<()> {
        if !self.open.is_empty() {
            // An array of indefinite length (RFC 8949, section 3.2.2).
            let page = REPAIR_PAGE
                .value(&[&[0x9F][..], &std::mem::take(&mut self.open), &[0xFF]].concat());
            self.full.insert(&[self.count], &page)?;
            self.count += 1;
        }
        Ok(())
    }

    /// Moves the pages to `_repairs`.
    pub(super) fn write(&mut self, job: &Job) -> Result<()> {
        self.close()?;
        for page in self.full.values(&[]) {
            job.check()?;
            job.wait(job.db.write_page(job.record.deployment, &page?))?;
        }
        *self = Self::new(&job.db);
        Ok(())
    }
}

/// Reads the page at `next`, and moves that past it.
pub(super) fn read_entries<T: DeserializeOwned>(job: &Job, next: &mut Offset) -> Result<Vec<T>> {
    job.check()?;
    Ok(job.wait(job.db.read_page(job.record.deployment, next))?)
}

/// What a repair has found in the outcomes of a lane.
pub(super) struct Findings {
    lane: PartitionId,
    /// Without the state and the unsent outputs.
    summary: RepairSummary,
    skipped: HashMap<(PartitionId, SkipReason), Vec<Range<Offset>>>,
    /// The last record whose effect cannot be repeated, and the time of its commit.
    pub(super) omitted: Option<(RecordPosition, Timestamp)>,
    /// Of [`RepairEntry`] and of [`SwapStep`].
    pub(super) entries: Pages,
    pub(super) swap: Pages,
    /// By [`retraction`].
    retractions: SpillMap<()>,
    /// The first effects: by destination those without a [veto](Amendment::veto), and by their number the others.
    unsent: BTreeMap<TopicName, u64>,
    doubtful: SpillMap<(u64, Option<TopicName>)>,
}

impl Findings {
    pub(super) fn new(db: &Database, lane: PartitionId) -> Self {
        let (summary, skipped, omitted, unsent) = Default::default();
        let (entries, swap) = (Pages::new(db), Pages::new(db));
        Self {
            lane,
            summary,
            skipped,
            omitted,
            entries,
            swap,
            retractions: SpillMap::new(db),
            unsent,
            doubtful: SpillMap::new(db),
        }
    }

    /// Adds an outcome that differs, with its open dead letter and its last failure in the replay.
    pub(super) fn add(
        &mut self,
        amendment: Amendment,
        open_letter: Option<RecordPosition>,
        failure: Option<&Failure>,
    ) -> Result<()> {
        let RepairSummary { counts, first_failure, .. } = &mut self.summary;
        let [was_dead, ends_dead] = [amendment.replaced, amendment.outcome.decision]
            .map(|decision| decision.is_some_and(is_dead_letter));
        if let Some(failure) = failure.filter(|_| ends_dead && !was_dead) {
            counts.new_failures += 1;
            first_failure.get_or_insert_with(|| format!("{} ({failure})", amendment.cause));
        }
        if let Some(letter) = open_letter.filter(|_| !ends_dead) {
            counts.dead_letters_closed += 1;
            self.swap.push(&SwapStep::Close(letter))?;
        }
        let key = amendment.cause.key.as_deref();
        for output in &amendment.retracted {
            let is_request = output.destination == HttpOutput::TOPIC;
            *if is_request {
                &mut counts.requests_retracted
            } else {
                &mut counts.outputs_retracted
            } += 1;
            counts.without_content += u64::from(output.record.is_none());
            if is_request {
                self.retractions.insert(&[retraction(key, Some(output.hash))], &())?;
            }
        }
        for write in &amendment.added {
            *if write.is_request() {
                &mut counts.requests_added
            } else {
                &mut counts.outputs_added
            } += 1;
            match amendment.veto(write) {
                _ if !amendment.is_first_effect => {}
                None => *self.unsent.entry(write.topic.clone()).or_default() += 1,
                Some(veto) => {
                    let topic = (!write.is_request()).then(|| write.topic.clone());
                    self.doubtful
                        .insert(&[counts.requests_added + counts.outputs_added], &(veto, topic))?;
                }
            }
        }
        if !amendment.retracted.is_empty() {
            self.add_retraction(key)?;
        }
        self.entries.push(&RepairEntry::Outcome(self.lane, Box::new(amendment)))
    }

    /// Notes that the key of a record or timer has a retraction, of this repair or of an earlier one.
    pub(super) fn add_retraction(&self, key: Option<&[u8]>) -> Result<()> {
        let key = [retraction(key, None)];
        self.retractions.get(&key)?.map_or_else(|| self.retractions.insert(&key, &()), Ok)
    }

    /// Adds an attempt that was not repeated.
    pub(super) fn skip(
        &mut self,
        position: RecordPosition,
        recorded: &OriginalAttempt,
        reason: SkipReason,
        is_listed: bool,
        is_omitted: bool,
    ) -> Result<()> {
        if is_omitted {
            self.omitted = Some((position, recorded.commit.append_ts));
        }
        let RecordPosition { partition, offset } = position;
        let ranges = self.skipped.entry((partition, reason)).or_default();
        if let Some(last) = ranges.last_mut().filter(|last| is_listed && last.end == offset) {
            last.end = offset.next();
        } else if is_listed && ranges.len() < RepairSummary::SKIPPED_RANGES_MAX {
            ranges.push(offset..offset.next());
        }
        match (reason, recorded.decision) {
            (SkipReason::Unsettled, Decision::Retried(_)) => self.entries.push(
                &RepairEntry::Deferred(self.lane, attempt_key(&recorded.commit, recorded.index)),
            ),
            _ => Ok(()),
        }
    }

    /// Sums them up, and adds each veto that applies to `vetoes`.
    pub(super) fn summarize(
        &mut self,
        catalog: &Catalog,
        vetoes: &mut Pages,
    ) -> Result<RepairSummary> {
        let mut summary = self.summary.clone();
        let mut count = |topic: Option<&TopicName>, number| {
            summary.counts.unsent += number;
            if topic
                .and_then(|topic| catalog.topic(topic))
                .is_some_and(|topic| topic.policy.compact)
            {
                summary.compacted = topic.cloned();
            }
        };
        self.unsent.iter().for_each(|(topic, number)| count(Some(topic), *number));
        for output in self.doubtful.values(&[]) {
            let (veto, topic) = output?;
            match self.retractions.get(&[veto])? {
                Some(()) => vetoes.push(&veto_key(self.lane, veto))?,
                None => count(topic.as_ref(), 1),
            }
        }
        let skipped =
            self.skipped.iter().sorted_by_key(|((source, reason), _)| (*source, reason.as_str()));
        summary.skipped.extend(skipped.map(|((source, reason), offsets)| SkippedRecords {
            topic: catalog.display_topic(source.topic),
            partition: source.index,
            reason: *reason,
            offsets: offsets.clone(),
        }));
        [&mut self.entries, &mut self.swap, vetoes].into_iter().try_for_each(Pages::close)?;
        Ok(summary)
    }
}

/// Identifies a veto among those of all lanes.
pub(super) fn veto_key(lane: PartitionId, veto: u64) -> [u64; 3] {
    [lane.topic.0, lane.index.into(), veto]
}

/// Stands for the retractions of a record key; with a hash, only for those of that HTTP request.
fn retraction(key: Option<&[u8]>, request: Option<u32>) -> u64 {
    key_hash(key.unwrap_or_default()) ^ request.map_or(0, |hash| u64::from(hash) + 1)
}
