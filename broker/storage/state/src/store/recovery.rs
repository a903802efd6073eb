//! Loads a deployment's module state: from its cache on the local disk, or else from a checkpoint,
//! or else from the start of `_state`. In each case, the later changes in the log are then applied,
//! or *folded*.
//!
//! A cache or checkpoint is used only if the log still has the batch that it ends at, and every
//! record after it. Otherwise compaction may have removed a tombstone that the copy lacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_log::{Log, StoredBatch};
use logmill_model::{Csn, Offset, PartitionId};
use metrics::counter;

use super::checkpoint::{self, Checkpoint};
use crate::Error;
use crate::cache::deployment::{DeploymentState, OnReset};
use crate::cache::disk::Disk;
use crate::cache::lane::KeyPresence;
use crate::cache::position::unseal;
use crate::cache::{Cache, Change, KEY_OVERHEAD_BYTES, StateUnavailable, cost, with_disk};
use crate::corrupt::ADVICE;
use crate::database::Database;
use crate::internal::StateRecord;
use crate::views::recovery::PartitionReader;

pub(super) const REBUILDS: &str = "logmill_state_cache_rebuilds_total";

impl DeploymentState {
    /// Loads the state, or rebuilds it if its cache has failed. Does nothing if it is ready. Once
    /// begun, the recovery continues even if the future is dropped.
    ///
    /// # Errors
    /// [`Error::Quarantined`] if a part of `_state` is lost; [`Error::DiskFull`] or
    /// [`Error::StateUnavailable`] if the cache cannot be written; [`Error::Log`] if the log cannot
    /// be read.
    pub async fn recover(self: &Arc<Self>, db: &Database) -> Result<(), Error> {
        let Some(partition) = self.partition else { return Ok(()) };
        if self.is_ready() {
            return Ok(());
        }
        let writer = Arc::clone(&self.writer).lock_owned().await;
        if self.is_ready() {
            return Ok(());
        }

        // An earlier state of the same deployment must close the cache's files first.
        let is_new = db.cache.get().is_some_and(|cache| self.attach(cache));
        let replaced =
            if is_new { db.states.lock().insert(partition, Arc::clone(self)) } else { None };
        let log = Arc::clone(&db.log);
        let loader = Loader { state: Arc::clone(self), log, partition, selection: None };
        let recovery = logmill_task::spawn_awaited("recovery of module state", async move {
            let _writer = writer;
            if let Some(replaced) = replaced {
                replaced.retire().await?;
            }
            let recovered = loader.recover().await;
            if recovered.is_err() {
                let is_damaged = loader.state.damage().is_some();
                let files = if is_damaged { OnReset::RemoveFiles } else { OnReset::KeepFiles };
                loader.state.reset(files).await?;
            }
            recovered
        });
        recovery.await?
    }
}

/// Fills an empty state from its cache, a checkpoint or the log.
pub(super) struct Loader {
    pub(super) state: Arc<DeploymentState>,
    pub(super) log: Arc<dyn Log>,
    /// The deployment's partition of `_state`.
    pub(super) partition: PartitionId,
    /// The part to load for a private copy of an earlier state; `None` to load the current state.
    pub(super) selection: Option<Selection>,
}

/// Selects the changes from which a private copy of an earlier state is built.
#[derive(Clone, Copy)]
pub(super) struct Selection {
    /// The source partition of the only lane to load; `None` for all lanes.
    pub(super) lane: Option<PartitionId>,
    /// The first commit whose changes are not loaded.
    pub(super) before: Csn,
}

/// The reaction to records that are missing from `_state`, as after compaction, while a state is
/// rebuilt from the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnGap {
    /// Give up, because a missing tombstone would leave a wrong state.
    Stop,
    /// Go on. From the start of the log, the remaining records still give the current state.
    Continue,
}

impl Loader {
    /// Loads the current state, and makes it ready. Folds the log until the state has every commit
    /// that a lane has made meanwhile.
    async fn recover(&self) -> Result<(), Error> {
        self.check_open()?;
        self.load().await?;
        while !self.state.finish() {
            let before = self.state.progress().low;
            if !self.fold_log(OnGap::Stop).await? || self.state.progress().low == before {
                return Err(StateUnavailable::new("the log lacks its newest changes").into());
            }
        }
        Ok(())
    }

