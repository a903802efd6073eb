//! The module state of all lanes of a deployment: its position in `_state`, and its flushes.
//!
//! The changes of each lane collect in memory until a *flush* writes those of all lanes to the
//! deployment's *files*, together with a *header* that has their position in the log. A state is
//! *logged* if it has a partition of `_state`. A *private* one is a temporary copy, as for a
//! replay; it *spills* by flushing itself. The *cost* of a change is what it counts toward the
//! quota, in bytes.
//!
//! A state is *ready* once it is recovered. After any failure of its files other than a full disk,
//! it is *invalid* until it is recovered again.
//!
//! A *retired* state is closed for good. An *entry* is any key of the state with its value. A
//! *stamp* is a position in `_state`, with the identity of the log's batch there. `writer` is the
//! lock that serializes the flushes and recoveries of a logged state.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logmill_model::{DeploymentId, Offset, PartitionId, Timestamp};
use metrics::counter;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::disk::{self, Disk};
use super::lane::{Lane, LaneState};
use super::layer::Layer;
use super::layers::Layers;
use super::position::{Applied, Stamp, seal, source_of, words_of};
use super::{Cache, FLUSHES, StateChanges, StateUnavailable, with_disk};
use crate::Error;

/// How long a flush waits for the log to identify its position. After that, the files are written
/// without one.
const STAMP_WAIT_MAX: Duration = Duration::from_secs(5);
/// How often a lane that waits for a flush checks whether that flush is still possible.
const ROOM_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The module state of a deployment. It is unavailable until it is recovered, and again after any
/// failure of its cache other than a full disk.
#[derive(derive_more::Debug)]
#[debug("DeploymentState({partition:?})")]
pub struct DeploymentState {
    /// The deployment's partition of `_state`; `None` for a private state, which is not logged.
    pub(crate) partition: Option<PartitionId>,
    /// The shard's resources for files. While this is unset, the state stays in memory.
    cache: OnceLock<Arc<Cache>>,
    /// Whether the state is recovered and intact. It changes only while `inner` is locked, and is
    /// cleared before any lane is emptied.
    is_ready: AtomicBool,
    /// Whether the state was closed for good.
    is_retired: AtomicBool,
    /// The lock that is held to flush, recover or close a logged state.
    pub(crate) writer: Arc<tokio::sync::Mutex<()>>,
    /// The lock that is held to flush a private state.
    spilling: Mutex<()>,
    /// The lanes, the files and the position of the state. This lock is taken before that of any
    /// lane's data, and is never held while the disk is used.
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The state of each lane, by its source partition.
    lanes: BTreeMap<PartitionId, Arc<Lane>>,
    /// The reason why the files must be discarded, if the state is invalid.
    damage: Option<StateUnavailable>,
    /// The end offset in `_state` of the commits that lanes have reported while the state was not
    /// ready. Recovery must load at least that much.
    missed: Offset,
    contents: Contents,
}

/// The parts of a deployment's state that a rebuild starts afresh.
#[derive(Default)]
struct Contents {
    /// The state's files; `None` until its first flush.
    disk: Option<Arc<Disk>>,
    /// The offsets of `_state` whose changes the state has.
    applied: Applied,
    /// The offset in `_state` up to which the last recovery has read. Lanes may still report
    /// earlier commits, which are then ignored.
    recovered: Offset,
    /// The memory of the changes that are not on disk, in bytes.
    memory: u64,
    /// The cost of the changes since the last flush, in bytes.
    since_flush: u64,
    /// The total cost of the state's entries at the last flush, in bytes.
    flushed_bytes: u64,
    /// Whether a checkpoint was loaded since the last flush, so that any files have no valid
    /// position in the log.
    lacks_position: bool,
    /// The cost of the changes since the last checkpoint, in bytes.
    since_checkpoint: u64,
    /// The append time of the last batch of `_state` that the files include; `None` if they have no
    /// position.
    flushed_time: Option<Timestamp>,
    /// The flush that has run out of disk space, if any. The next flush repeats it.
    stalled: Option<Flush>,
}

/// The changes that one flush writes.
struct Flush {
    /// After this flush, the files have every change before the start of this range of `_state`,
    /// and some of those before its end.
    position: Range<Offset>,
    lanes: Vec<(PartitionId, Arc<Layer>)>,
    /// The memory that the flush frees, in bytes.
    memory: u64,
    /// The numbers that follow the stamp in the header: the cost of the changes since the last
    /// checkpoint, and then the source partition and the size of each lane.
    header: Vec<u64>,
}

