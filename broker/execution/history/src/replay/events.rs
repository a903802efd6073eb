//! Turns the recorded history of a lane into the sequence of events that each replayed version
//! gets.
//!
//! **Problem.** A lane's results depend on the order of its attempts, on its clocks and on its
//! table rows. A module that ran on the records alone would see different ones.
//!
//! **Approach.** Each commit of a lane records its *decisions*: its attempts in order, with their
//! clocks and outcomes. This module combines them with the records and with the
//! [analysis](super::analysis) of what happened later. A history has up to three
//! [periods](ReplayPeriod):
//!
//! 1. *Earlier*: the records from before the lane began.
//! 2. *Recorded*: the lane's commits. Each yields the table rows that it copied, its attempts in
//!    their recorded order and, for a stream module, an advance of the clocks. Records of a source
//!    that the lane does not read are merged in by their age.
//! 3. *Later*: the records that the lane has not settled.
//!
//! A repair has only the recorded period. In it, the records come from the [corrected
//! view](crate::corrected) of the sources, and attempts at added, moved and late records are
//! [inserted](insertions) between the recorded events.
//!
//! **Invariant.** The events do not depend on what a module does with them. All versions get the
//! same events, so any difference in their outcomes comes from their modules.
//!
//! # Terms
//!
//! - The *span* is the part of the lane's attempts that is replayed.
//! - An *unrecorded* record has no recorded attempt, and gets simulated clocks.
//! - An outcome is *selected* if the replay reports it. Other attempts run only for their effect on
//!   the state.
//! - A parked record *holds* its key: the timers of that key wait for it.
//! - A failed record is *withheld* if it stays a dead letter although the replayed version
//!   succeeds, because its success would need an action in the past.
//! - A *restart point* is a place at which a repair pauses to store its state, so that later
//!   replays can start there.
//! - The *ranges* are the offsets that the replay was planned for, in each of the lane's source
//!   partitions.

mod action;
mod insertions;
mod open_records;
mod unrecorded;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use logmill_model::{
    Clocks, Correction, Csn, Envelope, FailureReason, MisplacedKeys, Offset, Order, PartitionId,
    RecordView as _, TimeDomain, Timer, Timestamp, TopicId,
};
use logmill_runtime::calls::history::OpenHistory;
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::lanes::stream::partitioners::Partitioners;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{
    DecisionsRecord, ErasureRecord, RecordPosition, RecordedAttempt, ReplayPeriod, ReplayPosition,
    ReplayRecord, StreamDecisions,
};
use logmill_state::views::erasures::Erasure;
use logmill_wasm::Failure;
use logmill_wire::{DeadLetterStatus, Decision, ReplayMode};

use super::Result;
use super::amendments::AmendmentKey;
use super::analysis::{AttemptPoint, FailureHistory, LaneAnalysis};
use super::calls::RecordedHistories;
use super::clocks::LaneClocks;
use super::compare::{EffectiveOutcome, RecordedDetails};
use super::history::{Change, HistoryReader, RecordedCommit, StoredRecord, takes_effect};
use super::inputs::CorrectionLookup;
use super::job::Job;
use super::parked::{HeldKeys, LastAttempt, ParkedRecords, key_hash};
use super::place::{CommitPlace, EffectPlace, LanePlace, LogPlace};
use super::restart::RestartSchedule;
use crate::Error;
use crate::corrected::CorrectedRecord;
use action::AttemptFacts;
use insertions::{Arrival, Insertions};
use unrecorded::{Sources, UnrecordedRecord, UnrecordedRecords};

pub(super) use action::Action;
pub(super) use insertions::InsertionProgress;

/// An event with its position in the replay, ready to be passed to the replayed versions.
pub(super) struct Step {
    /// The position by which the replay records its progress. It is the same after a restart.
    pub(super) position: ReplayPosition,
    /// Whether the replay reports the timers that fire in this step but that the lane did not fire.
    pub(super) selects_timers: bool,
    /// Where the event is in the lane's history. Only meaningful in the recorded period.
    pub(super) place: EffectPlace,
    /// Before this step, the replay has repeated each erasure whose cutoff is this commit or an earlier one.
    pub(super) passed: Csn,
    pub(super) event: Event,
}

/// An event that has been read from the history, but has not been numbered and returned as a
/// [`Step`] yet. Other events may still be inserted before it.
struct QueuedEvent {
    event: Event,
    /// Whether the replay reports the timers that fire in this event but that the lane did not
    /// fire.
    selects_timers: bool,
    place: EffectPlace,
    /// The time that the module saw in the event's commit.
    now: Timestamp,
    /// The [`DecisionsRecord::history_ts`] of the event's commit, which changes when a reset clears
    /// the state.
    history_ts: Timestamp,
}

impl QueuedEvent {
    /// Creates an event that belongs to none of the lane's commits.
    fn unrecorded(event: Event, selects_timers: bool) -> Self {
        Self {
            event,
            selects_timers,
            place: EffectPlace::default(),
            now: Timestamp::ZERO,
            history_ts: Timestamp::ZERO,
        }
    }

    /// Returns the clocks that a stream module has in this event, or `None` if the event has no
    /// clocks.
    fn clocks(&self) -> Option<Clocks> {
        match &self.event {
            Event::Attempt(attempt) => attempt.clocks,
            Event::Advance { clocks, .. } => Some(*clocks),
            Event::Reset | Event::Rows(_) | Event::Erase(_) => None,
        }
    }

    /// Returns the record's offset if the event is an attempt at a record of the partition
    /// `source`. Returns `None` for a redrive, which happens out of offset order.
    fn offset_in(&self, source: PartitionId) -> Option<Offset> {
        match &self.event {
            Event::Attempt(attempt)
                if attempt.position.partition == source && !attempt.is_redriven() =>
            {
                Some(attempt.position.offset)
            }
            _ => None,
        }
    }
}

/// An occurrence in a lane's history that a replayed version repeats.
#[expect(clippy::large_enum_variant, reason = "nearly all events are attempts")]
pub(super) enum Event {
    /// A reset of the cursor has cleared the lane's state.
    Reset,
    /// Rows of tables are set or deleted.
    Rows(Vec<Change>),
    /// An erasure deletes the entries, timers and table rows of its keys.
    Erase(Arc<ErasureRecord>),
    Attempt(Attempt),
    /// The clocks of a stream module advance, so timers fire and entries expire.
    Advance {
        clocks: Clocks,
        /// The time that the module sees in the calls of those timers.
        now: Timestamp,
        /// The keys whose timers and entries wait for a parked record.
        held: HeldKeys,
        /// The commit that ends with this event; `None` outside the recorded period.
        commit: Option<Arc<RecordedCommit>>,
    },
}

