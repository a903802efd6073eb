//! Discards records. A *discarded* record stays in the log, but readers that opt in
//! treat it as deleted. Other readers, such as modules, still get it.
//!
//! The internal topic `_discards` has the discarded offsets of each partition as disjoint *ranges*,
//! one record per range. A change merges ranges, and so depends on the previous change. Requests
//! therefore queue for a lock, and **the request that gets the lock commits all that are waiting**.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{CommitClass, Offset, OffsetSet, PartitionId, RecordBatch};
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{Committer, DeliveryMeter, Reader};
use crate::commit::{CommitPart, JointCommit};
use crate::internal::DiscardsRecord;
use crate::{Append, Commit, Error, Precondition, Rejection};

/// The maximum number of ranges that one commit writes or deletes.
const RECORDS_MAX: usize = 10_000;

/// Selects records to discard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discard {
    /// Discards the records at these offsets.
    Offsets(Vec<Offset>),
    /// Discards the oldest records that are not discarded yet, to trim a partition to a length.
    Oldest {
        /// Only the records before this offset are considered.
        end: Offset,
        /// How many of the newest undiscarded records before `end` are kept.
        keep: u64,
        /// The maximum number of records to discard.
        max: u64,
        /// If set, no record from this offset on is discarded, even if more than `keep` are then
        /// kept.
        spare_from: Option<Offset>,
    },
}

/// A snapshot of which offsets of a partition are readable, and which are discarded.
#[derive(Debug, Clone)]
pub struct Extent {
    /// The offsets from the partition's start to its last stable offset.
    pub offsets: Range<Offset>,
    /// The discarded offsets. They may include offsets before the partition's start.
    pub discarded: OffsetSet,
}

/// Discards the records of a shard, one commit at a time.
pub struct Discarder {
    reader: Reader,
    committer: Committer,
    meter: Arc<DeliveryMeter>,
    /// The requests that wait for the lock. The next request that gets it commits them all.
    waiting: parking_lot::Mutex<Vec<Request>>,
    /// Held while a change is planned and committed.
    commit_lock: Arc<tokio::sync::Mutex<()>>,
}

/// A guard for discards that were added to a [`JointCommit`]. It blocks all other discards of the
/// shard, so keep it until that commit has its outcome, and no longer.
pub struct JointDiscards {
    /// For each partition and list of offsets that was passed to [`Discarder::discard_in`], how
    /// many records it newly discards.
    pub counts: Vec<u64>,
    _commit_lock: OwnedMutexGuard<()>,
}

/// A call of [`Discarder::discard`] that waits to be committed.
struct Request {
    partition: PartitionId,
    discards: Vec<Discard>,
    /// Gets the number of newly discarded records for each of `discards`, once they are durable.
    reply: oneshot::Sender<Vec<u64>>,
}

/// A planned change of the discarded ranges of one partition.
struct Plan {
    /// The offsets that are durably discarded.
    before: OffsetSet,
    /// The partition as it will be after the change.
    after: Extent,
    /// The first offsets of the ranges that were added, extended, or merged into another.
    changed: BTreeSet<Offset>,
}

impl Extent {
    /// Whether an offset is readable and not discarded.
    pub fn has(&self, offset: Offset) -> bool {
        self.offsets.contains(&offset) && !self.discarded.contains(offset)
    }

    /// Counts the offsets from `from` on that are readable and not discarded.
    pub fn count_from(&self, from: Offset) -> u64 {
        self.discarded.count_absent(from.max(self.offsets.start)..self.offsets.end)
    }
}

impl Plan {
    /// Adds the records that `discard` selects to the planned change, and returns how many of them
    /// are newly discarded.
    fn add(&mut self, discard: &Discard) -> u64 {
        let Range { start, end: stable_end } = self.after.offsets;
        match discard {
            Discard::Offsets(offsets) => {
                let mut count = 0;
                for &offset in offsets {
                    if self.after.has(offset) {
                        // Discarding all removed offsets merges their ranges into one.
                        self.insert(Offset::ZERO..start);
                        self.insert(offset..offset.next());
                        count += 1;
                    }
                }
                count
            }
            &Discard::Oldest { end, keep, max, spare_from } => {
                let discarded = &self.after.discarded;
                let excess =
                    discarded.count_absent(start..end.min(stable_end)).saturating_sub(keep);
                let mut count = excess.min(max);
                if let Some(spare_from) = spare_from {
                    count = count.min(discarded.count_absent(start..spare_from.max(start)));
                }
                if count > 0 {
                    self.insert(Offset::ZERO..discarded.after_absent(start, count));
                }
                count
            }
        }
    }

