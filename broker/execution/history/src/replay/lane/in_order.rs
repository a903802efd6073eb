//! Replays a lane in the order of its recorded attempts, each with its time, number and clocks.
//!
//! A record or timer is compared and written where the lane settled it. If the replayed version settles
//! it earlier, its outcome waits for that point; if it still fails there, its retries follow at once.
//! Attempts outside the ranges, after a redrive or after a reset only change the state.
//!
//! [`timers`] matches the module's timers with the recorded ones, [`unrecorded`] handles the records
//! that have no recorded outcome, and [`swap`] applies rebuilds.

mod remaining;
mod swap;
mod timers;
mod unrecorded;
mod window;

use std::cell::Cell;
use std::collections::HashMap;

use logmill_model::{
    Clocks, Csn, FailureReason, LaneId, MisplacedKeys, Offset, PartitionId, Timer, Timestamp,
};
use logmill_runtime::lanes::call::Call;
use logmill_runtime::lanes::stream::partitioners::Partitioners;
use logmill_state::internal::{
    InputPosition, RecordPosition, RecordedAttempt, RecordedOrder, ReplayLane,
};
use logmill_state::store::{scratch_state, state_before};
use logmill_wasm::Failure;
use logmill_wire::{Decision, ReplayMode};

use super::differences::{Before, Subject};
use super::{LaneReplay, claim_check, is_expired, rejected};
use crate::Error;
use crate::replay::Job;
use crate::replay::clocks::LaneClocks;
use crate::replay::history::{History, Parking, RecordedCommit, StoredRecord, is_handled, resume};
use crate::replay::recorded::RecordedOutcome;
use crate::replay::runner::{Handled, Keys, Runner, key_hash, stopped};
use crate::replay::store::RepeatedClaims;
use swap::Ahead;
use unrecorded::Input;
use window::{Point, Survey, Window};

pub(super) struct InOrder<'a> {
    lane: LaneReplay<'a>,
    order: &'a RecordedOrder,
    plan: &'a ReplayLane,
    history: History,
    /// The sources, as in the lane's position.
    inputs: Vec<Input>,
    /// The records and timers that the lane will attempt again.
    open: HashMap<RecordPosition, Attempts>,
    /// For the records that are redriven later: whether each runner has left no dead letter to redrive.
    redriven: HashMap<RecordPosition, [bool; 2]>,
    /// What each runner has done before the lane did. It is tracked up to `last_rebuild`.
    ahead: [Ahead; 2],
    last_rebuild: Offset,
    /// Set for a stream module.
    clocks: Option<LaneClocks>,
    generation: Option<u32>,
    /// The lane's clocks before the first repeated commit of that generation.
    first_clocks: Clocks,
    /// Whether the timers that fire now are compared and written.
    reports_timers: bool,
    /// The number of reported timers that the lane did not fire, including those before a restart.
    new_timers: u64,
    /// Whether the calls before a restart changed nothing, so that they need not be repeated.
    is_stateless: bool,
}

/// The attempts at a record or timer.
#[derive(Default)]
struct Attempts {
    /// The [`key_hash`] of its key, in a stream module.
    key_hash: Option<u64>,
    /// Set while the lane keeps it parked.
    parking: Option<Parking>,
    first_ts: Option<Timestamp>,
    /// Those of the replayed version and of the baseline.
    runs: [Run; 2],
}

/// The attempts of one version.
#[derive(Default)]
struct Run {
    handled: Option<Handled>,
    /// The version's own timer, whose value may differ from the recorded one.
    timer: Option<Timer>,
    /// Whether the version has no such record or timer.
    is_absent: bool,
}

impl Run {
    fn is_over(&self) -> bool {
        self.is_absent || self.handled.as_ref().is_some_and(Handled::is_final)
    }

