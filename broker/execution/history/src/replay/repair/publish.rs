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

/// How long a repair waits for a sender that makes no progress with its withheld requests.
const SENDER_WAIT: Duration = Duration::from_secs(2);

/// A correction counts as the output of one module.
const CORRECTION_HOPS: u8 = 1;

/// The smallest part of an entry that is published in one commit.
enum Item<'a> {
    /// The correction of an output that is not delayed.
    Output(&'a OutputCorrection),
    /// A request that was missing or wrong, and its content.
    RequestCorrection(&'a Amendment, CorrectionKind, Option<&'a Record>),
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
}

/// Publishes what remains of a committed repair, whose swap is complete.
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

    /// Cancels the retracted delayed outputs that are pending, and schedules the added ones that can still take their
    /// place. The others become corrections.
    fn change_delayed(&self, pending: &mut PendingCommit, amendment: &Amendment, now: Timestamp) {
        let mut predecessors = Vec::new();
        for change in
            amendment.corrections.iter().filter(|it| it.correction.kind != CorrectionKind::Add)
        {
            predecessors.push((change.topic.as_str(), Predecessor::Delivered));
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
                    let keyless = || {
                        partition_of(&self.job.db, &write.topic, None, partition_seed(amendment))
                    };
                    let partition = write.record.key.is_none().then(keyless);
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
        let correction = delayed_correction(kind, (self.job.id.0, identity), output, due);
        let key = output.record.as_ref().and_then(|record| record.key.as_deref());
        let partition = partition_of(&self.job.db, &topic, key, partition_seed(amendment));
        self.correct_output(pending, &topic, partition, &correction);
    }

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
fn as_probable_duplicate(dead_letter: &Record) -> Record {
    let Some(failure) = DeadLetter::from_record(dead_letter) else { return dead_letter.clone() };
    let reason = FailureReason::ProbableDuplicate.as_str().to_owned();
    let detail = "it had outputs or requests before a repair made it fail, and a redrive would repeat them; repair again instead";
    DeadLetter { reason, detail: detail.to_owned(), ..failure }.attach_to(dead_letter)
}

/// The items of an entry, in the order of their publication.
fn items(entry: &RepairEntry) -> Vec<Item<'_>> {
    let amendment = match entry {
        RepairEntry::Outcome(_, amendment) => &**amendment,
        RepairEntry::Request(request) => return vec![Item::Request(request)],
        RepairEntry::Claim(..)
        | RepairEntry::MayHaveArrived(..)
        | RepairEntry::Admitted(..)
        | RepairEntry::Response(..) => return Vec::new(),
    };
    let mut items = Vec::from_iter(amendment.corrections.iter().map(Item::Output));

    // The swap has written the last values.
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
