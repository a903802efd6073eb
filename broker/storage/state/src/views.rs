//! The durable state for readers: a [view](view::View) of each internal topic, and watchable
//! partition end offsets.
//!
//! Internal records are decoded once, before their commit is proposed. The sequencer applies those
//! that its validator needs. The views apply them once the commit is durable: on the log's writer
//! thread, in commit order, and before the proposer gets the outcome.

pub mod catalog;
pub mod cursors;
pub mod dead_letters;
pub mod discards;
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
use groups::Groups;
use replays::Replays;
use schedules::Schedules;
use table::{DurableViews, InternalAppend, InternalRecords};
use tokens::Tokens;
use transactions::Transactions;
use view::{LogChange, ViewCopy};

/// The views of all internal topics, and the log.
pub struct Views {
    log: Arc<dyn Log>,
    views: DurableViews,
    /// The time of the newest entry.
    time: AtomicU64,
    /// See [`applied`](Self::applied).
    applied: AtomicU64,
    /// The stable ends of watched partitions. Locked only for a lookup or an insert.
    ends: RwLock<HashMap<PartitionId, watch::Sender<Offset>>>,
    /// Changes when a forwarding queue gets records that nothing watches yet.
    pub unwatched_queues: watch::Sender<()>,
    /// The producers of transactions whose first batch in a partition is sequenced, but not in the view yet.
    /// The log shows a batch before the views apply its commit.
    opening: Mutex<BTreeMap<(PartitionId, Offset), u64>>,
}

impl Views {
    /// The views as of the log's newest entry, which has this time.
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

    /// Holds readers back from the transactions that a commit opens. Call it before the log gets the commit.
    pub(crate) fn announce(&self, internal: &[InternalAppend]) {
        for (start, producer) in internal.iter().flat_map(opened) {
            self.opening.lock().insert(start, producer);
        }
    }

    /// The log of all partitions.
    pub fn log(&self) -> &Arc<dyn Log> {
        &self.log
    }