    /// Makes the next attempt; with `is_last`, all remaining ones.
    fn attempt(
        &mut self,
        runner: &mut Runner,
        call: &mut Call,
        failure: Option<Failure>,
        is_last: bool,
    ) -> Result<(), Error> {
        let earlier = self.handled.take().map(|handled| handled.failures).unwrap_or_default();
        let mut handled = runner.attempt(call, failure).map_err(stopped)?.after(earlier);
        if is_last && !handled.is_final() {
            handled = runner.finish(call, &Some).map_err(stopped)?.after(handled.failures);
        }
        self.handled = Some(handled);
        runner.store.check()
    }

    /// Turns the call of a first attempt into that of the next one.
    fn resume(&self, mut call: Call, first_ts: Option<Timestamp>) -> Call {
        let failures = self.handled.as_ref().map_or(0, |handled| handled.failures.len());
        resume(&mut call, u32::try_from(failures).unwrap_or(u32::MAX), first_ts);
        call
    }
}

impl<'a> InOrder<'a> {
    pub(super) fn new(
        job: &'a Job,
        order: &'a RecordedOrder,
        plan: &'a ReplayLane,
        isolated: &'a Cell<usize>,
    ) -> Result<Self, Error> {
        let id = LaneId { deployment: job.record.deployment, source: plan.source };
        let lane = LaneReplay::new(job, id, isolated)?;
        Ok(Self {
            order,
            plan,
            history: History::new(&job.db, &job.runtime, id, Offset::ZERO, Offset::ZERO),
            inputs: Vec::new(),
            open: HashMap::new(),
            redriven: HashMap::new(),
            ahead: [Ahead::default(), Ahead::default()],
            last_rebuild: Offset::ZERO,
            clocks: LaneClocks::new(&lane.runner.consumer, &order.former_sources),
            generation: None,
            first_clocks: Clocks::default(),
            reports_timers: plan.selects_timers,
            new_timers: 0,
            is_stateless: !lane.has_state,
            lane,
        })
    }

    pub(super) fn run(mut self) -> Result<(), Error> {
        let LaneReplay { job, id, .. } = self.lane;
        let Survey { window, lowest, redriven, last_rebuild } =
            Survey::read(job, id, self.order, self.plan)?;
        self.last_rebuild = last_rebuild;
        self.redriven = redriven.into_iter().map(|record| (record, [false; 2])).collect();
        let inputs = self.plan.inputs.iter().zip(lowest);
        let sources = inputs.filter(|(input, _)| !self.is_timers(input.source));
        let sources = sources.map(|(input, lowest)| {
            let is_former = self.order.former_sources.contains(&input.source.topic);
            Input::new(input, lowest, job.record.ranges.contains(&input.range()), is_former)
        });
        self.inputs = sources.collect();
        if self.lane.position.inputs.is_empty() {
            self.lane.position.inputs = self.inputs.iter().map(Input::start).collect();
        }
        match window {
            Some(window) => {
                self.replay_earlier()?;
                self.follow(&window)?;
            }
            None => self.load_latest_state()?,
        }
        self.replay_rest()?;
        for (position, input) in self.lane.position.inputs.iter_mut().zip(&self.inputs) {
            position.next = input.range.to;
        }
        self.lane.try_on_current_state(&self.order.former_sources)?;
        self.lane.commit()
    }

    fn is_timers(&self, partition: PartitionId) -> bool {
        self.clocks.is_some() && partition == self.lane.id.source
    }

    /// Repeats the recorded attempts, beginning with the state before the commit of the first.
    fn follow(&mut self, window: &Window) -> Result<(), Error> {
        let job = self.lane.job;
        self.start_before(window.start.0, window.csn, window.time)?;
        let end = window.end.0.next().min(self.order.decisions_end);
        let mut rebuild = None;
        while let Some(commit) = self.history.next_commit(end)? {
            job.check()?;
            if let Some(rebuild) = rebuild.take() {
                self.apply_swap(&rebuild, commit.csn)?;
            }
            self.begin_commit(&commit)?;
            for (index, attempt) in (0..).zip(commit.decisions.attempts()) {
                let point = (commit.offset, index);
                if point >= window.end {
                    return Ok(());
                }
                self.reports_timers = self.plan.selects_timers && point >= window.start;
                self.repeat(&commit, &attempt, point)?;
                self.lane.commit_if_due()?;
            }
            self.end_commit(&commit)?;
            rebuild = commit.decisions.is_rebuilt.then_some(commit);
        }
        Ok(())
    }

