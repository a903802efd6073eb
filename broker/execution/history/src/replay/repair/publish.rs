//! Writes the corrections, new dead letters and withheld requests of a committed repair, while the lanes run.
//!
//! They are derived from the repair's pages of amendments. Each commit also stores how far publication has come, as a
//! page and an item in it, so everything is written once through any crash.
//!
//! A delayed output that is still pending needs no correction: it is canceled, or replaced. That is decided here and not
//! in the swap, because the decision, its effect and the progress must be in one commit. After a crash, a canceled output
//! could not be told from a delivered one. From the repair's commit on, the broker holds back the delayed records of
//! [those topics](RepairRecord::topics_with_delays).

use std::time::{Duration, Instant};

use logmill_model::{
    Correction, CorrectionKind, DeadLetter, FailureReason, Offset, Record, ScheduleId, Timestamp,
    TopicName,
};
use logmill_runtime::rules::OnFailure;
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::internal::{
    DecisionsRecord, RecordWrite, RepairPhase, RepairRecord, ReplaysRecord, ScheduleRecord,
    SchedulesRecord,
};

use crate::replay::amendments::{Amendment, RepairEntry};
use crate::replay::downstream::is_last_value;
use crate::replay::history::is_dead_letter;
use crate::replay::job::{Job, POLL_INTERVAL};
use crate::replay::outputs::RecordedOutput;
use crate::replay::pages::read_page;
use crate::replay::pending_commit::PendingCommit;
use crate::replay::{Result, rejected};
use crate::{Error, StateError};

/// How long a repair waits for a sender that makes no progress with its withheld requests.
const SENDER_WAIT: Duration = Duration::from_secs(2);

