//! Turns the history of a lane into the events that each replayed version gets. It alone tracks the held keys.
//!
//! Records without a recorded outcome come in the order of their commits: first those from before the lane began,
//! then those of a source that the lane does not read, between the recorded attempts, and last all others. A repair
//! has none of them.

use std::collections::VecDeque;
use std::sync::Arc;

use logmill_model::{
    Clocks, Envelope, FailureReason, MisplacedKeys, Offset, Order, PartitionId, RecordView as _,
    TimeDomain, Timer, Timestamp, TopicId,
};
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::lanes::stream::partitioners::Partitioners;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, RecordedAttempt, ReplayInput, ReplayPeriod, ReplayPosition,
    ReplayRecord, StreamDecisions,
};
use logmill_wasm::Failure;
use logmill_wire::{DeadLetterStatus, Decision, SkipReason};

use super::Result;
use super::amendments::attempt_key;
use super::analysis::{FailureHistory, LaneAnalysis};
use super::clocks::LaneClocks;
use super::compare::{EffectiveOutcome, OriginalAttempt};
use super::history::{Change, HistoryReader, RecordedCommit, StoredRecord, takes_effect};
use super::job::Job;
use super::parked::{HeldKeys, LastAttempt, ParkedRecords, key_hash};
use super::remaining::Remaining;
use crate::Error;

/// An event, and its place in the replay.
pub(super) struct Step {
    pub(super) position: ReplayPosition,
    /// Whether the timers that fire without a recorded attempt are compared and written.
    pub(super) selects_timers: bool,
    pub(super) event: Event,
}

#[expect(clippy::large_enum_variant, reason = "nearly all events are attempts")]
pub(super) enum Event {
    /// The state is forgotten.
    Reset,
    /// Rows of tables are set or deleted.
    Rows(Vec<Change>),
    Attempt(Attempt),
    /// The clocks pass the entries of all keys but those whose [`key_hash`] is `held` by a parked record.
    /// It ends a `commit`, if it is recorded.
    Advance {
        clocks: Clocks,
        now: Timestamp,
        held: HeldKeys,
        commit: Option<Arc<RecordedCommit>>,
    },
}

/// An attempt at a record or timer.
pub(super) struct Attempt {
    pub(super) position: RecordPosition,
    /// `None` if it was removed.
    pub(super) stored: Option<StoredRecord>,
    /// Whether that is its dead letter, and whether that was edited.
    pub(super) is_letter: bool,
    pub(super) is_edited: bool,
    pub(super) timer: Option<Box<Timer>>,
    /// From 1.
    pub(super) number: u32,
    pub(super) now: Timestamp,
    pub(super) clocks: Option<Clocks>,
    /// Whether a parked record holds the entries of its key.
    pub(super) is_held: bool,
    pub(super) action: Action,
    /// Whether a retry or a redrive follows. The outcome is compared at the last attempt.
    pub(super) continues: bool,
    /// Whether it is compared and written.
    pub(super) is_selected: bool,
    pub(super) recorded: Option<OriginalAttempt>,
}

pub(super) enum Action {
    Call,
    /// It fails without a call.
    Fail(Box<Failure>),
    /// It is left to a later attempt.
    Defer,
    Skip(SkipReason),
}

/// Which attempts in its window a replay selects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Those of the first pass over its ranges. The others only change the state.
    FirstPass,
    /// Those of its ranges, in a repair without state. The others are left out.
    Ranges,
    /// All, in a repair with state.
    All,
}

pub(super) struct Events<'a> {
    job: &'a Job,
    pub(super) history: HistoryReader,
    /// That of the replayed version.
    consumer: Arc<Consumer>,
    selection: Selection,
    inputs: Vec<Input>,
    /// Set for a stream module, unless this is a repair.
    clocks: Option<LaneClocks>,
    /// The rest of the current commit, each with [`Step::selects_timers`].
    queue: VecDeque<(Event, bool)>,
    position: ReplayPosition,
    /// The [`DecisionsRecord::history_ts`] of the last commit, and the processing time before the first one with it,
    /// if a record was parked then.
    pub(super) origin: Option<(Timestamp, Option<Timestamp>)>,
    parked: ParkedRecords,
    /// Where a lane writes the HTTP requests that it withholds.
    corrections: Option<TopicId>,
}