    /// Continues at the commit whose decisions have this offset, with the state that the lane had before it.
    fn start_before(&mut self, decisions: Offset, csn: Csn, time: Timestamp) -> Result<(), Error> {
        let LaneReplay { job, id, .. } = self.lane;
        let mut state_from = Offset::ZERO;
        self.lane.restart(|| {
            let (state, from) = job.wait(state_before(&job.db, id, csn, time))?;
            state_from = from;
            Ok(state)
        })?;
        self.history = History::new(&job.db, &job.runtime, id, decisions, state_from);
        Ok(())
    }

    /// Follows a reset, and copies the commit's table rows.
    fn begin_commit(&mut self, commit: &RecordedCommit) -> Result<(), Error> {
        let Some(stream) = &commit.decisions.stream else { return Ok(()) };
        let job = self.lane.job;
        let before = self.generation.replace(stream.generation);
        if before != Some(stream.generation) {
            self.first_clocks = stream.start;
            self.clocks = LaneClocks::new(&self.lane.runner.consumer, &self.order.former_sources);
        }
        if before.is_some_and(|before| before != stream.generation) {
            self.open.clear();
            self.ahead = [Ahead::default(), Ahead::default()];
            for runner in self.lane.runners() {
                runner.store.replace_state(scratch_state(&job.db));
            }
        }
        if self.lane.runners().any(|runner| runner.has_tables()) {
            let rows = self.history.rows(commit)?;
            for runner in self.lane.runners() {
                commit.require_tables(&runner.consumer)?;
                runner.copy_rows(&rows)?;
            }
        }
        Ok(())
    }

    /// Repeats one attempt, and reports the outcome if it is the first of a selected record or timer.
    fn repeat(
        &mut self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
        point: Point,
    ) -> Result<(), Error> {
        let RecordedAttempt { position, decision, is_redriven, .. } = *attempt;
        let is_timer = self.is_timers(position.partition);
        let is_last = !matches!(decision, Decision::Retried(_));
        let is_selected = is_last
            && !is_redriven
            && if is_timer { self.reports_timers } else { self.take(position)? };
        let is_repeated = point < self.lane.position.attempt;
        let is_reported = is_selected && !is_repeated;
        let earlier = self.open.remove(&position).filter(|_| attempt.attempt > 1);
        if !self.is_attempted_again(attempt) {
            for ahead in &mut self.ahead {
                ahead.remove(position);
            }
        }
        if is_last && is_repeated && self.is_stateless {
            return Ok(());
        }
        // An expired record never reached the module.
        if is_expired(decision) {
            if is_reported {
                self.lane.counts.skipped += 1;
                self.advance(position, point);
            }
            return Ok(());
        }
        let stored = self.history.record(attempt)?;
        let is_omitted =
            stored.is_none() || self.lane.runner.input_of(position.partition).is_none();
        if is_omitted && is_handled(attempt) && !is_timer && !is_repeated {
            self.lane.counts.omitted += 1;
            self.advance(position, point);
        }
        let Some(stored) = stored else {
            return match is_timer {
                true => self.fire_unknown(commit, attempt),
                false if is_reported => self.check_retained(position),
                false => Ok(()),
            };
        };
        let timer = is_timer.then(|| Timer::try_from(&stored.record).ok()).flatten();
        let mut attempts = match earlier {
            Some(attempts) => attempts,
            None => self.begin(commit, attempt, &stored, timer.as_ref())?,
        };
        self.call(commit, attempt, &stored, &mut attempts)?;
        if !is_last {
            attempts.parking = Some(commit.parking(attempt));
            self.open.insert(position, attempts);
            return Ok(());
        }
        // After a reset, a record can have several dead letters: a success does not settle the others.
        if matches!(decision, Decision::DeadLettered(_))
            && let Some(is_settled) = self.redriven.get_mut(&position)
        {
            let is_dead = |handled: &Handled| handled.dead_letter.is_some();
            *is_settled =
                attempts.runs.each_ref().map(|run| !run.handled.as_ref().is_some_and(is_dead));
        }
        if is_reported {
            self.advance(position, point);
            let recorded = Before::Recorded(RecordedOutcome::new(commit, attempt));
            self.report(Subject::stored(position, timer.as_ref()), attempts, recorded)?;
        }
        Ok(())
    }