/// A snapshot of how far a state has been loaded, flushed and checkpointed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    /// The offset in `_state` before which the state has every change.
    pub(crate) low: Offset,
    /// The memory of the changes that are not on disk, in bytes.
    pub(crate) memory: u64,
    /// The cost of the changes since the last checkpoint, in bytes.
    pub(crate) since_checkpoint: u64,
    /// The append time of the last batch of `_state` that the files include.
    pub(crate) flushed_time: Option<Timestamp>,
    /// Whether the state has files, and they lack some of its changes.
    pub(crate) has_tail: bool,
}

/// Whether the cache files of a state survive a [reset](DeploymentState::reset).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnReset {
    KeepFiles,
    RemoveFiles,
}

impl DeploymentState {
    /// Creates the state of a deployment. It must be recovered before it can be read.
    pub fn new(deployment: DeploymentId) -> Arc<Self> {
        Self::create(PartitionId::state_of(deployment), OnceLock::new())
    }

    /// Creates an empty private state, which is ready at once. With a `cache`, it may spill to
    /// files, which are removed when it is dropped.
    pub(crate) fn private(cache: Option<&Arc<Cache>>) -> Arc<Self> {
        Self::create(None, cache.cloned().map_or_else(OnceLock::new, OnceLock::from))
    }

    fn create(partition: Option<PartitionId>, cache: OnceLock<Arc<Cache>>) -> Arc<Self> {
        Arc::new(Self {
            partition,
            cache,
            is_ready: AtomicBool::new(partition.is_none()),
            is_retired: AtomicBool::new(false),
            writer: Arc::default(),
            spilling: Mutex::default(),
            inner: Mutex::default(),
        })
    }

    /// Lets an empty state use the disk. Returns `false` if it already has a cache.
    pub(crate) fn attach(&self, cache: &Arc<Cache>) -> bool {
        self.cache.set(Arc::clone(cache)).is_ok()
    }

    pub(crate) fn cache(&self) -> Option<&Arc<Cache>> {
        self.cache.get()
    }

    /// Returns the state of the lane with this source partition, which is empty if the lane is new.
    /// The handle stays valid across recoveries.
    pub fn lane(self: &Arc<Self>, source: PartitionId) -> Arc<LaneState> {
        let mut inner = self.inner.lock();
        let Inner { lanes, contents, .. } = &mut *inner;
        let create = || Arc::new(Lane::new(source, contents.disk.clone()));
        let lane = lanes.entry(source).or_insert_with(create);
        lane.is_listed.store(true, Release);
        self.handle(lane)
    }

    /// Returns the state of each lane that is not [forgotten](Self::forget), ordered by source
    /// partition.
    pub fn all(self: &Arc<Self>) -> Vec<(PartitionId, Arc<LaneState>)> {
        let inner = self.inner.lock();
        let listed = inner.lanes.values().filter(|lane| lane.is_listed.load(Acquire));
        listed.map(|lane| (lane.source, self.handle(lane))).collect()
    }

    fn handle(self: &Arc<Self>, lane: &Arc<Lane>) -> Arc<LaneState> {
        Arc::new(LaneState { lane: Arc::clone(lane), owner: Arc::clone(self) })
    }

    /// Stops listing a lane in [`all`](Self::all), after all its keys were deleted.
    pub fn forget(&self, source: PartitionId) {
        if let Some(lane) = self.inner.lock().lanes.get(&source) {
            lane.is_listed.store(false, Release);
            lane.revision.send_replace(0);
        }
    }

