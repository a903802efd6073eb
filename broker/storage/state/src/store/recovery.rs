//! Loads module state: from the cache, else from a checkpoint, else from the start of the log.
//!
//! A copy is used only if the log still has the batch that it ends at, and every record after it.
//! Otherwise compaction may have removed a tombstone that the copy lacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_log::{Log, StoredBatch};
use logmill_model::{Csn, Offset, PartitionId};
use metrics::counter;

use super::checkpoint::{self, Checkpoint};
use crate::Error;
use crate::cache::deployment::DeploymentState;
use crate::cache::disk::Disk;
use crate::cache::position::unseal;
use crate::cache::{Cache, Change, KEY_OVERHEAD_BYTES, StateUnavailable, blocking, cost};
use crate::corrupt::ADVICE;
use crate::database::Database;
use crate::internal::StateRecord;
use crate::views::recovery::PartitionReader;

pub(super) const REBUILDS: &str = "logmill_state_cache_rebuilds_total";

impl DeploymentState {
    /// Loads the state, or rebuilds it if its cache has failed. Does nothing if it is ready. Once
    /// begun, it continues even if the future is dropped.
    ///
    /// # Errors
    /// [`Error::Quarantined`] if some of it may be lost; [`Error::DiskFull`],
    /// [`Error::StateUnavailable`] if its cache cannot be written; [`Error::Log`].
    pub async fn recover(self: &Arc<Self>, db: &Database) -> Result<(), Error> {
        let Some(partition) = self.partition.filter(|_| !self.is_ready()) else { return Ok(()) };
        let writer = Arc::clone(&self.writer).lock_owned().await;
        if self.is_ready() {
            return Ok(());
        }
        let is_new = db.cache.get().is_some_and(|cache| self.attach(cache));
        let replaced = is_new.then(|| db.states.lock().insert(partition, Arc::clone(self)));
        let log = Arc::clone(&db.log);
        let loader = Loader { state: Arc::clone(self), log, partition, only: None };
        let recovery = tokio::spawn(async move {
            let _writer = writer;
            if let Some(replaced) = replaced.flatten() {
                replaced.retire().await?;
            }
            let recovered = loader.recover().await;
            if recovered.is_err() {
                loader.state.reset(loader.state.damage().is_some()).await?;
            }
            recovered
        });
        recovery.await.map_err(StateUnavailable::from_task)?
    }
}

/// Fills an empty state.
pub(super) struct Loader {
    pub(super) state: Arc<DeploymentState>,
    pub(super) log: Arc<dyn Log>,
    pub(super) partition: PartitionId,
    /// Restricts it to a lane, if one is given, and to the commits before this one.
    pub(super) only: Option<(Option<PartitionId>, Csn)>,
}

