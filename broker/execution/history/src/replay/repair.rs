//! A repair: a replay of the active version whose result is applied.
//!
//! 1. **Preview.** It replays the history while the lanes run, and awaits confirmation.
//! 2. **Catch up.** It replays what they have committed since, in rounds, and logs its [`amendments`].
//! 3. **Commit.** It stops the lanes for a last round, logs the changes of [`state`], claims and dead letters, and
//!    commits everything with one record. The lanes continue after the
//!    [swap](logmill_runtime::lanes::deployment_store::swap).
//! 4. **Publish.** It writes the corrections.
//!
//! Until the commit, nothing has an effect. After a restart, or if a lane or an operator does something that the result
//! depends on, it computes the result again.

mod publish;
mod state;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use logmill_model::{Csn, Offset, PartitionId, Timer};
use logmill_runtime::rules::OnFailure;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    RecordPosition, RepairPhase, RepairRecord, ReplayPeriod, ReplayRange, ReplayRecord,
    ReplaysRecord, SwapStep,
};
use logmill_state::store::scratch_state;
use logmill_wire::{RepairChoices, RepairCounts, RepairSummary, ReplayState};

use super::amendments::{Findings, Pages, RepairEntry};
use super::analysis::{Analysis, LaneAnalysis};
use super::events::Selection;
use super::history::gone;
use super::job::{Job, SLEEP};
use super::lane::LaneReplay;
use super::pending_commit::PendingCommit;
use super::plan::has_state;
use super::version::Version;
use super::{Result, rejected};
use crate::limits::{REPAIR_CONFIRM_WAIT, REPAIR_LAST_ROUND_RECORDS, REPAIR_ROUNDS_MAX};
use crate::{Error, StateError};
use state::{Comparison, RealState};

/// The result so far.
struct Repair<'a> {
    job: &'a Job,
    basis: Basis,
    analysis: Analysis,
    versions: Vec<Version>,
    /// Those with attempts in the range.
    lanes: Vec<Lane<'a>>,
    summary: RepairSummary,
    /// The number of records and timers that were replayed, and of those that differ.
    records: u64,
    differences: u64,
}

struct Lane<'a> {
    replay: LaneReplay<'a>,
    /// `None` before the first round.
    comparison: Option<Comparison>,
    /// Those of the last round.
    summary: RepairSummary,
    vetoes: Pages,
}

/// The properties of the deployment whose change outdates a result.
#[derive(PartialEq, Eq)]
struct Basis {
    /// The partitions that have cursors, and the generations of these.
    inputs: Vec<(PartitionId, u32)>,
    has_state: bool,
}

/// Keeps the lanes stopped, and the deployment as it is.
struct Stopped<'a, L>(&'a Job, L);

impl<L> Drop for Stopped<'_, L> {
    fn drop(&mut self) {
        let Job { supervisor, record, .. } = self.0;
        if !supervisor.stopping.is_canceled() {
            self.0.wait(supervisor.activate(&record.name));
        }
    }
}

/// Continues a repair from its durable state to the end. If it `is_exclusive`, the lanes stop once it is confirmed.
pub(super) fn run(job: &Job, is_exclusive: bool) -> Result<()> {
    if job.db.views.replays().repair(job.id).is_none() {
        let mut repair = None;
        if job.current().state == ReplayState::Running {
            let repair = repair.insert(Repair::new(job)?);
            repair.round(false)?;
            let Repair { summary, differences, .. } = &*repair;
            let is_needed = *differences > 0 || summary.counts != RepairCounts::default();
            let state = if is_needed { ReplayState::Ready } else { ReplayState::Running };
            let found = (state, Some(summary.clone()));
            job.wait(job.records.update(job.id, |record| (record.state, record.repair) = found))?;
            if !is_needed {
                return Ok(());
            }
        }
        let choices = await_confirmation(job)?;
        job.is_urgent.store(true, Relaxed);
        let stopped = is_exclusive.then(|| stop_lanes(job)).transpose()?;
        let mut repair = repair.map_or_else(|| Repair::new(job), Ok)?;
        let start = job.db.pages_end(job.record.deployment);
        // Each round leaves less to do while the lanes are stopped.
        for _ in 0..REPAIR_ROUNDS_MAX {
            let before = repair.records;
            let logged = repair.confirmed_round(choices, false)?;
            if repair.records - before <= REPAIR_LAST_ROUND_RECORDS && !logged {
                break;
            }
        }
        let _stopped = stopped.map_or_else(|| stop_lanes(job), Ok)?;
        repair.confirmed_round(choices, true)?;
        repair.commit(start)?;
    }
    job.wait(job.store.recover(&job.db))?;
    job.db.views.replays().repair(job.id).map_or(Ok(()), |repair| publish::publish(job, repair))
}

fn stop_lanes(job: &Job) -> Result<Stopped<'_, impl Sized>> {
    let stopped = Stopped(job, job.unless_stopped(job.supervisor.control.lock(&job.record.name))?);
    job.wait(job.supervisor.stop_lanes(&job.record.name));
    Ok(stopped)
}