/// An attempt at a record or timer, with everything that a replayed version needs to repeat it.
pub(super) struct Attempt {
    pub(super) position: RecordPosition,
    /// The record, or the dead letter or corrected content that replaces it; `None` if none of them
    /// can be read.
    pub(super) stored: Option<StoredRecord>,
    /// Whether the module gets the content of the record's dead letter, rather than that of the
    /// record itself.
    pub(super) is_from_dead_letter: bool,
    /// Whether an operator has edited the record's dead letter.
    pub(super) is_edited: bool,
    /// The decoded timer, if this is an attempt at a timer.
    pub(super) timer: Option<Box<Timer>>,
    /// The number of the attempt, from 1. A redrive starts at 1 again.
    pub(super) number: u32,
    /// The time that the module sees.
    pub(super) now: Timestamp,
    /// The processing time and watermark that a stream module sees. `None` for other modules.
    pub(super) clocks: Option<Clocks>,
    /// Whether a parked record holds this record's key, so that the key's timers must not fire
    /// before this attempt. Set only for an unrecorded record that is merged in among the lane's
    /// commits.
    pub(super) is_held: bool,
    pub(super) action: Action,
    /// Whether the record has had no effect so far, and is [withheld](super::downstream) if its
    /// success would need an action in the past.
    pub(super) may_be_withheld: bool,
    /// Whether another attempt at the same record follows, such as a retry or a redrive. The
    /// outcome is compared at the last attempt.
    pub(super) continues: bool,
    /// Whether the attempt's outcome is reported. Otherwise the attempt only changes the state.
    pub(super) is_selected: bool,
    /// The record's recorded HTTP calls with their results. `None` if it has made none, or if the
    /// module is not called.
    pub(super) calls: Option<Arc<OpenHistory>>,
    /// Whether an unsafe HTTP call gets its recorded result even if the replayed version makes the
    /// call differently.
    pub(super) accepts_changed_calls: bool,
    /// The details that the lane has recorded for this attempt. `None` if the lane never made it.
    pub(super) recorded: Option<RecordedDetails>,
    /// The details of an [inserted](insertions) attempt. `None` for any other.
    pub(super) insertion: Option<Box<Insertion>>,
}

/// The details of an attempt that the replay inserts for an added, moved or late record.
pub(super) struct Insertion {
    /// The key under which a repair stores the outcome of this attempt. The keys of the timers that
    /// fire just before it are derived from it.
    pub(super) key: AmendmentKey,
    /// For an added record, the outcome that earlier repairs have given it. `None` for a moved or
    /// late record, which has recorded attempts too and is compared at the last of them.
    pub(super) added: Option<EffectiveOutcome>,
    /// Whether the record is late, and no earlier repair has admitted it.
    pub(super) is_newly_admitted: bool,
}

/// Which of the recorded attempts in its span a replay reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// In a dry run or shadow replay: the first outcome of each record in the ranges, and its redrives. All other attempts
    /// only change the state.
    FirstPass,
    /// In a repair without state: all attempts at records in the ranges. The others are left out.
    Ranges,
    /// In a repair with state: all attempts.
    All,
}

/// Produces the events of one lane, one [`Step`] at a time.
pub(super) struct Events<'a> {
    job: &'a Job,
    pub(super) history: HistoryReader,
    /// The settings and inputs of the replayed version.
    consumer: Arc<Consumer>,
    selection: Selection,
    unrecorded: UnrecordedRecords<'a>,
    /// Simulates the clocks for records without a recorded attempt. Set for a stream module, except in a repair.
    clocks: Option<LaneClocks>,
    /// The remaining events of the current commit or record.
    queue: VecDeque<QueuedEvent>,
    /// The position in the lane's history after the last recorded attempt that was read.
    place: LanePlace,
    corrections: CorrectionLookup,
    /// The source of attempts at added, moved and late records. `None` if the replay inserts none.
    insertions: Option<Insertions>,
    /// The position of the last step, by which the replay records its progress.
    position: ReplayPosition,
    /// The part of the history, between two resets, that is being read. `None` before the first
    /// commit.
    pub(super) epoch: Option<StateEpoch>,
    parked: ParkedRecords,
    /// The lane's recorded HTTP calls. `None` until the first commit that has any.
    call_histories: Option<RecordedHistories>,
    /// Chooses where a repair stores restart points. `None` for other replays.
    restart_points: Option<RestartSchedule>,
    /// In a repair, the offset after the highest one that has had an attempt so far, in each of the
    /// lane's source partitions.
    reached: BTreeMap<PartitionId, Offset>,
    /// The next commit, if it has been read but a restart point precedes it.
    after_restart_point: Option<Arc<RecordedCommit>>,
    /// Whether the events have paused at a restart point. They continue once
    /// [`Events::pass_restart_point`] is called.
    is_at_restart_point: bool,
    /// The commit up to which the erasures have been repeated, or are part of the initial state.
    pub(super) passed: Csn,
    /// The next step, if it has been read but an erasure precedes it.
    after_erasure: Option<Step>,
    /// The last recorded commit that was read.
    last_commit: Csn,
}

/// The place of a restart point in a lane's history.
pub(super) struct RestartPlace {
    /// The first commit after the restart point.
    pub(super) commit: Arc<RecordedCommit>,
    /// For each input partition, the offset after the highest one that had an attempt before the
    /// point.
    pub(super) next: Vec<(PartitionId, Offset)>,
    pub(super) insertions: Option<InsertionProgress>,
}

/// A part of a lane's history in which no reset has cleared the state.
#[derive(Clone, Copy)]
pub(super) struct StateEpoch {
    /// The [`DecisionsRecord::history_ts`] that all commits of the epoch share.
    pub(super) history_ts: Timestamp,
    /// The processing time at the epoch's first replayed commit, if records were already parked
    /// then. Their keys are unknown, so the replay cannot tell which timers they hold until the
    /// lane has settled everything up to that time.
    unknown_parked_until: Option<Timestamp>,
}

/// The record that the module gets in a recorded attempt.
struct AttemptInput {
    /// The record, or the dead letter or correction that replaces it. `None` if none can be read.
    stored: Option<StoredRecord>,
    is_from_dead_letter: bool,
}

