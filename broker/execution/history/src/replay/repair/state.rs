//! Compares the *repaired* state of a lane, which the replay has computed, with the *live* state
//! that the lane itself has.
//!
//! A repair compares them in each *round* in which it catches up with the lane, and the lane is
//! stopped during the last round. Only the first comparison reads all keys. A later one reads only
//! the *candidates*: the keys that differed before, and the keys that either side has changed
//! since. So the time for which a repair stops the lanes does not depend on the size of the state.
//!
//! Rows of tables do not depend on the module, and are left out.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use itertools::{Either, Itertools as _};
use logmill_model::{Clocks, Csn, LaneId, Offset, Timestamp};
use logmill_state::internal::{StateKey, StoredEntry};
use logmill_state::store::{
    DeploymentState, DiskReads, LaneState, copy_before, cost, scratch_state,
};
use logmill_wire::{RepairSummary, StateDifference, StateLane, StateValue};
use parking_lot::Mutex;

use crate::limits::{REPAIR_EXAMPLE_BYTES, REPAIR_PAGE_BYTES};
use crate::replay::Result;
use crate::replay::history::{Change, HistoryReader};
use crate::replay::job::Job;
use crate::replay::runner::{Runner, add_keys};
use crate::spill::entries;
use crate::state_value::{decode_value, lane_label};

/// The data that the comparison of one lane keeps from round to round.
pub(super) struct StateComparison {
    /// A private copy of the lane's live state.
    live: Arc<LaneState>,
    /// Reads the changes of the live state that the copy lacks.
    history: HistoryReader,
    /// The set of keys in which the two states may differ. `None` if they may differ in any key.
    candidates: Option<Arc<LaneState>>,
}

/// Copies the live state of all lanes of a deployment at most once per round, since they are stored
/// together.
#[derive(Default)]
pub(super) struct LiveStateLoader {
    /// The copied state, and the offset of the first change in `_state` that the copy lacks. `None`
    /// until a lane needs it.
    loaded: Mutex<Option<(Arc<DeploymentState>, Offset)>>,
}

/// A key with its value in the live and in the repaired state. A value is `None` if that state
/// lacks the key.
struct KeyValues {
    key: Bytes,
    live: Option<Bytes>,
    repaired: Option<Bytes>,
}

impl KeyValues {
    /// Whether the two values differ in more than the lineage of a timer, which a replay cannot repeat.
    fn differ(&self) -> bool {
        let are_alike = |(live, repaired)| {
            matches!(StateKey::decode(&self.key), Some(StateKey::Entry { .. }))
                && StoredEntry::are_alike(live, repaired)
        };
        self.live != self.repaired
            && !self.live.as_ref().zip(self.repaired.as_ref()).is_some_and(are_alike)
    }
}

impl LiveStateLoader {
    /// Returns a copy of a lane's state after the commit `end`, and the offset of the first change
    /// in `_state` that the copy lacks.
    pub(super) fn load(
        &self,
        job: &Job,
        lane: LaneId,
        end: Csn,
    ) -> Result<(Arc<LaneState>, Offset)> {
        let mut loaded = self.loaded.lock();
        let (state, next_change) = match &mut *loaded {
            Some(copy) => copy,
            empty => {
                // This needs no history: compaction removes a value only for a later one, which the next round reads.
                let any_time = Timestamp(u64::MAX);
                let copying = copy_before(&job.db, lane.deployment, None, end.next(), any_time);
                empty.insert(job.block_on(copying)?)
            }
        };
        Ok((state.lane(lane.source), *next_change))
    }
}

impl StateComparison {
    /// Brings the copy of the live state up to the commit `end`. Gets a new copy from `load` in the first comparison, or
    /// if compaction has removed changes since the `previous` one.
    pub(super) fn advance(
        job: &Job,
        previous: Option<Self>,
        lane: LaneId,
        end: Csn,
        load: impl FnOnce() -> Result<(Arc<LaneState>, Offset)>,
    ) -> Result<Self> {
        if let Some(Self { live, mut history, candidates: Some(candidates) }) = previous {
            let is_complete = history.changes(lane.source, Csn::ZERO..=end, |_, changes| {
                job.check_running()?;
                add_keys(&candidates, changes.iter().map(|(key, _)| &key[..]))?;
                Ok(live.restore(changes)?)
            })?;
            if is_complete {
                history.shrink();
                return Ok(Self { live, history, candidates: Some(candidates) });
            }
        }

        let (live, next_change) = load()?;
        let history = HistoryReader::new(job, Offset::ZERO, next_change);
        Ok(Self { live, history, candidates: None })
    }