    /// Loads the state from the first source that is usable: the cache, a checkpoint, or the whole
    /// log.
    async fn load(&self) -> Result<(), Error> {
        if let Some(cache) = self.state.cache() {
            let cached = match self.state.damage() {
                Some(damage) => Err(damage.into()),
                None => self.load_cache(cache).await,
            };
            match cached {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(Error::StateUnavailable(reason)) => {
                    tracing::warn!(partition = %self.partition, reason, "rebuilding the cache of module state");
                    counter!(REBUILDS).increment(1);
                    self.state.reset(OnReset::RemoveFiles).await?;
                }
                Err(error) => return Err(error),
            }
        } else if self.state.damage().is_some() {
            self.state.reset(OnReset::KeepFiles).await?;
        }

        for checkpoint in self.checkpoints().await {
            if self.load_checkpoint(&checkpoint).await? {
                tracing::info!(partition = %self.partition, "loaded module state from a checkpoint");
                return Ok(());
            }
            self.state.reset(OnReset::RemoveFiles).await?;
        }
        self.fold_log(OnGap::Continue).await.map(drop)
    }

    /// Fails if the state has been closed for good, so that a long recovery stops early.
    fn check_open(&self) -> Result<(), Error> {
        if self.state.is_retired() {
            Err(StateUnavailable::new("it was closed").into())
        } else {
            Ok(())
        }
    }

    /// Opens the state's cache, and folds the log after it. Returns `false` if there is no cache,
    /// and fails with [`Error::StateUnavailable`] if the cache is unusable.
    async fn load_cache(&self, cache: &Arc<Cache>) -> Result<bool, Error> {
        let shared = Arc::clone(cache);
        let prefix = self.state.prefix(cache);
        let Some((disk, header)) = with_disk(move || Disk::open(&shared, &prefix)).await? else {
            return Ok(false);
        };
        let unusable = |reason: &'static str| Err(Error::from(StateUnavailable::new(reason)));
        let Some((stamp, header)) = unseal(&header) else {
            return unusable("its cache has no position");
        };
        self.state.adopt(&disk, stamp, &header);
        drop(disk);

        if !cache.matches(self.partition, stamp).await? {
            return unusable("its cache does not match the log");
        }
        if self.is_outdated(cache, stamp.high).await {
            return unusable("its cache is far behind a checkpoint");
        }
        if !self.fold_log(OnGap::Stop).await? {
            return unusable("the log was compacted after its cache");
        }
        Ok(true)
    }

    /// Whether the cache, which ends at `position`, is so far behind the newest checkpoint that
    /// loading the checkpoint is cheaper than folding the changes in between. That happens after
    /// another broker has owned the shard.
    async fn is_outdated(&self, cache: &Cache, position: Offset) -> bool {
        let bytes = self.state.loaded_bytes().saturating_add(cache.budget.checkpoint_bytes);
        let is_far = |offset| position.distance_to(offset) > bytes / KEY_OVERHEAD_BYTES as u64;
        is_far(self.log.end_offset(self.partition))
            && self.checkpoints().await.first().is_some_and(|newest| is_far(newest.stamp.low))
    }

    /// Returns the checkpoints to try, newest first. A failure to list them is only logged, since
    /// the log is a substitute.
    pub(super) async fn checkpoints(&self) -> Vec<Checkpoint> {
        let Some(cache) = self.state.cache() else { return Vec::new() };
        if self.log.end_offset(self.partition) == Offset::ZERO {
            return Vec::new();
        }
        let usable = async {
            let objects = checkpoint::list(cache).await?.remove(&self.partition);
            checkpoint::usable(cache, self.partition, &objects.unwrap_or_default()).await
        };
        let mut found = usable.await.unwrap_or_else(|error| {
            checkpoint::report(self.partition, "failed to list the checkpoints", &error);
            Vec::new()
        });
        if let Some(selection) = self.selection {
            found.retain(|checkpoint| checkpoint.stamp.csn < selection.before);
        }
        found.reverse();
        found
    }

