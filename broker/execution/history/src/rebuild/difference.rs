//! Compares recomputed states with the real ones, to show the difference or to stage it. Rows of tables
//! are left alone, since they do not depend on the module. All functions block.
//!
//! Only the first comparison reads all keys. Later ones read those that differed and those that either side
//! has changed since, so the time for which a swap stops the lanes does not depend on the size of the state.

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use itertools::{Either, Itertools as _};
use logmill_model::{Csn, LaneId, Offset, PartitionId, RecordBatch};
use logmill_runtime::lanes::swap::Swap;
use logmill_runtime::limits::{SWAP_PAGE_BYTES, SWAP_PAGE_KEYS};
use logmill_state::internal::{DecisionsRecord, StateKey};
use logmill_state::store::{DiskReads, LaneState, StateUnavailable, scratch_state, state_before};
use logmill_state::{Append, Commit};
use logmill_wire::{RebuildCounts, StateDifference};
use tokio::runtime::Handle;

use super::Rebuild;
use super::recompute::{RebuiltLane, Recomputation};
use crate::Error;
use crate::limits::{REBUILD_EXAMPLE_BYTES, REBUILD_EXAMPLES_MAX};
use crate::replay::history::{Change, History};
use crate::replay::store::add_keys;
use crate::state_value::{decode_value, lane_label};

/// What the next comparison of a lane continues with.
pub(super) struct Comparison {
    /// A copy of the real state, and the reader of its later changes.
    old: Arc<LaneState>,
    history: History,
    /// In all other keys, the rebuilt state equals `old`.
    pub(super) keys: Arc<LaneState>,
}

/// A key with its real and its rebuilt value.
type Pair = (Bytes, Option<Bytes>, Option<Bytes>);

/// Catches up with the running lanes, and reports the difference from their state at that point.
pub(super) fn compare(work: &mut Recomputation) -> Result<(), Error> {
    let covered = work.catch_up()?;
    compare_lanes(work, covered, |_, _| Ok(())).map(drop)
}

/// Catches up with the stopped lanes, stages the difference from their state, and commits the swap.
pub(super) fn commit(work: &mut Recomputation, swap: Swap) -> Result<(), Error> {
    let covered = work.catch_up()?;
    work.require_exact()?;
    let rebuild = Arc::clone(&work.rebuild);
    let runtime = work.runtime.clone();
    let Rebuild { db, record, .. } = &*rebuild;
    let changed = compare_lanes(work, covered, |home, page| {
        Ok(runtime.block_on(swap.stage(db, home, page))?)
    })?;
    let partition = PartitionId::decisions_of(record.id);
    let Some((first, partition)) = changed.first().zip(partition) else { return Ok(()) };
    // Before the swap, so that a replay never misses one.
    let notes = changed.iter().map(|home| {
        let empty = DecisionsRecord::new(*home, record.active_version, db.clock.now());
        DecisionsRecord { is_rebuilt: true, ..empty }.encode()
    });
    let batches = RecordBatch::pack(notes)?;
    let appends = batches.into_iter().map(|batch| Append::new(partition, batch)).collect();
    runtime.block_on(db.commit(Commit { appends, ..Commit::default() }))?;
    Ok(runtime.block_on(swap.commit(db, *first))?)
}

/// Compares lanes that have repeated the commits up to `covered`, and reports the result. Passes the keys that
/// differ to `visit` in pages, with their rebuilt values. Returns the lanes that have some.
fn compare_lanes(
    work: &mut Recomputation,
    covered: Csn,
    mut visit: impl FnMut(PartitionId, Vec<Change>) -> Result<(), Error>,
) -> Result<Vec<PartitionId>, Error> {
    let rebuild = Arc::clone(&work.rebuild);
    let (mut added, mut replaced, mut removed) = (0, 0, 0);
    let mut examples = Vec::new();
    let mut changed = Vec::new();
    for index in 0..work.lanes.len() {
        let lane = &mut work.lanes[index];
        let home = lane.home();
        let last = covered.max(lane.last_commit);
        let (next, keys) = Comparison::advance(&rebuild, &work.runtime, lane, last)?;
        work.fire_early(index, &next.old, keys.clone())?;
        let lane = &mut work.lanes[index];
        let mut flush = |page: Vec<Change>| {
            add_keys(&next.keys, &page)?;
            visit(home, page)
        };
        let mut page = Vec::new();
        let mut bytes = 0;
        for pair in pairs(&next.old, &lane.state, keys.as_deref()) {
            rebuild.check_stop()?;
            let (key, before, after) = pair?;
            match (&before, &after) {
                _ if before == after => continue,
                (None, _) => added += 1,
                (_, None) => removed += 1,
                _ => replaced += 1,
            }
            if examples.len() < REBUILD_EXAMPLES_MAX {
                examples.push(example(&rebuild, lane, &key, before, after.clone())?);
            }
            if page.len() >= SWAP_PAGE_KEYS || bytes >= SWAP_PAGE_BYTES {
                flush(std::mem::take(&mut page))?;
                bytes = 0;
            }
            bytes += key.len() + after.as_ref().map_or(0, Bytes::len);
            page.push((key, after));
        }
        if !page.is_empty() {
            flush(page)?;
            changed.push(home);
        }
        lane.comparison = Some(next);
    }
    rebuild.status.send_modify(|status| {
        status.counts = RebuildCounts { added, changed: replaced, removed, ..status.counts };
        status.examples = examples;
    });
    Ok(changed)
}