/// The records of a source that have had no outcome so far.
struct Input {
    source: PartitionId,
    is_selected: bool,
    /// Whether it has been removed from the deployment, so that only its recorded attempts count.
    is_former: bool,
    remaining: Remaining,
    /// Where the lane began to read it; `None` if it never has.
    began: Option<Offset>,
    /// The first remaining record, once it was read.
    head: Option<(Offset, StoredRecord)>,
}

impl Input {
    /// Whether the next offset is from before the lane began.
    fn is_earlier(&self) -> bool {
        self.remaining.first().is_some_and(|first| Some(first.start) < self.began)
    }
}

impl<'a> Events<'a> {
    pub(super) fn new(
        job: &'a Job,
        analysis: &LaneAnalysis,
        consumer: Arc<Consumer>,
        selection: Selection,
    ) -> Self {
        let former = &job.record.order.former_sources;
        let is_source =
            |input: &ReplayInput| consumer.stream.is_none() || input.source != analysis.plan.source;
        let inputs = analysis.plan.inputs.iter().zip(&analysis.lowest);
        let inputs = inputs
            .filter(|(input, _)| !job.is_repair() && input.from < input.to && is_source(input));
        let inputs = inputs.map(|(input, lowest)| Input {
            source: input.source,
            is_selected: job.record.ranges.contains(&input.range()),
            is_former: former.contains(&input.source.topic),
            remaining: Remaining::new(input.from..input.to),
            began: lowest.iter().copied().chain(input.cursor).min(),
            head: None,
        });
        let catalog = job.db.views.catalog();
        Self {
            job,
            history: HistoryReader::new(job, Offset::ZERO, Offset::ZERO),
            selection,
            inputs: inputs.collect(),
            clocks: LaneClocks::new(&consumer, former).filter(|_| !job.is_repair()),
            consumer,
            queue: VecDeque::new(),
            position: ReplayPosition::default(),
            origin: None,
            parked: ParkedRecords::default(),
            corrections: catalog
                .corrections_of(&job.record.name)
                .and_then(|name| Some(catalog.topic(name)?.id)),
        }
    }

    /// Whether it has records, and the lane has yet to get to all of them.
    pub(super) fn are_all_later(&self) -> bool {
        let inputs = || self.inputs.iter().filter(|input| !input.is_former);
        inputs().next().is_some() && !inputs().any(Input::is_earlier)
    }

    /// The next event of a period. Periods are read in order.
    pub(super) fn next(
        &mut self,
        analysis: &LaneAnalysis,
        period: ReplayPeriod,
    ) -> Result<Option<Step>> {
        while self.queue.is_empty() {
            self.job.check()?;
            let time = match period {
                ReplayPeriod::Recorded => self.read_commit(analysis)?,
                _ => self.read_unrecorded(analysis, period)?,
            };
            let Some(time) = time else { return Ok(None) };
            self.position =
                self.position.max(ReplayPosition { period, time, event: 0, outcome: 0 });
        }
        if period == ReplayPeriod::Recorded && self.clocks.is_some() {
            self.follow_clocks()?;
        }
        self.position.event += 1;
        let position = self.position;
        Ok(self.queue.pop_front().map(|(event, selects_timers)| Step {
            position,
            selects_timers,
            event,
        }))
    }