impl<'a> Events<'a> {
    pub(super) fn new(
        job: &'a Job,
        analysis: &LaneAnalysis,
        consumer: Arc<Consumer>,
        selection: Selection,
    ) -> Result<Self> {
        Ok(Self {
            job,
            place: analysis.span.as_ref().map(|span| span.place).unwrap_or_default(),
            corrections: CorrectionLookup::new(Arc::clone(&analysis.inputs)),
            insertions: Insertions::new(job, analysis, &consumer)?,
            history: HistoryReader::from_start(job),
            selection,
            unrecorded: UnrecordedRecords::new(job, analysis, &consumer),
            clocks: simulated_clocks(job, &consumer),
            consumer,
            queue: VecDeque::new(),
            position: ReplayPosition::default(),
            epoch: None,
            parked: ParkedRecords::default(),
            call_histories: None,
            restart_points: RestartSchedule::for_repair(job),
            reached: analysis.plan.inputs.iter().map(|input| (input.source, input.from)).collect(),
            after_restart_point: None,
            is_at_restart_point: false,
            passed: Csn::ZERO,
            after_erasure: None,
            last_commit: Csn::ZERO,
        })
    }

    /// Restores the progress of inserting added and moved records that a restart point has stored.
    pub(super) fn restore_insertions(
        &mut self,
        analysis: &LaneAnalysis,
        progress: InsertionProgress,
    ) -> Result<()> {
        match &mut self.insertions {
            Some(insertions) => insertions.restore(analysis, progress),
            None => Ok(()),
        }
    }

    /// Returns the time from which the replay inserts attempts, or `None` if it inserts none.
    pub(super) fn inserts_since(&self) -> Option<Timestamp> {
        self.insertions.as_ref().map(|insertions| insertions.since)
    }

    /// Returns the number of records that are not inserted yet because they wait behind a parked
    /// record.
    fn blocked_insertions(&self) -> usize {
        self.insertions.as_ref().map_or(0, Insertions::blocked_count)
    }

    /// Returns a lower bound for the number of records that could not be inserted. Meaningful only
    /// at the end of the history.
    pub(super) fn pending_insertions(&self) -> usize {
        self.insertions
            .as_ref()
            .map_or(0, |insertions| insertions.blocked_count() + insertions.waiting_sources())
    }

    /// If the events have paused at a restart point, returns the point's place and lets the events
    /// continue.
    pub(super) fn pass_restart_point(&mut self) -> Option<RestartPlace> {
        if !std::mem::take(&mut self.is_at_restart_point) {
            return None;
        }
        let commit = Arc::clone(self.after_restart_point.as_ref()?);
        let insertions = self.insertions.as_ref().and_then(Insertions::progress);
        Some(RestartPlace { commit, next: self.reached.clone().into_iter().collect(), insertions })
    }

    /// Reads the lane's next commit, up to the commit `end`. Returns `None` after the last one, and
    /// when a restart point is due before the next one.
    fn next_commit(&mut self, lane: PartitionId, end: Csn) -> Result<Option<Arc<RecordedCommit>>> {
        if self.is_at_restart_point {
            return Ok(None);
        }
        if let Some(commit) = self.after_restart_point.take() {
            return Ok(Some(commit));
        }
        let Some(commit) = self.history.next_commit(Some(lane), |envelope| envelope.csn <= end)?
        else {
            return Ok(None);
        };
        let commit = Arc::new(commit);

        // No restart point precedes the first commit after a reset. The recorded state is already
        // empty there, but the replayed state is not.
        let follows_reset =
            self.epoch.is_some_and(|epoch| epoch.history_ts != commit.decisions.history_ts);
        let has_blocked_insertions = self.blocked_insertions() > 0;
        if let Some(schedule) = &mut self.restart_points
            && !follows_reset
            && !has_blocked_insertions
            && schedule.is_due(commit.append_ts)
        {
            self.after_restart_point = Some(commit);
            self.is_at_restart_point = true;
            return Ok(None);
        }
        Ok(Some(commit))
    }

    /// Frees the batches that the readers have cached.
    pub(super) fn shrink(&mut self) {
        self.history.shrink();
        if let Some(histories) = &mut self.call_histories {
            histories.shrink();
        }
        if let Some(insertions) = &mut self.insertions {
            insertions.shrink();
        }
    }

    /// Whether the replay's range has records, and none of them is from before the lane began.
    pub(super) fn are_all_later(&self) -> bool {
        self.unrecorded.are_all_later()
    }

    /// Returns the next step of a period, or `None` at its end or at a restart point. Periods must
    /// be read in order.
    pub(super) fn next(
        &mut self,
        analysis: &LaneAnalysis,
        period: ReplayPeriod,
    ) -> Result<Option<Step>> {
        let mut step = match self.after_erasure.take() {
            Some(step) => Some(step),
            None => self.next_of_lane(analysis, period)?,
        };

        let erased = &self.job.erased;
        if let Some(erasure) = erased.ahead(self.passed).first()
            && self.follows(erasure, step.as_ref(), period)
        {
            self.passed = erasure.end_csn();
            self.after_erasure = step;
            // It has no outcome, and takes no position. So the positions of the other steps are
            // the same as before the erasure, and a replay that it has interrupted can resume.
            let event = Event::Erase(Arc::clone(&erasure.record));
            return Ok(Some(self.step(event, false, EffectPlace::default())));
        }

        if let Some(step) = &mut step {
            step.passed = self.passed;
            if let Event::Attempt(attempt) = &mut step.event
                && self.was_never_read(attempt)
            {
                attempt.action = Action::Defer;
                attempt.is_selected = false;
            }
        }
        Ok(step)
    }

    /// Whether the next step of a period follows the cutoff of an erasure. `step` is `None` at the
    /// end of the period, and at a restart point.
    fn follows(&self, erasure: &Erasure, step: Option<&Step>, period: ReplayPeriod) -> bool {
        let Some(cutoff) = erasure.cutoff else { return false };
        match (period, step) {
            (ReplayPeriod::Earlier, _) => false,
            (ReplayPeriod::Later, _) => true,
            // An inserted attempt lies between two commits, and so may the cutoff.
            (
                _,
                Some(Step {
                    event: Event::Attempt(Attempt { insertion: Some(_), now, .. }), ..
                }),
            ) => cutoff.time < *now,
            (_, Some(step)) => cutoff.csn < step.place.log.before,
            (_, None) => {
                self.after_restart_point.as_ref().is_none_or(|commit| cutoff.csn < commit.csn)
            }
        }
    }