    /// Loads a checkpoint, and folds the log after it. Returns `false` if either is incomplete; the
    /// state is then partly filled, and must be reset.
    pub(super) async fn load_checkpoint(&self, checkpoint: &Checkpoint) -> Result<bool, Error> {
        let Some(cache) = self.state.cache() else { return Ok(false) };
        for chunk in checkpoint.chunks_of(self.only_lane()) {
            self.check_open()?;
            let Some(records) = checkpoint.read(cache, chunk).await else { return Ok(false) };
            self.fold(records, KeyPresence::Absent).await?;
            self.make_room().await?;
        }
        self.state.start_at(checkpoint.stamp);
        self.fold_log(OnGap::Stop).await
    }

    /// Returns the source partition of the only lane to load; `None` if all are loaded.
    fn only_lane(&self) -> Option<PartitionId> {
        self.selection?.lane
    }

    /// Applies the changes in the log from the state's position to the end of the log or, for a
    /// copy of an earlier state, up to the selected commit. Returns whether no record was missing.
    /// With [`OnGap::Stop`], returns at the first missing one.
    pub(super) async fn fold_log(&self, on_gap: OnGap) -> Result<bool, Error> {
        let mut next = self.state.progress().low;
        let end = self.log.end_offset(self.partition);
        let from = next.max(self.log.start_offset(self.partition));
        let mut reader = PartitionReader::new(&*self.log, self.partition, from);
        let mut is_whole = true;
        loop {
            self.check_open()?;
            let batches = reader.next().await?;
            if let Some(lost) = reader.first_loss() {
                return Err(Error::Quarantined(format!("corrupt: {lost}; {ADVICE}")));
            }

            let mut is_last = batches.is_none();
            if is_last {
                is_whole &= next >= end;
                next = next.max(end);
            }
            let mut records = Vec::new();
            for stored in batches.iter().flatten() {
                let envelope = &stored.envelope;
                is_whole &= envelope.base_offset == next;
                if self.selection.is_some_and(|selection| envelope.csn >= selection.before) {
                    next = envelope.base_offset;
                    is_last = true;
                    break;
                }
                next = envelope.end_offset();
                is_whole &= envelope.base_offset.distance_to(next) == u64::from(envelope.records);
                decode(stored, &mut records)?;
            }
            if on_gap == OnGap::Stop && !is_whole {
                return Ok(false);
            }

            let costs = records
                .iter()
                .map(|record| cost(&record.key, record.value.as_deref().unwrap_or_default()));
            let folded: u64 = costs.sum();
            self.fold(records, KeyPresence::Unknown).await?;
            self.state.advance(next, folded);
            if is_last {
                return Ok(is_whole);
            }
            self.make_room().await?;
        }
    }

    /// Applies records to the states of their lanes, on a blocking thread.
    async fn fold(
        &self,
        records: Vec<StateRecord>,
        presence: KeyPresence,
    ) -> Result<(), StateUnavailable> {
        if records.is_empty() {
            return Ok(());
        }
        let state = Arc::clone(&self.state);
        let only_lane = self.only_lane();
        with_disk(move || {
            let mut lanes = BTreeMap::<PartitionId, Vec<Change>>::new();
            for StateRecord { source, key, value } in records {
                if only_lane.is_none_or(|lane| lane == source) {
                    lanes.entry(source).or_default().push((key, value));
                }
            }
            for (source, changes) in lanes {
                state.lane(source).fold(changes, presence)?;
            }
            Ok(())
        })
        .await
    }

    /// Flushes the state to disk if memory is short.
    async fn make_room(&self) -> Result<(), Error> {
        if self.state.is_tight() { self.state.flush().await } else { Ok(()) }
    }

    /// Returns the state, and the offset in `_state` up to which it is loaded.
    pub(super) fn into_state(self) -> (Arc<DeploymentState>, Offset) {
        let offset = self.state.progress().low;
        (self.state, offset)
    }
}

/// Decodes the records of a batch of `_state`, and appends them to `records`.
fn decode(stored: &StoredBatch, records: &mut Vec<StateRecord>) -> Result<(), Error> {
    let partition = stored.partition;
    let offset = stored.envelope.base_offset;
    let unreadable = |source| Error::UnreadableState { partition, offset, source };
    for record in &stored.batch.decompressed().map_err(unreadable)? {
        records.push(StateRecord::decode(record.key, record.value).map_err(unreadable)?);
    }
    Ok(())
}