    /// Queues the events of the lane's next commit.
    fn read_commit(&mut self, analysis: &LaneAnalysis) -> Result<Option<Timestamp>> {
        let Some(window) = &analysis.window else { return Ok(None) };
        let commit = self
            .history
            .next_commit(Some(analysis.plan.source), |envelope| envelope.csn <= window.end.0)?;
        let Some(commit) = commit.map(Arc::new) else { return Ok(None) };
        let DecisionsRecord { stream, history_ts, time, .. } = &commit.decisions;
        if self.origin.is_none_or(|(known, _)| known != *history_ts) {
            let start = stream
                .as_ref()
                .filter(|stream| stream.had_parked)
                .map(|stream| stream.start.processing);
            self.queue
                .extend(self.origin.replace((*history_ts, start)).map(|_| (Event::Reset, false)));
            self.parked = ParkedRecords::default();
            self.clocks = self.clocks.take().and_then(|_| {
                LaneClocks::new(&self.consumer, &self.job.record.order.former_sources)
            });
        }
        if let Some(stream) = stream.as_ref().filter(|_| self.job.has_tables()) {
            let catalog = self.job.db.views.catalog();
            for (name, then) in &stream.tables {
                if let Some(now) = catalog.topic(name).filter(|now| now.id != *then) {
                    return Err(Error::history_gone(
                        format!("the topic of its table {name} was deleted and created again"),
                        now.created_ts,
                    ));
                }
            }
            self.queue.push_back((Event::Rows(self.history.rows(&commit)?), false));
        }
        for (index, attempt) in commit.decisions.attempts().enumerate() {
            let point = (commit.csn, index);
            if point >= window.end {
                return Ok(Some(commit.append_ts));
            }
            let selects_timers = analysis.plan.selects_timers
                && (point >= window.start || self.selection == Selection::All);
            let attempt = self.recorded(analysis, &commit, index, &attempt, selects_timers)?;
            self.queue.extend(attempt.map(|attempt| (Event::Attempt(attempt), selects_timers)));
        }
        if let Some(StreamDecisions { settled, swept, .. }) = stream {
            self.forget_abandoned(&commit, settled.processing);
            // The keys of the records that were parked before the replay's start are unknown.
            let knows_keys = self.origin.is_some_and(|(_, start)| Some(settled.processing) > start);
            let swept = swept.filter(|_| knows_keys && !self.holds_all());
            let held = swept.map(|_| self.parked.keys.clone()).unwrap_or_default();
            let advance = Event::Advance {
                clocks: swept.unwrap_or(*settled),
                now: *time,
                held,
                commit: Some(Arc::clone(&commit)),
            };
            self.queue.push_back((advance, analysis.plan.selects_timers));
        }
        Ok(Some(commit.append_ts))
    }

    /// Forgets the parked records that have left the lane without another attempt: they were lost, so that
    /// the `settled` time has passed them, or their source was removed, and perhaps added again.
    fn forget_abandoned(&mut self, commit: &RecordedCommit, settled: Timestamp) {
        let (job, catalog) = (self.job, self.job.db.views.catalog());
        let version = catalog.version(&job.record.name, commit.decisions.version);
        let start_of = |source: PartitionId| match version.zip(catalog.topic_name(source.topic)) {
            Some((version, topic)) if version.settings.inputs().all(|input| input != topic) => {
                Some(commit.offset)
            }
            _ => Some(job.db.views.cursor(job.lane(source))?.record.history_start?.decisions)
                .filter(|added| *added <= commit.offset),
        };
        self.parked.remove_before(settled, start_of);
    }

    fn holds_all(&self) -> bool {
        self.consumer.spec().policy.order == Order::Partition && !self.parked.keys.is_empty()
    }

