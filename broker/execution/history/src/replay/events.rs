//! Turns the history of a lane into the sequence of events that each replayed version gets.
//!
//! All versions get the same events, so any difference in their outcomes comes from their modules. A history has up to
//! three [periods](ReplayPeriod):
//!
//! 1. The records from before the lane began.
//! 2. The lane's commits. Each yields the table rows that it copied, its attempts in their recorded order and, for a
//!    stream module, an advance of the clocks. Records of a source that the lane does not read are inserted by their age.
//! 3. The records that the lane has not settled.
//!
//! A repair has only the second period. In it, the records come from the [corrected view](crate::corrected) of the sources, and
//! added and late records are [inserted](insertions) between the recorded events.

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
    DecisionsRecord, RecordPosition, RecordedAttempt, ReplayPeriod, ReplayPosition, ReplayRecord,
    StreamDecisions,
};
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
use super::place::{EffectPlace, LanePlace, LogPlace};
use super::restart::RestartSchedule;
use crate::Error;
use crate::corrected::CorrectedRecord;
use action::AttemptFacts;
use insertions::{Arrival, Insertions};
use unrecorded::{Sources, UnrecordedRecord, UnrecordedRecords};

pub(super) use action::Action;
pub(super) use insertions::InsertionProgress;

/// An event, and its place in the replay.
pub(super) struct Step {
    pub(super) position: ReplayPosition,
    /// Whether timers that fire in this step without a recorded attempt are reported.
    pub(super) selects_timers: bool,
    /// Where the event is in the lane's history. Only meaningful in the recorded period.
    pub(super) place: EffectPlace,
    pub(super) event: Event,
}

/// An event that has been read, but is not a step yet.
struct QueuedEvent {
    event: Event,
    /// See [`Step::selects_timers`].
    selects_timers: bool,
    place: EffectPlace,
    /// The time that the module saw in the event's commit.
    now: Timestamp,
    /// The [`DecisionsRecord::history_ts`] of that commit.
    history_ts: Timestamp,
}

impl QueuedEvent {
    /// An event outside the lane's commits.
    fn unrecorded(event: Event, selects_timers: bool) -> Self {
        let (now, history_ts) = (Timestamp::ZERO, Timestamp::ZERO);
        Self { event, selects_timers, place: EffectPlace::default(), now, history_ts }
    }

    /// The clocks of a stream module in this event.
    fn clocks(&self) -> Option<Clocks> {
        match &self.event {
            Event::Attempt(attempt) => attempt.clocks,
            Event::Advance { clocks, .. } => Some(*clocks),
            Event::Reset | Event::Rows(_) => None,
        }
    }