    /// Compares the live state with the state of a runner that has replayed the same commits, and counts the differences
    /// in `summary`. Passes the repaired values of the keys that differ to `visit`, page by page.
    pub(super) fn compare(
        &mut self,
        job: &Job,
        lane: LaneId,
        runner: &mut Runner,
        summary: &mut RepairSummary,
        mut visit: impl FnMut(Vec<Change>) -> Result<()>,
    ) -> Result<()> {
        let repaired = runner.state().flush()?;
        let stream = runner.consumer.stream.as_ref().map(|stream| &stream.spec);
        let label = lane_label(stream, &runner.consumer.spec().topic, lane.source.index);
        let progress = job.db.views.cursor(lane).and_then(|cursor| cursor.record.stream);
        let clocks = progress.map(|progress| progress.clocks).unwrap_or_default();

        let next_candidates = scratch_state(&job.db);
        let candidates = self.candidates.replace(Arc::clone(&next_candidates));
        let mut differing = read_both(&self.live, &repaired, candidates.as_deref())
            .filter_ok(KeyValues::differ)
            .peekable();
        while differing.peek().is_some() {
            job.check_running()?;
            let mut page = Vec::new();
            let mut page_bytes = 0;
            while page_bytes < REPAIR_PAGE_BYTES as u64
                && let Some(values) = differing.next().transpose()?
            {
                // The keys from `MODULE_END` on are the broker's own, which the summary does not
                // show.
                if &values.key[..] < StateKey::MODULE_END {
                    add_to_summary(summary, &label, clocks, &values)?;
                }
                page_bytes += cost(&values.key, values.repaired.as_deref().unwrap_or_default());
                page.push((values.key, values.repaired));
            }

            add_keys(&next_candidates, page.iter().map(|(key, _)| &key[..]))?;
            visit(page)?;
        }

        // The keys that the runner changes from now on are candidates too.
        runner.state().changed_keys = Some(next_candidates);
        Ok(())
    }
}

/// Counts a key whose values differ, and keeps it as an example if the summary has room. An entry
/// that has expired by `clocks` counts as absent.
fn add_to_summary(
    summary: &mut RepairSummary,
    label: &StateLane,
    clocks: Clocks,
    values: &KeyValues,
) -> Result<()> {
    let decode_unexpired = |value: &Option<Bytes>| -> Result<Option<StateValue>> {
        let Some(value) = value else { return Ok(None) };
        let decoded = decode_value(label, &values.key, value.clone())?;
        let has_expired = decoded.due.is_some_and(|due| !due.is_timer && due.has_passed(clocks));
        Ok(if has_expired { None } else { Some(decoded) })
    };
    let mut before = decode_unexpired(&values.live)?;
    let mut after = decode_unexpired(&values.repaired)?;

    match (&before, &after) {
        (None, None) => return Ok(()),
        (None, Some(_)) => summary.counts.keys_added += 1,
        (Some(_), None) => summary.counts.keys_removed += 1,
        (Some(_), Some(_)) => summary.counts.keys_changed += 1,
    }

    if summary.state_examples.len() < RepairSummary::EXAMPLES_MAX {
        let mut truncated = false;
        for StateValue { value, .. } in before.iter_mut().chain(&mut after) {
            truncated |= value.len() > REPAIR_EXAMPLE_BYTES;
            // A slice would keep the whole value in memory.
            *value = Bytes::copy_from_slice(&value[..value.len().min(REPAIR_EXAMPLE_BYTES)]);
        }
        summary.state_examples.push(StateDifference { before, after, truncated });
    }
    Ok(())
}

/// Reads the `candidates` from both states, in the order of the keys. Without candidates, reads all keys of either state.
fn read_both<'a>(
    live: &'a LaneState,
    repaired: &'a LaneState,
    candidates: Option<&'a LaneState>,
) -> impl Iterator<Item = Result<KeyValues>> {
    let scan = |state| {
        let (start, end) = StateKey::LAYOUTS;
        let layouts = entries(state, start.into(), end.into());
        entries(state, Bytes::new(), StateKey::REPAIRED_END.into()).chain(layouts)
    };
    if let Some(candidates) = candidates {
        return Either::Left(scan(candidates).map(move |entry| {
            let (key, _) = entry?;
            let live = live.get(&key, &mut DiskReads::default())?;
            let repaired = repaired.get(&key, &mut DiskReads::default())?;
            Ok(KeyValues { key, live, repaired })
        }));
    }

    let merged =
        scan(live).merge_join_by(scan(repaired), |live, repaired| match (live, repaired) {
            (Ok((live_key, _)), Ok((repaired_key, _))) => Ord::cmp(live_key, repaired_key),
            // Yields the error at once.
            _ => Ordering::Equal,
        });
    Either::Right(merged.map(|both| {
        let (live, repaired) = both.left_and_right();
        let (live_key, live) = live.transpose()?.unzip();
        let (repaired_key, repaired) = repaired.transpose()?.unzip();
        let key = live_key.or(repaired_key).expect("one state has the key");
        Ok(KeyValues { key, live, repaired })
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state with one-letter keys and values.
    fn state(pairs: &[(u8, u8)]) -> Arc<LaneState> {
        let state = LaneState::in_memory();
        // The first byte of a key is its kind.
        let entries = pairs
            .iter()
            .map(|(key, value)| (Bytes::from(vec![0, *key]), Some(Bytes::from(vec![*value]))));
        state.restore(entries).unwrap();
        state
    }

    #[test]
    fn the_first_round_reads_the_keys_of_both_states_and_a_later_one_only_its_candidates() {
        let live = state(&[(b'a', 1), (b'b', 2)]);
        let repaired = state(&[(b'b', 3), (b'c', 4)]);
        let read = |candidates: Option<&LaneState>| -> Vec<_> {
            let first_byte = |value: Option<Bytes>| value.map(|value| value[0]);
            read_both(&live, &repaired, candidates)
                .map(Result::unwrap)
                .map(|values| (values.key[1], first_byte(values.live), first_byte(values.repaired)))
                .collect()
        };

        let all = [(b'a', Some(1), None), (b'b', Some(2), Some(3)), (b'c', None, Some(4))];
        assert_eq!(read(None), all);
        assert_eq!(read(Some(&state(&[(b'c', 0)]))), all[2..]);
    }
}