    /// Decides what to do with a recorded attempt.
    fn recorded(
        &mut self,
        analysis: &LaneAnalysis,
        commit: &Arc<RecordedCommit>,
        index: usize,
        attempt: &RecordedAttempt<'_>,
        selects_timers: bool,
    ) -> Result<Option<Attempt>> {
        let RecordedAttempt { position, decision, is_redriven, clocks, .. } = *attempt;
        let is_timer = clocks.is_some() && position.partition == analysis.plan.source;
        let is_retried = matches!(decision, Decision::Retried(_));
        let is_selected = if is_timer { selects_timers } else { self.select(analysis, attempt)? };
        if !is_selected && self.selection == Selection::Ranges {
            return Ok(None);
        }
        let key = attempt_key(commit, index);
        let amended = analysis.amendments.get(&key)?.map(EffectiveOutcome::from);
        let failed = match takes_effect(decision) && !is_redriven && amended.is_none() {
            true => FailureHistory::default(),
            false => analysis.failed(position, commit.csn)?.unwrap_or_default(),
        };
        let edited = failed.letter.filter(|letter| letter.is_edited);
        let mut letter = edited.map(|letter| letter.position).or(attempt.dead_letter);
        let mut stored = None;
        if self.consumer.inputs.iter().any(|input| input.source == position.partition) {
            stored = self.history.record(letter.unwrap_or(position))?;
            // A dead letter may outlive its record.
            if let Some(last) = failed.letter.filter(|_| stored.is_none()) {
                stored = self.history.record(*letter.insert(last.position))?;
            }
        }
        stored.take_if(|_| self.job.is_repair() && !is_redriven && failed.is_forgotten());
        let action = match (&stored, failed.skip(self.job.is_repair())) {
            _ if is_retried
                && analysis.parked.get(&position).is_some_and(|since| *since <= commit.csn) =>
            {
                Action::Skip(SkipReason::Unsettled)
            }
            (_, Some(reason)) => Action::Skip(reason),
            _ if decision.reason() == Some(FailureReason::Expired) => {
                Action::Skip(SkipReason::Expired)
            }
            (None, _) => Action::Skip(SkipReason::Removed),
            _ if edited.is_some() && Some(commit.csn) < failed.done_from => Action::Defer,
            _ if is_retried && analysis.deferred.get(&key)?.is_some() => Action::Defer,
            (Some(stored), _)
                if !is_timer && decision == Decision::DeadLettered(FailureReason::Rejected) =>
            {
                self.misplaced_key(commit, position, stored).map_or(Action::Call, Action::Fail)
            }
            _ => Action::Call,
        };
        let retry = clocks.filter(|_| is_retried).map(|clocks| {
            let key = stored.as_ref().and_then(|stored| stored.record.key()).unwrap_or_default();
            LastAttempt {
                key: key_hash(key),
                processing: clocks.processing,
                decisions: commit.offset,
            }
        });
        self.parked.set(position, retry);
        let mut effective = amended.unwrap_or_else(|| EffectiveOutcome {
            outcome: attempt.into(),
            ..EffectiveOutcome::default()
        });
        let mut topics = attempt
            .outputs
            .iter()
            .map(|(written, _)| commit.decisions.written[*written as usize].topic);
        effective.had_outputs |= effective.outcome.outputs > 0 || failed.had_outputs;
        effective.had_requests |=
            topics.any(|topic| topic == TopicId::REQUESTS || Some(topic) == self.corrections);
        let recorded = OriginalAttempt {
            commit: Arc::clone(commit),
            index,
            decision,
            is_redriven,
            claims: attempt.claims.to_vec(),
            effective,
            open_letter: failed
                .letter
                .filter(|letter| letter.status == DeadLetterStatus::Open)
                .map(|letter| letter.position),
        };
        let last = analysis.window.as_ref().map(|window| window.end.0);
        Ok(Some(Attempt {
            position,
            timer: stored
                .as_ref()
                .filter(|_| is_timer)
                .and_then(|stored| Timer::try_from(&stored.record.to_record()).ok())
                .map(Box::new),
            stored,
            is_letter: letter.is_some(),
            is_edited: edited.is_some(),
            number: attempt.attempt,
            now: commit.decisions.time,
            clocks,
            is_held: false,
            action,
            continues: is_retried
                || failed.ends.iter().any(|end| *end > commit.csn && Some(*end) <= last),
            is_selected,
            recorded: Some(recorded),
        }))
    }

    /// Whether an attempt at a record is selected. Removes the record from those without an outcome, once it has one.
    fn select(&mut self, analysis: &LaneAnalysis, attempt: &RecordedAttempt<'_>) -> Result<bool> {
        let RecordPosition { partition, offset } = attempt.position;
        let is_open = self.job.is_repair() && self.job.record.order.is_open_ended;
        let is_within = || {
            analysis.plan.inputs.iter().any(|input| {
                input.source == partition && input.from <= offset && (offset < input.to || is_open)
            })
        };
        if self.selection != Selection::FirstPass {
            return Ok(self.selection == Selection::All || is_within());
        }
        let input = self.inputs.iter_mut().find(|input| input.source == partition);
        let Some(input) = input.filter(|_| !matches!(attempt.decision, Decision::Retried(_)))
        else {
            return Ok(false);
        };
        let is_first = input.remaining.take(offset);
        input.remaining.prune(|offset| {
            Ok(self
                .history
                .first_from(RecordPosition { partition, offset })?
                .map(|(first, _)| first))
        })?;
        Ok(input.is_selected && (is_first || (attempt.is_redriven && is_within())))
    }