    /// Whether an attempt is at a record that an erasure has kept the lane from reading, so that
    /// handling it would bring the key back.
    fn was_never_read(&self, attempt: &Attempt) -> bool {
        let Some(stored) = attempt.stored.as_ref().filter(|_| attempt.recorded.is_none()) else {
            return false;
        };
        // Before the cutoff, an inserted attempt takes effect as if the lane had made it.
        let passed = attempt.insertion.is_some().then_some(self.passed);
        self.job.erased.hides(attempt.position.partition, stored, passed)
    }

    /// Creates the step for an event at the current position.
    fn step(&self, event: Event, selects_timers: bool, place: EffectPlace) -> Step {
        Step { position: self.position, selects_timers, place, passed: self.passed, event }
    }

    /// Like [`next`](Self::next), but without the erasures.
    fn next_of_lane(
        &mut self,
        analysis: &LaneAnalysis,
        period: ReplayPeriod,
    ) -> Result<Option<Step>> {
        while self.queue.is_empty() {
            self.job.check_running()?;
            let time = match period {
                ReplayPeriod::Recorded => self.queue_next_commit(analysis)?,
                ReplayPeriod::Earlier | ReplayPeriod::Later => {
                    self.queue_next_unrecorded(analysis, period)?
                }
            };
            let Some(time) = time else {
                let is_at_end = period == ReplayPeriod::Recorded && !self.is_at_restart_point;
                return if is_at_end { self.next_inserted(analysis) } else { Ok(None) };
            };
            self.position =
                self.position.max(ReplayPosition { period, time, event: 0, outcome: 0 });
        }

        if period == ReplayPeriod::Recorded
            && self.insertions.is_some()
            && let Some(step) = self.next_inserted(analysis)?
        {
            return Ok(Some(step));
        }
        if period == ReplayPeriod::Recorded && self.clocks.is_some() {
            self.insert_older_unrecorded()?;
            self.follow_clocks();
        }

        self.position.event += 1;
        let queued = self.queue.pop_front().expect("the queue was just filled");
        if period == ReplayPeriod::Recorded
            && let Some(insertions) = &mut self.insertions
        {
            insertions.note_event(analysis, &queued)?;
        }
        let QueuedEvent { event, selects_timers, place, .. } = queued;
        Ok(Some(self.step(event, selects_timers, place)))
    }

    /// Returns the next attempt that must be inserted before the first queued event, if any. An
    /// empty queue means that the span has ended.
    fn next_inserted(&mut self, analysis: &LaneAnalysis) -> Result<Option<Step>> {
        let Some(span) = &analysis.span else { return Ok(None) };
        let has_later_history = span.end.index != usize::MAX;
        if self.queue.is_empty() && has_later_history {
            return Ok(None);
        }

        while let Some(insertions) = &mut self.insertions
            && let Some((arrival, place)) =
                insertions.take_due(analysis, self.queue.front(), span.end.csn)?
        {
            self.job.check_running()?;
            let Some(stored) = insertions.read(analysis, arrival.position)? else { continue };
            let Some(attempt) = self.inserted_attempt(analysis, &arrival, stored, place)? else {
                continue;
            };

            self.position.period = ReplayPeriod::Recorded;
            self.position.event += 1;
            let selects_timers = analysis.plan.selects_timers;
            return Ok(Some(self.step(Event::Attempt(attempt), selects_timers, place)));
        }
        Ok(None)
    }

    /// Builds the inserted attempt at an added, moved or late record. Returns `None` if the record
    /// must keep its recorded attempts instead.
    fn inserted_attempt(
        &mut self,
        analysis: &LaneAnalysis,
        arrival: &Arrival,
        mut stored: StoredRecord,
        place: EffectPlace,
    ) -> Result<Option<Attempt>> {
        let position = arrival.position;
        let pass_ts =
            analysis.inputs.partition(position.partition).map(|input| input.progress.start_ts);
        let key = AmendmentKey::for_addition(position, pass_ts.unwrap_or_default());
        let is_newly_admitted = arrival.late.is_some_and(|late| late.is_new);
        let mut insertion = Insertion { key, added: None, is_newly_admitted };
        let mut is_selected = false;
        let mut is_edited = false;

        let may_be_withheld;
        if Correction::is_added_id(position.offset) {
            let effective = analysis
                .amendments
                .remove(key.parts())?
                .map(EffectiveOutcome::from)
                .unwrap_or_default();
            let is_new = effective.outcome.decision.is_none();
            may_be_withheld = is_new
                && self.job.record.mode != ReplayMode::Shadow
                && self.job.record.baseline.is_none();
            insertion.added = Some(effective);
            is_selected = self.is_addition_selected(analysis, position)?;
        } else {
            // An operator's purge takes precedence. And a record that the lane will try again must
            // not take effect twice.
            let failure = analysis.last_failure(position)?.unwrap_or_default();
            let is_skipped =
                failure.skip_reason(self.job.record.mode).is_some() || failure.is_forgotten();
            let is_attempted =
                analysis.reached.get(&position.partition).is_some_and(|end| position.offset < *end);
            if is_skipped || !is_attempted || analysis.parked.contains_key(&position) {
                return Ok(None);
            }

            // An operator's edit takes precedence over a correction that moves the record. A late
            // record is admitted with its edited value.
            if let Some(edit) = failure.edited_dead_letter() {
                if arrival.late.is_none() {
                    return Ok(None);
                }
                let Some(edited) = self.history.record(edit)? else { return Ok(None) };
                stored = edited;
                is_edited = true;
            }
            may_be_withheld =
                failure.has_failed() && self.may_withhold(analysis, position, &failure);
        }

        Ok(Some(Attempt {
            now: place.lane.time,
            clocks: arrival.clocks,
            is_from_dead_letter: is_edited,
            is_edited,
            may_be_withheld,
            continues: insertion.added.is_none(),
            insertion: Some(Box::new(insertion)),
            ..Attempt::from(UnrecordedRecord { position, stored, is_selected })
        }))
    }

    /// Whether the outcome of a record that a correction has added is reported, because the record
    /// lies in the requested range.
    fn is_addition_selected(
        &self,
        analysis: &LaneAnalysis,
        record: RecordPosition,
    ) -> Result<bool> {
        let ReplayRecord { ranges, order, .. } = &*self.job.record;
        let Some(range) = ranges.iter().find(|range| range.source == record.partition) else {
            return Ok(self.selection == Selection::All);
        };
        if order.is_open_ended {
            return Ok(true);
        }
        let place = analysis.inputs.get(record)?.and_then(|corrected| corrected.insertion());
        Ok(place.is_some_and(|place| place.before() < range.to))
    }

