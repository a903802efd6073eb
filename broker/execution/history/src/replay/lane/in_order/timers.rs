//! Fires the timers of the replayed versions, and matches them by key, name and time.

use std::collections::HashSet;

use logmill_model::{Clocks, Offset, Order, TimeDomain, Timer, Timestamp};
use logmill_state::internal::{RecordPosition, RecordedAttempt};

use super::{Attempts, InOrder, Run};
use crate::Error;
use crate::replay::clocks::LaneClocks;
use crate::replay::history::RecordedCommit;
use crate::replay::lane::differences::{Before, Subject};
use crate::replay::runner::Keys;

/// Identifies a timer. A lane fires due timers in this order.
fn identity(timer: &Timer) -> (Timestamp, &[u8], &str) {
    (timer.at, &timer.key[..], timer.entry.name.as_str())
}

impl InOrder<'_> {
    /// Finds each version's counterpart of a recorded timer, after firing the earlier ones of its key.
    pub(super) fn find_timer(
        &mut self,
        recorded: &Timer,
        attempt: &RecordedAttempt<'_>,
        now: Timestamp,
        attempts: &mut Attempts,
    ) -> Result<(), Error> {
        let is_first = attempt.attempt == 1;
        if let Some(clocks) = attempt.clocks.filter(|_| is_first) {
            let has_event_time = self.clocks.as_ref().is_some_and(LaneClocks::has_event_time);
            if recorded.domain == TimeDomain::Processing || !has_event_time {
                self.replay_new_sources(|envelope| envelope.append_ts <= recorded.at)?;
            }
            let keys = Keys::Only(&recorded.key);
            while self.fire_next(keys, Some(recorded), clocks, now, Before::NotFired)? {}
        }
        for (runner, run) in self.lane.runners().zip(&mut attempts.runs) {
            run.timer = runner.counterpart(recorded)?.filter(|timer| timer.at == recorded.at);
            // A timer that failed before the replay's start is no longer in the state.
            run.is_absent = is_first && run.timer.is_none();
        }
        Ok(())
    }

    /// Fires all due timers of some keys, and compares them with `recorded`.
    pub(super) fn fire_due(
        &mut self,
        keys: Keys<'_>,
        clocks: Clocks,
        now: Timestamp,
        recorded: Before<'_>,
    ) -> Result<(), Error> {
        while self.fire_next(keys, None, clocks, now, recorded)? {}
        Ok(())
    }

    /// Fires the timers that the lane would have fired by the end of a commit, if it had had them.
    pub(super) fn end_commit(&mut self, commit: &RecordedCommit) -> Result<(), Error> {
        let Some(stream) = &commit.decisions.stream else { return Ok(()) };
        let job = self.lane.job;
        let mut is_abandoned = commit.abandoned(&job.db, &job.record.name, job.record.deployment);
        for (position, attempts) in &mut self.open {
            attempts.parking.take_if(|parking| is_abandoned(position.partition, *parking));
        }
        // The replay does not know the keys of records that were parked before its start.
        let knows_held_keys = stream.settled.processing > self.first_clocks.processing;
        let clocks = stream.swept.filter(|_| knows_held_keys).unwrap_or(stream.settled);
        self.replay_new_sources(|envelope| envelope.append_ts < clocks.processing)?;
        self.clocks.iter_mut().for_each(|lane| lane.raise(clocks));
        let is_held = self.held_keys();
        self.fire_due(Keys::Except(&is_held), clocks, commit.now(), Before::NotFired)
    }

    /// Fires the next timer in place of a recorded one whose record retention has removed.
    pub(super) fn fire_unknown(
        &mut self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<(), Error> {
        let is_firing = attempt.attempt == 1 && !attempt.is_redriven;
        let Some(clocks) = attempt.clocks.filter(|_| is_firing) else { return Ok(()) };
        let is_held = self.held_keys();
        self.fire_next(Keys::Except(&is_held), None, clocks, commit.now(), Before::Unknown)
            .map(drop)
    }

    /// Returns whether the entries of a key, by its hash, wait for a retry.
    pub(super) fn held_keys(&self) -> impl Fn(u64) -> bool + use<> {
        let order = self.lane.runner.consumer.spec().policy.order;
        let parked = || self.open.values().filter(|open| open.parking.is_some());
        let holds_all = order == Order::Partition && parked().next().is_some();
        let held: HashSet<u64> = parked().filter_map(|open| open.key_hash).collect();
        move |key_hash| holds_all || held.contains(&key_hash)
    }

    /// Fires the first of the versions' next timers, in each version that has it. Returns `false` if there
    /// is none, or if it does not precede `until`.
    fn fire_next(
        &mut self,
        keys: Keys<'_>,
        until: Option<&Timer>,
        clocks: Clocks,
        now: Timestamp,
        recorded: Before<'_>,
    ) -> Result<bool, Error> {
        let mut timers = [None, None];
        for (runner, timer) in self.lane.runners().zip(&mut timers) {
            *timer = runner.next_timer_of(keys, clocks)?;
        }
        let first =
            timers.iter().flatten().min_by(|one, other| identity(one).cmp(&identity(other)));
        let first =
            first.filter(|first| until.is_none_or(|until| identity(first) < identity(until)));
        let Some(first) = first.cloned() else { return Ok(false) };
        let runs = timers.map(|timer| Run {
            timer: timer.filter(|timer| identity(timer) == identity(&first)),
            ..Run::default()
        });
        self.finish_timer(&first, Attempts { runs, ..Attempts::default() }, clocks, now, recorded)?;
        Ok(true)
    }

    /// Finishes the timers whose retries are not recorded.
    pub(super) fn finish_open_timers(&mut self, clocks: Clocks) -> Result<(), Error> {
        let timers = self.lane.id.source;
        let open = self.open.extract_if(|position, _| position.partition == timers);
        let mut open: Vec<(RecordPosition, Attempts)> = open.collect();
        open.sort_unstable_by_key(|(position, _)| *position);
        for (_, attempts) in open {
            if let Some(timer) = attempts.runs.iter().find_map(|run| run.timer.clone()) {
                self.finish_timer(&timer, attempts, clocks, clocks.processing, Before::Unknown)?;
            }
        }
        Ok(())
    }

    /// Runs a timer without a recorded outcome to its final one, and reports that.
    fn finish_timer(
        &mut self,
        timer: &Timer,
        mut attempts: Attempts,
        clocks: Clocks,
        now: Timestamp,
        recorded: Before<'_>,
    ) -> Result<(), Error> {
        self.lane.job.pace()?;
        let number = self.new_timers;
        for (runner, run) in self.lane.runners().zip(&mut attempts.runs) {
            let Some(timer) = run.timer.take().filter(|_| !run.is_over()) else { continue };
            let call = runner.consumer.fire(timer, Offset(number), clocks, now);
            let mut call = run.resume(call, attempts.first_ts);
            runner.store.set_commit(None);
            run.attempt(runner, &mut call, None, true)?;
        }
        self.new_timers += u64::from(self.reports_timers);
        if self.new_timers > self.lane.position.new_timers {
            self.lane.position.new_timers = self.new_timers;
            let subject = Subject::new_timer(self.lane.id.source, number, timer);
            self.report(subject, attempts, recorded)?;
        }
        self.lane.commit_if_due()
    }
}