    fn insert(&mut self, offsets: Range<Offset>) {
        self.changed.extend(self.after.discarded.insert(offsets));
    }

    /// Returns the records for `_discards` that store the change: one for each range that is new or
    /// has a new end, and a tombstone for each range that was merged into another.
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
            commit_lock: Arc::default(),
        }
    }

    /// Returns the readable and the discarded offsets of a partition.
    ///
    /// # Errors
    /// [`Error::Quarantined`] if a part of `_discards` is lost.
    pub fn extent(&self, partition: PartitionId) -> Result<Extent, Error> {
        self.reader.quarantine.require_discards()?;
        // The discards are read first. Otherwise a record that is discarded and then removed in
        // between could appear as readable.
        let discarded = self.reader.views.discards().of(partition);
        let offsets =
            self.reader.log.start_offset(partition)..self.reader.views.stable_end(partition);
        Ok(Extent { offsets, discarded })
    }

    /// Discards records, and waits until that is durable. Returns for each of `discards` how many
    /// records it has newly discarded.
    ///
    /// # Errors
    /// [`Error::DeliveryMemory`] if the topic has no memory for more ranges, which only
    /// [`Discard::Offsets`] can add; any error of [`Committer::commit`].
    pub async fn discard(
        &self,
        partition: PartitionId,
        discards: Vec<Discard>,
    ) -> Result<Vec<u64>, Error> {
        if discards.iter().any(|discard| matches!(discard, Discard::Offsets(_))) {
            self.meter.check_room(partition.topic)?;
        }

        // This repeats only if the commit that included this request has failed or was canceled.
        loop {
            let (reply, mut replied) = oneshot::channel();
            let request = Request { partition, discards: discards.clone(), reply };
            self.waiting.lock().push(request);
            let _commit_lock = self.commit_lock.lock().await;

            // An earlier holder of the lock may have committed this request already.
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

    /// Adds a part to a joint commit that discards the records at these offsets. Waits for other
    /// discards first.
    ///
    /// # Errors
    /// [`Error::DeliveryMemory`] if a topic has no memory for more ranges; [`Error::Quarantined`]
    /// if a part of `_discards` is lost.
    pub async fn discard_in(
        &self,
        joint: &mut JointCommit,
        selections: Vec<(PartitionId, Vec<Offset>)>,
    ) -> Result<JointDiscards, Error> {
        let commit_lock = Arc::clone(&self.commit_lock).lock_owned().await;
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
        Ok(JointDiscards { counts, _commit_lock: commit_lock })
    }

    /// Returns the plan for a partition in `plans`, after adding an empty one if there is none.
    fn plan_for<'a>(
        &self,
        plans: &'a mut BTreeMap<PartitionId, Plan>,
        partition: PartitionId,
    ) -> Result<&'a mut Plan, Error> {
        let after = self.extent(partition)?;
        let new = || Plan { before: after.discarded.clone(), after, changed: BTreeSet::new() };
        Ok(plans.entry(partition).or_insert_with(new))
    }

    /// Commits all waiting requests, and replies to them. After an error, drops the requests
    /// without a reply. The caller must hold `commit_lock`.
    async fn commit_discards(&self) -> Result<(), Error> {
        let requests = std::mem::take(&mut *self.waiting.lock());
        let mut end = self.reader.views.discards().end();
        let mut plans = BTreeMap::new();
        let mut replies = Vec::new();
        for Request { partition, discards, reply } in requests {
            let plan = self.plan_for(&mut plans, partition)?;
            let counts: Vec<u64> = discards.iter().map(|discard| plan.add(discard)).collect();
            replies.push((reply, counts));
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

/// Returns the records for `_discards` that store these plans.
fn records_of(plans: &BTreeMap<PartitionId, Plan>) -> Vec<DiscardsRecord> {
    let mut records = Vec::from_iter(plans.iter().flat_map(|(id, plan)| plan.records(*id)));
    // The records may be split over several commits. Tombstones go last, so that a crash in between
    // cannot delete a range before the one that absorbs it is stored.
    records.sort_by_key(|record| record.end.is_none());
    records
}

/// Builds the commit of records that were planned when `_discards` ended at `end`. It is rejected
/// if that end has moved.
fn commit_of(records: &[DiscardsRecord], end: Offset) -> Result<Commit, Error> {
    let partition = PartitionId::DISCARDS;
    let batches = RecordBatch::pack(records.iter().map(DiscardsRecord::encode))?;
    let appends = batches.into_iter().map(|batch| Append::new(partition, batch)).collect();
    // The commit of a canceled request may still be in flight, although its lock is released.
    let preconditions = vec![Precondition::EndOffset { partition, end }];
    Ok(Commit { appends, preconditions, class: CommitClass::Progress })
}
