//! Publication, the last phase of a repair: writes its corrections, new dead letters and withheld
//! requests while the lanes run.
//!
//! A committed repair has logged an *amendment* for each outcome that it changes, in *pages* of the
//! internal topic `_repairs`. Publication divides each page into *items*, and derives its writes
//! from these. **Each commit also stores the next page and item, so everything is written exactly
//! once, also across a crash.**
//!
//! A *retracted* output is one that the lane wrote but the repaired version does not. A *withheld
//! request* is an HTTP request that needs an operator's decision. It is appended with a header that
//! makes the *sender*, the lane that sends the deployment's requests, turn it into a dead letter.
//!
//! A delayed output that is still pending needs no correction: it is canceled, or replaced. That is
//! decided here and not when the state is swapped, because the decision, its effect and the
//! progress must be in one commit. Otherwise a canceled output could not be distinguished from a
//! delivered one after a crash. From the repair's commit on, the broker holds back the delayed
//! records of [the affected topics](RepairRecord::topics_with_delays).

use std::time::{Duration, Instant};

use logmill_model::{
    Correction, CorrectionKind, DeadLetter, FailureReason, HttpOutput, Offset, Record,
    RequestCorrection, ScheduleId, Timestamp, TopicName,
};
use logmill_runtime::rules::OnFailure;
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::internal::{
    DecisionsRecord, RecordWrite, RepairPhase, RepairRecord, ReplaysRecord, ScheduleRecord,
    SchedulesRecord,
};

use crate::replay::Result;
use crate::replay::amendments::{Amendment, RepairEntry};
use crate::replay::destinations::partition_of;
use crate::replay::history::is_dead_letter;
use crate::replay::job::{Job, POLL_INTERVAL};
use crate::replay::output_changes::{OutputCorrection, delayed_correction};
use crate::replay::outputs::RecordedOutput;
use crate::replay::pages::read_page;
use crate::replay::pending_commit::PendingCommit;
use crate::{Error, StateError};

/// How long a repair waits for a sender that makes no progress in turning the withheld requests
/// into dead letters.
const SENDER_WAIT: Duration = Duration::from_secs(2);

/// The hop count of a correction, which counts as the output of one module.
const CORRECTION_HOPS: u8 = 1;