    /// Queues an event that belongs to a commit. `attempts` is the number of the commit's attempts
    /// that precede the event.
    fn queue_recorded(
        &mut self,
        commit: &RecordedCommit,
        attempts: usize,
        event: Event,
        selects_timers: bool,
    ) {
        let within = Some(CommitPlace { decisions_offset: commit.offset, attempts });
        let log = LogPlace { after: Csn(commit.csn.0 - 1), before: commit.csn, within };
        let lane = if matches!(event, Event::Attempt(_)) {
            self.place.for_recorded_attempt()
        } else {
            self.place
        };
        let DecisionsRecord { time: now, history_ts, .. } = commit.decisions;
        self.queue.push_back(QueuedEvent {
            event,
            selects_timers,
            place: EffectPlace { lane, log },
            now,
            history_ts,
        });
    }

    /// Queues the events of the lane's next commit, and returns the commit's append time. Returns
    /// `None` at the end of the span, and at a restart point.
    fn queue_next_commit(&mut self, analysis: &LaneAnalysis) -> Result<Option<Timestamp>> {
        let Some(span) = &analysis.span else { return Ok(None) };
        let Some(commit) = self.next_commit(analysis.plan.source, span.end.csn)? else {
            return Ok(None);
        };

        self.place = self.place.advanced_to(commit.append_ts);
        self.unpark_erased(commit.csn);
        if self.epoch.is_none_or(|epoch| epoch.history_ts != commit.decisions.history_ts) {
            self.begin_epoch(&commit);
        }
        if let Some(stream) = &commit.decisions.stream
            && self.job.has_tables()
        {
            self.check_tables_are_the_same(stream)?;
            let rows = self.history.rows(&commit)?;
            if !rows.is_empty() {
                self.job.require_unexpired(
                    commit.append_ts,
                    "earlier rows of its tables have expired",
                )?;
            }
            self.queue_recorded(&commit, 0, Event::Rows(rows), false);
        }

        if !commit.decisions.calls.is_empty() {
            let histories = match &mut self.call_histories {
                Some(histories) => histories,
                None => self.call_histories.insert(RecordedHistories::before(self.job, &commit)?),
            };
            histories.advance(self.job, &commit)?;
        }

        for (index, recorded) in commit.decisions.attempts().enumerate() {
            let point = AttemptPoint { csn: commit.csn, index };
            if point >= span.end {
                // The lane's clocks advanced only after the remaining attempts.
                return Ok(Some(commit.append_ts));
            }
            if self.restart_points.is_some() {
                let reached = self.reached.entry(recorded.position.partition).or_default();
                *reached = recorded.position.offset.next().max(*reached);
            }

            let selects_timers = analysis.plan.selects_timers
                && (point >= span.start || self.selection == Selection::All);
            let is_selected = if commit.is_timer(&recorded) {
                selects_timers
            } else {
                self.select_record(analysis, &recorded)?
            };
            // Insertions need to see every attempt, even one that is not repeated.
            let is_left_out = !is_selected && self.selection == Selection::Ranges;
            if !is_left_out || self.insertions.is_some() {
                let mut attempt =
                    self.recorded_attempt(analysis, &commit, index, &recorded, is_selected)?;
                if is_left_out {
                    attempt.action = Action::Defer;
                }
                self.queue_recorded(&commit, index, Event::Attempt(attempt), selects_timers);
            }
            self.place.attempts += 1;
        }

        if let Some(stream) = &commit.decisions.stream {
            self.forget_abandoned(&commit, stream.settled.processing);
            let advance = self.advance_after(&commit, stream);
            self.queue_recorded(&commit, usize::MAX, advance, analysis.plan.selects_timers);
        }
        Ok(Some(commit.append_ts))
    }

    /// Forgets the parked records that were erased since the previous commit, and before this one.
    fn unpark_erased(&mut self, commit: Csn) {
        let erased = &self.job.erased;
        let ahead = erased.ahead(std::mem::replace(&mut self.last_commit, commit)).iter();
        for erasure in ahead.take_while(|erasure| erasure.end_csn() < commit) {
            if erased.is_reader(erasure) {
                self.parked.remove_keys(erasure.record.keys.plain());
            }
        }
    }

    /// Starts a [`StateEpoch`] at the first replayed commit, or at the first commit after a reset
    /// that has cleared the state.
    fn begin_epoch(&mut self, commit: &RecordedCommit) {
        if self.epoch.is_some() {
            self.queue_recorded(commit, 0, Event::Reset, false);
        }

        let first = &commit.decisions;
        let with_parked = first.stream.as_ref().filter(|stream| stream.had_parked);
        let unknown_parked_until = with_parked.map(|stream| stream.start.processing);
        self.epoch = Some(StateEpoch { history_ts: first.history_ts, unknown_parked_until });
        self.parked = ParkedRecords::default();
        self.clocks = simulated_clocks(self.job, &self.consumer);
    }

    /// Fails if the topic of one of a commit's tables was deleted and created again since. Rows are
    /// stored under the ID of their topic, so the module could not find the old ones by the table's
    /// name.
    fn check_tables_are_the_same(&self, stream: &StreamDecisions) -> Result<()> {
        let catalog = self.job.db.views.catalog();
        for (name, recorded_id) in &stream.tables {
            if let Some(current) = catalog.topic(name)
                && current.id != *recorded_id
            {
                let why = format!("the topic of its table {name} was deleted and created again");
                return Err(Error::history_gone(why, current.created_ts));
            }
        }
        Ok(())
    }

    /// Builds the event that advances a stream module's clocks at the end of a commit.
    ///
    /// The commit has recorded two pairs of clocks. The lane had fired all timers that were due by
    /// `stream.settled`, and those of the keys without a parked record that were due by
    /// `stream.swept`. The event uses the later `swept` clocks only if the keys of all parked
    /// records are known.
    fn advance_after(&self, commit: &Arc<RecordedCommit>, stream: &StreamDecisions) -> Event {
        let unknown_until = self.epoch.and_then(|epoch| epoch.unknown_parked_until);
        let knows_held_keys = unknown_until.is_none_or(|time| stream.settled.processing > time);
        let (clocks, held) = match stream.swept {
            Some(swept) if knows_held_keys && !self.holds_all_keys() => {
                (swept, self.parked.keys.clone())
            }
            _ => (stream.settled, HeldKeys::default()),
        };
        Event::Advance {
            clocks,
            now: commit.decisions.time,
            held,
            commit: Some(Arc::clone(commit)),
        }
    }

