//! Applies the changes of a rebuild to the replayed versions.
//!
//! A version is *ahead* of the lane with a record or timer that it has done and the lane has yet to retry or
//! redrive. The rebuilt state lacks its changes, so they must either survive the swap, or be made again.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use logmill_model::{Csn, Offset};
use logmill_state::internal::{RecordPosition, StateKey};
use logmill_state::store::{DiskReads, LaneState, state_before};

use super::{InOrder, Run};
use crate::Error;
use crate::limits::REPLAY_AHEAD_BYTES_MAX;
use crate::replay::history::{History, RecordedCommit, incomplete};
use crate::replay::lane::{LaneReplay, rejected};
use crate::replay::runner::{Runner, stopped};

/// The memory of a key in [`Ahead`], besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 128;

/// The records and timers with which a version is ahead, and the keys of the state that each has changed.
#[derive(Default)]
pub(super) struct Ahead {
    records: HashMap<RecordPosition, Vec<Bytes>>,
    bytes: usize,
}

impl Ahead {
    pub(super) fn add(&mut self, record: RecordPosition, keys: Vec<Bytes>) -> Result<(), Error> {
        for key in keys.into_iter().filter(|key| &key[..] < StateKey::MODULE_END) {
            self.bytes += KEY_OVERHEAD_BYTES + key.len();
            self.records.entry(record).or_default().push(key);
        }
        if self.bytes > REPLAY_AHEAD_BYTES_MAX {
            return Err(rejected(
                "too many records that failed before a rebuild succeed now; replay the ranges before and after the rebuild separately",
            ));
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, record: RecordPosition) -> Vec<Bytes> {
        let keys = self.records.remove(&record).unwrap_or_default();
        self.bytes -= keys.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum::<usize>();
        keys
    }

    fn by_key(&self) -> HashMap<Bytes, Vec<RecordPosition>> {
        let mut by_key = HashMap::<Bytes, Vec<RecordPosition>>::new();
        for (record, keys) in &self.records {
            for key in keys {
                by_key.entry(key.clone()).or_default().push(*record);
            }
        }
        by_key
    }
}

impl InOrder<'_> {
    /// Applies the changes of a rebuild, which lie between its commit and the lane's `next` one. A version
    /// keeps a value that differs from the one that the swap replaced, so that its effects are still found.
    pub(super) fn apply_swap(&mut self, rebuild: &RecordedCommit, next: Csn) -> Result<(), Error> {
        let LaneReplay { job, id, .. } = self.lane;
        let (old, from) = job.wait(state_before(&job.db, id, rebuild.csn, rebuild.append_ts))?;
        // The swap has this version's own results, from the whole history. Two versions are treated alike.
        let takes_all =
            self.lane.baseline.is_none() && job.record.version.number == rebuild.decisions.version;
        let mut ahead = self.ahead.each_ref().map(Ahead::by_key);
        let mut overwritten = HashSet::<RecordPosition>::new();
        let mut history = History::new(&job.db, &job.runtime, id, Offset::ZERO, from);
        let is_complete = history.changes(rebuild.csn..=Csn(next.0 - 1), |mut changes| {
            job.check()?;
            changes.retain(|(key, _)| &key[..] < StateKey::MODULE_END);
            let reads = &mut DiskReads::default();
            for (runner, ahead) in self.lane.runners().zip(&mut ahead) {
                let own = runner.store.state().map_err(stopped)?;
                for (key, value) in &changes {
                    if takes_all {
                        overwritten.extend(ahead.remove(key).unwrap_or_default());
                    } else if ahead.contains_key(key)
                        || own.get(key, reads)? != old.get(key, reads)?
                    {
                        continue;
                    }
                    runner.store.change(key.clone(), value.clone()).map_err(stopped)?;
                }
            }
            Ok(())
        })?;
        if !is_complete {
            return Err(incomplete("compaction has removed the changes of a rebuild"));
        }
        let [unchanged, _] = ahead;
        self.undo(overwritten.into_iter().collect(), unchanged, &old)?;
        // The lanes were restarted, and an instance may remember old values.
        self.lane.runners().for_each(Runner::restart);
        Ok(())
    }

    /// Undoes the remaining changes of `records` that the swap has overwritten, so that the replayed version
    /// handles them again where the lane did. The `unchanged` keys have the same value in `old` as after the
    /// swap. Restoring one also overwrites the other records that have changed it.
    fn undo(
        &mut self,
        mut records: Vec<RecordPosition>,
        mut unchanged: HashMap<Bytes, Vec<RecordPosition>>,
        old: &LaneState,
    ) -> Result<(), Error> {
        while let Some(record) = records.pop() {
            self.lane.job.check()?;
            for key in self.ahead[0].remove(record) {
                let Some(others) = unchanged.remove(&key) else { continue };
                records.extend(others);
                let value = old.get(&key, &mut DiskReads::default())?;
                self.lane.runner.store.change(key, value).map_err(stopped)?;
            }
            if let Some(is_settled) = self.redriven.get_mut(&record) {
                is_settled[0] = false;
            }
            if let Some(attempts) = self.open.get_mut(&record) {
                attempts.runs[0] = Run::default();
            }
        }
        Ok(())
    }
}