    /// The failure of a record that the lane rejected for its key. The partitioners that remain today are among those
    /// that remained then, so none of them fits it.
    fn misplaced_key(
        &self,
        commit: &RecordedCommit,
        position: RecordPosition,
        stored: &StoredRecord,
    ) -> Option<Box<Failure>> {
        let Job { db, record, .. } = self.job;
        let lanes = self.consumer.stream.as_ref()?.spec.lanes;
        let catalog = db.views.catalog();
        let stream = catalog
            .version(&record.name, commit.decisions.version)
            .and_then(|version| version.settings.stream());
        if stream.is_some_and(|stream| stream.misplaced_keys != MisplacedKeys::DeadLetter) {
            return None;
        }
        let excluded = db
            .views
            .cursor(self.job.lane(commit.decisions.source))?
            .record
            .stream?
            .excluded_partitioners;
        let why = Partitioners::new(lanes, excluded)
            .check(stored.record.key()?, position.partition.index)
            .err()?;
        Some(Box::new(Failure {
            reason: FailureReason::Rejected,
            detail: why.to_string(),
            instance_lost: false,
        }))
    }

    /// Puts a record of a source that the lane does not read before the next recorded event, if it is older.
    /// Otherwise follows the clocks of that event.
    fn follow_clocks(&mut self) -> Result<()> {
        let Some(((event, selects_timers), lane)) = self.queue.front().zip(self.clocks.as_ref())
        else {
            return Ok(());
        };
        let selects_timers = *selects_timers;
        let (csn, time) = match event {
            Event::Attempt(Attempt { timer: Some(timer), .. }) => {
                let is_wall_time = timer.domain == TimeDomain::Processing || !lane.has_event_time();
                (None, is_wall_time.then(|| timer.at.plus_ms(1)))
            }
            Event::Attempt(attempt) => {
                (attempt.stored.as_ref().map(|stored| stored.envelope.csn), None)
            }
            Event::Advance { clocks, .. } => (None, Some(clocks.processing)),
            Event::Reset | Event::Rows(_) => (None, None),
        };
        let is_older =
            |envelope: &Envelope| Some(envelope.csn) < csn || Some(envelope.append_ts) < time;
        if let Some(mut attempt) = self.unrecorded(|input| input.began.is_none(), is_older)? {
            attempt.clocks =
                self.clocks.as_mut().map(|lane| lane.advance_processing_time(attempt.now));
            let key = attempt.key().map(key_hash);
            attempt.is_held =
                self.holds_all() || key.is_some_and(|key| self.parked.keys.get(&key).is_some());
            self.queue.push_front((Event::Attempt(attempt), selects_timers));
        }
        match (self.queue.front(), &mut self.clocks) {
            (Some((Event::Attempt(attempt @ Attempt { timer: None, .. }), _)), Some(lane)) => {
                attempt.note(&self.consumer, lane)
            }
            (Some((Event::Advance { clocks, .. }, _)), Some(lane)) => lane.raise(*clocks),
            _ => {}
        }
        Ok(())
    }