    /// Forgets the parked records that have left the lane without another attempt. Either their
    /// data was lost, which shows in that they are behind `settled`, the processing time up to
    /// which the lane has finished all work. Or their source was removed from the deployment, and
    /// perhaps added again.
    fn forget_abandoned(&mut self, commit: &RecordedCommit, settled: Timestamp) {
        let job = self.job;
        let catalog = job.db.views.catalog();
        let version = catalog.version(&job.record.name, commit.decisions.version);
        // The offset in `_decisions` before which the attempts in a partition no longer count.
        let history_start = |source: PartitionId| {
            if let Some(version) = version
                && let Some(topic) = catalog.topic_name(source.topic)
                && version.settings.inputs().all(|input| input != topic)
            {
                return Some(commit.offset);
            }
            let added_at = job.db.views.cursor(job.lane(source))?.record.history_start?.decisions;
            (added_at <= commit.offset).then_some(added_at)
        };
        self.parked.remove_before(settled, history_start);
    }

    /// Whether a parked record holds the timers of all keys, as it does if the deployment keeps the
    /// order of whole partitions.
    fn holds_all_keys(&self) -> bool {
        self.consumer.spec().policy.order == Order::Partition && !self.parked.keys.is_empty()
    }

    /// Returns whether the outcome of a recorded attempt at a record is reported. Call this exactly
    /// once for each attempt, since it also removes a settled record from the unrecorded ones.
    fn select_record(
        &mut self,
        analysis: &LaneAnalysis,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<bool> {
        let RecordPosition { partition, offset } = attempt.position;
        // A repair also covers the records that arrive while it runs.
        let has_no_end = self.job.is_repair() && self.job.record.order.is_open_ended;
        let is_in_range = || {
            analysis.plan.inputs.iter().any(|input| {
                input.source == partition
                    && input.from <= offset
                    && (offset < input.to || has_no_end)
            })
        };
        match self.selection {
            Selection::All => Ok(true),
            Selection::Ranges => Ok(is_in_range()),
            Selection::FirstPass if attempt.decision.runs_again() => Ok(false),
            Selection::FirstPass => {
                let is_first_outcome =
                    self.unrecorded.remove(attempt.position, &mut self.history)?;
                Ok(self.unrecorded.is_selected(partition)
                    && (is_first_outcome || (attempt.is_redriven && is_in_range())))
            }
        }
    }

    /// Builds the [`Attempt`] for the recorded attempt with this index in a commit. Reads its
    /// record, and uses the analysis to choose whether the module is called.
    fn recorded_attempt(
        &mut self,
        analysis: &LaneAnalysis,
        commit: &Arc<RecordedCommit>,
        index: usize,
        attempt: &RecordedAttempt<'_>,
        is_selected: bool,
    ) -> Result<Attempt> {
        let RecordedAttempt { position, decision, is_redriven, clocks, .. } = *attempt;
        let key = AmendmentKey::for_attempt(commit, index);
        let amended = analysis.amendments.get(key.parts())?.map(EffectiveOutcome::from);

        // Nearly all records succeed at once, and need no lookup.
        let failure = if takes_effect(decision) && !is_redriven && amended.is_none() {
            FailureHistory::default()
        } else {
            analysis.failure_at(position, commit.csn)?.unwrap_or_default()
        };
        let is_edited = failure.edited_dead_letter().is_some();
        // An operator's edit takes precedence over a correction.
        let corrected = if is_edited { None } else { self.corrections.get(position)? };
        let is_retracted =
            corrected.as_ref().is_some_and(|corrected| corrected.content().is_none());
        let AttemptInput { stored, is_from_dead_letter } =
            self.read_record(attempt, &failure, corrected.as_ref())?;

        let mut action = Action::choose(AttemptFacts {
            csn: commit.csn,
            decision,
            is_retained: stored.is_some(),
            is_retracted,
            parked_since: if decision.runs_again() {
                analysis.parked.get(&position).copied()
            } else {
                None
            },
            skip_reason: failure.skip_reason(self.job.record.mode),
            edited_redrive: if is_edited { failure.effective_redrive() } else { None },
            is_retried_successfully: decision.runs_again()
                && analysis.is_retried_successfully(position, commit.csn)?,
            last_call: failure.last_call,
        });

        let mut timer = None;
        if let Some(stored) = &stored {
            if commit.is_timer(attempt) {
                timer = Timer::try_from(&stored.record.to_record()).ok().map(Box::new);
            } else if action == Action::Call
                && decision == Decision::DeadLettered(FailureReason::Rejected)
                && let Some(failure) = self.misplaced_key(commit, position, stored)
            {
                action = Action::Fail(Box::new(failure));
            }
        }
        self.track_parking(commit, attempt, stored.as_ref());

        let mut calls = None;
        if let Some(histories) = &self.call_histories
            && attempt.calls.is_some()
            && action == Action::Call
        {
            calls = histories.get(position)?.map(Arc::new);
        }
        // One wrong call must not block the repair of all other keys. A failed record can be redriven instead.
        let accepts_changed_calls = takes_effect(decision) && self.job.is_repair();

        let open_dead_letter =
            failure.dead_letter.filter(|dead_letter| dead_letter.status == DeadLetterStatus::Open);
        let recorded = RecordedDetails {
            commit: Arc::clone(commit),
            index,
            decision,
            is_redriven,
            claims: attempt.claims.to_vec(),
            is_resumed: attempt.is_resumed(),
            is_overdue: attempt.is_overdue,
            has_pinned_call: attempt.calls.is_some_and(|calls| calls.has_pinned),
            is_corrected: corrected.is_some(),
            place: self.place.for_recorded_attempt(),
            effective: effective_outcome(commit, attempt, amended),
            open_dead_letter: open_dead_letter.map(|dead_letter| dead_letter.position),
        };
        let is_redriven_later = analysis
            .span
            .as_ref()
            .is_some_and(|span| failure.is_settled_again(commit.csn, span.end.csn));
        Ok(Attempt {
            position,
            stored,
            is_from_dead_letter,
            is_edited,
            timer,
            number: attempt.attempt,
            now: commit.decisions.time,
            clocks,
            is_held: false,
            action,
            may_be_withheld: !takes_effect(decision)
                && failure.has_failed_at(commit.csn)
                && self.may_withhold(analysis, position, &failure),
            continues: decision.runs_again() || is_redriven_later,
            is_selected,
            calls,
            accepts_changed_calls,
            recorded: Some(recorded),
            insertion: None,
        })
    }

    /// Reads the record that the module gets in an attempt. An operator's edit replaces the record
    /// in all its attempts, and so does a correction. A retracted record is still read, for its
    /// key.
    fn read_record(
        &mut self,
        attempt: &RecordedAttempt<'_>,
        failure: &FailureHistory,
        corrected: Option<&CorrectedRecord>,
    ) -> Result<AttemptInput> {
        let mut dead_letter = failure.edited_dead_letter().or(attempt.dead_letter);
        let mut stored = None;
        let is_read = input_of(&self.consumer, attempt.position.partition).is_some();
        if is_read && let Some(replacement) = corrected.and_then(StoredRecord::from_corrected) {
            stored = Some(replacement);
            dead_letter = None;
        } else if is_read {
            stored = self.history.record(dead_letter.unwrap_or(attempt.position))?;
            // A dead letter may outlive its record.
            if stored.is_none()
                && let Some(latest) = failure.dead_letter
            {
                dead_letter = Some(latest.position);
                stored = self.history.record(latest.position)?;
            }
        }

        // A repair must not give an effect to a record that an operator may have purged.
        if self.job.is_repair() && !attempt.is_redriven && failure.is_forgotten() {
            stored = None;
        }
        Ok(AttemptInput { stored, is_from_dead_letter: dead_letter.is_some() })
    }

    /// Updates the parked records of a stream module after an attempt.
    fn track_parking(
        &mut self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
        stored: Option<&StoredRecord>,
    ) {
        let last_attempt = match attempt.clocks {
            Some(clocks) if attempt.decision.runs_again() => Some(LastAttempt {
                key: key_hash(stored.and_then(|stored| stored.record.key()).unwrap_or_default()),
                processing: clocks.processing,
                decisions: commit.offset,
            }),
            _ => None,
        };
        self.parked.set(attempt.position, last_attempt);
    }

    /// Whether this replay may withhold a failed record.
    ///
    /// A repair may, and a shadow replay never does. A dry run shows all that a fix would change,
    /// so it normally does not. But once a repair or a redrive has dealt with the record, a dry run
    /// decides as a repair does, so that it reports no difference that no repair would apply.
    fn may_withhold(
        &self,
        analysis: &LaneAnalysis,
        record: RecordPosition,
        failure: &FailureHistory,
    ) -> bool {
        match self.job.record.mode {
            ReplayMode::Repair => true,
            ReplayMode::DryRun => {
                let was_dealt_with =
                    failure.final_redrive.is_some() || analysis.was_repaired(record);
                self.job.record.baseline.is_none() && was_dealt_with
            }
            ReplayMode::Shadow => false,
        }
    }

    /// Returns the failure of a record that the lane rejected because its key belongs to another
    /// partition, or `None` if the key is not misplaced.
    ///
    /// Decisions do not record why a record was rejected, so the check is repeated. It uses the
    /// partitioners that the lane still considers possible today. These were also possible then,
    /// unless lanes have contradicted each other since.
    fn misplaced_key(
        &self,
        commit: &RecordedCommit,
        position: RecordPosition,
        stored: &StoredRecord,
    ) -> Option<Failure> {
        let Job { db, record, .. } = self.job;
        let lanes = self.consumer.stream.as_ref()?.spec.lanes;
        let catalog = db.views.catalog();
        let version_then = catalog.version(&record.name, commit.decisions.version);
        let stream_then = version_then.and_then(|version| version.settings.stream());
        if stream_then.is_some_and(|stream| stream.misplaced_keys != MisplacedKeys::DeadLetter) {
            return None;
        }

        let progress = db.views.cursor(self.job.lane(commit.decisions.source))?.record.stream?;
        let partitioners = Partitioners::new(lanes, progress.excluded_partitioners);
        let why = partitioners.check(stored.record.key()?, position.partition.index).err()?;
        Some(Failure {
            reason: FailureReason::Rejected,
            detail: why.to_string(),
            instance_lost: false,
        })
    }

    /// Takes the next record of a source that the lane has never read, and queues its attempt
    /// before the next recorded event if a lane would have handled that record first.
    fn insert_older_unrecorded(&mut self) -> Result<()> {
        let (Some(queued), Some(clocks)) = (self.queue.front(), &mut self.clocks) else {
            return Ok(());
        };
        let QueuedEvent { event: ref next, selects_timers, place, now, history_ts } = *queued;
        let is_older = |envelope: &Envelope| next.follows(envelope, clocks);
        let record = self.unrecorded.take_next(Sources::NeverRead, &mut self.history, is_older)?;
        let Some(record) = record else { return Ok(()) };

        let mut attempt = Attempt::from(record);
        attempt.clocks = Some(clocks.advance_processing_time(attempt.now));
        attempt.is_held = self.holds_all_keys()
            || attempt.key().is_some_and(|key| self.parked.keys.get(&key_hash(key)).is_some());
        let event = Event::Attempt(attempt);
        self.queue.push_front(QueuedEvent { event, selects_timers, place, now, history_ts });
        Ok(())
    }

    /// Keeps the simulated clocks in step with the next event, so that later unrecorded records continue from there.
    fn follow_clocks(&mut self) {
        let Some(simulated) = &mut self.clocks else { return };
        match self.queue.front().map(|queued| &queued.event) {
            Some(Event::Attempt(attempt)) if attempt.timer.is_none() => {
                attempt.move_clocks(&self.consumer, simulated);
            }
            Some(Event::Advance { clocks, .. }) => simulated.raise(*clocks),
            _ => {}
        }
    }

    /// Queues the next record from before or after the lane's commits, preceded by an advance of
    /// the clocks that fires the timers due by then. Returns the record's append time, or `None` at
    /// the end of the period.
    ///
    /// After the last record of a replay without an end position, the clocks advance once more, to
    /// the time when the replay was created.
    fn queue_next_unrecorded(
        &mut self,
        analysis: &LaneAnalysis,
        period: ReplayPeriod,
    ) -> Result<Option<Timestamp>> {
        const AFTER_ALL_RECORDS: Timestamp = Timestamp(u64::MAX);
        let ReplayRecord { order, created_ts, .. } = &*self.job.record;
        let is_later = period == ReplayPeriod::Later;
        let sources = if is_later { Sources::All } else { Sources::BeforeLane };
        let record = self.unrecorded.take_next(sources, &mut self.history, |_| true)?;
        let mut attempt = record.map(Attempt::from);

        let is_final_advance_due =
            is_later && order.is_open_ended && self.position.time < AFTER_ALL_RECORDS;
        let (time, now) = match &attempt {
            Some(attempt) => (attempt.now, attempt.now),
            None if is_final_advance_due => (AFTER_ALL_RECORDS, *created_ts),
            None => {
                self.unrecorded.forget_heads();
                return Ok(None);
            }
        };

        let selects_timers = analysis.plan.selects_timers;
        if let Some(simulated) = &mut self.clocks {
            let clocks = simulated.advance(now);
            let advance = Event::Advance { clocks, now, held: HeldKeys::default(), commit: None };
            self.queue.push_back(QueuedEvent::unrecorded(advance, selects_timers));
            if let Some(attempt) = &mut attempt {
                attempt.clocks = Some(clocks);
                attempt.move_clocks(&self.consumer, simulated);
            }
        }
        if let Some(attempt) = attempt {
            self.queue.push_back(QueuedEvent::unrecorded(Event::Attempt(attempt), selects_timers));
        }
        Ok(Some(time))
    }
}

/// Returns the outcome that a replay compares with: the `amended` one if a repair has changed it,
/// and otherwise the one that the lane recorded.
fn effective_outcome(
    commit: &RecordedCommit,
    attempt: &RecordedAttempt<'_>,
    amended: Option<EffectiveOutcome>,
) -> EffectiveOutcome {
    let mut effective = amended.unwrap_or_else(|| EffectiveOutcome {
        outcome: attempt.into(),
        ..EffectiveOutcome::default()
    });
    let mut written =
        attempt.outputs.iter().map(|(index, _)| commit.decisions.written[*index as usize]);
    effective.had_requests |= written.any(|partition| partition.topic == TopicId::REQUESTS);
    effective
}

/// Creates the clocks for records without a recorded attempt. Returns `None` for a repair, which
/// has no such records, and for a module that is not a stream module.
fn simulated_clocks(job: &Job, consumer: &Consumer) -> Option<LaneClocks> {
    if job.is_repair() {
        return None;
    }
    LaneClocks::new(consumer, &job.record.order.former_sources)
}

impl Event {
    /// Whether a lane that had also read the batch with this envelope would have handled it before this event.
    fn follows(&self, batch: &Envelope, clocks: &LaneClocks) -> bool {
        match self {
            Self::Attempt(Attempt { timer: Some(timer), .. }) => {
                let is_wall_time =
                    timer.domain == TimeDomain::Processing || !clocks.has_event_time();
                is_wall_time && batch.append_ts <= timer.at
            }
            Self::Attempt(attempt) => {
                attempt.stored.as_ref().is_some_and(|stored| batch.csn < stored.envelope.csn)
            }
            Self::Advance { clocks, .. } => batch.append_ts < clocks.processing,
            Self::Reset | Self::Rows(_) | Self::Erase(_) => false,
        }
    }
}

/// Builds the only attempt at a record that the lane has not handled. The module sees the record's
/// append time as the current time.
impl From<UnrecordedRecord> for Attempt {
    fn from(UnrecordedRecord { position, stored, is_selected }: UnrecordedRecord) -> Self {
        Self {
            position,
            now: stored.envelope.append_ts,
            stored: Some(stored),
            is_from_dead_letter: false,
            is_edited: false,
            timer: None,
            number: 1,
            clocks: None,
            is_held: false,
            action: Action::Call,
            may_be_withheld: false,
            continues: false,
            is_selected,
            calls: None,
            accepts_changed_calls: false,
            recorded: None,
            insertion: None,
        }
    }
}

impl Attempt {
    /// Returns the key of the attempt's record or timer.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.stored.as_ref()?.record.key()
    }

