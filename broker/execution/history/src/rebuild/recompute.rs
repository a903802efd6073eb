//! Repeats the recorded commits of a deployment's lanes against private states.
//!
//! Claims return their recorded results. For those without one, the commits of all lanes are repeated in one
//! order with one table of claims.

mod commit;
mod fired;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use logmill_model::{Csn, DeploymentName, LaneId, Offset, PartitionId, World};
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::lanes::store::DueEntries;
use logmill_runtime::modules::handler::Guest;
use logmill_state::internal::{HistoryStart, ParkedRecord};
use logmill_state::store::{LaneState, scratch_state};
use logmill_wasm::Module;
use tokio::runtime::Handle;

use super::difference::Comparison;
use super::{Rebuild, rejected};
use crate::Error;
use crate::replay::history::{History, RecordedCommit, incomplete};
use crate::replay::lane_consumer;
use crate::replay::runner::{Runner, stopped};
use crate::replay::store::{ReplayStore, Source, find_claim};
use commit::{ParkedKeys, RepeatedCommit};
use fired::FiredTimers;

/// The private states of a deployment's lanes, and their positions in its history.
pub(super) struct Recomputation {
    pub(super) rebuild: Arc<Rebuild>,
    pub(super) runtime: Handle,
    pub(super) lanes: Vec<RebuiltLane>,
    guest: Guest,
    /// Has the state, the due entries and the instance of the lane with the index `current`.
    runner: Runner,
    current: usize,
}

pub(super) struct RebuiltLane {
    /// Its inputs.
    pub(super) sources: Vec<Source>,
    pub(super) state: Arc<LaneState>,
    /// The last commit that was repeated.
    pub(super) last_commit: Csn,
    /// `None` until it is first compared.
    pub(super) comparison: Option<Comparison>,
    history: History,
    /// By input: the start of its history, and the records since then that were done or dropped.
    handled: Vec<(HistoryStart, u64)>,
    /// The repeated records that no cursor counts: their source was removed and added again.
    uncounted: u64,
    /// The timers since the last comparison that had no due counterpart.
    fired: FiredTimers,
    /// The last repeated commit that has clocks.
    clocked: Option<RecordedCommit>,
    due: DueEntries,
    parked: ParkedKeys,
}

impl Recomputation {
    pub(super) async fn new(
        rebuild: &Arc<Rebuild>,
        module: Module,
        store: &DeploymentStore,
    ) -> Result<Self, Error> {
        let Rebuild { db, record, version, .. } = &**rebuild;
        let runtime = Handle::current();
        let window_ms = version.settings.consumer().map_or(0, |spec| spec.idempotency_window_ms);
        let claims = store.claims(window_ms);
        claims.recover(db).await?;
        let lanes = RebuiltLane::all(rebuild, &runtime);
        let first = lanes.first().ok_or_else(|| rejected("the deployment has no lanes"))?;
        let guest = Guest {
            module,
            world: World::Consumer,
            limits: record.limits,
            seed_key: record.as_ref().into(),
            config: version.settings.config.clone().into(),
            log: Arc::default(),
            cancel: rebuild.stop.clone(),
        };
        let sources = lanes.iter().flat_map(|lane| lane.sources.clone()).collect();
        let claims = Some((claims, find_claim(db, &runtime, record.id)));
        let store = ReplayStore::new(Arc::clone(&first.state), sources, claims, window_ms);
        let runner = Runner::new(first.consumer(rebuild, &guest)?, store.with_topics_of(db));
        Ok(Self { rebuild: Arc::clone(rebuild), runtime, lanes, guest, runner, current: 0 })
    }

