//! The durable module state of one lane, as the lane and other readers use it.
//!
//! The state consists of *layers*: changes in memory, and files on disk once those were *flushed*.
//! It also has an *index* of its entries by due time, which is derived from them and never logged.
//! A *private* state is a temporary copy that is not logged, as for a replay.
//!
//! Here, an *entry* is any key of the state with its value, and its *cost* is the bytes that it
//! counts toward the module's state quota. A state is *ready* once it is recovered, and while its
//! files are intact. The *revision* of a lane's cursor is a number that grows with each commit of
//! the lane.

use std::ops::Bound::{Excluded, Included};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use bytes::Bytes;
use logmill_model::{Offset, PartitionId};
use metrics::counter;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::timeout;

use super::change::{StateChange, StatePage, compare_keys};
use super::deployment::DeploymentState;
use super::disk::Disk;
use super::layers::Layers;
use super::{Change, DiskReads, HITS, KeyRange, MISSES, StateChanges, StateUnavailable, cost};
use crate::internal::StateKey;

/// How long a reader waits for a lane to apply a commit that is already durable.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3);
/// The number of changes that a private state applies between two checks of its memory.
const RESTORED_MAX: usize = 256;

/// The reason why a key is read, which determines how the read uses the caches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// An ordinary read. A value from disk is kept among the recently read entries.
    Read,
    /// The value is about to change, so it is not added to the cache of recently read entries.
    Update,
    /// Recovery reads the value before it changes it. The read is allowed while the state is not
    /// ready, and the value is not added to the cache of recently read entries.
    Recovery,
}

/// The caller's knowledge of whether the keys that it changes already have values.
#[derive(Clone, Copy)]
pub(crate) enum KeyPresence {
    /// None of the keys has a value, so none needs to be looked up.
    Absent,
    /// Any key may have a value.
    Unknown,
}

/// The data of one lane, which all its [`LaneState`] handles share.
pub(super) struct Lane {
    pub(super) source: PartitionId,
    /// The lane's entries. This lock is never held while the disk is used.
    pub(super) layers: RwLock<Layers>,
    /// The total cost of the lane's entries after its last commit, in bytes. Unlike the size that
    /// the layers keep, it stays valid while they are emptied and rebuilt.
    pub(super) bytes: AtomicU64,
    /// The revision of the lane's cursor up to which its commits are applied.
    pub(super) revision: watch::Sender<u64>,
    /// Whether the deployment's state lists this lane. It is false once the lane is removed.
    pub(super) is_listed: AtomicBool,
}

impl Lane {
    pub(super) fn new(source: PartitionId, disk: Option<Arc<Disk>>) -> Self {
        Self {
            source,
            layers: RwLock::new(Layers::new(disk)),
            bytes: AtomicU64::new(0),
            revision: watch::Sender::new(LaneState::AT_REST),
            is_listed: AtomicBool::new(true),
        }
    }

    pub(super) fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Release);
    }
}

/// A handle to the durable module state of one lane: a sorted map with encoded
/// [`StateKey`](crate::internal::StateKey)s as keys. Only the lane itself changes it. Reads block
/// the thread, and may use the disk.
#[derive(derive_more::Debug)]
#[debug("LaneState({})", lane.source)]
pub struct LaneState {
    pub(super) lane: Arc<Lane>,
    pub(super) owner: Arc<DeploymentState>,
}

impl LaneState {
    /// The [revision](Self::set_revision) that stands for a lane which has no commit in flight and
    /// starts none, so that no reader has to wait.
    pub const AT_REST: u64 = u64::MAX;

    /// Creates an empty private state that never uses the disk.
    pub fn in_memory() -> Arc<Self> {
        DeploymentState::private(None).lane(PartitionId::CATALOG)
    }

    /// Returns a copy of the value of a key. If that needs the disk, adds the read to `reads`.
    ///
    /// # Errors
    /// If the cache is damaged, or is being rebuilt.
    pub fn get(
        &self,
        key: &[u8],
        reads: &mut DiskReads,
    ) -> Result<Option<Bytes>, StateUnavailable> {
        self.read(key, reads, |value| value.map(Bytes::copy_from_slice))
    }