/// The smallest part of an entry that is published in one commit.
enum Item<'a> {
    /// An output or request that was wrong, and was not delayed.
    Retract(&'a Amendment, &'a RecordedOutput),
    /// An output or request that was missing, and is not delayed.
    Add(&'a Amendment, &'a RecordWrite),
    /// All delayed outputs of an amendment, since they may replace each other.
    Delayed(&'a Amendment),
    /// The new verdict, for traces, and the dead letter of a record that fails now.
    Verdict(&'a Amendment),
    /// A request that the sender will turn into a dead letter.
    Request(&'a RecordWrite),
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
}

/// Publishes what remains of a committed repair, whose swap is complete.
pub(super) fn publish(job: &Job, repair: RepairRecord) -> Result<()> {
    let Some(corrections_topic) = job.db.views.catalog().corrections_of(&job.record.name).cloned()
    else {
        return Err(rejected("its corrections topic is missing"));
    };
    let mut publisher = Publisher { job, repair, corrections_topic };

    let mut has_requests = false;
    while let RepairPhase::Publishing(offset, first_item) = publisher.repair.phase {
        let page = publisher.read_page(offset, first_item)?;
        has_requests |= page.entries.iter().any(|entry| matches!(entry, RepairEntry::Request(_)));
        publisher.repair.phase = publisher.publish_next(&page)?;
    }
    if has_requests {
        wait_for_sender(job)?;
    }
    Ok(())
}

/// Waits until the withheld requests are dead letters, so that the user finds them when the repair ends. Gives up on
/// those that wait behind a failing request, or for a paused deployment.
fn wait_for_sender(job: &Job) -> Result<()> {
    let sender = || job.db.views.requests_lane(job.record.deployment);
    let Some((lane, _)) = sender() else { return Ok(()) };
    let end = job.db.log.end_offset(lane.source);

    let mut last_progress = (None, Instant::now());
    while let Some((_, cursor)) = sender()
        && cursor.low_watermark() < end
    {
        let unfinished = cursor.record.next.distance_to(end)
            + (cursor.parked_records.in_source(..end).count()
                + cursor.leases.in_source(..end).count()) as u64;
        if last_progress.0.is_none_or(|before| unfinished < before) {
            last_progress = (Some(unfinished), Instant::now());
        } else if last_progress.1.elapsed() > SENDER_WAIT {
            break;
        }
        job.sleep_until(Instant::now() + POLL_INTERVAL)?;
    }
    Ok(())
}

impl Publisher<'_> {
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
    fn publish_next(&self, page: &Page) -> Result<RepairPhase> {
        match self.commit_items(page, OnFailure::Reject) {
            // The commit had a single item, so no smaller one helps.
            Err(Error::State(StateError::Rejected(rejection))) if is_permanent(&rejection) => {
                tracing::warn!(replay = %self.job.id, %rejection, "a binding has rejected a record of a repair");
                self.job.commit_limit.rejected(1);
                self.commit_items(page, OnFailure::Store)
            }
            result => result,
        }
    }

    /// Commits as many of a page's remaining items as fit, together with the new phase, which it returns.
    fn commit_items(&self, page: &Page, on_failure: OnFailure) -> Result<RepairPhase> {
        let now = self.job.db.clock.now();
        let topics = &self.job.record.outputs;
        let mut pending = PendingCommit::default();
        let mut phase = page.phase_after;
        for (index, item) in page.entries.iter().flat_map(items).enumerate().skip(page.first_item) {
            match item {
                // The swap has written the last values.
                Item::Retract(_, output) if output.is_last_value(topics) => {}
                Item::Add(_, write) if is_last_value(topics, write) => {}
                Item::Retract(amendment, output) => self.retract(&mut pending, amendment, output),
                Item::Add(amendment, write) => self.add(&mut pending, amendment, write),
                Item::Delayed(amendment) => self.change_delayed(&mut pending, amendment, now),
                Item::Verdict(amendment) => self.change_verdict(&mut pending, amendment, now),
                Item::Request(request) => pending.push(request.clone(), 0),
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

    /// Cancels the retracted delayed outputs that are pending, and schedules the added ones that can still take their
    /// place. The others become corrections.
    fn change_delayed(&self, pending: &mut PendingCommit, amendment: &Amendment, now: Timestamp) {
        let mut predecessors = Vec::new();
        for output in &amendment.retracted {
            let is_canceled = self.cancel(pending, output);
            if !is_canceled && output.deliver_at.is_some() {
                self.retract(pending, amendment, output);
            }
            let fate = if is_canceled { Predecessor::Canceled } else { Predecessor::Delivered };
            predecessors.push((output.destination.as_str(), fate));
        }

        let catalog = self.job.db.views.catalog();
        let delayed = amendment.added.iter().filter_map(|write| Some((write, write.deliver_at?)));
        for ((write, due), id) in delayed.zip(&amendment.schedule_ids) {
            let same_topic =
                predecessors.iter().filter(|(topic, _)| *topic == write.topic.as_str());
            let predecessor = same_topic.map(|(_, fate)| *fate).max();
            match catalog.topic(&write.topic) {
                Some(topic) if may_schedule(predecessor, due, now) => {
                    let keyless = partition_seed(amendment) % u64::from(topic.partitions.max(1));
                    let partition =
                        if write.record.key.is_none() { u32::try_from(keyless).ok() } else { None };
                    let schedule =
                        ScheduleRecord { due, topic: topic.id, partition, hops: write.hops };
                    pending.push_schedule(schedule.encode(*id, &write.record), None);
                }
                _ => self.add(pending, amendment, write),
            }
        }
    }

    /// Cancels a delayed output if it is still pending, and returns whether it was.
    fn cancel(&self, pending: &mut PendingCommit, output: &RecordedOutput) -> bool {
        let db = &self.job.db;
        let is_pending = |id: ScheduleId| {
            // After a restore, another record may have the ID.
            db.views.schedules().get(id).is_some_and(|found| Some(found.due) == output.deliver_at)
        };
        let Some(id) = output.schedule_id.filter(|id| is_pending(*id)) else { return false };
        let lock = self.job.wait(db.schedule_ids.locks.lock(id));
        if !is_pending(id) {
            return false;
        }
        pending.push_schedule(SchedulesRecord::Deleted(id).encode(), Some(lock));
        true
    }

    fn retract(&self, pending: &mut PendingCommit, amendment: &Amendment, output: &RecordedOutput) {
        let correction = Correction {
            kind: CorrectionKind::Retract,
            destination: output.destination.clone(),
            cause: amendment.cause.clone(),
            repair: self.job.id.0,
            deliver_at: output.deliver_at,
            content: output.record.clone(),
        };
        self.push_correction(pending, amendment, &correction);
    }

    fn add(&self, pending: &mut PendingCommit, amendment: &Amendment, write: &RecordWrite) {
        let correction = Correction {
            kind: CorrectionKind::Add,
            destination: write.topic.to_string(),
            cause: amendment.cause.clone(),
            repair: self.job.id.0,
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
            let mut dead_letter = RecordWrite::clone(dead_letter);
            let topics = &self.job.record.outputs;
            if amendment.retracted.iter().any(|output| !output.is_last_value(topics)) {
                dead_letter.record = as_probable_duplicate(&dead_letter.record);
            }
            pending.push(dead_letter, partition_seed(amendment));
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

/// Makes the redrive of a dead letter need consent, because readers have got the outputs of its record once already.
fn as_probable_duplicate(letter: &Record) -> Record {
    let Some(failure) = DeadLetter::from_record(letter) else { return letter.clone() };
    let reason = FailureReason::ProbableDuplicate.as_str().to_owned();
    let detail = "it had outputs or requests before a repair made it fail, and a redrive would repeat them; repair again instead";
    DeadLetter { reason, detail: detail.to_owned(), ..failure }.attach_to(letter)
}

/// The items of an entry, in the order of their publication.
fn items(entry: &RepairEntry) -> Vec<Item<'_>> {
    let amendment = match entry {
        RepairEntry::Outcome(_, amendment) => &**amendment,
        RepairEntry::Request(request) => return vec![Item::Request(request)],
        RepairEntry::Claim(..) | RepairEntry::MayHaveArrived(..) => return Vec::new(),
    };
    let retracted = amendment.retracted.iter().filter(|output| output.deliver_at.is_none());
    let added = amendment.added.iter().filter(|write| write.deliver_at.is_none());

    let mut items = Vec::from_iter(retracted.map(|output| Item::Retract(amendment, output)));
    items.extend(added.map(|write| Item::Add(amendment, write)));
    if items.len() < amendment.retracted.len() + amendment.added.len() {
        items.push(Item::Delayed(amendment));
    }
    items.push(Item::Verdict(amendment));
    items
}

/// What has become of a retracted output that an added delayed one replaces. Of several, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Predecessor {
    Canceled,
    Delivered,
}

/// Whether an added delayed output is scheduled, so that readers get it. Otherwise it is only a correction.
fn may_schedule(predecessor: Option<Predecessor>, due: Timestamp, now: Timestamp) -> bool {
    match predecessor {
        Some(Predecessor::Canceled) => true,
        // Readers would act twice.
        Some(Predecessor::Delivered) => false,
        None => due > now,
    }
}

/// Chooses the partition of an amendment's writes that have no key. As in a lane, it is the offset of their cause.
fn partition_seed(amendment: &Amendment) -> u64 {
    amendment.cause.offset.unwrap_or_default().0
}

#[cfg(test)]
mod tests {
    use super::Predecessor::{Canceled, Delivered};
    use super::*;

    #[test]
    fn a_delayed_output_is_scheduled_if_it_replaces_a_pending_one_or_is_new_and_not_yet_due() {
        let now = Timestamp(10);
        for (predecessor, if_due, if_not_due) in
            [(Some(Canceled), true, true), (Some(Delivered), false, false), (None, false, true)]
        {
            assert_eq!(may_schedule(predecessor, Timestamp(9), now), if_due, "{predecessor:?}");
            assert_eq!(
                may_schedule(predecessor, Timestamp(11), now),
                if_not_due,
                "{predecessor:?}"
            );
        }
    }
}