    /// Repeats the commits that are durable now, which include those up to the returned one. Blocks.
    pub(super) fn catch_up(&mut self) -> Result<Csn, Error> {
        let rebuild = Arc::clone(&self.rebuild);
        // Both are read before the end, which therefore covers them.
        let expected = self.expected();
        let covered = rebuild.db.log.durable_csn();
        let end = rebuild.db.history_start(rebuild.record.id, 0).decisions;
        let uncounted = self.lanes.iter().map(|lane| &lane.uncounted);
        let total: u64 = expected.iter().flatten().chain(uncounted).sum();
        rebuild.status.send_modify(|status| status.counts.total = total);
        let mut next = Vec::new();
        let mut order = BinaryHeap::<Reverse<(Offset, usize)>>::new();
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            rebuild.check_stop()?;
            let commit = lane.history.next_commit(end)?;
            order.extend(commit.as_ref().map(|commit| Reverse((commit.offset, index))));
            next.push(commit);
        }
        while let Some(Reverse((_, index))) = order.pop()
            && let Some(commit) = next[index].take()
        {
            rebuild.check_stop()?;
            self.repeat(index, commit)?;
            next[index] = self.lanes[index].history.next_commit(end)?;
            order.extend(next[index].as_ref().map(|commit| Reverse((commit.offset, index))));
        }
        self.runner.store.state().map_err(stopped)?;
        self.check_counts(&expected, |found, expected| found >= expected)?;
        Ok(covered)
    }

    /// Fails unless the history explains the cursors of the stopped lanes: exactly the records that they have
    /// counted were repeated, and each timer that has left the state has a recorded attempt.
    pub(super) fn require_exact(&self) -> Result<(), Error> {
        let Rebuild { db, name, record, version, .. } = &*self.rebuild;
        let homes = self.lanes.iter().filter(|_| version.settings.stream().is_some());
        let homes = homes.map(|lane| LaneId { deployment: record.id, source: lane.home() });
        for cursor in homes.filter_map(|home| db.views.cursor(home)) {
            require_tried_timers(name, cursor.parked_records.values())?;
        }
        self.check_counts(&self.expected(), |found, expected| found == expected)
    }

    /// By lane and input, the number of records in the history according to the cursor.
    fn expected(&self) -> Vec<Vec<u64>> {
        let Rebuild { db, record, version, .. } = &*self.rebuild;
        let count = |(source, (start, _)): (&Source, &(HistoryStart, u64))| {
            let cursor =
                db.views.cursor(LaneId { deployment: record.id, source: source.partition });
            // Timers are recomputed.
            let cursor = cursor.filter(|_| version.settings.timers() != Some(&source.topic));
            cursor.map_or(0, |cursor| cursor.record.counts.handled().saturating_sub(start.handled))
        };
        let inputs = self.lanes.iter().map(|lane| lane.sources.iter().zip(&lane.handled));
        inputs.map(|inputs| inputs.map(count).collect()).collect()
    }

    fn check_counts(&self, expected: &[Vec<u64>], fits: fn(u64, u64) -> bool) -> Result<(), Error> {
        let inputs = self.lanes.iter().flat_map(|lane| lane.sources.iter().zip(&lane.handled));
        for ((source, (_, found)), expected) in inputs.zip(expected.iter().flatten()) {
            if !fits(*found, *expected) {
                let first = self.rebuild.db.log.start_offset(source.partition);
                return Err(incomplete(&format!(
                    "it has handled {expected} records of {}/{}, but the outcomes of {found} are known; the partition now begins at offset {first}",
                    source.topic, source.partition.index
                )));
            }
        }
        Ok(())
    }

    /// Fires the timers that would repeat their effects after a swap. The lane must have caught up with its
    /// `real` state. Adds the keys that this changes to `keys`.
    pub(super) fn fire_early(
        &mut self,
        index: usize,
        real: &LaneState,
        keys: Option<Arc<LaneState>>,
    ) -> Result<(), Error> {
        if self.lanes[index].fired.is_empty() {
            return Ok(());
        }
        self.select(index)?;
        let lane = &mut self.lanes[index];
        let fired = std::mem::replace(&mut lane.fired, FiredTimers::new(&self.rebuild.db));
        let Some(commit) = &lane.clocked else { return Ok(()) };
        fired.retain_repeated(&lane.state, real)?;
        self.runner.store.set_changed_keys(keys);
        RepeatedCommit::new(&self.rebuild, &mut self.runner, commit).fire_early(&fired)?;
        self.runner.store.state().map(drop).map_err(stopped)
    }

    /// Gives the runner the state of a lane.
    fn select(&mut self, index: usize) -> Result<(), Error> {
        if index != self.current {
            let store = &self.runner.store;
            store.state().map_err(stopped)?;
            self.lanes[self.current].due = std::mem::take(&mut store.lock().state.due);
            let lane = &mut self.lanes[index];
            store.replace_state(Arc::clone(&lane.state));
            store.lock().state.due = std::mem::take(&mut lane.due);
            self.runner.consumer = lane.consumer(&self.rebuild, &self.guest)?;
            // An instance may remember values of its lane.
            self.runner.restart();
            self.current = index;
        }
        Ok(())
    }

    fn repeat(&mut self, index: usize, commit: RecordedCommit) -> Result<(), Error> {
        self.select(index)?;
        let lane = &mut self.lanes[index];
        lane.last_commit = commit.csn;
        let keys = lane.comparison.as_ref().map(|comparison| Arc::clone(&comparison.keys));
        self.runner.store.set_changed_keys(keys);
        RepeatedCommit::new(&self.rebuild, &mut self.runner, &commit).run(lane)?;
        if commit.decisions.stream.is_some() {
            lane.clocked = Some(commit);
        }
        Ok(())
    }
}