    /// Whether the state is recovered and intact, so that it can be read.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Acquire)
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Acquire)
    }

    /// Returns the reason why the state is invalid and its files must be discarded, if it is.
    pub(crate) fn damage(&self) -> Option<StateUnavailable> {
        self.inner.lock().damage.clone()
    }

    /// Returns the error for a read while the state is not ready.
    pub(super) fn unavailable(&self) -> StateUnavailable {
        self.damage().unwrap_or_else(|| StateUnavailable::new("it is being loaded"))
    }

    /// Makes the state unavailable until it is rebuilt. Does nothing if the reason is a full disk.
    pub(crate) fn invalidate(&self, reason: &StateUnavailable) {
        self.invalidate_locked(&mut self.inner.lock(), reason);
    }

    fn invalidate_locked(&self, inner: &mut Inner, reason: &StateUnavailable) {
        if matches!(reason, StateUnavailable::DiskFull) {
            return;
        }
        self.is_ready.store(false, Release);
        inner.damage.get_or_insert_with(|| reason.clone());
    }

    /// Invalidates the state after a read from `disk` has failed, unless the state was rebuilt
    /// since, and has other files.
    pub(super) fn report_failed_read(&self, disk: &Arc<Disk>, reason: &StateUnavailable) {
        let mut inner = self.inner.lock();
        if inner.contents.disk.as_ref().is_some_and(|current| Arc::ptr_eq(current, disk)) {
            self.invalidate_locked(&mut inner, reason);
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        let contents = &self.inner.lock().contents;
        Progress {
            low: contents.applied.low,
            memory: contents.memory,
            since_checkpoint: contents.since_checkpoint,
            flushed_time: contents.flushed_time,
            has_tail: contents.disk.is_some()
                && (contents.since_flush > 0
                    || contents.lacks_position
                    || contents.stalled.is_some()),
        }
    }

    /// Returns the offset in `_state` after the newest change that reads may have returned so far;
    /// `None` if the state is not ready.
    pub(crate) fn ready_position(&self) -> Option<Offset> {
        let inner = self.inner.lock();
        self.is_ready().then_some(inner.contents.applied.high)
    }

    /// Notes that a checkpoint was written, which includes changes with the cost `covered`.
    pub(crate) fn checkpointed(&self, covered: u64) {
        let contents = &mut self.inner.lock().contents;
        contents.since_checkpoint = contents.since_checkpoint.saturating_sub(covered);
    }

    /// Applies a lane's durable commit, which has the offsets `logged` in `_state`, and leaves the
    /// lane with the size `bytes`. Skips a commit that recovery has loaded, or is going to load
    /// because the state is not ready.
    pub(super) fn apply(
        &self,
        lane: &Lane,
        changes: &StateChanges,
        bytes: u64,
        logged: Range<Offset>,
    ) {
        let mut inner = self.inner.lock();
        if !self.is_ready() {
            inner.missed = inner.missed.max(logged.end);
            lane.set_bytes(bytes);
            return;
        }

        let contents = &mut inner.contents;
        if !logged.is_empty() {
            if logged.end <= contents.recovered {
                return;
            }
            if logged.start < contents.recovered {
                let reason = StateUnavailable::new("it was loaded in the middle of a commit");
                return self.invalidate_locked(&mut inner, &reason);
            }
        }

        // The changes are applied before the position moves, so that a panic leaves no copy that
        // claims a commit but lacks a part of it.
        self.put_locked(contents, lane, changes, bytes);
        if !logged.is_empty() {
            let costs = changes.iter().map(|change| change.cost());
            contents.advance(logged, costs.sum());
        }
        if let Some(cache) = self.cache()
            && self.is_due(contents)
        {
            cache.budget.wanted.send_replace(());
        }
    }

    /// Applies changes to a lane, which leave it with the size `bytes`, without moving the state's
    /// position in the log.
    pub(super) fn put(&self, lane: &Lane, changes: &StateChanges, bytes: u64) {
        self.put_locked(&mut self.inner.lock().contents, lane, changes, bytes);
    }

    fn put_locked(&self, contents: &mut Contents, lane: &Lane, changes: &StateChanges, bytes: u64) {
        let mut layers = lane.layers.write();
        if layers.disk.is_some()
            && let Some(cache) = self.cache()
        {
            for change in changes.logged() {
                cache.budget.hot.remove(layers.id, change.key);
            }
        }

        let others = contents.memory - layers.changed.memory();
        layers.apply(changes);
        layers.bytes = bytes;
        lane.is_listed.fetch_or(bytes > 0, Release);
        self.set_memory(contents, others + layers.changed.memory());
        if self.is_ready() {
            lane.set_bytes(bytes);
        }
    }

    /// Sets the memory of the unflushed changes, and reports it to the budget.
    fn set_memory(&self, contents: &mut Contents, memory: u64) {
        if let Some(cache) = self.cache() {
            cache.budget.account(contents.memory, memory);
        }
        contents.memory = memory;
    }
}

impl Contents {
    /// Notes that the changes at these offsets of `_state`, with this total cost, were applied.
    fn advance(&mut self, offsets: Range<Offset>, cost: u64) {
        self.applied.add(offsets);
        self.since_flush += cost;
        self.since_checkpoint += cost;
    }
}

