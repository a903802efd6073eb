//! Discards records: marks them, so that readers which opt in skip them. The others, such as modules, still get them.
//!
//! A change depends on the one before, so they take turns. **All that wait for a turn share its commit.**

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{CommitClass, Offset, OffsetSet, PartitionId, RecordBatch};
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{Committer, DeliveryMeter, Reader};
use crate::commit::{CommitPart, JointCommit};
use crate::internal::DiscardsRecord;
use crate::{Append, Commit, Error, Precondition, Rejection};

/// The ranges that one commit writes or deletes.
const RECORDS_MAX: usize = 10_000;

/// Selects records to discard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discard {
    /// Those at these offsets.
    Offsets(Vec<Offset>),
    /// The oldest ones.
    Oldest {
        /// Only the records before this offset are considered.
        end: Offset,
        /// How many of the newest undiscarded records before `end` stay.
        keep: u64,
        /// The most that are discarded.
        max: u64,
        /// No record from this offset on is discarded, even if more than `keep` then stay.
        spare_from: Option<Offset>,
    },
}

/// The records of a partition at one moment.
#[derive(Debug, Clone)]
pub struct Extent {
    /// The offsets that can be read.
    pub offsets: Range<Offset>,
    /// The discarded offsets.
    pub discarded: OffsetSet,
}

/// Discards the records of a shard, one commit at a time.
pub struct Discarder {
    reader: Reader,
    committer: Committer,
    meter: Arc<DeliveryMeter>,
    waiting: parking_lot::Mutex<Vec<Request>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Discards that are part of a [`JointCommit`]. No others are made until this is dropped, so keep it until that
/// commit has its outcome.
pub struct JointDiscards {
    /// For each selection, how many of its records were not discarded yet.
    pub counts: Vec<u64>,
    _turn: OwnedMutexGuard<()>,
}

struct Request {
    partition: PartitionId,
    discards: Vec<Discard>,
    reply: oneshot::Sender<Vec<u64>>,
}

/// The change of one partition.
struct Plan {
    before: OffsetSet,
    after: Extent,
    /// The starts of the ranges that were added, extended or absorbed.
    changed: BTreeSet<Offset>,
}

impl Extent {
    /// Whether an offset can be read, and is not discarded.
    pub fn has(&self, offset: Offset) -> bool {
        self.offsets.contains(&offset) && !self.discarded.contains(offset)
    }

    /// The number of such offsets from `from` on.
    pub fn count_from(&self, from: Offset) -> u64 {
        self.discarded.count_absent(from.max(self.offsets.start)..self.offsets.end)
    }
}

impl Plan {
    /// Returns the number of records that were not discarded yet.
    fn add(&mut self, discard: &Discard) -> u64 {
        let Range { start, end: last_end } = self.after.offsets;
        match discard {
            Discard::Offsets(offsets) => {
                let mut count = 0;
                for &offset in offsets {
                    if self.after.has(offset) {
                        // This absorbs the ranges whose records retention has removed.
                        self.insert(Offset::ZERO..start);
                        self.insert(offset..offset.next());
                        count += 1;
                    }
                }
                count
            }
            &Discard::Oldest { end, keep, max, spare_from } => {
                let set = &self.after.discarded;
                let excess = set.count_absent(start..end.min(last_end)).saturating_sub(keep);
                let unspared =
                    spare_from.map_or(excess, |from| set.count_absent(start..from.max(start)));
                let count = excess.min(unspared).min(max);
                if count > 0 {
                    self.insert(Offset::ZERO..set.after_absent(start, count));
                }
                count
            }
        }
    }

    fn insert(&mut self, offsets: Range<Offset>) {
        self.changed.extend(self.after.discarded.insert(offsets));
    }

    fn records(&self, partition: PartitionId) -> impl Iterator<Item = DiscardsRecord> {
        self.changed.iter().filter_map(move |&start| {
            let end_in = |set: &OffsetSet| {
                set.range_of(start).filter(|range| range.start == start).map(|range| range.end)
            };
            let end = end_in(&self.after.discarded);
            (end != end_in(&self.before)).then_some(DiscardsRecord { partition, start, end })
        })
    }
}

impl Discarder {
    pub(super) fn new(reader: &Reader, committer: &Committer, meter: &Arc<DeliveryMeter>) -> Self {
        Self {
            reader: reader.clone(),
            committer: committer.clone(),
            meter: Arc::clone(meter),
            waiting: parking_lot::Mutex::default(),
            turn: Arc::default(),
        }
    }