    /// The offset of the record, if the event is an attempt at one in this partition. A redrive has no place there.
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

/// Something that happened in a lane, and that a replayed version repeats.
#[expect(clippy::large_enum_variant, reason = "nearly all events are attempts")]
pub(super) enum Event {
    /// A reset has forgotten the state.
    Reset,
    /// Rows of tables are set or deleted.
    Rows(Vec<Change>),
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

/// An attempt at a record or timer.
pub(super) struct Attempt {
    pub(super) position: RecordPosition,
    /// The record, or the dead letter that replaces it; `None` if neither can be read.
    pub(super) stored: Option<StoredRecord>,
    /// Whether `stored` is a dead letter.
    pub(super) is_from_dead_letter: bool,
    /// Whether an operator has edited that dead letter.
    pub(super) is_edited: bool,
    /// Set if `stored` is the record of a timer.
    pub(super) timer: Option<Box<Timer>>,
    /// The number of the attempt, from 1. A redrive starts at 1 again.
    pub(super) number: u32,
    /// The time that the module sees.
    pub(super) now: Timestamp,
    /// Set for a stream module.
    pub(super) clocks: Option<Clocks>,
    /// Whether a parked record keeps the timers of its key from firing before this attempt.
    pub(super) is_held: bool,
    pub(super) action: Action,
    /// Whether the record ended as a dead letter after this attempt, and [stays one](super::downstream) if repairing it
    /// would need an action in the past.
    pub(super) may_be_withheld: bool,
    /// Whether a retry or a redrive follows. The outcome is compared at the last attempt.
    pub(super) continues: bool,
    /// Whether its outcome is reported. Otherwise it only changes the state.
    pub(super) is_selected: bool,
    /// The record's HTTP calls with their results, if it has any and the module is called.
    pub(super) calls: Option<Arc<OpenHistory>>,
    /// Whether an unsafe one of those calls gets its result even if the version has changed it.
    pub(super) accepts_changed_calls: bool,
    /// `None` if the lane has not made this attempt.
    pub(super) recorded: Option<RecordedDetails>,
    /// Set if the attempt is [inserted](insertions).
    pub(super) insertion: Option<Box<Insertion>>,
}

/// What a replay knows about an attempt that it inserts.
pub(super) struct Insertion {
    /// Identifies the record in the amendments of its own outcome, and of the timers that fire before it.
    pub(super) key: AmendmentKey,
    /// For an added record, the outcome that earlier repairs have given it. Any other record has recorded attempts too, at the
    /// last of which its outcome is compared.
    pub(super) added: Option<EffectiveOutcome>,
    /// Whether the record is late, and no earlier repair has admitted it.
    pub(super) is_newly_admitted: bool,
}

/// Which of the recorded attempts in its window a replay reports.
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

/// Produces the events of one lane.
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
    /// The place after the last recorded attempt that was read.
    place: LanePlace,
    corrections: CorrectionLookup,
    /// Set if the replay may insert attempts.
    insertions: Option<Insertions>,
    /// The position of the last step.
    position: ReplayPosition,
    /// `None` before the first commit.
    pub(super) epoch: Option<StateEpoch>,
    parked: ParkedRecords,
    /// Set from the first commit with HTTP calls on.
    call_histories: Option<RecordedHistories>,
    /// Set in a repair.
    restart_points: Option<RestartSchedule>,
    /// In a repair, the offset after the highest attempted one in each input.
    reached: BTreeMap<PartitionId, Offset>,
    /// The next commit, if a restart point precedes it.
    after_restart_point: Option<Arc<RecordedCommit>>,
    /// Whether the recorded period ends at that point until [`Events::pass_restart_point`] is called.
    is_at_restart_point: bool,
}

/// The place of a restart point in a lane's history.
pub(super) struct RestartPlace {
    /// The first commit after it.
    pub(super) commit: Arc<RecordedCommit>,
    /// For each input, the first offset that had had no attempt.
    pub(super) next: Vec<(PartitionId, Offset)>,
    pub(super) insertions: Option<InsertionProgress>,
}

/// A part of a lane's history in which no reset has forgotten the state.
#[derive(Clone, Copy)]
pub(super) struct StateEpoch {
    /// The [`DecisionsRecord::history_ts`] of its commits.
    pub(super) history_ts: Timestamp,
    /// Set if records were already parked at its first replayed commit, to the processing time then. Their keys are
    /// unknown, so the replay cannot tell which timers they hold until the lane has settled that time.
    unknown_parked_until: Option<Timestamp>,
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
        })
    }

    /// Continues the insertions from a restart point.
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

    /// The time from which the replay inserts attempts; `None` if it inserts none.
    pub(super) fn inserts_since(&self) -> Option<Timestamp> {
        self.insertions.as_ref().map(|insertions| insertions.since)
    }

    /// The number of records that are yet to be inserted, because they wait behind a parked record.
    fn blocked_insertions(&self) -> usize {
        self.insertions.as_ref().map_or(0, Insertions::blocked_count)
    }

    /// At the end of the history, a lower bound for the number of records that could not be inserted yet.
    pub(super) fn pending_insertions(&self) -> usize {
        self.insertions
            .as_ref()
            .map_or(0, |insertions| insertions.blocked_count() + insertions.waiting_sources())
    }

    /// If the recorded period has paused at a restart point, returns its place and lets the period continue.
    pub(super) fn pass_restart_point(&mut self) -> Option<RestartPlace> {
        if !std::mem::take(&mut self.is_at_restart_point) {
            return None;
        }
        let commit = Arc::clone(self.after_restart_point.as_ref()?);
        let insertions = self.insertions.as_ref().and_then(Insertions::progress);
        Some(RestartPlace { commit, next: self.reached.clone().into_iter().collect(), insertions })
    }

    /// The lane's next commit up to the commit `end`. Returns `None` after the last one, and at a restart point.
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

        // Before the first commit after a reset, only the recorded state is empty already.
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

    /// Frees the batches that it has read.
    pub(super) fn shrink(&mut self) {
        self.history.shrink();
        if let Some(histories) = &mut self.call_histories {
            histories.shrink();
        }
        if let Some(insertions) = &mut self.insertions {
            insertions.shrink();
        }
    }

    /// Whether the range has records, and none of them is from before the lane began.
    pub(super) fn are_all_later(&self) -> bool {
        self.unrecorded.are_all_later()
    }

    /// The next step of a period, or `None` at its end. Periods must be read in order.
    pub(super) fn next(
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
        Ok(Some(Step { position: self.position, selects_timers, place, event }))
    }

    /// The next attempt that is inserted before the first queued event. If the queue is empty, the history has ended.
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
            return Ok(Some(Step {
                position: self.position,
                selects_timers,
                place,
                event: Event::Attempt(attempt),
            }));
        }
        Ok(None)
    }

    /// The attempt at a record that is inserted. `None` if the record must keep its recorded attempts.
    fn inserted_attempt(
        &self,
        analysis: &LaneAnalysis,
        arrival: &Arrival,
        stored: StoredRecord,
        place: EffectPlace,
    ) -> Result<Option<Attempt>> {
        let position = arrival.position;
        let pass_ts =
            analysis.inputs.partition(position.partition).map(|input| input.progress.start_ts);
        let key = AmendmentKey::for_addition(position, pass_ts.unwrap_or_default());
        let is_newly_admitted = arrival.late.is_some_and(|late| late.is_new);
        let mut insertion = Insertion { key, added: None, is_newly_admitted };
        let mut is_selected = false;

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
            // An operator's edit or purge takes precedence, and a record that the lane will try again must not have its effect twice.
            let failure = analysis.last_failure(position)?.unwrap_or_default();
            let is_edited = failure.dead_letter.is_some_and(|dead_letter| dead_letter.is_edited);
            let is_skipped =
                failure.skip_reason(self.job.record.mode).is_some() || failure.is_forgotten();
            let is_attempted =
                analysis.reached.get(&position.partition).is_some_and(|end| position.offset < *end);
            if is_edited || is_skipped || !is_attempted || analysis.parked.contains_key(&position) {
                return Ok(None);
            }
            may_be_withheld =
                failure.has_failed() && self.may_withhold(analysis, position, &failure);
        }

        Ok(Some(Attempt {
            now: place.lane.time,
            clocks: arrival.clocks,
            may_be_withheld,
            continues: insertion.added.is_none(),
            insertion: Some(Box::new(insertion)),
            ..Attempt::from(UnrecordedRecord { position, stored, is_selected })
        }))
    }

    /// Whether an added record is among the requested ones.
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

    /// Queues an event of a commit, which `attempts` of its attempts precede.
    fn queue_recorded(
        &mut self,
        commit: &RecordedCommit,
        attempts: usize,
        event: Event,
        selects_timers: bool,
    ) {
        let within = Some((commit.offset, attempts));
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

    /// Queues the events of the lane's next commit, and returns its time. Returns `None` at the end of the window.
    fn queue_next_commit(&mut self, analysis: &LaneAnalysis) -> Result<Option<Timestamp>> {
        let Some(span) = &analysis.span else { return Ok(None) };
        let Some(commit) = self.next_commit(analysis.plan.source, span.end.csn)? else {
            return Ok(None);
        };

        self.place = self.place.advanced_to(commit.append_ts);
        if self.epoch.is_none_or(|epoch| epoch.history_ts != commit.decisions.history_ts) {
            self.begin_epoch(&commit);
        }
        if let Some(stream) = &commit.decisions.stream
            && self.job.has_tables()
        {
            self.check_tables_are_the_same(stream)?;
            let rows = self.history.rows(&commit)?;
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

    /// Starts over at the first replayed commit, or at the first one after a reset that has forgotten the state.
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

    /// Rows are stored under the ID of their topic, so those of a deleted topic cannot be found by its name.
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

    /// The event that ends a commit of a stream module.
    ///
    /// The lane had fired all timers by its `settled` clocks, and those of the keys without a parked record by its
    /// `swept` clocks. The latter can be used only if the keys of all parked records are known.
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

    /// Forgets the parked records that have left the lane without another attempt. Either they were lost, so that
    /// the `settled` time has passed them, or their source was removed, and perhaps added again.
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

    /// Whether a parked record holds the timers of all keys, as it does in partition order.
    fn holds_all_keys(&self) -> bool {
        self.consumer.spec().policy.order == Order::Partition && !self.parked.keys.is_empty()
    }

    /// Whether the outcome of an attempt at a record is reported. Call this once for each attempt, since it also removes
    /// a settled record from the unrecorded ones.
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

    /// Combines the attempt with this index in a commit with its record and with what the analysis knows about it.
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
        let is_edited = failure.dead_letter.is_some_and(|dead_letter| dead_letter.is_edited);
        // An operator's edit takes precedence over a correction.
        let corrected = if is_edited { None } else { self.corrections.get(position)? };
        let is_retracted =
            corrected.as_ref().is_some_and(|corrected| corrected.content().is_none());
        let (stored, is_from_dead_letter) =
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
            edited_redrive: if is_edited { failure.final_redrive } else { None },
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

    /// Reads what the module gets in an attempt, and returns whether that is a dead letter. An operator's edit replaces
    /// the record in all its attempts, and so does a correction. A retracted record is still read, for its key.
    fn read_record(
        &mut self,
        attempt: &RecordedAttempt<'_>,
        failure: &FailureHistory,
        corrected: Option<&CorrectedRecord>,
    ) -> Result<(Option<StoredRecord>, bool)> {
        let edited = failure.dead_letter.filter(|dead_letter| dead_letter.is_edited);
        let mut dead_letter =
            edited.map(|dead_letter| dead_letter.position).or(attempt.dead_letter);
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
        Ok((stored, dead_letter.is_some()))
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

    /// Whether the failure of a record can stand. A dry run shows all that a fix would change. But once a repair or a
    /// redrive has dealt with the record, it decides as a repair does, so that it finds no difference that none would apply.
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

    /// The failure of a record that the lane rejected because its key belongs to another partition.
    ///
    /// Decisions do not say why a record was rejected, so the check is repeated. It uses the partitioners that
    /// remain today. These are among those that remained then, unless lanes have contradicted each other since.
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

    /// Puts the next record of a source that the lane does not read before the next recorded event, if it is older.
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

    /// Queues the next record from before or after the lane's commits, behind the timers that are due by then, and
    /// returns its time. Returns `None` at the end of the period.
    ///
    /// After the last record of a replay without an end, the clocks advance once more, to the time when it was created.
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

/// The outcome that a replay compares with: the `amended` one if a repair has changed it, and else the lane's.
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

/// The clocks for records without a recorded attempt. `None` unless a stream module may get such records.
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
            Self::Reset | Self::Rows(_) => false,
        }
    }
}

/// The only attempt at a record that the lane has not handled. It happens when the record was appended.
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
    /// The key of its record or timer.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.stored.as_ref()?.record.key()
    }

    pub(super) fn is_redriven(&self) -> bool {
        self.recorded.as_ref().is_some_and(|recorded| recorded.is_redriven)
    }

    /// Whether it gives the module a record that a correction has added or changed, or leaves out a retracted one.
    pub(super) fn applies_correction(&self) -> bool {
        let is_corrected = match &self.recorded {
            Some(recorded) => recorded.is_corrected,
            None => Correction::is_added_id(self.position.offset),
        };
        is_corrected && matches!(self.action, Action::Call | Action::Retract)
    }

    /// Whether it follows a failed attempt, or a run that has waited for an HTTP call.
    pub(super) fn is_continuation(&self) -> bool {
        self.number > 1 || self.recorded.as_ref().is_some_and(|recorded| recorded.is_resumed)
    }

    /// Whether it is the module's first run at its record.
    pub(super) fn is_first(&self) -> bool {
        !self.is_continuation() && !self.is_redriven()
    }

    /// The recorded timer that leaves the state with this attempt. Its retries and redrives read it from its record.
    pub(super) fn fired_timer(&self) -> Option<&Timer> {
        if self.is_first() { self.timer.as_deref() } else { None }
    }

    /// A first call of a version on the stored record. `None` if there is no record, or the version does not read its topic.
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

/// The index of a partition among a version's inputs; `None` if that version does not read it.
pub(super) fn input_of(consumer: &Consumer, partition: PartitionId) -> Option<usize> {
    consumer.inputs.iter().position(|input| input.source == partition)
}
