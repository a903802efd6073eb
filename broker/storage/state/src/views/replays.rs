//! The view of the internal topic `_replays`: replays, their progress and their differences.
//!
//! A *replay* runs a module again over past records, and reports the *differences* from their
//! original outcomes. A *repair* is a replay whose result is applied. In a cluster, a replay is
//! *spread* if it runs in several shards, each of which has one *part* of it. The *controller
//! shard* assigns the IDs.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{DeploymentId, Error, Offset, PartitionId, RecordRef, ShardId};
use logmill_wire::{ReplayDifference, ReplayId};

use super::view::{AppendPoint, Halted, LogChange, TopicLosses, View};
use crate::internal::{RepairRecord, ReplayProgressRecord, ReplayRecord, ReplaysRecord};
use crate::{Precondition, Revision, RevisionKey};

/// The IDs of the spread replays that one shard has a part of, each with whether that part has
/// ended.
pub type ReplayParts = BTreeMap<ReplayId, bool>;

/// All replays and repairs that a shard retains.
#[derive(Debug, Clone, Default)]
pub struct Replays {
    /// Each replay is behind an `Arc`, so that a commit copies at most the one that it changes.
    by_id: BTreeMap<ReplayId, Arc<Replay>>,
}

/// All stored records of one replay.
#[derive(Debug, Clone, Default)]
pub struct Replay {
    /// The replay's definition and state. It is `None` once that record is deleted, and during
    /// recovery until it is read: compaction may leave other records of the replay before it.
    record: Option<Arc<ReplayRecord>>,
    /// Set once the replay is committed as a repair.
    repair: Option<RepairRecord>,
    progress: BTreeMap<PartitionId, Arc<ReplayProgressRecord>>,
    differences: BTreeMap<(PartitionId, Offset), Arc<ReplayDifference>>,
}

impl Replay {
    /// Returns the replay's progress in a source partition; `None` before its first commit for that
    /// partition.
    pub fn progress(&self, partition: PartitionId) -> Option<&Arc<ReplayProgressRecord>> {
        self.progress.get(&partition)
    }

    /// Iterates over the stored differences, by partition and offset. Only the first ones that the
    /// replay has found are stored.
    pub fn differences(&self) -> impl ExactSizeIterator<Item = &Arc<ReplayDifference>> {
        self.differences.values()
    }

    fn is_empty(&self) -> bool {
        self.record.is_none()
            && self.repair.is_none()
            && self.progress.is_empty()
            && self.differences.is_empty()
    }
}

impl Replays {
    /// Returns the ID for the next replay, in the controller shard. IDs are not reused, since the
    /// replay with the highest one is never deleted.
    pub fn next_id(&self) -> ReplayId {
        ReplayId(self.by_id.last_key_value().map_or(0, |(last, _)| last.0) + 1)
    }

    pub fn get(&self, id: ReplayId) -> Option<(&Arc<ReplayRecord>, &Replay)> {
        let replay = self.by_id.get(&id)?;
        Some((replay.record.as_ref()?, replay))
    }

    pub fn record(&self, id: ReplayId) -> Option<Arc<ReplayRecord>> {
        self.by_id.get(&id)?.record.clone()
    }

    /// Returns the record of a repair; `None` if the replay is not a repair that has been
    /// committed.
    pub fn repair(&self, id: ReplayId) -> Option<RepairRecord> {
        self.by_id.get(&id)?.repair.clone()
    }

    /// Iterates over all replays, in the order of their IDs.
    pub fn all(&self) -> impl Iterator<Item = (ReplayId, &Arc<ReplayRecord>, &Replay)> {
        self.by_id.iter().filter_map(|(id, replay)| Some((*id, replay.record.as_ref()?, &**replay)))
    }

    /// Iterates over the committed repairs of a deployment, oldest first.
    pub fn repairs_of(
        &self,
        deployment: DeploymentId,
    ) -> impl DoubleEndedIterator<Item = (ReplayId, &RepairRecord)> {
        self.repairs().filter(move |(_, repair)| repair.deployment == deployment)
    }

    /// Iterates over all committed repairs, oldest first.
    pub fn repairs(&self) -> impl DoubleEndedIterator<Item = (ReplayId, &RepairRecord)> {
        self.by_id.iter().filter_map(|(id, replay)| Some((*id, replay.repair.as_ref()?)))
    }