impl RebuiltLane {
    fn all(rebuild: &Rebuild, runtime: &Handle) -> Vec<Self> {
        let Rebuild { db, record, version, basis, .. } = rebuild;
        let catalog = db.views.catalog();
        let id = |source| LaneId { deployment: record.id, source };
        let start_of = |source| {
            let start = db.views.cursor(id(source)).and_then(|cursor| cursor.record.history_start);
            start.as_deref().copied().unwrap_or_default()
        };
        // The counts of the cursors tell whether retention has removed a part of the history. A stream module
        // needs all of it, since no cursor counts its rows, timers or former sources.
        let decisions =
            PartitionId::decisions_of(record.id).filter(|_| version.settings.stream().is_none());
        let retained = decisions.map_or(Offset::ZERO, |partition| db.log.start_offset(partition));
        let lane = |home: PartitionId| {
            let sources = Source::from_home(&catalog, &version.settings, home)?;
            if version.settings.timers().is_some_and(|timers| *timers != sources[0].topic) {
                return None;
            }
            let start = start_of(home);
            let from = start.decisions.max(retained);
            Some(Self {
                state: scratch_state(db),
                last_commit: Csn(0),
                comparison: None,
                history: History::new(db, runtime, id(home), from, start.state),
                handled: sources.iter().map(|source| (start_of(source.partition), 0)).collect(),
                uncounted: 0,
                fired: FiredTimers::new(db),
                clocked: None,
                due: DueEntries::default(),
                parked: ParkedKeys::default(),
                sources,
            })
        };
        basis.inputs.iter().filter_map(|(home, _)| lane(*home)).collect()
    }

    /// The partition under which the lane's state is stored.
    pub(super) fn home(&self) -> PartitionId {
        self.sources[0].partition
    }

    fn consumer(&self, rebuild: &Rebuild, guest: &Guest) -> Result<Consumer, Error> {
        let Rebuild { db, name, record, version, .. } = rebuild;
        lane_consumer(db, name, record.active_version, version, guest, &self.sources)
    }
}

/// Fails if a crash has parked a timer without an attempt. The rebuilt state still has it, so it would fire
/// twice.
fn require_tried_timers<'a>(
    name: &DeploymentName,
    mut parked: impl Iterator<Item = &'a ParkedRecord>,
) -> Result<(), Error> {
    if parked.any(|timer| timer.failed.is_none() && timer.place.is_none()) {
        return Err(rejected(format!(
            "a timer that was in flight at a crash awaits its first attempt; let {name} run, and start the rebuild again"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use logmill_model::{Timestamp, TopicId};
    use logmill_state::internal::{FailedAttempts, RecordPosition};

    use super::*;

    #[test]
    fn only_a_timer_that_was_parked_without_an_attempt_prevents_the_swap() {
        let name: DeploymentName = "s".parse().unwrap();
        let at = Timestamp(1);
        let failed =
            FailedAttempts { attempts: 1, first_failed_ts: at, last_failed_ts: at, retry_at: at };
        let dead_letter =
            RecordPosition { partition: PartitionId::new(TopicId(16), 0), offset: Offset(3) };
        let untried = ParkedRecord::new(1, 10);
        let retried = ParkedRecord { failed: Some(Box::new(failed)), ..ParkedRecord::new(2, 10) };
        let redriven =
            ParkedRecord { place: Some(Box::new(dead_letter)), ..ParkedRecord::new(3, 10) };
        require_tried_timers(&name, [&retried, &redriven].into_iter()).unwrap();
        let result = require_tried_timers(&name, [&retried, &untried, &redriven].into_iter());
        let why = result.unwrap_err().to_string();
        assert!(why.contains("awaits its first attempt; let s run"), "{why}");
    }
}
