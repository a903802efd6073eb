//! Writes the corrections, emitted outputs and new dead letters of a committed repair, while the lanes run.
//!
//! They are derived from the repair's pages of amendments. Each commit also stores how far publication has come, as a
//! page and an item in it, so everything is written once through any crash.

use logmill_model::{Correction, CorrectionKind, Offset, PartitionId, Timestamp, TopicName};
use logmill_runtime::rules::OnFailure;
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{DecisionsRecord, RepairPhase, RepairRecord, ReplaysRecord};

use crate::replay::amendments::{Amendment, RepairEntry};
use crate::replay::first_effects::RetractionId;
use crate::replay::history::is_dead_letter;
use crate::replay::job::Job;
use crate::replay::outputs::RecordedOutput;
use crate::replay::pages::read_page;
use crate::replay::pending_commit::PendingCommit;
use crate::replay::spill::SpillMap;
use crate::replay::{Result, rejected};
use crate::{Error, StateError};

/// The smallest part of an amendment that is published in one commit.
enum Item<'a> {
    Retract(&'a RecordedOutput),
    Add(&'a RecordWrite),
    /// The new verdict, for traces, and the dead letter of a record that fails now.
    Verdict,
}

/// Where an output goes that a repair has added.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Additions {
    /// It becomes only a correction.
    CorrectOnly,
    /// A first effect is also written to its destination (`--emit`).
    EmitFirstEffects,
}

/// A page of amendments that is being published.
struct Page {
    offset: Offset,
    entries: Vec<RepairEntry>,
    /// The index of its first item that is not published yet.
    first_item: usize,
    /// The phase of the repair once all its items are published.
    phase_after: RepairPhase,
}

struct Publisher<'a> {
    job: &'a Job,
    repair: RepairRecord,
    corrections_topic: TopicName,
    /// The retractions that keep first effects from being emitted. Empty unless the repair emits.
    blocking_retractions: SpillMap<()>,
}

/// Publishes what remains of a committed repair, whose swap is complete.
pub(super) fn publish(job: &Job, repair: RepairRecord) -> Result<()> {
    let Some(corrections_topic) = job.db.views.catalog().corrections_of(&job.record.name).cloned()
    else {
        return Err(rejected("its corrections topic is missing"));
    };
    let blocking_retractions = SpillMap::new(&job.db);
    let mut publisher = Publisher { job, repair, corrections_topic, blocking_retractions };

    let mut additions = Additions::CorrectOnly;
    if job.current_record().choices.is_some_and(|choices| choices.emit == Some(true)) {
        additions = Additions::EmitFirstEffects;
        publisher.load_blocking_retractions()?;
    }

    while let RepairPhase::Publishing(offset, first_item) = publisher.repair.phase {
        let page = publisher.read_page(offset, first_item)?;
        publisher.repair.phase = publisher.publish_next(&page, additions)?;
    }
    Ok(())
}