/// Flushing.
impl DeploymentState {
    /// Whether the state must be flushed to free memory.
    pub(crate) fn is_tight(&self) -> bool {
        let memory = self.progress().memory;
        self.cache().is_some_and(|cache| {
            cache.budget.is_tight(memory)
                || (self.partition.is_none() && cache.budget.is_large(memory))
        })
    }

    /// Whether a logged state must be flushed: to free memory, to limit how much of the log the
    /// next start must read, or because its files must be reopened after a failure.
    pub(crate) fn needs_flush(&self) -> bool {
        let is_due = self.is_due(&self.inner.lock().contents);
        is_due || (self.is_ready() && self.disk().is_some_and(|disk| disk.needs_repair()))
    }

    fn disk(&self) -> Option<Arc<Disk>> {
        self.inner.lock().contents.disk.clone()
    }

    /// Whether a logged state needs a flush because of its changes, rather than because of its
    /// files.
    fn is_due(&self, contents: &Contents) -> bool {
        let Some(cache) = self.cache() else { return false };
        if self.partition.is_none() {
            return false;
        }
        let is_tail_long = contents.since_flush > cache.budget.tail_bytes(contents.flushed_bytes);
        let is_stale = contents.disk.is_some() && (is_tail_long || contents.lacks_position);
        is_stale || contents.stalled.is_some() || cache.budget.is_tight(contents.memory)
    }

    /// Waits while the memory for changes is exhausted and this state uses a notable part of it. A
    /// private state spills instead. Fails if the disk has no space for the flush.
    pub(super) async fn wait_for_room(self: &Arc<Self>) -> Result<(), StateUnavailable> {
        let Some(cache) = self.cache() else { return Ok(()) };
        if self.partition.is_none() {
            return if self.is_tight() { self.spill_async().await } else { Ok(()) };
        }
        // If the state is not ready, the next read reports that.
        let is_full = || {
            cache.budget.is_exhausted(self.progress().memory)
                && self.is_ready()
                && !self.is_retired()
        };
        while is_full() {
            cache.check_space_to_flush(self.progress().memory)?;
            if self.inner.lock().contents.stalled.is_some() {
                return Err(StateUnavailable::DiskFull);
            }
            let mut flushed = cache.budget.flushed.subscribe();
            cache.budget.wanted.send_replace(());
            if is_full() {
                // Either way, the conditions are checked again.
                let _ = timeout(ROOM_CHECK_EVERY, flushed.changed()).await;
            }
        }
        Ok(())
    }

    async fn spill_async(self: &Arc<Self>) -> Result<(), StateUnavailable> {
        let state = Arc::clone(self);
        with_disk(move || state.spill()).await
    }

    /// Flushes a private state if memory is short. Blocks the thread.
    pub(super) fn spill(&self) -> Result<(), StateUnavailable> {
        let _spilling = self.spilling.lock();
        if !self.is_ready() {
            return Err(self.unavailable());
        }
        let Some(cache) = self.cache() else { return Ok(()) };
        if !self.is_tight() {
            return Ok(());
        }
        let spilled = self.prepare(cache).and_then(|()| self.ingest(cache, self.freeze(), None));
        spilled.inspect_err(|error| self.invalidate(error))
    }

    /// Writes the changes in memory to the state's files. For a logged state, the caller must hold
    /// `writer`, and must not drop the future.
    ///
    /// # Errors
    /// [`Error::DiskFull`], after which the changes stay in memory; [`Error::StateUnavailable`],
    /// after which the state is invalid.
    pub(crate) async fn flush(self: &Arc<Self>) -> Result<(), Error> {
        let Some(cache) = self.cache().cloned() else { return Ok(()) };
        let Some(partition) = self.partition else { return Ok(self.spill_async().await?) };
        let state = Arc::clone(self);
        let shared = Arc::clone(&cache);
        let prepared = with_disk(move || state.prepare(&shared)).await;
        prepared.inspect_err(|error| self.invalidate(error))?;

        let flush = self.freeze();
        let stamp = timeout(STAMP_WAIT_MAX, cache.stamp(partition, flush.position.clone())).await;
        let stamp = stamp.unwrap_or(Err(Error::NoStore)).unwrap_or_else(|error| {
            tracing::warn!(%partition, %error, "failed to identify the position of cached module state; a restart before its next flush rebuilds it");
            None
        });

        let state = Arc::clone(self);
        let ingested = with_disk(move || state.ingest(&cache, flush, stamp)).await;
        Ok(ingested.inspect_err(|error| self.invalidate(error))?)
    }