    /// Whether the lane retries or redrives the record or timer after this attempt.
    fn is_attempted_again(&self, attempt: &RecordedAttempt<'_>) -> bool {
        match attempt.decision {
            Decision::Retried(_) => true,
            Decision::DeadLettered(_) => self.redriven.contains_key(&attempt.position),
            _ => false,
        }
    }

    /// Prepares the first attempt at a record or timer, after what has to precede it.
    fn begin(
        &mut self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
        stored: &StoredRecord,
        timer: Option<&Timer>,
    ) -> Result<Attempts, Error> {
        self.lane.job.pace()?;
        let key = stored.record.key.as_deref();
        let mut attempts = Attempts {
            key_hash: key.filter(|_| self.clocks.is_some()).map(key_hash),
            first_ts: Some(commit.now()),
            ..Attempts::default()
        };
        if attempt.is_redriven {
            let is_settled = self.redriven.get(&attempt.position).copied().unwrap_or_default();
            for (run, is_settled) in attempts.runs.iter_mut().zip(is_settled) {
                run.is_absent = is_settled;
            }
        }
        let Some(clocks) = attempt.clocks else { return Ok(attempts) };
        let now = commit.now();
        match (timer, key) {
            // A redriven timer may precede those that are due, but the lane has removed the expired entries.
            (Some(_), Some(key)) if attempt.is_redriven => {
                for runner in self.lane.runners() {
                    runner.next_timer_of(Keys::Only(key), clocks)?;
                }
            }
            (Some(timer), _) => self.find_timer(timer, attempt, now, &mut attempts)?,
            (None, key) => {
                self.replay_new_sources(|envelope| envelope.csn < stored.envelope.csn)?;
                if let Some(key) = key {
                    self.fire_due(Keys::Only(key), clocks, now, Before::NotFired)?;
                }
                self.clocks.iter_mut().for_each(|lane| lane.raise(clocks));
            }
        }
        Ok(attempts)
    }

    /// Makes a recorded attempt with each version that has not settled the record or timer yet.
    fn call(
        &mut self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
        stored: &StoredRecord,
        attempts: &mut Attempts,
    ) -> Result<(), Error> {
        let RecordedAttempt { position, decision, .. } = *attempt;
        let is_last = !matches!(decision, Decision::Retried(_));
        let failure = self.misplaced_key(commit, attempt, stored);
        let may_get_ahead = commit.offset < self.last_rebuild && self.is_attempted_again(attempt);
        for (index, (runner, run)) in self.lane.runners().zip(&mut attempts.runs).enumerate() {
            let input = runner.input_of(position.partition).filter(|_| !run.is_over());
            let Some(input) = input else { continue };
            let consumer = &runner.consumer;
            let mut call = match run.timer.clone().zip(attempt.clocks) {
                Some((timer, clocks)) => {
                    let call = consumer.fire(timer, position.offset, clocks, commit.now());
                    run.resume(call, attempts.first_ts)
                }
                None => commit.call(consumer, input, attempt, stored.clone(), attempts.first_ts),
            };
            runner.store.set_commit(Some(commit.csn));
            runner.store.expect(Some(claim_check(decision)));
            runner.store.repeat_claims(RepeatedClaims::for_replay(attempt));
            if may_get_ahead {
                runner.store.watch_keys().map_err(stopped)?;
            }
            run.attempt(runner, &mut call, failure.clone(), is_last)?;
            if may_get_ahead {
                let keys = runner.store.take_watched_keys().map_err(stopped)?;
                if run.handled.as_ref().is_some_and(|handled| handled.decision == Decision::Done) {
                    self.ahead[index].add(position, keys)?;
                }
            }
            runner.store.repeat_claims(RepeatedClaims::default());
            if let Some(clocks) = self.clocks.as_mut().filter(|_| index == 0) {
                clocks.note_event_time(&call);
            }
        }
        Ok(())
    }