fn await_confirmation(job: &Job) -> Result<RepairChoices> {
    let deadline = Instant::now() + REPAIR_CONFIRM_WAIT;
    loop {
        // Keeps a confirmation from being acknowledged while the repair gives up.
        let control = job.unless_stopped(job.control.lock())?;
        if let Some(choices) = job.current().choices {
            return Ok(choices);
        }
        if Instant::now() > deadline {
            let failure = rejected("it was not confirmed within an hour");
            job.wait(job.records.end(job.id, Some(&failure)))?;
            return Err(failure);
        }
        drop(control);
        require_active(job)?;
        job.sleep_until(Instant::now() + SLEEP)?;
    }
}

fn require_active(job: &Job) -> Result<()> {
    match job.db.views.catalog().existing(&job.record.name)?.active_version
        == job.record.version.number
    {
        true => Ok(()),
        false => Err(rejected("the active version was changed during the repair; start it again")),
    }
}

/// The error of a repair that has both an end and state.
pub(super) fn bounded() -> Error {
    rejected(
        "--to combines with --apply only for a module without state, because later records depend on the state",
    )
}

impl Basis {
    fn new(job: &Job) -> Result<Self> {
        let Job { db, record, .. } = job;
        require_active(job)?;
        let mut inputs = Vec::new();
        for (lane, cursor) in db.views.lanes_of(record.deployment) {
            if let Some(why) = db.quarantine.lane(lane).or_else(|| db.quarantine.dead_letters()) {
                return Err(StateError::Quarantined(why.to_owned()).into());
            }
            inputs.push((lane.source, cursor.record.generation));
        }
        Ok(Self {
            inputs,
            has_state: has_state(db, record.deployment, &record.version.version.settings),
        })
    }
}

impl<'a> Repair<'a> {
    fn new(job: &'a Job) -> Result<Self> {
        let mut restart = PendingCommit::default();
        restart.records.extend(
            job.db
                .views
                .replays()
                .get(job.id)
                .into_iter()
                .flat_map(|(_, replay)| replay.restart(job.id)),
        );
        if !restart.records.is_empty() {
            restart.commit(job, None, OnFailure::Reject)?;
        }
        job.count_differences();
        let basis = Basis::new(job)?;
        let (analysis, versions) = Analysis::new(job)?;
        let (lanes, summary, records, differences) = Default::default();
        Ok(Self { job, basis, analysis, versions, lanes, summary, records, differences })
    }

    /// Replays the commits that are durable now, and compares the state. The last round collects the swap.
    fn round(&mut self, is_last: bool) -> Result<()> {
        let Self { job, analysis, versions, lanes, .. } = self;
        let (job, db) = (*job, &job.db);
        let end = db.log.durable_csn();
        let (is_first, redrives) = (analysis.end == Csn::ZERO, analysis.redrives);
        job.in_parallel(&mut [&mut *analysis], |analysis| analysis.advance(job, end))?;
        if Basis::new(job)? != self.basis
            || (!is_first && (analysis.has_new_marks(db) || analysis.redrives > redrives))
        {
            return Err(Error::Outdated);
        }
        // Whatever the other lanes do from now on, the active version does.
        let has_state = self.basis.has_state;
        let selection = if has_state { Selection::All } else { Selection::Ranges };
        for lane in analysis.lanes.values().filter(|lane| is_first && lane.window.is_some()) {
            let replay = LaneReplay::new(job, lane, versions, selection)?;
            let (comparison, summary) = Default::default();
            lanes.push(Lane { replay, comparison, summary, vetoes: Pages::new(db) });
        }
        let real = RealState::default();
        job.in_parallel(lanes, |lane| lane.round(job, analysis, &real, has_state, is_last))?;
        (self.summary, self.records, self.differences) = Default::default();
        for lane in lanes {
            self.summary.add(std::mem::take(&mut lane.summary));
            let counts = &lane.replay.progress.counts;
            self.records += counts.records;
            self.differences += counts.differences;
        }
        versions[0].owners.each_new(|_, _| {
            self.summary.counts.claims += 1;
            Ok(())
        })
    }

    /// Makes a round, and logs its amendments. Returns whether these took more than a page per lane.
    fn confirmed_round(&mut self, choices: RepairChoices, is_last: bool) -> Result<bool> {
        let job = self.job;
        self.round(is_last)?;
        self.summary.objection(choices).map_or(Ok(()), |why| Err(rejected(why)))?;
        let start = job.db.pages_end(job.record.deployment);
        self.lanes.iter_mut().try_for_each(|lane| lane.findings().entries.write(job))?;
        Ok(start.distance_to(job.db.pages_end(job.record.deployment)) > self.lanes.len() as u64)
    }