    /// Removes the overwritten and deleted values from the state's files, if it has any. The caller
    /// must hold `writer`, and must not drop the future.
    ///
    /// # Errors
    /// As for [`flush`](Self::flush).
    pub(crate) async fn remove_old_values(self: &Arc<Self>) -> Result<(), Error> {
        let Some(disk) = self.disk() else { return Ok(()) };
        // The first flush may only repeat one that had run out of space.
        self.flush().await?;
        if self.progress().has_tail {
            self.flush().await?;
        }
        let removed = with_disk(move || disk.remove_old_values()).await;
        Ok(removed.inspect_err(|error| self.invalidate(error))?)
    }

    /// Checks that the disk has space for a flush, after freeing any that a failed compaction has
    /// taken. Blocks the thread.
    fn prepare(&self, cache: &Cache) -> Result<(), StateUnavailable> {
        if let Some(disk) = self.disk() {
            disk.repair()?;
        }
        cache.check_space_to_flush(self.progress().memory)
    }

    /// Begins a flush: sets the changes of all lanes aside, where reads still find them, so that
    /// the lanes can continue. If an earlier flush has run out of space, returns that one instead.
    fn freeze(&self) -> Flush {
        let mut inner = self.inner.lock();
        let Inner { lanes, contents, .. } = &mut *inner;
        if let Some(flush) = contents.stalled.take() {
            return flush;
        }

        contents.since_flush = 0;
        contents.flushed_bytes = 0;
        contents.lacks_position = false;
        let mut flush = Flush {
            position: contents.applied.low..contents.applied.high,
            lanes: Vec::new(),
            memory: 0,
            header: vec![contents.since_checkpoint],
        };
        for (source, lane) in lanes.iter() {
            let mut layers = lane.layers.write();
            let changes = Arc::new(std::mem::take(&mut layers.changed));
            layers.flushing = Some(Arc::clone(&changes));
            layers.epoch += 1;
            flush.memory += changes.memory();
            contents.flushed_bytes += layers.bytes;
            flush.lanes.push((*source, changes));
            if layers.bytes > 0 {
                flush.header.extend(words_of(*source).into_iter().chain([layers.bytes]));
            }
        }
        flush
    }

    /// Writes the changes of a flush to the files, which it creates if necessary, and frees their
    /// memory. Without a `stamp`, the files cannot be used again after they are closed. Blocks the
    /// thread.
    fn ingest(
        &self,
        cache: &Cache,
        flush: Flush,
        stamp: Option<Stamp>,
    ) -> Result<(), StateUnavailable> {
        let header = match stamp {
            Some(stamp) => seal(stamp, flush.header.iter().copied()),
            None => Vec::new(),
        };
        let disk = match self.disk() {
            Some(disk) => Ok(disk),
            None => self.create_disk(cache),
        };
        let ingested = disk.and_then(|disk| disk.ingest(&flush.lanes, &header).map(|()| disk));
        if matches!(ingested, Err(StateUnavailable::DiskFull)) {
            self.inner.lock().contents.stalled = Some(flush);
            return Err(StateUnavailable::DiskFull);
        }
        let disk = ingested?;

        counter!(FLUSHES).increment(1);
        let mut inner = self.inner.lock();
        for lane in inner.lanes.values() {
            let mut layers = lane.layers.write();
            layers.disk = Some(Arc::clone(&disk));
            layers.flushing = None;
            layers.epoch += 1;
        }
        let contents = &mut inner.contents;
        contents.flushed_time = stamp.map(|stamp| stamp.time);
        let memory = contents.memory - flush.memory;
        self.set_memory(contents, memory);
        Ok(())
    }

    fn create_disk(&self, cache: &Cache) -> Result<Arc<Disk>, StateUnavailable> {
        let is_temporary = self.partition.is_none();
        let disk = Disk::create(&cache.dir, &cache.budget, &self.prefix(cache), is_temporary)?;
        Ok(Arc::clone(self.inner.lock().contents.disk.insert(Arc::new(disk))))
    }

    /// Returns the prefix of the name of the state's directory: the number of its partition of
    /// `_state`, or the prefix that all private states of the shard share.
    pub(crate) fn prefix(&self, cache: &Cache) -> String {
        match self.partition {
            Some(partition) => partition.index.to_string(),
            None => cache.scratch.clone(),
        }
    }
}