    /// The failure of a record that the lane rejected for its key. The partitioners that remain today are
    /// among those that remained then, so none of them fits it.
    fn misplaced_key(
        &self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
        stored: &StoredRecord,
    ) -> Option<Failure> {
        let reason = FailureReason::Rejected;
        let partition = attempt.position.partition;
        if attempt.decision != Decision::DeadLettered(reason) || self.is_timers(partition) {
            return None;
        }
        let LaneReplay { job, id, .. } = self.lane;
        let lanes = self.lane.runner.consumer.stream.as_ref()?.spec.lanes;
        let catalog = job.db.views.catalog();
        let version = catalog.version(&job.record.name, commit.decisions.version);
        let stream = version.and_then(|version| version.settings.stream());
        if stream.is_some_and(|stream| stream.misplaced_keys != MisplacedKeys::DeadLetter) {
            return None;
        }
        let excluded = job.db.views.cursor(id)?.record.stream?.excluded_partitioners;
        let key = stored.record.key.as_ref()?;
        let why = Partitioners::new(lanes, excluded).check(key, partition.index).err()?;
        Some(Failure { reason, detail: why.to_string(), instance_lost: false })
    }

    /// Removes a record from those that have no outcome yet. Returns whether it was one of them, and is
    /// selected.
    fn take(
        &mut self,
        RecordPosition { partition, offset }: RecordPosition,
    ) -> Result<bool, Error> {
        let input = self.inputs.iter_mut().find(|input| input.range.source == partition);
        let Some(input) = input else { return Ok(false) };
        let is_first = input.remaining.take(offset);
        let history = &mut self.history;
        input.remaining.prune(|offset| {
            Ok(history.first_from(RecordPosition { partition, offset })?.map(|(first, _)| first))
        })?;
        Ok(is_first && input.is_selected)
    }

    /// Fails if retention has removed a record that is to be compared.
    fn check_retained(&self, record: RecordPosition) -> Result<(), Error> {
        match record.offset < self.lane.job.db.log.start_offset(record.partition) {
            true => Err(rejected("retention has removed records before they were replayed")),
            false => Ok(()),
        }
    }

    /// Moves the progress past a recorded attempt.
    fn advance(&mut self, record: RecordPosition, (commit, index): Point) {
        let position = &mut self.lane.position;
        position.attempt = (commit, index + 1);
        let is_input = |input: &&mut InputPosition| input.source == record.partition;
        if let Some(input) = position.inputs.iter_mut().find(is_input) {
            input.next = input.next.max(record.offset.next());
        }
    }

    /// Compares and writes an outcome. `recorded` counts unless there is a baseline.
    fn report(
        &mut self,
        subject: Subject,
        attempts: Attempts,
        recorded: Before<'_>,
    ) -> Result<(), Error> {
        let [handled, baseline] = attempts.runs.map(|run| run.handled);
        let before = match &baseline {
            Some(baseline) => Before::Baseline(baseline),
            None if self.lane.baseline.is_none() => recorded,
            None if subject.is_timer() => Before::NotFired,
            None => Before::Unknown,
        };
        let offset = subject.offset();
        self.lane.compare(subject, handled.as_ref(), before)?;
        match handled.filter(|_| self.lane.job.record.mode != ReplayMode::DryRun) {
            Some(handled) => self.lane.write(offset, handled, Vec::new()),
            None => Ok(()),
        }
    }
}
