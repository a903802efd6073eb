//! The durable state of a shard, as its readers see it.
//!
//! All metadata, such as the catalog and the cursors, is stored as records of *internal topics*. A
//! [view](view::View) is the in-memory index that results from applying the records of one such
//! topic in order. [`Views`] holds all of them, and also lets readers wait for new records in any
//! partition.
//!
//! Internal records are decoded once, before their commit is proposed. The sequencer at once
//! applies those that it needs to validate later commits. The views apply them only when the commit
//! is durable: on the log's writer thread, in commit order, and before the proposer gets the
//! outcome. So the writer waits while a reader holds the lock guard of a view.
//!
//! An *entry* is a commit as the log stores it, and its *CSN* is its sequence number.

pub mod catalog;
pub mod cursors;
pub mod dead_letters;
pub mod discards;
pub mod erasures;
pub mod groups;
pub mod producers;
pub mod quarantine;
pub mod recovery;
pub mod replays;
pub mod schedules;
mod segments;
pub mod snapshot;
pub mod table;
pub mod tokens;
pub mod transactions;
pub mod view;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_log::Log;
use logmill_model::{
    Csn, DeploymentId, LaneId, Offset, PartitionId, Record, RecordBatch, Timestamp,
    TransactionIndex,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

use crate::internal::{CursorsRecord, RecordPosition, TransactionsRecord};
use crate::{Error, Rejection};
use catalog::CatalogCopy;
use cursors::{Cursors, LaneCursor};
use dead_letters::DeadLetterIndex;
use discards::Discards;
use erasures::Erasures;
use groups::Groups;
use replays::Replays;
use schedules::Schedules;
use table::{DurableViews, InternalAppend, InternalRecords};
use tokens::Tokens;
use transactions::Transactions;
use view::{LogChange, ViewCopy};

/// The views of all internal topics as of the newest durable commit, and the channels on which
/// readers wait for new records.
pub struct Views {
    log: Arc<dyn Log>,
    views: DurableViews,
    /// The time of the newest durable entry, in milliseconds since the Unix epoch.
    time: AtomicU64,
    /// The number of commits that have been applied since the shard was opened.
    applied: AtomicU64,
    /// The channel with the stable end of each partition that is [watched](Self::watch). Locked
    /// only for a lookup or an insert.
    ends: RwLock<HashMap<PartitionId, watch::Sender<Offset>>>,
    /// Notified when records are appended to a forwarding queue, which buffers them for another
    /// shard, while no task watches that queue.
    pub unwatched_queues: watch::Sender<()>,
    /// The transactions whose first batch in a partition is sequenced, but not applied to the view
    /// yet: the producer ID, by the partition and offset of that batch. The log shows a batch
    /// before the views apply its commit, so readers need this to stop in front of it.
    opening: Mutex<BTreeMap<(PartitionId, Offset), u64>>,
}

impl Views {
    /// Wraps recovered views. `time` is the time of the log's newest entry.
    pub fn new(log: Arc<dyn Log>, views: DurableViews, time: Timestamp) -> Self {
        Self {
            log,
            views,
            time: AtomicU64::new(time.0),
            applied: AtomicU64::new(0),
            ends: RwLock::default(),
            unwatched_queues: watch::Sender::new(()),
            opening: Mutex::default(),
        }
    }

    /// Notes the transactions that a sequenced commit opens, so that readers stop in front of their
    /// batches. Call this before the commit is passed to the log.
    pub(crate) fn announce(&self, internal: &[InternalAppend]) {
        for (start, producer) in internal.iter().flat_map(opened) {
            self.opening.lock().insert(start, producer);
        }
    }

    /// Returns the shard's log.
    pub fn log(&self) -> &Arc<dyn Log> {
        &self.log
    }

    /// Applies a durable commit: updates the views with its `internal` records, and wakes the
    /// readers that watch its partitions. `ends` has the new end offsets of those partitions, and
    /// `time` is the commit's time.
    pub fn apply(
        &self,
        internal: Vec<InternalAppend>,
        ends: &[(PartitionId, Offset)],
        time: Timestamp,
    ) {
        self.time.store(time.0, Ordering::Release);
        for append in internal {
            let starts: Vec<_> = opened(&append).collect();
            for change in self.views.fold(append) {
                self.change_log(change);
            }
            for (start, _) in starts {
                self.opening.lock().remove(&start);
            }
        }
        self.applied.fetch_add(1, Ordering::Release);

        let waiting = self.ends.read();
        for (partition, end) in ends {
            let sender = waiting.get(partition);
            if let Some(sender) = sender {
                sender.send_replace(
                    self.first_open(*partition).map_or(*end, |first| first.min(*end)),
                );
            }
            if sender.is_none_or(watch::Sender::is_closed)
                && self.views.catalog.read().forwarded_to(*partition).is_some()
            {
                self.unwatched_queues.send_replace(());
            }
        }
    }

    /// Passes the effect of an internal record on to the log, and wakes the readers that it
    /// concerns.
    fn change_log(&self, change: LogChange) {
        match change {
            LogChange::Created(_) => {}
            LogChange::Deleted(partitions) => {
                let mut waiting = self.ends.write();
                for partition in partitions {
                    self.log.forget(partition);
                    // Dropping the sender wakes its receivers.
                    waiting.remove(&partition);
                }
            }
            LogChange::StartsAt(partition, start) => {
                self.log.trim(partition, start);
                self.wake_watchers(partition);
            }
            LogChange::Discarded(partition) => self.wake_watchers(partition),
            LogChange::TimeCorrected(csn, time) => self.log.correct_time(csn, time),
        }
    }

    fn wake_watchers(&self, partition: PartitionId) {
        if let Some(sender) = self.ends.read().get(&partition) {
            sender.send_modify(|_| ());
        }
    }

    /// Returns the catalog of topics and deployments, as of the newest durable commit.
    pub fn catalog(&self) -> Arc<CatalogCopy> {
        self.views.catalog.snapshot()
    }

    /// Converts a rejection to an error. For a full partition or queue, the error names the topic
    /// instead of a partition ID.
    pub fn to_error(&self, rejection: Rejection) -> Error {
        let (Rejection::Full { partition, max, .. } | Rejection::QueueFull { partition, max }) =
            rejection
        else {
            return rejection.into();
        };
        let catalog = self.catalog();
        let Some(topic) = catalog.topic_name(partition.topic).cloned() else {
            return Rejection::NoSuchPartition(partition).into();
        };

        if let Rejection::Full { bytes, .. } = rejection {
            let policy = catalog.topic(&topic).map(|record| record.policy).unwrap_or_default();
            let frees_space = policy.removes_oldest() || policy.follows_readers();
            Error::TopicFull { topic, partition: partition.index, bytes, max, frees_space }
        } else {
            Error::QueueFull { topic, max }
        }
    }

    /// Returns the CSN up to which the sequence numbers of idempotent producers are saved in
    /// `_producers`. The log must keep the files of later entries, from which recovery derives the
    /// rest.
    pub(crate) fn checkpointed_csn(&self) -> Csn {
        if self.log.end_offset(PartitionId::PRODUCERS) == Offset::ZERO {
            return self.log.durable_csn();
        }
        self.views.producers.read().checkpoint()
    }

    /// Returns the time of the newest durable entry.
    pub fn time(&self) -> Timestamp {
        Timestamp(self.time.load(Ordering::Acquire))
    }

    /// Returns the number of commits that have been applied since the shard was opened. While it
    /// stays the same, a scan of the views finds nothing new.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Returns the durable cursor of a lane, with its parked and leased records; `None` if the lane
    /// has no cursor.
    pub fn cursor(&self, lane: LaneId) -> Option<LaneCursor> {
        self.views.cursors.read().by_lane.get(&lane).cloned()
    }

    /// Returns a snapshot of the cursors of all lanes.
    pub(crate) fn cursors(&self) -> Arc<ViewCopy<Cursors>> {
        self.views.cursors.snapshot()
    }

    /// Returns up to `max` tombstones for the parked and leased records of deleted or reset lanes.
    /// Each comes with the positions of the dead letters that were redriven as those records.
    pub(crate) fn orphans(&self, max: usize) -> Vec<(CursorsRecord, Vec<RecordPosition>)> {
        self.views.cursors.read().orphans().take(max).collect()
    }

    /// Returns the contents for a snapshot. For each internal topic that snapshots include, those
    /// are its partition, the offset up to which its view is complete, and the newest record of
    /// each key.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a record does not fit a batch.
    pub fn newest(&self) -> Result<Vec<(PartitionId, Offset, Vec<RecordBatch>)>, Error> {
        Ok(self.views.newest()?)
    }

    /// Returns tombstones for a limited number of obsolete keys in each internal topic that has
    /// any. `start_of` returns the start offset of a partition; `None` if it was deleted.
    pub fn expired(
        &self,
        start_of: &dyn Fn(PartitionId) -> Option<Offset>,
    ) -> Vec<(PartitionId, Vec<Record>)> {
        self.views.expired(start_of)
    }

    /// Locks the statuses of dead letters for reading. Commits wait until the guard is dropped.
    pub fn dead_letters(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<DeadLetterIndex>>> {
        self.views.dead_letters.read()
    }

    /// Locks the discarded offsets of all partitions for reading. Commits wait until the guard is
    /// dropped.
    pub fn discards(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Discards>>> {
        self.views.discards.read()
    }

    /// Returns a snapshot of the erasures. The next change copies the view if it is still held, so
    /// use [`lock_erasures`](Self::lock_erasures) for a single lookup.
    pub fn erasures(&self) -> Arc<ViewCopy<Erasures>> {
        self.views.erasures.snapshot()
    }

    /// Locks the erasures for reading. Commits wait until the guard is dropped.
    pub fn lock_erasures(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Erasures>>> {
        self.views.erasures.read()
    }

    /// Returns the durable progress of the shard's full passes.
    pub fn passes(&self) -> crate::internal::PassRecord {
        self.views.segments.read().passes
    }

    /// Returns a snapshot of all replays and repairs.
    pub fn replays(&self) -> Arc<ViewCopy<Replays>> {
        self.views.replays.snapshot()
    }

    /// Locks the committed offsets and the members of consumer groups for reading. Commits wait
    /// until the guard is dropped.
    pub fn groups(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Groups>>> {
        self.views.groups.read()
    }

    /// Locks the index of delayed records and the cron entries for reading. Commits wait until the
    /// guard is dropped.
    pub fn schedules(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Schedules>>> {
        self.views.schedules.read()
    }

    /// Returns a snapshot of the access tokens.
    pub fn tokens(&self) -> Arc<ViewCopy<Tokens>> {
        self.views.tokens.snapshot()
    }

    /// Locks the state of Kafka transactions for reading. Commits wait until the guard is dropped.
    /// Do not call other methods of `Views` while holding it, since several take the same lock.
    pub fn transactions(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Transactions>>> {
        self.views.transactions.read()
    }

    /// Returns the first offset of the oldest open transaction in a partition; `None` if there is
    /// none. The result accounts for every batch that the log has shown before this call.
    pub fn first_open(&self, partition: PartitionId) -> Option<Offset> {
        if partition.topic.is_internal() {
            return None;
        }
        // `opening` is read first, so that a transaction which moves to the view in between is
        // found twice, instead of not at all.
        let all = (partition, Offset::ZERO)..=(partition, Offset(u64::MAX));
        let opening = self.opening.lock().range(all).next().map(|((_, first), _)| *first);
        opening.into_iter().chain(self.transactions().index.first_open(partition)).min()
    }

    /// Returns the offset up to which the committed records of a partition can be read: its durable
    /// end, or the first offset of its oldest open transaction. Kafka calls this the last stable
    /// offset.
    pub fn stable_end(&self, partition: PartitionId) -> Offset {
        let ends = self.log.ends(partition);
        self.first_open(partition).map_or(ends.end, |first| first.clamp(ends.start, ends.end))
    }

    /// Returns the offset after the last record that was removed from a partition. A consumer
    /// before this offset has lost records. It is the partition's start, or earlier if the last
    /// removed offsets had only transaction markers and aborted records. Reads of committed records
    /// may begin there.
    pub fn removed_end(&self, partition: PartitionId) -> Offset {
        self.removed_empty(partition).start
    }

    /// Returns the append time of the last record that was removed from the start of a partition;
    /// `None` if no record was removed, or if its time is unknown.
    pub fn last_removed_ts(&self, partition: PartitionId) -> Option<Timestamp> {
        self.views.segments.read().last_removed_ts.get(&partition).copied()
    }

    /// Returns the description of the [split](crate::split) that created this shard from another.
    /// Returns `None` if there was none, or if restoring a backup has renumbered the entries since.
    pub(crate) fn split(&self) -> Option<crate::internal::SplitRecord> {
        self.views.segments.read().split
    }

    /// Returns the removed offsets directly before a partition's start that had only transaction
    /// markers and aborted records. The range begins at the [removed end](Self::removed_end), and
    /// may be empty.
    pub(crate) fn removed_empty(&self, partition: PartitionId) -> Range<Offset> {
        // The log is read first, since the view gets a new start before the log does.
        let start = self.log.start_offset(partition);
        let empty = self.views.segments.read().empty.get(&partition).cloned();
        empty.filter(|offsets| offsets.end >= start).unwrap_or(start..start)
    }

    /// Returns the CSN of the newest durable commit, and an index of open and aborted transactions
    /// that accounts for all commits up to it.
    pub fn transaction_index(&self) -> (Csn, TransactionIndex) {
        let csn = self.log.durable_csn();
        let opening = self.opening.lock().clone();
        let mut index = self.transactions().index.clone();
        for ((partition, first), producer) in opening {
            if index.first_open(partition).is_none_or(|known| first < known) {
                index.set_open(partition, producer, Some(first));
            }
        }
        (csn, index)
    }

    /// Returns the cursors of a deployment's lanes on user topics. The lane that sends its HTTP
    /// requests is not included; see [`requests_lane`](Self::requests_lane).
    pub fn lanes_of(&self, deployment: DeploymentId) -> Vec<(LaneId, LaneCursor)> {
        let mut lanes = self.views.cursors.read().lanes_of(deployment);
        lanes.retain(|(lane, _)| !lane.source.topic.is_internal());
        lanes
    }

    /// Returns the lane that sends a deployment's outgoing HTTP requests, with its cursor; `None`
    /// if the deployment has no such lane.
    pub fn requests_lane(&self, deployment: DeploymentId) -> Option<(LaneId, LaneCursor)> {
        let lane = LaneId { deployment, source: PartitionId::requests_of(deployment)? };
        Some((lane, self.cursor(lane)?))
    }

    /// Returns a channel with the [stable end](Self::stable_end) of a partition. It is notified of
    /// every append, trim or discard, even if the value stays the same. It closes when the
    /// partition is deleted.
    pub fn watch(&self, partition: PartitionId) -> watch::Receiver<Offset> {
        let mut waiting = self.ends.write();
        waiting
            .entry(partition)
            .or_insert_with(|| watch::channel(self.stable_end(partition)).0)
            .subscribe()
    }
}

/// Iterates over the transactions that an append to `__transaction_state` opens: the partition and
/// offset of each one's first batch, and its producer ID.
fn opened(append: &InternalAppend) -> impl Iterator<Item = ((PartitionId, Offset), u64)> {
    let records = match &append.records {
        InternalRecords::Transactions(records) => &records[..],
        _ => &[],
    };
    records.iter().filter_map(|(_, record)| match record {
        TransactionsRecord::Open(producer, partition, first) => {
            Some(((*partition, (*first)?), *producer))
        }
        _ => None,
    })
}
