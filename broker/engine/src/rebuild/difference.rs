//! Compares recomputed states with the real ones, to show the difference or to stage it. Rows of tables
//! are left alone, since they do not depend on the module. All functions block.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use logmill_model::{Csn, LaneId, PartitionId, RecordBatch};
use logmill_state::internal::{DecisionsRecord, StateKey};
use logmill_state::store::{DiskReads, LaneState, state_before};
use logmill_state::{Append, Commit};
use logmill_wire::{RebuildCounts, StateDifference};

use super::Rebuild;
use super::recompute::{RebuiltLane, Recomputation};
use crate::Error;
use crate::deployments::state::page::decode_value;
use crate::lanes::deployment_store::DeploymentStore;
use crate::lanes::swap::Swap;
use crate::limits::{REBUILD_EXAMPLE_BYTES, REBUILD_EXAMPLES_MAX, SWAP_PAGE_BYTES, SWAP_PAGE_KEYS};

/// Catches up with the running lanes, and reports the difference from their state at that point.
pub(super) fn compare(work: &mut Recomputation) -> Result<(), Error> {
    let covered = work.catch_up()?;
    let Rebuild { db, record, .. } = &*work.rebuild;
    let mut summary = Summary::default();
    for lane in &work.lanes {
        let id = LaneId { deployment: record.id, source: lane.home() };
        let before = Csn(covered.max(lane.last_commit).0 + 1);
        let (old, _) = work.runtime.block_on(state_before(db, id, before, db.clock.now()))?;
        summary.add_lane(&work.rebuild, lane, &old, |_, _| Ok(()))?;
    }
    summary.report(&work.rebuild);
    Ok(())
}

/// Catches up with the stopped lanes, stages the difference from their state, and commits the swap.
pub(super) fn commit(
    work: &mut Recomputation,
    store: &DeploymentStore,
    swap: Swap,
) -> Result<(), Error> {
    work.catch_up()?;
    work.require_exact()?;
    let Rebuild { db, record, .. } = &*work.rebuild;
    let mut summary = Summary::default();
    let mut changed = Vec::new();
    for lane in &work.lanes {
        let home = lane.home();
        let stage = |page| work.runtime.block_on(swap.stage(db, home, page));
        let mut page = Vec::new();
        let mut bytes = 0;
        let has_changed =
            summary.add_lane(&work.rebuild, lane, &store.lane(home), |key, value| {
                bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                page.push((key, value));
                if page.len() < SWAP_PAGE_KEYS && bytes < SWAP_PAGE_BYTES {
                    return Ok(());
                }
                bytes = 0;
                stage(std::mem::take(&mut page))
            })?;
        stage(page)?;
        changed.extend(has_changed.then_some(home));
    }
    summary.report(&work.rebuild);
    let partition = PartitionId::decisions_of(record.id);
    let Some((first, partition)) = changed.first().zip(partition) else { return Ok(()) };
    // Before the swap, so that a replay never misses one.
    let notes = changed.iter().map(|home| {
        let empty = DecisionsRecord::new(*home, record.active_version, db.clock.now());
        DecisionsRecord { is_rebuilt: true, ..empty }.encode()
    });
    let batches = RecordBatch::pack(notes)?;
    let appends = batches.into_iter().map(|batch| Append::new(partition, batch)).collect();
    work.runtime.block_on(db.commit(Commit { appends, ..Commit::default() }))?;
    work.runtime.block_on(swap.commit(db, *first))
}

#[derive(Default)]
struct Summary {
    counts: RebuildCounts,
    examples: Vec<StateDifference>,
}

impl Summary {
    /// Adds the keys of a lane that differ from `old`, and passes each with its new value to `visit`.
    /// Returns whether there are any.
    fn add_lane(
        &mut self,
        rebuild: &Rebuild,
        lane: &RebuiltLane,
        old: &LaneState,
        mut visit: impl FnMut(Bytes, Option<Bytes>) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let mut old = Entries::new(old);
        let mut new = Entries::new(&lane.state);
        let mut has_changed = false;
        loop {
            rebuild.check_stop()?;
            let (key, order) = match (old.peek()?, new.peek()?) {
                (None, None) => return Ok(has_changed),
                (Some(old), Some(new)) => (old.min(new).clone(), Ord::cmp(old, new)),
                (Some(old), None) => (old.clone(), Ordering::Less),
                (None, Some(new)) => (new.clone(), Ordering::Greater),
            };
            let before = if order.is_le() { old.take() } else { None };
            let after = if order.is_ge() { new.take() } else { None };
            if before == after {
                continue;
            }
            has_changed = true;
            match order {
                Ordering::Less => self.counts.removed += 1,
                Ordering::Equal => self.counts.changed += 1,
                Ordering::Greater => self.counts.added += 1,
            }
            if self.examples.len() < REBUILD_EXAMPLES_MAX {
                self.examples.push(example(lane, &key, before, after.clone())?);
            }
            visit(key, after)?;
        }
    }

    fn report(self, rebuild: &Rebuild) {
        let RebuildCounts { added, changed, removed, .. } = self.counts;
        rebuild.status.send_modify(|status| {
            status.counts = RebuildCounts { added, changed, removed, ..status.counts };
            status.examples = self.examples;
        });
    }
}

fn example(
    lane: &RebuiltLane,
    key: &Bytes,
    before: Option<Bytes>,
    after: Option<Bytes>,
) -> Result<StateDifference, Error> {
    let decode = |value| decode_value(&lane.sources[0].topic, lane.home(), key, value);
    let mut before = before.map(decode).transpose()?;
    let mut after = after.map(decode).transpose()?;
    let mut truncated = false;
    for shown in before.iter_mut().chain(&mut after) {
        let length = shown.value.len().min(REBUILD_EXAMPLE_BYTES);
        truncated |= length < shown.value.len();
        // A copy does not keep the whole value in memory.
        shown.value = Bytes::copy_from_slice(&shown.value[..length]);
    }
    Ok(StateDifference { before, after, truncated })
}

/// Reads the keys that a module has set, in order.
struct Entries<'a> {
    state: &'a LaneState,
    page: VecDeque<(Bytes, Bytes)>,
    /// Where the next page begins; `None` after the last one.
    next: Option<Bound<Bytes>>,
}

impl<'a> Entries<'a> {
    fn new(state: &'a LaneState) -> Self {
        Self { state, page: VecDeque::new(), next: Some(Bound::Unbounded) }
    }

    /// The next key.
    fn peek(&mut self) -> Result<Option<&Bytes>, Error> {
        if self.page.is_empty()
            && let Some(start) = self.next.take()
        {
            let range = (start.as_ref().map(|key| &key[..]), Bound::Excluded(StateKey::MODULE_END));
            let reads = &mut DiskReads::default();
            self.page = self.state.scan(range, SWAP_PAGE_KEYS, SWAP_PAGE_BYTES, reads)?.into();
            self.next = self.page.back().map(|(key, _)| Bound::Excluded(key.clone()));
        }
        Ok(self.page.front().map(|(key, _)| key))
    }

    /// Takes the value of the key that was peeked.
    fn take(&mut self) -> Option<Bytes> {
        self.page.pop_front().map(|(_, value)| value)
    }
}