    pub(super) fn is_redriven(&self) -> bool {
        self.recorded.as_ref().is_some_and(|recorded| recorded.is_redriven)
    }

    /// Whether the attempt applies a correction: it gives the module an added or changed record, or
    /// leaves out a retracted one.
    pub(super) fn applies_correction(&self) -> bool {
        let is_corrected = match &self.recorded {
            Some(recorded) => recorded.is_corrected,
            None => Correction::is_added_id(self.position.offset),
        };
        is_corrected && matches!(self.action, Action::Call | Action::Retract)
    }

    /// Whether the attempt continues an earlier one: it is a retry, or it resumes after an HTTP
    /// call.
    pub(super) fn is_continuation(&self) -> bool {
        self.number > 1 || self.recorded.as_ref().is_some_and(|recorded| recorded.is_resumed)
    }

    /// Whether the attempt is the module's first run at its record: no retry, no redrive, and no
    /// continuation after an HTTP call.
    pub(super) fn is_first(&self) -> bool {
        !self.is_continuation() && !self.is_redriven()
    }

    /// Returns the recorded timer that this attempt removes from the state. Only a timer's first
    /// attempt does that; retries and redrives read the timer from its record.
    pub(super) fn fired_timer(&self) -> Option<&Timer> {
        if self.is_first() { self.timer.as_deref() } else { None }
    }