/// Recovery. The caller of these methods must hold `writer`, unless stated otherwise.
impl DeploymentState {
    /// Empties the state, makes it not ready, and closes its files. With [`OnReset::RemoveFiles`],
    /// also removes them, unless the state is retired: they may then belong to a newer state of the
    /// same deployment.
    pub(crate) async fn reset(self: &Arc<Self>, files: OnReset) -> Result<(), StateUnavailable> {
        let state = Arc::clone(self);
        with_disk(move || {
            drop(state.take_contents());
            if files == OnReset::RemoveFiles
                && !state.is_retired()
                && let Some(cache) = state.cache()
            {
                let prefix = state.prefix(cache);
                disk::remove(&cache.dir, |found| found == prefix);
                state.inner.lock().damage = None;
            }
            Ok(())
        })
        .await
    }

    /// Empties the state, and makes it not ready. Returns its former contents, which are slow to
    /// drop, so that the caller can do that without the lock.
    fn take_contents(&self) -> (Vec<Layers>, Contents) {
        let mut inner = self.inner.lock();
        self.is_ready.store(false, Release);
        self.set_memory(&mut inner.contents, 0);
        let empty =
            |lane: &Arc<Lane>| std::mem::replace(&mut *lane.layers.write(), Layers::new(None));
        let layers = inner.lanes.values().map(empty).collect();
        (layers, std::mem::take(&mut inner.contents))
    }

    /// Makes an empty state continue from existing files. `stamp` and `header` are from the files'
    /// header, as the last flush wrote it.
    pub(crate) fn adopt(self: &Arc<Self>, disk: &Arc<Disk>, stamp: Stamp, header: &[u64]) {
        let (since_checkpoint, sizes) = header.split_first().unwrap_or((&0, &[]));
        for [topic, index, bytes] in sizes.as_chunks::<3>().0 {
            self.lane(source_of(*topic, *index)).lane.layers.write().bytes = *bytes;
        }
        let mut inner = self.inner.lock();
        for lane in inner.lanes.values() {
            lane.layers.write().disk = Some(Arc::clone(disk));
        }
        let contents = &mut inner.contents;
        contents.disk = Some(Arc::clone(disk));
        contents.applied = stamp.into();
        contents.since_checkpoint = *since_checkpoint;
        contents.flushed_time = Some(stamp.time);
    }

    /// Returns the total cost of the entries that are loaded so far, in bytes.
    pub(crate) fn loaded_bytes(&self) -> u64 {
        self.inner.lock().lanes.values().map(|lane| lane.layers.read().bytes).sum()
    }

    /// Notes that the state now has the contents of a checkpoint with this stamp. If loading it has
    /// created files, they are useless after a restart until the next flush, which is therefore
    /// due.
    pub(crate) fn start_at(&self, stamp: Stamp) {
        let contents = &mut self.inner.lock().contents;
        contents.applied = stamp.into();
        contents.lacks_position = true;
    }

    /// Notes that recovery has applied the log up to the offset `end`, with changes of this total
    /// cost.
    pub(crate) fn advance(&self, end: Offset, cost: u64) {
        self.inner.lock().contents.advance(Offset::ZERO..end, cost);
    }

    /// Ends a recovery by making the state ready. Returns `false` instead if it lacks a commit that
    /// a lane has reported, so that recovery must read on.
    pub(crate) fn finish(&self) -> bool {
        let mut inner = self.inner.lock();
        let end = inner.contents.applied.low;
        if inner.missed > end {
            return false;
        }
        inner.contents.recovered = end;
        inner.damage = None;
        for lane in inner.lanes.values() {
            lane.set_bytes(lane.layers.read().bytes);
        }
        self.is_ready.store(true, Release);
        true
    }

    /// Closes the state's files for good. This method takes `writer` itself. A state without files
    /// stays readable.
    pub(crate) async fn retire(self: &Arc<Self>) -> Result<(), StateUnavailable> {
        self.is_retired.store(true, Release);
        let _writer = self.writer.lock().await;
        let has_files = self.inner.lock().contents.disk.is_some();
        if has_files { self.reset(OnReset::KeepFiles).await } else { Ok(()) }
    }
}

impl Drop for DeploymentState {
    fn drop(&mut self) {
        let (layers, contents) = self.take_contents();
        let has_scratch = self.partition.is_none() && contents.disk.is_some();
        // Closing the files waits for a compaction, which must not block an async task.
        if has_scratch && Handle::try_current().is_ok() {
            drop(logmill_task::blocking(move || drop((layers, contents))));
        }
    }
}
