//! Compares the repaired state of a lane with the real one. Rows of tables do not depend on the module, and stay.
//!
//! Only the first comparison reads all keys. Later ones read those that differed and those that either side has changed
//! since, so the time for which a repair stops the lanes does not depend on the size of the state.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use itertools::{Either, Itertools as _};
use logmill_model::{Clocks, Csn, LaneId, Offset, Timestamp};
use logmill_state::internal::{StateKey, SwapStep};
use logmill_state::store::{
    DeploymentState, DiskReads, LaneState, copy_before, cost, scratch_state,
};
use logmill_wire::{RepairSummary, StateDifference, StateLane, StateValue};
use parking_lot::Mutex;

use crate::limits::{REPAIR_EXAMPLE_BYTES, REPAIR_PAGE_BYTES};
use crate::replay::Result;
use crate::replay::amendments::Pages;
use crate::replay::history::HistoryReader;
use crate::replay::job::Job;
use crate::replay::lane::LaneReplay;
use crate::replay::runner::add_keys;
use crate::replay::spill::entries;
use crate::state_value::{decode_value, lane_label};

/// What the next comparison of a lane continues with.
pub(super) struct Comparison {
    /// A copy of the real state, and the reader of its later changes.
    real: Arc<LaneState>,
    history: HistoryReader,
    /// In all other keys, the repaired state equals it. `None` if any may differ.
    keys: Option<Arc<LaneState>>,
}

/// The real state of all lanes and its offset in `_state`, once a lane has needed it in a round.
pub(super) type RealState = Mutex<Option<(Arc<DeploymentState>, Offset)>>;

/// A key with its real and its repaired value.
type Pair = (Bytes, Option<Bytes>, Option<Bytes>);

impl Comparison {
    /// Compares a lane that was replayed as far as the real state is followed. Adds the differences to a summary, and to
    /// any `swap`.
    pub(super) fn run(
        &mut self,
        job: &Job,
        lane: &mut LaneReplay<'_>,
        summary: &mut RepairSummary,
        mut swap: Option<&mut Pages>,
    ) -> Result<()> {
        let repaired = lane.runner.calls().applied()?;
        let keys = scratch_state(&job.db);
        let candidates = self.keys.replace(Arc::clone(&keys));
        let consumer = &lane.runner.consumer;
        let label = lane_label(
            consumer.stream.as_ref().map(|stream| &stream.spec),
            &consumer.spec().topic,
            lane.id.source.index,
        );
        let clocks = job
            .db
            .views
            .cursor(lane.id)
            .and_then(|cursor| cursor.record.stream)
            .map(|progress| progress.clocks)
            .unwrap_or_default();
        let mut differing = pairs(&self.real, &repaired, candidates.as_deref())
            .filter_ok(|(_, before, after)| before != after)
            .peekable();
        while differing.peek().is_some() {
            job.check()?;
            let (mut page, mut bytes) = (Vec::new(), 0);
            while let Some((key, before, after)) =
                differing.next_if(|_| bytes < REPAIR_PAGE_BYTES as u64).transpose()?
            {
                if &key[..] < StateKey::MODULE_END {
                    count(summary, &label, clocks, &key, [before, after.clone()])?;
                }
                bytes += cost(&key, after.as_deref().unwrap_or_default());
                page.push((key, after));
            }
            match &mut swap {
                Some(swap) => swap.push(&SwapStep::State(lane.id.source, page))?,
                None => add_keys(&keys, page.iter().map(|(key, _)| &key[..]))?,
            }
        }
        lane.runner.calls().changed_keys = Some(keys);
        Ok(())
    }

    /// Follows the real state up to the commit `end`. It is copied again if compaction has
    /// removed changes since the `last` comparison.
    pub(super) fn advance(
        job: &Job,
        last: Option<Self>,
        id: LaneId,
        end: Csn,
        all: &RealState,
    ) -> Result<Self> {
        if let Some(Self { real, mut history, keys: Some(keys) }) = last
            && history.changes(id.source, Csn::ZERO..=end, |changes| {
                job.check()?;
                add_keys(&keys, changes.iter().map(|(key, _)| &key[..]))?;
                Ok(real.restore(changes)?)
            })?
        {
            history.shrink();
            return Ok(Self { real, history, keys: Some(keys) });
        }
        // This needs no history: compaction removes a value only for a later one, which the next round follows.
        let load =
            || job.wait(copy_before(&job.db, id.deployment, None, end.next(), Timestamp(u64::MAX)));
        let mut all = all.lock();
        let loaded = all.take().map_or_else(load, Ok)?;
        let (state, from) = all.insert(loaded);
        Ok(Self {
            real: state.lane(id.source),
            history: HistoryReader::new(job, Offset::ZERO, *from),
            keys: None,
        })
    }
}

/// Counts a key that differs. An entry that has expired is as good as removed.
fn count(
    summary: &mut RepairSummary,
    label: &StateLane,
    clocks: Clocks,
    key: &Bytes,
    values: [Option<Bytes>; 2],
) -> Result<()> {
    let is_alive =
        |shown: &StateValue| shown.due.is_none_or(|due| due.is_timer || !due.has_passed(clocks));
    let [before, after] =
        values.map(|value| value.map(|value| decode_value(label, key, value)).transpose());
    let (mut before, mut after) = (before?.filter(is_alive), after?.filter(is_alive));
    match (&before, &after) {
        (None, None) => return Ok(()),
        (None, _) => summary.counts.keys_added += 1,
        (_, None) => summary.counts.keys_removed += 1,
        _ => summary.counts.keys_changed += 1,
    }
    if summary.state_examples.len() < RepairSummary::EXAMPLES_MAX {
        let mut truncated = false;
        for StateValue { value, .. } in before.iter_mut().chain(&mut after) {
            truncated |= value.len() > REPAIR_EXAMPLE_BYTES;
            // A copy does not keep the whole value in memory.
            *value = Bytes::copy_from_slice(&value[..value.len().min(REPAIR_EXAMPLE_BYTES)]);
        }
        summary.state_examples.push(StateDifference { before, after, truncated });
    }
    Ok(())
}

/// The values of `keys` in two states, in order; with `None`, those of all their keys.
fn pairs<'a>(
    old: &'a LaneState,
    new: &'a LaneState,
    keys: Option<&'a LaneState>,
) -> impl Iterator<Item = Result<Pair>> {
    let all = |state| entries(state, Bytes::new(), Bytes::from_static(StateKey::REPAIRED_END));
    if let Some(keys) = keys {
        return Either::Left(all(keys).map(move |entry| {
            let (key, _) = entry?;
            let [before, after] =
                [old, new].map(|state| state.get(&key, &mut DiskReads::default()));
            Ok((key, before?, after?))
        }));
    }
    let merged = all(old).merge_join_by(all(new), |old, new| match (old, new) {
        (Ok((old, _)), Ok((new, _))) => Ord::cmp(old, new),
        // Reports the error at once.
        _ => Ordering::Equal,
    });
    Either::Right(merged.map(|both| {
        let (old, new) = both.left_and_right();
        let (old_key, before) = old.transpose()?.unzip();
        let (new_key, after) = new.transpose()?.unzip();
        Ok((old_key.or(new_key).expect("one state has the key"), before, after))
    }))
}