    /// Returns the spread replays that this shard has a part of, each with whether that part has
    /// ended.
    pub fn parts(&self) -> ReplayParts {
        let parts = self.all().filter(|(_, record, _)| !record.shards.is_empty());
        parts.map(|(id, record, _)| (id, record.state.has_ended())).collect()
    }

    /// Returns the tombstones that delete old, finished parts of spread replays from this `shard`.
    /// `others` has the parts that other shards have reported since this view was taken.
    ///
    /// The controller shard keeps the newest `kept` replays, and those that may be unfinished in
    /// any shard. The other shards keep whatever the controller shard keeps. So **while the
    /// controller shard has a replay, a part that is missing elsewhere was never started**.
    pub fn forget_parts(
        &self,
        shard: ShardId,
        kept: usize,
        others: &BTreeMap<ShardId, ReplayParts>,
    ) -> Vec<ReplaysRecord> {
        let mut parts: Vec<_> =
            self.all().filter(|(_, record, _)| !record.shards.is_empty()).collect();
        if shard == ShardId::CONTROLLER {
            parts.truncate(parts.len().saturating_sub(kept));
            parts.retain(|(id, record, _)| {
                record.shards.iter().filter(|other| **other != shard).all(|other| {
                    others.get(other).is_some_and(|theirs| theirs.get(id) != Some(&false))
                })
            });
        } else {
            let controller = others.get(&ShardId::CONTROLLER);
            parts.retain(|(id, ..)| controller.is_some_and(|theirs| !theirs.contains_key(id)));
        }
        parts.retain(|(_, record, _)| record.state.has_ended());
        parts.into_iter().flat_map(|(id, _, replay)| replay.deletions(id)).collect()
    }

    /// Returns the tombstones that delete all finished replays that are not spread, except the
    /// newest `kept` and the one with the highest ID.
    pub fn forget(&self, kept: usize) -> Vec<ReplaysRecord> {
        let ended = self
            .all()
            .filter(|(_, record, _)| record.state.has_ended() && record.shards.is_empty());
        let mut ended: Vec<_> = ended.collect();
        ended.sort_by_key(|(_, record, _)| record.created_ts);
        let highest = self.by_id.last_key_value().map(|(id, _)| *id);
        let old = &ended[..ended.len().saturating_sub(kept)];
        old.iter()
            .filter(|(id, ..)| Some(*id) != highest)
            .flat_map(|(id, _, replay)| replay.deletions(*id))
            .collect()
    }
}

impl Replay {
    /// Returns the tombstones that delete this replay. The record of a committed repair stays.
    fn deletions(&self, id: ReplayId) -> impl Iterator<Item = ReplaysRecord> {
        self.restart(id).chain([ReplaysRecord::Replay(id, None)])
    }

    /// Returns the tombstones that delete this replay's progress and differences, so that it starts
    /// over.
    pub fn restart(&self, id: ReplayId) -> impl Iterator<Item = ReplaysRecord> {
        let progress = self
            .progress
            .keys()
            .map(move |partition| ReplaysRecord::Progress(id, *partition, None));
        progress.chain(self.without_differences(id))
    }

    /// Returns the tombstones of the differences that this replay has stored as examples.
    pub fn without_differences(&self, id: ReplayId) -> impl Iterator<Item = ReplaysRecord> {
        let differences = self.differences.keys();
        differences.map(move |(partition, offset)| {
            ReplaysRecord::Difference(id, *partition, *offset, None)
        })
    }
}

/// Returns the precondition that a replay's stored progress in a partition is still `progress` or,
/// for `None`, that there is none yet.
pub fn revision_precondition(
    id: ReplayId,
    partition: PartitionId,
    progress: Option<&ReplayProgressRecord>,
) -> Precondition {
    let key = ReplaysRecord::revision_key(id, partition);
    Precondition::Revision { key, revision: revision_of(progress) }
}

fn revision_of(progress: Option<&ReplayProgressRecord>) -> Revision {
    progress.map_or((0, 0), |progress| (1, progress.revision))
}

impl View for Replays {
    type Record = ReplaysRecord;