    /// Queues the next record from before or after the lane's commits, behind the timers that are due by then.
    /// After the last one, timers fire up to the start of a replay that has no end.
    fn read_unrecorded(
        &mut self,
        analysis: &LaneAnalysis,
        period: ReplayPeriod,
    ) -> Result<Option<Timestamp>> {
        let ReplayRecord { order, created_ts, .. } = &*self.job.record;
        let is_later = period == ReplayPeriod::Later;
        let mut attempt = self.unrecorded(|input| is_later || input.is_earlier(), |_| true)?;
        let time = attempt.as_ref().map_or(Timestamp(u64::MAX), |attempt| attempt.now);
        if attempt.is_none() && !(is_later && order.is_open_ended && self.position.time < time) {
            self.inputs.iter_mut().for_each(|input| input.head = None);
            return Ok(None);
        }
        if let Some(lane) = &mut self.clocks {
            let now = attempt.as_ref().map_or(*created_ts, |attempt| attempt.now);
            let clocks = lane.advance(now);
            self.queue.push_back((
                Event::Advance { clocks, now, held: HeldKeys::default(), commit: None },
                analysis.plan.selects_timers,
            ));
            if let Some(attempt) = &mut attempt {
                attempt.clocks = Some(clocks);
                attempt.note(&self.consumer, lane);
            }
        }
        self.queue
            .extend(attempt.map(|attempt| (Event::Attempt(attempt), analysis.plan.selects_timers)));
        Ok(Some(time))
    }

    /// Takes the remaining record that was committed first among some inputs, if its batch `is_due`.
    fn unrecorded(
        &mut self,
        is_included: impl Fn(&Input) -> bool,
        is_due: impl Fn(&Envelope) -> bool,
    ) -> Result<Option<Attempt>> {
        for input in self.inputs.iter_mut().filter(|input| !input.is_former && is_included(input)) {
            while input.head.is_none()
                && let Some(first) = input.remaining.first()
            {
                let position = RecordPosition { partition: input.source, offset: first.start };
                input.head =
                    self.history.first_from(position)?.filter(|(offset, _)| *offset < first.end);
                let next = input.head.as_ref().map_or(first.end, |(offset, _)| *offset);
                if input.is_selected && next > first.start {
                    self.job.check_retained(self.consumer.spec().source, position)?;
                }
                input.remaining.skip_to(next);
            }
        }
        let inputs =
            self.inputs.iter_mut().filter(|input| input.head.is_some() && is_included(input));
        let Some(input) =
            inputs.min_by_key(|input| input.head.as_ref().map(|(_, stored)| stored.envelope.csn))
        else {
            return Ok(None);
        };
        let Some((offset, stored)) = input.head.take_if(|(_, stored)| is_due(&stored.envelope))
        else {
            return Ok(None);
        };
        input.remaining.take(offset);
        Ok(Some(Attempt {
            position: RecordPosition { partition: input.source, offset },
            now: stored.envelope.append_ts,
            stored: Some(stored),
            is_letter: false,
            is_edited: false,
            timer: None,
            number: 1,
            clocks: None,
            is_held: false,
            action: Action::Call,
            continues: false,
            is_selected: input.is_selected,
            recorded: None,
        }))
    }
}

impl Attempt {
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.stored.as_ref()?.record.key()
    }

    pub(super) fn is_redriven(&self) -> bool {
        self.recorded.as_ref().is_some_and(|recorded| recorded.is_redriven)
    }

    /// The first call of a version on the stored record; `None` if there is none, or if it does not read it.
    pub(super) fn call(&self, consumer: &Consumer) -> Option<Call> {
        let StoredRecord { envelope, record } = self.stored.as_ref()?;
        let at = InputOffset {
            input: input_of(consumer, self.position.partition)?,
            offset: self.position.offset,
        };
        let call = Call::new(at, envelope, record.clone(), self.now);
        let call = if self.is_letter { call.into_redriven() } else { call };
        Some(consumer.with_clocks(call, self.clocks.unwrap_or_default()))
    }

    /// Lets the clocks for records without a recorded outcome follow this one.
    fn note(&self, consumer: &Consumer, lane: &mut LaneClocks) {
        lane.raise(self.clocks.unwrap_or_default());
        match self.call(consumer) {
            Some(call) if self.recorded.is_some() => lane.note_event_time(&call),
            Some(call) => lane.note_read(&call),
            None => {}
        }
    }
}

/// The index of a partition among the inputs; `None` if this version does not read it.
pub(super) fn input_of(consumer: &Consumer, partition: PartitionId) -> Option<usize> {
    consumer.inputs.iter().position(|input| input.source == partition)
}