    /// Like [`get`](Self::get), but passes the value to `take` instead of copying it. `take` must
    /// not use this state.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    pub fn read<T>(
        &self,
        key: &[u8],
        reads: &mut DiskReads,
        take: impl FnOnce(Option<&[u8]>) -> T,
    ) -> Result<T, StateUnavailable> {
        self.lookup(key, reads, Purpose::Read, take)
    }

    /// Like [`read`](Self::read), for a value that is likely to change, and so is not worth caching.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn read_for_update<T>(
        &self,
        key: &[u8],
        reads: &mut DiskReads,
        take: impl FnOnce(Option<&[u8]>) -> T,
    ) -> Result<T, StateUnavailable> {
        self.lookup(key, reads, Purpose::Update, take)
    }

    /// Whether the deployment's state is recovered and intact, so that it can be read.
    pub fn is_ready(&self) -> bool {
        self.owner.is_ready()
    }

    /// Whether a part of the state is on disk, so that a read may be slow.
    pub fn has_files(&self) -> bool {
        self.lane.layers.read().disk.is_some()
    }

    /// Looks a key up in the layers in memory, then among the recently read entries, and then on
    /// disk. Passes its value to `take`.
    fn lookup<T>(
        &self,
        key: &[u8],
        reads: &mut DiskReads,
        purpose: Purpose,
        take: impl FnOnce(Option<&[u8]>) -> T,
    ) -> Result<T, StateUnavailable> {
        let layers = self.lane.layers.read();
        if purpose != Purpose::Recovery && !self.owner.is_ready() {
            drop(layers);
            return Err(self.owner.unavailable());
        }
        let changed = layers.get(key).map(|change| change.value);
        let (Some(disk), Some(cache)) = (&layers.disk, self.owner.cache()) else {
            return Ok(take(changed.flatten()));
        };

        let hot = &cache.budget.hot;
        if let Some(value) = changed {
            counter!(HITS).increment(1);
            return Ok(take(value));
        }
        if let Some(value) = hot.get(layers.id, key) {
            counter!(HITS).increment(1);
            return Ok(take(value.as_deref()));
        }

        let disk = Arc::clone(disk);
        let version = layers.version();
        let writes = layers.writes;
        drop(layers);
        let value = self.read_disk(&disk, reads, || disk.get(self.lane.source, key))?;
        let taken = take(value.as_deref());
        // The value may be cached only if no commit or flush has happened during the read.
        let layers = self.lane.layers.read();
        if purpose == Purpose::Read && layers.version() == version && layers.writes == writes {
            hot.insert(layers.id, key, value);
        }
        Ok(taken)
    }

    /// Returns the first entries of a range, in order: at most `max`, and none after the one with
    /// which their keys and values reach `bytes_max`. The result is empty only if the range has no
    /// entries.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    pub fn scan(
        &self,
        range: KeyRange<'_>,
        max: usize,
        bytes_max: usize,
        reads: &mut DiskReads,
    ) -> Result<Vec<(Bytes, Bytes)>, StateUnavailable> {
        Ok(self.page(range, max, bytes_max, reads)?.to_pairs())
    }

    /// Like [`scan`](Self::scan), without an allocation for each entry.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn page(
        &self,
        range: KeyRange<'_>,
        max: usize,
        bytes_max: usize,
        reads: &mut DiskReads,
    ) -> Result<StatePage, StateUnavailable> {
        let is_empty = match range {
            (Included(start), Included(end)) => start > end,
            (Included(start) | Excluded(start), Included(end) | Excluded(end)) => start >= end,
            _ => false,
        };
        if is_empty {
            return Ok(StatePage::new(max, bytes_max));
        }

        loop {
            let layers = self.lane.layers.read();
            if !self.owner.is_ready() {
                drop(layers);
                return Err(self.owner.unavailable());
            }
            let newer = layers.page(range, max, bytes_max);
            let Some(disk) = layers.disk.clone() else { return Ok(newer) };
            let version = layers.version();
            drop(layers);
            let read = || {
                disk.page(self.lane.source, range, &newer.changes, StatePage::new(max, bytes_max))
            };
            let page = self.read_disk(&disk, reads, read)?;
            // If a flush has happened meanwhile, the disk may have had later commits than `newer`,
            // and the read is repeated.
            if self.lane.layers.read().version() == version {
                return Ok(page);
            }
        }
    }

    /// Runs a read from disk, and counts it. Invalidates the state if it fails.
    fn read_disk<T>(
        &self,
        disk: &Arc<Disk>,
        reads: &mut DiskReads,
        read: impl FnOnce() -> Result<T, StateUnavailable>,
    ) -> Result<T, StateUnavailable> {
        let begin = Instant::now();
        let result = read();
        reads.count += 1;
        reads.time += begin.elapsed();
        counter!(MISSES).increment(1);
        result.inspect_err(|error| self.owner.report_failed_read(disk, error))
    }

    /// Returns the size of the state as it counts toward the quota: the sum of the
    /// [`cost`](super::cost) of all entries, in bytes.
    pub fn bytes(&self) -> u64 {
        self.lane.bytes.load(Acquire)
    }

    /// Applies the changes of a durable commit, after which the state has the size `bytes`.
    /// `logged` has the commit's offsets in `_state`, and is empty for a private state. Never waits
    /// for the disk.
    pub fn apply(&self, changes: &StateChanges, bytes: u64, logged: Range<Offset>) {
        if !changes.is_empty() || !logged.is_empty() {
            self.owner.apply(&self.lane, changes, bytes, logged);
        }
    }

    /// Waits while too many changes are in memory and await their flush.
    ///
    /// # Errors
    /// If they cannot be flushed, as on a full disk.
    pub async fn wait_for_room(&self) -> Result<(), StateUnavailable> {
        self.owner.wait_for_room().await
    }

    /// Notes that the state has all changes up to this revision of the lane's cursor, and wakes the
    /// readers that wait for it.
    pub fn set_revision(&self, revision: u64) {
        self.lane.revision.send_replace(revision);
    }

    /// Waits until the changes up to this revision of the lane's cursor are applied, so that a
    /// reader who has seen an output of a record also sees the state that the record has set.
    ///
    /// # Errors
    /// As for [`get`](Self::get), and if the lane takes more than 3 seconds.
    pub async fn wait_for_revision(&self, revision: u64) -> Result<(), StateUnavailable> {
        let mut applied = self.lane.revision.subscribe();
        let wait = applied.wait_for(|applied| *applied >= revision);
        if timeout(APPLY_WAIT_MAX, wait).await.is_err() {
            return Err(StateUnavailable::new("its lane has not applied its last commit yet"));
        }
        if self.owner.is_ready() { Ok(()) } else { Err(self.owner.unavailable()) }
    }

    /// Applies changes from the log to a private state, and derives its index and size. A value of
    /// `None` deletes its key. Blocks the thread.
    ///
    /// # Errors
    /// If the state's files cannot be read or written.
    pub fn restore(
        &self,
        changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateUnavailable> {
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            self.fold(changes.by_ref().take(RESTORED_MAX).collect(), KeyPresence::Unknown)?;
            self.owner.spill()?;
        }
        Ok(())
    }

    /// Like [`restore`](Self::restore), for changes that already include those of the index, and
    /// leave the state with the size `bytes`.
    ///
    /// # Errors
    /// If the state's files cannot be written.
    pub fn absorb(&self, changes: &StateChanges, bytes: u64) -> Result<(), StateUnavailable> {
        self.owner.put(&self.lane, changes, bytes);
        self.owner.spill()
    }

    /// Applies changes from the log during recovery, and derives the index and the size. Blocks the
    /// thread.
    pub(crate) fn fold(
        &self,
        changes: Vec<Change>,
        presence: KeyPresence,
    ) -> Result<(), StateUnavailable> {
        let (changes, bytes) = self.derive(changes, presence)?;
        self.owner.put(&self.lane, &changes, bytes);
        Ok(())
    }

    /// Sorts changes from the log, and adds the changes of the index that follow from them. Also
    /// returns the size that the state will have after them. Applies nothing. Blocks the thread.
    pub(crate) fn derive(
        &self,
        mut logged: Vec<Change>,
        presence: KeyPresence,
    ) -> Result<(StateChanges, u64), StateUnavailable> {
        // Only the last change of each key remains, since the sort is stable.
        logged.reverse();
        logged.sort_by(|left, right| compare_keys(&left.0, &right.0));
        logged.dedup_by(|left, right| left.0 == right.0);

        let mut bytes = self.lane.layers.read().bytes;
        let changes = logged.iter().map(|(key, value)| {
            let mut replace = |old: Option<&[u8]>| {
                let size = |value: Option<&[u8]>| value.map_or(0, |value| cost(key, value));
                let change = StateChange { key, value: value.as_deref(), existed: old.is_some() };
                bytes = (bytes + size(change.value)).saturating_sub(size(old));
                (change, StateKey::due_time(key, old))
            };
            match presence {
                KeyPresence::Absent => Ok(replace(None)),
                KeyPresence::Unknown => {
                    self.lookup(key, &mut DiskReads::default(), Purpose::Recovery, replace)
                }
            }
        });
        let changes =
            itertools::process_results(changes, |changes| StateChanges::with_index(changes))?;
        Ok((changes, bytes))
    }
}