    /// The records of a partition.
    ///
    /// # Errors
    /// [`Error::Quarantined`].
    pub fn extent(&self, partition: PartitionId) -> Result<Extent, Error> {
        self.reader.quarantine.require_discards()?;
        // In this order, no record appears that was discarded and then removed.
        let discarded = self.reader.views.discards().of(partition);
        let offsets =
            self.reader.log.start_offset(partition)..self.reader.views.stable_end(partition);
        Ok(Extent { offsets, discarded })
    }

    /// Durably discards records. Returns for each selection how many of its records were not discarded yet.
    ///
    /// # Errors
    /// [`Error::DeliveryMemory`] for single offsets, since trimming never needs more; those of a commit.
    pub async fn discard(
        &self,
        partition: PartitionId,
        discards: Vec<Discard>,
    ) -> Result<Vec<u64>, Error> {
        if discards.iter().any(|discard| matches!(discard, Discard::Offsets(_))) {
            self.meter.check_room(partition.topic)?;
        }
        // This repeats only after the turn of another request has failed or was canceled.
        loop {
            let (reply, mut replied) = oneshot::channel();
            let request = Request { partition, discards: discards.clone(), reply };
            self.waiting.lock().push(request);
            let _turn = self.turn.lock().await;
            let mut counts = replied.try_recv();
            if counts == Err(oneshot::error::TryRecvError::Empty) {
                match self.commit_discards().await {
                    Ok(()) | Err(Error::Rejected(Rejection::EndMoved { .. })) => {}
                    Err(error) => return Err(error),
                }
                counts = replied.try_recv();
            }
            if let Ok(counts) = counts {
                return Ok(counts);
            }
        }
    }

    /// Adds the discards of single records to a joint commit.
    ///
    /// # Errors
    /// [`Error::DeliveryMemory`], [`Error::Quarantined`].
    pub async fn discard_in(
        &self,
        joint: &mut JointCommit,
        selections: Vec<(PartitionId, Vec<Offset>)>,
    ) -> Result<JointDiscards, Error> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let end = self.reader.views.discards().end();
        let mut plans = BTreeMap::new();
        let mut counts = Vec::new();
        for (partition, offsets) in selections {
            self.meter.check_room(partition.topic)?;
            counts.push(self.plan_for(&mut plans, partition)?.add(&Discard::Offsets(offsets)));
        }
        let records = records_of(&plans);
        if !records.is_empty() {
            joint.add(CommitPart::new(commit_of(&records, end)?).0);
        }
        Ok(JointDiscards { counts, _turn: turn })
    }

    fn plan_for<'a>(
        &self,
        plans: &'a mut BTreeMap<PartitionId, Plan>,
        partition: PartitionId,
    ) -> Result<&'a mut Plan, Error> {
        let after = self.extent(partition)?;
        let new = || Plan { before: after.discarded.clone(), after, changed: BTreeSet::new() };
        Ok(plans.entry(partition).or_insert_with(new))
    }

    /// Commits all waiting requests, and replies to them unless that fails.
    async fn commit_discards(&self) -> Result<(), Error> {
        let requests = std::mem::take(&mut *self.waiting.lock());
        let mut end = self.reader.views.discards().end();
        let mut plans = BTreeMap::new();
        let mut replies = Vec::new();
        for Request { partition, discards, reply } in requests {
            let plan = self.plan_for(&mut plans, partition)?;
            replies.push((reply, Vec::from_iter(discards.iter().map(|discard| plan.add(discard)))));
        }
        for records in records_of(&plans).chunks(RECORDS_MAX) {
            self.committer.commit(commit_of(records, end)?).await?;
            end.0 += records.len() as u64;
        }
        for (reply, counts) in replies {
            // This fails only if the request was canceled.
            let _ = reply.send(counts);
        }
        Ok(())
    }
}

fn records_of(plans: &BTreeMap<PartitionId, Plan>) -> Vec<DiscardsRecord> {
    let mut records = Vec::from_iter(plans.iter().flat_map(|(id, plan)| plan.records(*id)));
    // No prefix of the records may delete a range before another one has absorbed it.
    records.sort_by_key(|record| record.end.is_none());
    records
}

/// The commit of records that were planned when `_discards` ended at `end`.
fn commit_of(records: &[DiscardsRecord], end: Offset) -> Result<Commit, Error> {
    let partition = PartitionId::DISCARDS;
    let batches = RecordBatch::pack(records.iter().map(DiscardsRecord::encode))?;
    let appends = batches.into_iter().map(|batch| Append::new(partition, batch)).collect();
    // The commit of a canceled turn may still be in flight.
    let preconditions = vec![Precondition::EndOffset { partition, end }];
    Ok(Commit { appends, preconditions, class: CommitClass::Progress })
}
