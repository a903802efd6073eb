//! The durable state of one lane, as the lane and its readers use it.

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

/// How long a reader waits for a lane to apply a durable commit.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3);
/// The changes that a private state takes between two checks of its memory.
const RESTORED_MAX: usize = 256;

/// Why a key is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Read,
    /// The value is about to change, so it is not kept among the recently read entries.
    Update,
    /// An update of a state that is not ready.
    Recovery,
}

/// What the handles of a lane share.
pub(super) struct Lane {
    pub(super) source: PartitionId,
    /// Never locked while the disk is used.
    pub(super) layers: RwLock<Layers>,
    /// The size after the last commit. Unlike that of `layers`, it stays valid during a rebuild.
    pub(super) bytes: AtomicU64,
    /// The revision of the lane's cursor that the state belongs to.
    pub(super) revision: watch::Sender<u64>,
    /// False once the lane is removed.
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

/// The durable state of one lane: a sorted map of encoded [`StateKey`](crate::internal::StateKey)s. Only the lane changes it.
/// Reads block, and may use the disk.
#[derive(derive_more::Debug)]
#[debug("LaneState({})", lane.source)]
pub struct LaneState {
    pub(super) lane: Arc<Lane>,
    pub(super) owner: Arc<DeploymentState>,
}

impl LaneState {
    /// The [revision](Self::set_revision) of a state whose lane has no commit in flight and starts none.
    pub const AT_REST: u64 = u64::MAX;

    /// An empty private state that never uses the disk.
    pub fn in_memory() -> Arc<Self> {
        DeploymentState::private(None).lane(PartitionId::CATALOG)
    }

    /// The value of a key.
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

    /// Lends the value of a key to `take`, which must not use this state.
    ///
    /// # Errors
    /// As [`get`](Self::get).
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

    /// Whether the state is recovered and intact.
    pub fn is_ready(&self) -> bool {
        self.owner.is_ready()
    }

    /// Whether a read may use the disk.
    pub fn has_files(&self) -> bool {
        self.lane.layers.read().disk.is_some()
    }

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
        let recent = changed.is_none().then(|| hot.get(layers.id, key)).flatten();
        if let Some(value) = changed.or_else(|| recent.as_ref().map(Option::as_deref)) {
            counter!(HITS).increment(1);
            return Ok(take(value));
        }
        let (disk, version, writes) = (Arc::clone(disk), layers.version(), layers.writes);
        drop(layers);
        let value = self.read_disk(&disk, reads, || disk.get(self.lane.source, key))?;
        let taken = take(value.as_deref());
        let layers = self.lane.layers.read();
        if purpose == Purpose::Read && layers.version() == version && layers.writes == writes {
            hot.insert(layers.id, key, value);
        }
        Ok(taken)
    }

    /// The first entries of a range, in order: at most `max`, and none after the one whose key and
    /// value reach `bytes_max`. The result is empty only if the range is.
    ///
    /// # Errors
    /// As [`get`](Self::get).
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
            // After a flush, the disk may have had later commits than the changes in memory.
            if self.lane.layers.read().version() == version {
                return Ok(page);
            }
        }
    }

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

    /// The sum of the [`cost`](super::cost) of all entries.
    pub fn bytes(&self) -> u64 {
        self.lane.bytes.load(Acquire)
    }

    /// Applies a durable commit, after which the state has the size `bytes`. `logged` are its offsets in
    /// `_state`; empty for a private state. Never waits for the disk.
    pub fn apply(&self, changes: &StateChanges, bytes: u64, logged: Range<Offset>) {
        if !changes.is_empty() || !logged.is_empty() {
            self.owner.apply(&self.lane, changes, bytes, logged);
        }
    }

    /// Waits while too many changes await their flush.
    ///
    /// # Errors
    /// If they cannot be flushed, as on a full disk.
    pub async fn wait_for_room(&self) -> Result<(), StateUnavailable> {
        self.owner.wait_for_room().await
    }

    /// Declares that the state has the changes up to this revision of the lane's cursor.
    pub fn set_revision(&self, revision: u64) {
        self.lane.revision.send_replace(revision);
    }

    /// Waits until the changes up to this revision of the cursor are applied, so that a reader who
    /// has seen an output of a record also sees the state that the record has set.
    ///
    /// # Errors
    /// As [`get`](Self::get), and if the lane takes too long.
    pub async fn wait_for_revision(&self, revision: u64) -> Result<(), StateUnavailable> {
        let mut applied = self.lane.revision.subscribe();
        let wait = applied.wait_for(|applied| *applied >= revision);
        if timeout(APPLY_WAIT_MAX, wait).await.is_err() {
            return Err(StateUnavailable::new("its lane has not applied its last commit yet"));
        }
        if self.owner.is_ready() { Ok(()) } else { Err(self.owner.unavailable()) }
    }

    /// Applies logged changes to a private state, and derives its index and size. Blocks.
    ///
    /// # Errors
    /// If its files cannot be read or written.
    pub fn restore(
        &self,
        changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateUnavailable> {
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            self.fold(changes.by_ref().take(RESTORED_MAX).collect(), false)?;
            self.owner.spill()?;
        }
        Ok(())
    }

    /// As [`restore`](Self::restore), for changes that include those of the index and leave the size `bytes`.
    ///
    /// # Errors
    ///
    /// If its files cannot be written.
    pub fn absorb(&self, changes: &StateChanges, bytes: u64) -> Result<(), StateUnavailable> {
        self.owner.put(&self.lane, changes, bytes);
        self.owner.spill()
    }

    /// Applies logged changes during recovery. `are_new` promises that none of the keys exists. Blocks.
    pub(crate) fn fold(&self, changes: Vec<Change>, are_new: bool) -> Result<(), StateUnavailable> {
        let (changes, bytes) = self.derive(changes, are_new)?;
        self.owner.put(&self.lane, &changes, bytes);
        Ok(())
    }

    /// Adds the changes of the index to logged changes, and returns the size after them. Blocks.
    pub(crate) fn derive(
        &self,
        mut logged: Vec<Change>,
        are_new: bool,
    ) -> Result<(StateChanges, u64), StateUnavailable> {
        // The last change of each key remains.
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
            match are_new {
                true => Ok(replace(None)),
                false => self.lookup(key, &mut DiskReads::default(), Purpose::Recovery, replace),
            }
        });
        let changes =
            itertools::process_results(changes, |changes| StateChanges::with_index(changes))?;
        Ok((changes, bytes))
    }
}