impl Loader {
    async fn recover(&self) -> Result<(), Error> {
        self.check_open()?;
        self.load().await?;
        while !self.state.finish() {
            let before = self.state.progress().low;
            if !self.fold_log(true).await? || self.state.progress().low == before {
                return Err(StateUnavailable::new("the log lacks its newest changes").into());
            }
        }
        Ok(())
    }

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
                    self.state.reset(true).await?;
                }
                Err(error) => return Err(error),
            }
        } else if self.state.damage().is_some() {
            self.state.reset(false).await?;
        }
        for checkpoint in self.checkpoints().await {
            if self.load_checkpoint(&checkpoint).await? {
                tracing::info!(partition = %self.partition, "loaded module state from a checkpoint");
                return Ok(());
            }
            self.state.reset(true).await?;
        }
        self.fold_log(false).await.map(drop)
    }

    fn check_open(&self) -> Result<(), Error> {
        if self.state.is_retired() {
            Err(StateUnavailable::new("it was closed").into())
        } else {
            Ok(())
        }
    }

    /// Returns false if there is no cache, and [`Error::StateUnavailable`] if it is unusable.
    async fn load_cache(&self, cache: &Arc<Cache>) -> Result<bool, Error> {
        let (shared, prefix) = (Arc::clone(cache), self.state.prefix(cache));
        let Some((disk, header)) = blocking(move || Disk::open(&shared, &prefix)).await? else {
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
        if !self.fold_log(true).await? {
            return unusable("the log was compacted after its cache");
        }
        Ok(true)
    }

    /// Whether a checkpoint is cheaper to load than the changes between an adopted cache and it, as after
    /// another broker has owned the shard.
    async fn is_outdated(&self, cache: &Cache, position: Offset) -> bool {
        let bytes = self.state.loaded_bytes().saturating_add(cache.budget.checkpoint_bytes);
        let is_far = |offset| position.distance_to(offset) > bytes / KEY_OVERHEAD_BYTES as u64;
        is_far(self.log.end_offset(self.partition))
            && self.checkpoints().await.first().is_some_and(|newest| is_far(newest.stamp.low))
    }

    /// The checkpoints to try, newest first. Failures are logged, since the log is a substitute.
    pub(super) async fn checkpoints(&self) -> Vec<Checkpoint> {
        let is_empty = self.log.end_offset(self.partition) == Offset::ZERO;
        let Some(cache) = self.state.cache().filter(|_| !is_empty) else { return Vec::new() };
        let usable = async {
            let objects = checkpoint::list(cache).await?.remove(&self.partition);
            checkpoint::usable(cache, self.partition, &objects.unwrap_or_default()).await
        };
        let mut found = usable.await.unwrap_or_else(|error| {
            checkpoint::report(self.partition, "failed to list the checkpoints", &error);
            Vec::new()
        });
        found.retain(|found| self.only.is_none_or(|(_, before)| found.stamp.csn < before));
        found.reverse();
        found
    }

    /// Loads a checkpoint and the log after it. If that returns false, the state is partly filled.
    pub(super) async fn load_checkpoint(&self, checkpoint: &Checkpoint) -> Result<bool, Error> {
        let Some(cache) = self.state.cache() else { return Ok(false) };
        for chunk in checkpoint.chunks_of(self.only.and_then(|(lane, _)| lane)) {
            self.check_open()?;
            let Some(records) = checkpoint.read(cache, chunk).await else { return Ok(false) };
            self.fold(records, true).await?;
            self.make_room().await?;
        }
        self.state.start_at(checkpoint.stamp);
        self.fold_log(true).await
    }

    /// Folds the log from the state's position on. Returns whether no record was missing; if
    /// `needs_all`, it stops at the first gap.
    pub(super) async fn fold_log(&self, needs_all: bool) -> Result<bool, Error> {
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
                if self.only.is_some_and(|(_, before)| envelope.csn >= before) {
                    (next, is_last) = (envelope.base_offset, true);
                    break;
                }
                next = envelope.end_offset();
                is_whole &= envelope.base_offset.distance_to(next) == u64::from(envelope.records);
                decode(stored, &mut records)?;
            }
            if needs_all && !is_whole {
                return Ok(false);
            }
            let costs = records
                .iter()
                .map(|record| cost(&record.key, record.value.as_deref().unwrap_or_default()));
            let folded: u64 = costs.sum();
            self.fold(records, false).await?;
            self.state.advance(next, folded);
            if is_last {
                return Ok(is_whole);
            }
            self.make_room().await?;
        }
    }

    async fn fold(&self, records: Vec<StateRecord>, are_new: bool) -> Result<(), StateUnavailable> {
        if records.is_empty() {
            return Ok(());
        }
        let (state, only) = (Arc::clone(&self.state), self.only);
        blocking(move || {
            let mut lanes = BTreeMap::<PartitionId, Vec<Change>>::new();
            for StateRecord { source, key, value } in records {
                if only.and_then(|(lane, _)| lane).is_none_or(|lane| lane == source) {
                    lanes.entry(source).or_default().push((key, value));
                }
            }
            lanes
                .into_iter()
                .try_for_each(|(source, changes)| state.lane(source).fold(changes, are_new))
        })
        .await
    }

    async fn make_room(&self) -> Result<(), Error> {
        if self.state.is_tight() { self.state.flush().await } else { Ok(()) }
    }

    /// The state, and the offset up to which it is loaded.
    pub(super) fn into_state(self) -> (Arc<DeploymentState>, Offset) {
        let offset = self.state.progress().low;
        (self.state, offset)
    }
}

fn decode(stored: &StoredBatch, records: &mut Vec<StateRecord>) -> Result<(), Error> {
    let (partition, offset) = (stored.partition, stored.envelope.base_offset);
    let unreadable = |source| Error::UnreadableState { partition, offset, source };
    for record in &stored.batch.decompressed().map_err(unreadable)? {
        records.push(StateRecord::decode(record.key, record.value).map_err(unreadable)?);
    }
    Ok(())
}