    /// Commits and applies the result of the last round. Its amendments begin at `start`.
    fn commit(mut self, start: Offset) -> Result<()> {
        let job = self.job;
        let Job { db, id, record, store, .. } = job;
        let (mut entries, mut swap) = (Pages::new(db), Pages::new(db));
        let owners = &self.versions[0].owners;
        let expired = db.clock.now().minus_ms(owners.window_ms);
        owners.each_new(|key, (record, time)| {
            entries
                .push(&RepairEntry::Claim(Fingerprint::from_key(&key).hash(), (record, time)))?;
            if time > expired { swap.push(&SwapStep::Claim(key, record, time)) } else { Ok(()) }
        })?;
        entries.write(job)?;
        let amendments = start..db.pages_end(record.deployment);
        self.lanes.iter_mut().try_for_each(|lane| lane.vetoes.write(job))?;
        let swap_start = db.pages_end(record.deployment);
        self.lanes.iter_mut().try_for_each(|lane| lane.findings().swap.write(job))?;
        swap.write(job)?;
        let swap = swap_start..db.pages_end(record.deployment);
        let mut replay = Box::new(ReplayRecord::clone(&job.current()));
        replay.repair = Some(self.summary);
        let mut records = vec![ReplaysRecord::Replay(*id, Some(replay))];
        if start < swap.end {
            let lanes = self.lanes.iter().map(|lane| &self.analysis.lanes[&lane.replay.id.source]);
            let ranges = lanes.flat_map(|lane| covered(lane, record.order.is_open_ended)).collect();
            let repair = RepairRecord {
                deployment: record.deployment,
                ranges,
                applied_ts: db.entry_time(),
                swapped_ts: None,
                amendments,
                swap,
                phase: RepairPhase::Swapping,
            };
            records.push(ReplaysRecord::Repair(*id, Some(repair)));
        }
        job.wait(store.swaps.commit(db, &records))?;
        Ok(job.wait(store.recover(db))?)
    }
}

/// The offsets that a repair covers in a lane. A partition without a range has no part in where it starts.
fn covered(lane: &LaneAnalysis, is_open_ended: bool) -> impl Iterator<Item = ReplayRange> {
    lane.reached.iter().map(move |(&source, &reached)| {
        let input =
            lane.plan.inputs.iter().find(|input| input.source == source && input.from < input.to);
        let to = input.filter(|_| !is_open_ended).map_or(reached, |input| input.to);
        ReplayRange { source, from: input.map_or(Offset(u64::MAX), |input| input.from), to }
    })
}

impl Lane<'_> {
    fn findings(&mut self) -> &mut Findings {
        self.replay.findings.as_mut().expect("it is a repair")
    }

    fn round(
        &mut self,
        job: &Job,
        all: &Analysis,
        real: &RealState,
        has_state: bool,
        is_last: bool,
    ) -> Result<()> {
        let (replay, last) = (&mut self.replay, self.comparison.take());
        let analysis = &all.lanes[&replay.id.source];
        analysis
            .window
            .iter()
            .filter(|_| last.is_none())
            .try_for_each(|first| replay.enter(first))?;
        let comparison =
            self.comparison.insert(Comparison::advance(job, last, replay.id, all.end, real)?);
        replay.play(analysis, ReplayPeriod::Recorded)?;
        let cursor = job
            .db
            .views
            .cursor(replay.id)
            .ok_or_else(|| rejected("a source was removed during the repair"))?;
        if replay.events.origin.is_some_and(|(known, _)| known != cursor.record.history_ts()) {
            // A reset has forgotten the state since the last commit.
            replay.runner.restart(Some(scratch_state(&job.db)));
        }
        // A crash may have parked a timer without an attempt. It has left the state, and must not fire twice.
        let are_timers = is_last && replay.runner.consumer.stream.is_some();
        for (offset, _) in cursor
            .parked_records
            .range(..)
            .filter(|(_, parked)| are_timers && parked.failed.is_none() && parked.place.is_none())
        {
            let stored = replay
                .events
                .history
                .record(RecordPosition { partition: replay.id.source, offset })?;
            let timer = stored.and_then(|stored| Timer::try_from(&stored.record.to_record()).ok());
            timer.map_or(Ok(()), |timer| replay.runner.calls().remove_timer(&timer))?;
        }
        replay.complete()?;
        let mut findings = replay.findings.take().expect("it is a repair");
        let catalog = job.db.views.catalog();
        if has_state || replay.runner.calls().has_changed {
            if let Some((RecordPosition { partition, offset }, time)) = findings.omitted {
                let topic = catalog.display_topic(partition.topic);
                let why = format!(
                    "the record at {topic}/{} offset {offset} was removed, or may not be read",
                    partition.index
                );
                return Err(gone(why, time.plus_ms(1)));
            }
            job.record.order.is_open_ended.then_some(()).ok_or_else(bounded)?;
        }
        self.vetoes = Pages::new(&job.db);
        self.summary = findings.summarize(&catalog, &mut self.vetoes)?;
        comparison.run(job, replay, &mut self.summary, is_last.then_some(&mut findings.swap))?;
        replay.findings = Some(findings);
        Ok(())
    }
}