impl Comparison {
    /// Begins a comparison with the real state after the commit `last`. Also returns the keys that may
    /// differ; `None` if any may, at first and after compaction has removed changes since the last one.
    fn advance(
        rebuild: &Rebuild,
        runtime: &Handle,
        lane: &mut RebuiltLane,
        last: Csn,
    ) -> Result<(Self, Option<Arc<LaneState>>), Error> {
        let Rebuild { db, record, .. } = rebuild;
        if let Some(Self { old, mut history, keys }) = lane.comparison.take() {
            let is_complete = history.changes(Csn(0)..=last, |mut changes| {
                rebuild.check_stop()?;
                changes.retain(|(key, _)| &key[..] < StateKey::MODULE_END);
                add_keys(&keys, &changes)?;
                Ok(old.restore(changes)?)
            })?;
            if is_complete {
                return Ok((Self { old, history, keys: scratch_state(db) }, Some(keys)));
            }
        }
        let id = LaneId { deployment: record.id, source: lane.home() };
        let (old, from) =
            runtime.block_on(state_before(db, id, Csn(last.0 + 1), db.clock.now()))?;
        let history = History::new(db, runtime, id, Offset::ZERO, from);
        Ok((Self { old, history, keys: scratch_state(db) }, None))
    }
}

fn example(
    rebuild: &Rebuild,
    lane: &RebuiltLane,
    key: &Bytes,
    before: Option<Bytes>,
    after: Option<Bytes>,
) -> Result<StateDifference, Error> {
    let label =
        lane_label(rebuild.version.settings.stream(), &lane.sources[0].topic, lane.home().index);
    let decode = |value| decode_value(&label, key, value);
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

/// The values of `keys` in two states, in order; with `None`, those of all their keys.
fn pairs<'a>(
    old: &'a LaneState,
    new: &'a LaneState,
    keys: Option<&'a LaneState>,
) -> impl Iterator<Item = Result<Pair, StateUnavailable>> {
    if let Some(keys) = keys {
        return Either::Left(entries(keys).map(move |entry| -> Result<Pair, StateUnavailable> {
            let (key, _) = entry?;
            let reads = &mut DiskReads::default();
            let before = old.get(&key, reads)?;
            let after = new.get(&key, reads)?;
            Ok((key, before, after))
        }));
    }
    let merged = entries(old).merge_join_by(entries(new), |old, new| match (old, new) {
        (Ok((old, _)), Ok((new, _))) => Ord::cmp(old, new),
        // Reports the error at once.
        _ => Ordering::Equal,
    });
    Either::Right(merged.map(|both| -> Result<Pair, StateUnavailable> {
        let (old, new) = both.left_and_right();
        let (old_key, before) = old.transpose()?.unzip();
        let (new_key, after) = new.transpose()?.unzip();
        Ok((old_key.or(new_key).expect("one state has the key"), before, after))
    }))
}

/// The keys that a module has set, in order, with their values.
pub(super) fn entries(
    state: &LaneState,
) -> impl Iterator<Item = Result<(Bytes, Bytes), StateUnavailable>> {
    let mut next = Some(Bound::<Bytes>::Unbounded);
    let pages = std::iter::from_fn(move || {
        let start = next.take()?;
        let range = (start.as_ref().map(|key| &key[..]), Bound::Excluded(StateKey::MODULE_END));
        let page = state.scan(range, SWAP_PAGE_KEYS, SWAP_PAGE_BYTES, &mut DiskReads::default());
        let last = page.as_ref().ok().and_then(|page| page.last());
        next = last.map(|(key, _)| Bound::Excluded(key.clone()));
        Some(page)
    });
    pages.flatten_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Bytes {
        format!("{number:05}").into()
    }

    #[test]
    fn only_the_first_comparison_reads_all_keys() {
        let [old, new, keys] = [(); 3].map(|()| LaneState::in_memory());
        let count = 3 * SWAP_PAGE_KEYS;
        let value = Some(Bytes::from_static(b"v"));
        old.restore((0..count).map(|number| (key(number), value.clone()))).unwrap();
        new.restore((1..=count).map(|number| (key(number), value.clone()))).unwrap();
        let read = |keys| pairs(&old, &new, keys).map(Result::unwrap).collect::<Vec<_>>();
        let differing = [(key(0), value.clone(), None), (key(count), None, value)];
        let mut all = read(None);
        assert_eq!(all.len(), count + 1);
        all.retain(|(_, before, after)| before != after);
        assert_eq!(all, differing);
        add_keys(&keys, &[(key(count), None), (key(0), None)]).unwrap();
        assert_eq!(read(Some(&*keys)), differing);
    }
}