    /// Applies a durable commit: its internal records, and the new ends of its partitions.
    pub fn apply(
        &self,
        internal: Vec<InternalAppend>,
        ends: &[(PartitionId, Offset)],
        time: Timestamp,
    ) {
        self.time.store(time.0, Ordering::Release);
        for append in internal {
            let starts: Vec<_> = opened(&append).collect();
            self.views.fold(append).into_iter().for_each(|change| self.change_log(change));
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

    /// The catalog as of the newest durable commit.
    pub fn catalog(&self) -> Arc<CatalogCopy> {
        self.views.catalog.snapshot()
    }

    /// Converts a rejection to an error that names the topic.
    pub fn to_error(&self, rejection: Rejection) -> Error {
        let (partition, bytes, max) = match rejection {
            Rejection::Full { partition, bytes, max } => (partition, Some(bytes), max),
            Rejection::QueueFull { partition, max } => (partition, None, max),
            other => return other.into(),
        };
        let catalog = self.catalog();
        let Some(topic) = catalog.topic_name(partition.topic).cloned() else {
            return Rejection::NoSuchPartition(partition).into();
        };
        let Some(bytes) = bytes else { return Error::QueueFull { topic, max } };
        let policy = catalog.topic(&topic).map(|record| record.policy).unwrap_or_default();
        let frees_space = policy.retention_time_ms.is_some() || policy.follows_readers();
        Error::TopicFull { topic, partition: partition.index, bytes, max, frees_space }
    }

    /// The newest entry whose information about producers is also in `_producers`. The files of
    /// later entries are still needed: they prove what producers have sent.
    pub(crate) fn checkpointed_csn(&self) -> Csn {
        if self.log.end_offset(PartitionId::PRODUCERS) == Offset::ZERO {
            return self.log.durable_csn();
        }
        self.views.producers.read().checkpoint()
    }

    /// The time of the newest durable entry.
    pub fn time(&self) -> Timestamp {
        Timestamp(self.time.load(Ordering::Acquire))
    }

    /// The number of commits applied since the start. While it is the same, a scan of the views finds nothing new.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// The cursor of a lane.
    pub fn cursor(&self, lane: LaneId) -> Option<LaneCursor> {
        self.views.cursors.read().by_lane.get(&lane).cloned()
    }

    /// A copy of the cursors of all lanes.
    pub(crate) fn cursors(&self) -> Arc<ViewCopy<Cursors>> {
        self.views.cursors.snapshot()
    }

    /// Up to `max` tombstones for the parked records and leases of deleted or reset lanes, each with the
    /// redriven dead letters that it covers.
    pub(crate) fn orphans(&self, max: usize) -> Vec<(CursorsRecord, Vec<RecordPosition>)> {
        self.views.cursors.read().orphans().take(max).collect()
    }

    /// The newest records of each topic in the snapshot, and the offset up to which they are
    /// complete.
    pub fn newest(&self) -> Result<Vec<(PartitionId, Offset, Vec<RecordBatch>)>, Error> {
        Ok(self.views.newest()?)
    }

    /// Records that delete obsolete keys, by topic.
    pub fn expired(
        &self,
        start_of: &dyn Fn(PartitionId) -> Option<Offset>,
    ) -> Vec<(PartitionId, Vec<Record>)> {
        self.views.expired(start_of)
    }

    /// The status of dead letters.
    pub fn dead_letters(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<DeadLetterIndex>>> {
        self.views.dead_letters.read()
    }

    /// The discarded records.
    pub fn discards(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Discards>>> {
        self.views.discards.read()
    }

    /// The replays.
    pub fn replays(&self) -> Arc<ViewCopy<Replays>> {
        self.views.replays.snapshot()
    }

    /// The offsets that groups have committed.
    pub fn groups(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Groups>>> {
        self.views.groups.read()
    }

    /// The delayed records and cron entries.
    pub fn schedules(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Schedules>>> {
        self.views.schedules.read()
    }

    /// The tokens.
    pub fn tokens(&self) -> Arc<ViewCopy<Tokens>> {
        self.views.tokens.snapshot()
    }

    /// The transactions. Do not call other methods while holding the guard.
    pub fn transactions(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<Transactions>>> {
        self.views.transactions.read()
    }

    /// The first offset of a partition's oldest open transaction. It accounts for every batch that the log
    /// has shown before this call.
    pub fn first_open(&self, partition: PartitionId) -> Option<Offset> {
        if partition.topic.is_internal() {
            return None;
        }
        // In this order, a transaction that enters the view in between is found twice, instead of not at all.
        let all = (partition, Offset::ZERO)..=(partition, Offset(u64::MAX));
        let opening = self.opening.lock().range(all).next().map(|((_, first), _)| *first);
        opening.into_iter().chain(self.transactions().index.first_open(partition)).min()
    }

    /// The offset up to which a partition can be read: its durable end, or the first offset of its oldest
    /// open transaction. Kafka calls it the last stable offset.
    pub fn stable_end(&self, partition: PartitionId) -> Offset {
        let ends = self.log.ends(partition);
        self.first_open(partition).map_or(ends.end, |first| first.clamp(ends.start, ends.end))
    }

    /// The offset before which a reader has lost records: the partition's start, or earlier if the last
    /// removed offsets had only transaction markers and aborted records. Committed reads may begin there.
    pub fn removed_end(&self, partition: PartitionId) -> Offset {
        self.removed_empty(partition).start
    }

    /// The append time of the last record before the start of a partition. `None` if no record was removed,
    /// or if its time is unknown.
    pub fn last_removed_ts(&self, partition: PartitionId) -> Option<Timestamp> {
        self.views.segments.read().last_removed_ts.get(&partition).copied()
    }

    /// The split that created this shard, unless a backup has renumbered its entries since.
    pub(crate) fn split(&self) -> Option<crate::internal::SplitRecord> {
        self.views.segments.read().split
    }

    /// The offsets from the [removed end](Self::removed_end) to the start of a partition.
    pub(crate) fn removed_empty(&self, partition: PartitionId) -> Range<Offset> {
        // In this order, since the view gets a new start before the log does.
        let start = self.log.start_offset(partition);
        let empty = self.views.segments.read().empty.get(&partition).cloned();
        empty.filter(|offsets| offsets.end >= start).unwrap_or(start..start)
    }

    /// The open and aborted transactions, and the newest commit that they account for.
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

    /// The lanes of a deployment that have a cursor.
    pub fn lanes_of(&self, deployment: DeploymentId) -> Vec<(LaneId, LaneCursor)> {
        let mut lanes = self.views.cursors.read().lanes_of(deployment);
        lanes.retain(|(lane, _)| !lane.source.topic.is_internal());
        lanes
    }

    /// The lane that sends the HTTP requests of a deployment, if it has one.
    pub fn requests_lane(&self, deployment: DeploymentId) -> Option<(LaneId, LaneCursor)> {
        let lane = LaneId { deployment, source: PartitionId::requests_of(deployment)? };
        Some((lane, self.cursor(lane)?))
    }

    /// Watches the [stable end](Self::stable_end) of a partition. Every append, trim or discard counts as a change. The
    /// channel closes when the partition is deleted.
    pub fn watch(&self, partition: PartitionId) -> watch::Receiver<Offset> {
        let mut waiting = self.ends.write();
        waiting
            .entry(partition)
            .or_insert_with(|| watch::channel(self.stable_end(partition)).0)
            .subscribe()
    }
}

/// Where the transactions that an append opens begin, each with its producer.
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