    fn decode(record: RecordRef<'_>) -> Result<ReplaysRecord, Error> {
        ReplaysRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: ReplaysRecord) -> Option<LogChange> {
        let (ReplaysRecord::Replay(id, _)
        | ReplaysRecord::Repair(id, _)
        | ReplaysRecord::Progress(id, ..)
        | ReplaysRecord::Difference(id, ..)) = record;
        let replay = Arc::make_mut(self.by_id.entry(id).or_default());
        match record {
            ReplaysRecord::Replay(_, record) => {
                replay.record = record.map(|record| Arc::new(*record))
            }
            ReplaysRecord::Repair(_, repair) => replay.repair = repair,
            ReplaysRecord::Progress(_, partition, Some(progress)) => {
                replay.progress.insert(partition, Arc::new(progress));
            }
            ReplaysRecord::Progress(_, partition, None) => {
                replay.progress.remove(&partition);
            }
            ReplaysRecord::Difference(_, partition, offset, Some(difference)) => {
                replay.differences.insert((partition, offset), Arc::new(*difference));
            }
            ReplaysRecord::Difference(_, partition, offset, None) => {
                replay.differences.remove(&(partition, offset));
            }
        }
        if replay.is_empty() {
            self.by_id.remove(&id);
        }
        None
    }

    fn revision(record: &ReplaysRecord) -> Option<(RevisionKey, Option<Revision>)> {
        let ReplaysRecord::Progress(id, partition, progress) = record else { return None };
        let key = ReplaysRecord::revision_key(*id, *partition);
        Some((key, Some(revision_of(progress.as_ref()))))
    }

    /// A loss in `_replays` halts nothing: a replay continues from its last known progress.
    fn halted(&self, _: Option<&TopicLosses>, _: &Catalog) -> Halted {
        Halted::Nothing
    }
}

#[cfg(test)]
mod tests {
    use logmill_wire::{ReplayMode, ReplayState};

    use super::*;
    use crate::testing::replay;

    fn fold(replays: &mut Replays, record: ReplaysRecord) {
        replays.fold(AppendPoint::default(), record);
    }

    fn with(replays: &mut Replays, id: u64, state: ReplayState, mode: ReplayMode) {
        let record = Some(Box::new(replay(state, mode)));
        fold(replays, ReplaysRecord::Replay(ReplayId(id), record));
    }

    #[test]
    fn a_spread_replay_is_deleted_once_all_parts_have_ended_and_in_the_controller_first() {
        use ReplayState::{Done, Running};
        let shards = [ShardId::CONTROLLER, ShardId(1)];
        let with_parts = |states: [ReplayState; 4]| {
            let mut replays = Replays::default();
            for (id, state) in (1..).zip(states) {
                let record =
                    ReplayRecord { shards: shards.to_vec(), ..replay(state, ReplayMode::DryRun) };
                fold(&mut replays, ReplaysRecord::Replay(ReplayId(id), Some(Box::new(record))));
            }
            replays
        };
        let evict = |replays: &mut Replays, shard, others: &BTreeMap<ShardId, ReplayParts>| {
            for record in replays.forget_parts(shard, 1, others) {
                fold(replays, record);
            }
            replays.all().map(|(id, ..)| id.0).collect::<Vec<_>>()
        };
        let mut first = with_parts([Running, Done, Done, Done]);
        let mut second = with_parts([Done, Running, Done, Done]);
        assert!(first.forget(0).is_empty());
        assert_eq!(evict(&mut first, shards[0], &BTreeMap::new()), [1, 2, 3, 4]);
        assert_eq!(evict(&mut second, shards[1], &BTreeMap::new()), [1, 2, 3, 4]);
        let reported = BTreeMap::from([(shards[1], second.parts())]);
        assert_eq!(evict(&mut first, shards[0], &reported), [1, 2, 4]);
        let reported = BTreeMap::from([(shards[0], first.parts())]);
        assert_eq!(evict(&mut second, shards[1], &reported), [1, 2, 4]);
    }

    #[test]
    fn only_the_oldest_finished_replays_are_deleted_and_ids_never_repeat() {
        let mut replays = Replays::default();
        assert_eq!(replays.next_id(), ReplayId(1));
        with(&mut replays, 1, ReplayState::Running, ReplayMode::DryRun);
        (2..=5).for_each(|id| with(&mut replays, id, ReplayState::Done, ReplayMode::DryRun));
        replays.forget(2).into_iter().for_each(|record| fold(&mut replays, record));
        let left: Vec<u64> = replays.all().map(|(id, ..)| id.0).collect();
        assert_eq!((left, replays.next_id()), (vec![1, 4, 5], ReplayId(6)));
    }
}