/// A unit of publication. The writes of one item are always in the same commit.
enum Item<'a> {
    /// The correction of an output that is not delayed.
    Output(&'a OutputCorrection),
    /// The correction of an HTTP request that was missing or wrong. The record is the request, or
    /// `None` if it is no longer retained.
    RequestCorrection(&'a Amendment, CorrectionKind, Option<&'a Record>),
    /// All delayed outputs of an amendment, since they may replace each other.
    Delayed(&'a Amendment),
    /// The amendment's new verdict, which is recorded for traces, and the dead letter of a record
    /// that fails now.
    Verdict(&'a Amendment),
    /// A request that the sender will turn into a dead letter.
    Request(&'a RecordWrite),
}

/// A page of amendments that is being published.
struct Page {
    offset: Offset,
    entries: Vec<RepairEntry>,
    /// The index of the page's first item that is not published yet.
    first_item: usize,
    /// The phase of the repair once all items of the page are published.
    phase_after: RepairPhase,
}

struct Publisher<'a> {
    job: &'a Job,
    repair: RepairRecord,
}

/// Publishes the items of a committed repair that are not published yet. The repair must have
/// swapped its state in.
pub(super) fn publish(job: &Job, repair: RepairRecord) -> Result<()> {
    let mut publisher = Publisher { job, repair };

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

/// Waits until the sender has turned the withheld requests into dead letters, so that the user
/// finds them when the repair ends. Gives up after [`SENDER_WAIT`] without progress, as happens
/// behind a failing request or in a paused deployment.
fn wait_for_sender(job: &Job) -> Result<()> {
    let sender = || job.db.views.requests_lane(job.record.deployment);
    let Some((lane, _)) = sender() else { return Ok(()) };
    let end = job.db.log.end_offset(lane.source);

    let mut fewest_unfinished = None;
    let mut last_progress_at = Instant::now();
    while let Some((_, cursor)) = sender()
        && cursor.low_watermark() < end
    {
        let unread = cursor.record.next.distance_to(end);
        let parked = cursor.parked_records.in_source(..end).count();
        let leased = cursor.leases.in_source(..end).count();
        let unfinished = unread + (parked + leased) as u64;

        if fewest_unfinished.is_none_or(|fewest| unfinished < fewest) {
            fewest_unfinished = Some(unfinished);
            last_progress_at = Instant::now();
        } else if last_progress_at.elapsed() > SENDER_WAIT {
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

    /// Publishes the next items of a page in one commit, and returns the repair's new phase.
    fn publish_next(&self, page: &Page) -> Result<RepairPhase> {
        match self.commit_items(page, OnFailure::Reject) {
            // The commit had a single item, so a smaller commit cannot help. The repair must not
            // fail, so the record is stored without the copies that cannot be made.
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
        let mut pending = PendingCommit::default();
        let mut phase = page.phase_after;
        for (index, item) in page.entries.iter().flat_map(items).enumerate().skip(page.first_item) {
            match item {
                Item::Output(OutputCorrection { topic, partition, correction, .. }) => {
                    self.correct_output(&mut pending, topic, *partition, correction);
                }
                Item::RequestCorrection(amendment, kind, request) => {
                    self.correct_request(&mut pending, amendment, kind, request);
                }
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

    /// Publishes the changes of an amendment's delayed outputs. A retracted output is canceled if
    /// it is still pending. An added one is scheduled if it replaces only canceled outputs of its
    /// topic, or if it replaces none and is not due yet. All others become corrections.
    fn change_delayed(&self, pending: &mut PendingCommit, amendment: &Amendment, now: Timestamp) {
        let mut predecessors = Vec::new();
        for change in &amendment.corrections {
            if change.correction.kind != CorrectionKind::Add {
                predecessors.push((change.topic.as_str(), Predecessor::Delivered));
            }
        }
        for output in &amendment.others.retracted {
            let is_canceled = self.cancel(pending, output);
            if !is_canceled && output.deliver_at.is_some() {
                self.correct_delayed(pending, amendment, CorrectionKind::Retract, output);
            }
            let fate = if is_canceled { Predecessor::Canceled } else { Predecessor::Delivered };
            predecessors.push((output.destination.as_str(), fate));
        }

        let catalog = self.job.db.views.catalog();
        let delayed =
            amendment.others.added.iter().filter_map(|write| Some((write, write.deliver_at?)));
        for ((write, due), id) in delayed.zip(&amendment.schedule_ids) {
            let same_topic =
                predecessors.iter().filter(|(topic, _)| *topic == write.topic.as_str());
            let predecessor = same_topic.map(|(_, fate)| *fate).max();
            match catalog.topic(&write.topic) {
                Some(topic) if may_schedule(predecessor, due, now) => {
                    let partition = match write.record.key {
                        Some(_) => None,
                        None => {
                            let seed = partition_seed(amendment);
                            Some(partition_of(&self.job.db.views, &write.topic, None, seed))
                        }
                    };
                    let schedule =
                        ScheduleRecord { due, topic: topic.id, partition, hops: write.hops };
                    pending.push_schedule(schedule.encode(*id, &write.record), None);
                }
                _ => self.correct_delayed(
                    pending,
                    amendment,
                    CorrectionKind::Add,
                    &write.clone().into(),
                ),
            }
        }
    }

    /// Adds the cancellation of a delayed output to the commit if the output is still pending.
    /// Returns whether it was pending.
    fn cancel(&self, pending: &mut PendingCommit, output: &RecordedOutput) -> bool {
        let db = &self.job.db;
        let is_pending = |id: ScheduleId| {
            // After a restore, another record may have the ID.
            db.views.schedules().get(id).is_some_and(|found| Some(found.due) == output.deliver_at)
        };
        let Some(id) = output.schedule_id.filter(|id| is_pending(*id)) else { return false };
        // The record may be delivered until its lock is held, so the check is repeated.
        let lock = self.job.block_on(db.schedule_ids.locks.lock(id));
        if !is_pending(id) {
            return false;
        }
        pending.push_schedule(SchedulesRecord::Deleted(id).encode(), Some(lock));
        true
    }

    /// Writes a correction to a partition of `TOPIC.corrections`, unless the topic has been deleted since.
    fn correct_output(
        &self,
        pending: &mut PendingCommit,
        topic: &TopicName,
        partition: u32,
        correction: &Correction,
    ) {
        if let Some((name, corrections)) = self.job.db.views.catalog().corrections_of(topic)
            && partition < corrections.partitions
        {
            pending.push_to(
                RecordWrite::new(name, correction.to_record(), CORRECTION_HOPS),
                partition,
            );
        }
    }

    /// Writes the correction of a delayed output that can no longer be canceled or scheduled.
    fn correct_delayed(
        &self,
        pending: &mut PendingCommit,
        amendment: &Amendment,
        kind: CorrectionKind,
        output: &RecordedOutput,
    ) {
        let (Ok(topic), Some(due)) = (output.destination.parse(), output.deliver_at) else {
            return;
        };
        let identity = amendment.key.identity(self.job.lane(amendment.partition));
        let correction = delayed_correction(kind, self.job.id.0, identity, output, due);
        let key = output.record.as_ref().and_then(|record| record.key.as_deref());
        let partition = partition_of(&self.job.db.views, &topic, key, partition_seed(amendment));
        self.correct_output(pending, &topic, partition, &correction);
    }

    /// Writes the correction of an HTTP request to the deployment's topic
    /// `NAME.requests.corrections`.
    fn correct_request(
        &self,
        pending: &mut PendingCommit,
        amendment: &Amendment,
        kind: CorrectionKind,
        request: Option<&Record>,
    ) {
        // The topic exists unless the version that made the request has been removed, and no other may make any.
        let catalog = self.job.db.views.catalog();
        let Some(topic) = catalog.request_corrections_of(&self.job.record.name) else { return };
        let cause = amendment.cause.clone();
        let correction =
            RequestCorrection { kind, cause, repair: self.job.id.0, content: request.cloned() };
        let write = RecordWrite::new(topic.clone(), correction.to_record(), CORRECTION_HOPS);
        pending.push(write, partition_seed(amendment));
    }

    /// Records a changed verdict in `_decisions`, and writes the dead letter of a record that had none.
    fn change_verdict(&self, pending: &mut PendingCommit, amendment: &Amendment, now: Timestamp) {
        // A timer that only one of the two versions has fired has no offset, or no new verdict.
        let (Some(offset), Some(decision)) = (amendment.cause.offset, amendment.outcome.decision)
        else {
            return;
        };
        if amendment.replaced == Some(decision) || Correction::is_added_id(offset) {
            return;
        }

        if let Some(dead_letter) = &amendment.dead_letter
            && !amendment.replaced.is_some_and(is_dead_letter)
        {
            let mut dead_letter = RecordWrite::clone(dead_letter);
            let topics = &self.job.record.outputs;
            let has_retractions = !amendment.corrections.is_empty()
                || amendment.others.retracted.iter().any(|output| !output.is_last_value(topics));
            if has_retractions {
                dead_letter.record = as_probable_duplicate(&dead_letter.record);
            }
            pending.push(dead_letter, partition_seed(amendment));
        }

        let records = &mut pending.decisions;
        let existing = records.iter().position(|record| record.source == amendment.partition);
        let index = existing.unwrap_or_else(|| {
            let version = self.job.record.version.number;
            let decisions = DecisionsRecord::new(amendment.partition, version, now);
            records.push(DecisionsRecord { replay: Some(self.job.id.0), ..decisions });
            records.len() - 1
        });
        records[index].push(offset, 1, decision, &[], None);
    }
}

/// Returns the dead letter with the reason `probable-duplicate`, so that redriving it needs the
/// operator's consent. Readers have already received the outputs of its record.
fn as_probable_duplicate(dead_letter: &Record) -> Record {
    let Some(failure) = DeadLetter::from_record(dead_letter) else { return dead_letter.clone() };
    let reason = FailureReason::ProbableDuplicate.as_str().to_owned();
    let detail = "it had outputs or requests before a repair made it fail, and a redrive would repeat them; repair again instead";
    DeadLetter { reason, detail: detail.to_owned(), ..failure }.attach_to(dead_letter)
}

/// Divides an entry of a page into its items, in the order of their publication.
fn items(entry: &RepairEntry) -> Vec<Item<'_>> {
    let amendment = match entry {
        RepairEntry::Outcome(_, amendment) => &**amendment,
        RepairEntry::Request(request) => return vec![Item::Request(request)],
        RepairEntry::Claim(..)
        | RepairEntry::Freed(..)
        | RepairEntry::MayHaveArrived(..)
        | RepairEntry::Admitted(..)
        | RepairEntry::Response(..) => return Vec::new(),
    };
    let mut items = Vec::from_iter(amendment.corrections.iter().map(Item::Output));

    // Last values of compacted topics need no item, since they were written together with the new
    // state.
    for request in
        amendment.others.retracted.iter().filter(|output| output.destination == HttpOutput::TOPIC)
    {
        items.push(Item::RequestCorrection(
            amendment,
            CorrectionKind::Retract,
            request.record.as_ref(),
        ));
    }
    for request in amendment.others.added.iter().filter(|write| write.is_request()) {
        items.push(Item::RequestCorrection(amendment, CorrectionKind::Add, Some(&request.record)));
    }
    let has_delayed = amendment.others.retracted.iter().any(|output| output.deliver_at.is_some())
        || amendment.others.added.iter().any(|write| write.deliver_at.is_some());
    if has_delayed {
        items.push(Item::Delayed(amendment));
    }
    items.push(Item::Verdict(amendment));
    items
}

/// The fate of a retracted output that an added delayed output replaces. If it replaces several,
/// `Delivered` takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Predecessor {
    Canceled,
    Delivered,
}

/// Whether an added delayed output with the due time `due` is scheduled, so that readers get it.
/// Otherwise it only becomes a correction.
fn may_schedule(predecessor: Option<Predecessor>, due: Timestamp, now: Timestamp) -> bool {
    match predecessor {
        Some(Predecessor::Canceled) => true,
        // Readers would act twice.
        Some(Predecessor::Delivered) => false,
        None => due > now,
    }
}

/// Returns the number that chooses the partition of an amendment's keyless writes. As in a lane, it
/// is the offset of the record that caused them.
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