    /// Builds the call that passes the stored record to a version, without any retry information.
    /// Returns `None` if the record cannot be read, or the version does not read its topic.
    pub(super) fn call(&self, consumer: &Consumer) -> Option<Call> {
        let StoredRecord { envelope, record } = self.stored.as_ref()?;
        let input = input_of(consumer, self.position.partition)?;
        let at = InputOffset { input, offset: self.position.offset };
        let mut call = Call::new(at, envelope, record.clone(), self.now);
        if self.is_from_dead_letter {
            call = call.into_redriven();
        }
        Some(consumer.with_clocks(call, self.clocks.unwrap_or_default()))
    }

    /// Raises the simulated clocks to those of this attempt, and accounts for the event time of its record.
    fn move_clocks(&self, consumer: &Consumer, simulated: &mut LaneClocks) {
        simulated.raise(self.clocks.unwrap_or_default());
        match self.call(consumer) {
            Some(call) if self.recorded.is_some() => simulated.note_event_time(&call),
            Some(call) => simulated.note_read(&call),
            None => {}
        }
    }
}

/// Returns the index of a partition among a version's inputs, or `None` if the version does not
/// read it.
pub(super) fn input_of(consumer: &Consumer, partition: PartitionId) -> Option<usize> {
    consumer.inputs.iter().position(|input| input.source == partition)
}