impl Publisher<'_> {
    fn load_blocking_retractions(&self) -> Result<()> {
        let mut next = self.repair.amendments.end;
        while next < self.repair.swap.start {
            for key in read_page::<[u64; 3]>(self.job, &mut next)? {
                self.blocking_retractions.insert(&key, &())?;
            }
        }
        Ok(())
    }

    fn read_page(&self, offset: Offset, first_item: usize) -> Result<Page> {
        let end = self.repair.amendments.end;
        let mut next = offset;
        // A repair that changes only state has no page of amendments.
        let entries = if offset < end { read_page(self.job, &mut next)? } else { Vec::new() };
        let phase_after =
            if next < end { RepairPhase::Publishing(next, 0) } else { RepairPhase::Complete };
        Ok(Page { offset, entries, first_item, phase_after })
    }

    /// Makes the next commit for a page, and returns the new phase.
    fn publish_next(&self, page: &Page, additions: Additions) -> Result<RepairPhase> {
        let job = self.job;
        match self.commit_items(page, additions, OnFailure::Reject) {
            // The commit had a single item, so no smaller one helps. Its correction says that it was not emitted.
            Err(Error::State(StateError::Rejected(rejection))) if is_permanent(&rejection) => {
                tracing::warn!(replay = %job.id, %rejection, "an output of a repair is only a correction");
                job.wait(job.records.update(job.id, |record| {
                    let counts = &mut record.repair.get_or_insert_default().counts;
                    counts.not_accepted += u64::from(additions == Additions::EmitFirstEffects);
                }))?;
                job.commit_limit.rejected(1);
                self.commit_items(page, Additions::CorrectOnly, OnFailure::Store)
            }
            result => result,
        }
    }

    /// Commits as many of a page's remaining items as fit, together with the new phase, which it returns.
    fn commit_items(
        &self,
        page: &Page,
        additions: Additions,
        on_failure: OnFailure,
    ) -> Result<RepairPhase> {
        let now = self.job.db.clock.now();
        let mut pending = PendingCommit::default();
        let mut phase = page.phase_after;
        for (index, (lane, amendment, item)) in
            items(&page.entries).enumerate().skip(page.first_item)
        {
            match item {
                Item::Retract(output) => self.retract(&mut pending, amendment, output),
                Item::Add(write) => {
                    let is_emitted = additions == Additions::EmitFirstEffects
                        && self.may_emit(lane, amendment, write)?;
                    self.add(&mut pending, amendment, write, is_emitted);
                    if is_emitted {
                        emit(&mut pending, amendment, write, now);
                    }
                }
                Item::Verdict => self.change_verdict(&mut pending, amendment, now),
            }
            pending.end_outcome();
            if pending.is_full(self.job) {
                phase = RepairPhase::Publishing(page.offset, index + 1);
                break;
            }
        }

        let repair = RepairRecord { phase, ..self.repair.clone() };
        pending.records.push(ReplaysRecord::Repair(self.job.id, Some(repair)));
        pending.commit(self.job, None, on_failure)?;
        Ok(phase)
    }

    /// Whether an added output is a first effect that no retraction blocks.
    fn may_emit(
        &self,
        lane: PartitionId,
        amendment: &Amendment,
        write: &RecordWrite,
    ) -> Result<bool> {
        if !amendment.is_first_effect {
            return Ok(false);
        }
        match RetractionId::blocking(amendment, write) {
            Some(id) => Ok(self.blocking_retractions.get(&id.in_lane(lane))?.is_none()),
            None => Ok(true),
        }
    }

    fn retract(&self, pending: &mut PendingCommit, amendment: &Amendment, output: &RecordedOutput) {
        let correction = Correction {
            kind: CorrectionKind::Retract,
            destination: output.destination.clone(),
            cause: amendment.cause.clone(),
            repair: Some(self.job.id.0),
            is_emitted: false,
            deliver_at: output.deliver_at,
            content: output.record.clone(),
        };
        self.push_correction(pending, amendment, &correction);
    }

    fn add(
        &self,
        pending: &mut PendingCommit,
        amendment: &Amendment,
        write: &RecordWrite,
        is_emitted: bool,
    ) {
        let correction = Correction {
            kind: CorrectionKind::Add,
            destination: write.topic.to_string(),
            cause: amendment.cause.clone(),
            repair: Some(self.job.id.0),
            is_emitted,
            deliver_at: write.deliver_at,
            content: Some(write.record.clone()),
        };
        self.push_correction(pending, amendment, &correction);
    }

    fn push_correction(
        &self,
        pending: &mut PendingCommit,
        amendment: &Amendment,
        correction: &Correction,
    ) {
        let hops = 1;
        let write = RecordWrite::new(self.corrections_topic.clone(), correction.to_record(), hops);
        pending.push(write, partition_seed(amendment));
    }

    /// Records a changed verdict in `_decisions`, and writes the dead letter of a record that had none.
    fn change_verdict(&self, pending: &mut PendingCommit, amendment: &Amendment, now: Timestamp) {
        // A timer that only one of the two versions has fired has no offset, or no new verdict.
        let (Some(offset), Some(decision)) = (amendment.cause.offset, amendment.outcome.decision)
        else {
            return;
        };
        if amendment.replaced == Some(decision) {
            return;
        }

        if let Some(dead_letter) = &amendment.dead_letter
            && !amendment.replaced.is_some_and(is_dead_letter)
        {
            pending.push(RecordWrite::clone(dead_letter), partition_seed(amendment));
        }

        let all = &mut pending.decisions;
        let existing = all.iter().position(|decisions| decisions.source == amendment.partition);
        let index = existing.unwrap_or_else(|| {
            let version = self.job.record.version.number;
            let decisions = DecisionsRecord::new(amendment.partition, version, now);
            all.push(DecisionsRecord { replay: Some(self.job.id.0), ..decisions });
            all.len() - 1
        });
        all[index].push(offset, 1, decision, &[], None);
    }
}

/// The items of a page in the order of their publication, each with its lane and amendment.
fn items(entries: &[RepairEntry]) -> impl Iterator<Item = (PartitionId, &Amendment, Item<'_>)> {
    let amendments = entries.iter().filter_map(|entry| match entry {
        RepairEntry::Outcome(lane, amendment) => Some((*lane, &**amendment)),
        RepairEntry::Deferred(..) | RepairEntry::Claim(..) => None,
    });
    amendments.flat_map(|(lane, amendment)| {
        let retractions = amendment.retracted.iter().map(Item::Retract);
        let additions = amendment.added.iter().map(Item::Add);
        let items = retractions.chain(additions).chain([Item::Verdict]);
        items.map(move |item| (lane, amendment, item))
    })
}

/// Writes an added output to its destination. A delayed one that is already due is written at once.
fn emit(pending: &mut PendingCommit, amendment: &Amendment, write: &RecordWrite, now: Timestamp) {
    let deliver_at = write.deliver_at.filter(|due| *due > now);
    pending.push(RecordWrite { deliver_at, ..write.clone() }, partition_seed(amendment));
}

/// Chooses the partition of an amendment's writes that have no key. As in a lane, it is the offset of their cause.
fn partition_seed(amendment: &Amendment) -> u64 {
    amendment.cause.offset.unwrap_or_default().0
}
