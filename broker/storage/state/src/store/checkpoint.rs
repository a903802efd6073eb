//! *Checkpoints*: complete copies of a deployment's module state, stored among the *objects*
//! (files) next to the log. Recovery and replays start from one instead of reading all of `_state`.
//!
//! The objects `checkpoints/DEPLOYMENT-ID.N` are *chunks* of sorted entries: topic u64, partition
//! u32, the lengths of key and value as u32, key, value. The *manifest*,
//! `checkpoints/DEPLOYMENT-ID.manifest`, is written last. It has the checkpoint's [`Stamp`], which
//! is its position in the log, and for each chunk its CRC-32C and its first and last lane. A lane
//! is identified by its source partition. The index by due time is not included, since it is
//! derived.
//!
//! Here, an *entry* is any key of the state with its value.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use itertools::Itertools as _;
use logmill_model::{PartitionId, TimeDomain, Timestamp, TopicId};
use metrics::counter;

use crate::Error;
use crate::cache::deployment::DeploymentState;
use crate::cache::position::{Stamp, seal, source_of, unseal, words_of};
use crate::cache::{Cache, DiskReads, StateUnavailable, unique_name, with_disk};
use crate::internal::{StateKey, StateRecord};

pub(super) const WRITTEN: &str = "logmill_state_checkpoints_total";
pub(super) const FAILURES: &str = "logmill_state_checkpoint_failures_total";

pub(super) const DIRECTORY: &str = "checkpoints";
const MANIFEST: &str = "manifest";
/// The size at which a chunk takes no more entries, in bytes.
const CHUNK_BYTES: usize = if cfg!(test) { 256 } else { 4 << 20 };
/// The maximum number of entries that are read from a lane's state at once. The lane waits during
/// each read.
const PAGE_ENTRIES: usize = 1024;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The manifest of a stored checkpoint that has been checked against the log.
#[derive(Debug)]
pub(super) struct Checkpoint {
    /// The common prefix of the names of the checkpoint's objects.
    name: String,
    /// The deployment's partition of `_state`.
    partition: PartitionId,
    pub(super) stamp: Stamp,
    chunks: Vec<Chunk>,
}

/// The manifest's description of one chunk.
#[derive(Debug, Clone, Copy)]
struct Chunk {
    crc: u64,
    /// The lane of the chunk's first entry.
    first: PartitionId,
    /// The lane of the chunk's last entry.
    last: PartitionId,
}

/// Returns the path of one object of the checkpoint `name`. `part` is a chunk's number, or the
/// suffix of the manifest.
fn path(name: &str, part: impl Display) -> String {
    format!("{DIRECTORY}/{name}.{part}")
}

/// Logs and counts a failure to read, write or remove a checkpoint. `what` begins the log message.
pub(super) fn report(partition: PartitionId, what: &str, error: &dyn Display) {
    tracing::warn!(%partition, %error, "{what} of module state; loading it may be slower");
    counter!(FAILURES).increment(1);
}

/// Writes a checkpoint of a deployment's state while its lanes keep running. `partition` is its
/// partition of `_state`. After a failure, [`prune`] removes the chunks that were written.
pub(super) async fn write(
    cache: &Cache,
    state: &Arc<DeploymentState>,
    partition: PartitionId,
) -> Result<(), Error> {
    let begin = state.progress();
    let name = unique_name(partition.index);
    let mut manifest = Vec::<u64>::new();
    let mut chunk = Vec::<u8>::new();
    // The first and the last lane in `chunk`; `None` while it is empty.
    let mut lanes = None::<(PartitionId, PartitionId)>;
    let mut chunks = 0_u32..;
    let mut put = |chunk: Vec<u8>, (first, last): (PartitionId, PartitionId)| {
        manifest.push(u64::from(crc32c::crc32c(&chunk)));
        manifest.extend(words_of(first).into_iter().chain(words_of(last)));
        cache.objects.put(&path(&name, chunks.next().unwrap_or_default()), chunk.into())
    };

    for (source, lane) in state.all() {
        let mut after = None::<Bytes>;
        loop {
            let lane = Arc::clone(&lane);
            let page = with_disk(move || {
                let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let index = StateKey::index_prefix(TimeDomain::ALL[0]);
                let end = Bound::Excluded(&index[..1]);
                lane.page((start, end), PAGE_ENTRIES, CHUNK_BYTES / 4, &mut DiskReads::default())
            });
            let page = page.await?;
            let Some((last, _)) = page.entries().last() else { break };
            after = Some(Bytes::copy_from_slice(last));
            for (key, value) in page.entries() {
                encode(&mut chunk, source, key, value);
            }
            let first = lanes.map_or(source, |(first, _)| first);
            if chunk.len() >= CHUNK_BYTES {
                cache.check_space()?;
                put(std::mem::take(&mut chunk), (first, source)).await?;
                lanes = None;
            } else {
                lanes = Some((first, source));
            }
        }
    }

    let end = state.ready_position().ok_or_else(|| StateUnavailable::new("it is being rebuilt"))?;
    let Some(stamp) = cache.stamp(partition, begin.low..end).await? else {
        // The log's last batch was compacted or lost. Later changes lead to another attempt.
        state.checkpointed(begin.since_checkpoint);
        return Ok(());
    };
    if let Some(lanes) = lanes {
        put(chunk, lanes).await?;
    }
    cache.objects.put(&path(&name, MANIFEST), seal(stamp, manifest).into()).await?;
    state.checkpointed(begin.since_checkpoint);
    counter!(WRITTEN).increment(1);
    Ok(())
}

/// Appends one entry to a chunk.
fn encode(chunk: &mut Vec<u8>, source: PartitionId, key: &[u8], value: &[u8]) {
    chunk.put_u64(source.topic.0);
    chunk.put_u32(source.index);
    chunk.put_u32(key.len() as u32);
    chunk.put_u32(value.len() as u32);
    chunk.extend_from_slice(key);
    chunk.extend_from_slice(value);
}

/// Decodes the entries of a chunk. Returns `None` if it is truncated.
fn decode(mut chunk: &[u8]) -> Option<Vec<StateRecord>> {
    let mut records = Vec::new();
    while !chunk.is_empty() {
        let source =
            PartitionId::new(TopicId(chunk.try_get_u64().ok()?), chunk.try_get_u32().ok()?);
        let key_bytes = chunk.try_get_u32().ok()?;
        let value_bytes = chunk.try_get_u32().ok()?;
        let key = Bytes::copy_from_slice(chunk.split_off(..key_bytes as usize)?);
        let value = Bytes::copy_from_slice(chunk.split_off(..value_bytes as usize)?);
        records.push(StateRecord { source, key, value: Some(value) });
    }
    Some(records)
}

impl Checkpoint {
    /// Deletes the checkpoint's manifest, so that the next [`prune`] removes its chunks.
    pub(super) async fn retire(&self, cache: &Cache) -> Result<(), Error> {
        Ok(cache.objects.delete(&path(&self.name, MANIFEST)).await?)
    }

    /// Returns the numbers of the chunks that may have entries of a lane, or of all chunks if
    /// `lane` is `None`.
    pub(super) fn chunks_of(&self, lane: Option<PartitionId>) -> Vec<usize> {
        let has_lane =
            |chunk: &Chunk| lane.is_none_or(|lane| chunk.first <= lane && lane <= chunk.last);
        (0..self.chunks.len()).filter(|number| has_lane(&self.chunks[*number])).collect()
    }

    /// Reads the entries of one chunk. Returns `None` if the checkpoint was removed meanwhile, or
    /// after a failure, which is logged. If the chunk is damaged, the checkpoint's manifest is
    /// deleted, so that it is not tried again.
    pub(super) async fn read(&self, cache: &Cache, number: usize) -> Option<Vec<StateRecord>> {
        let chunk = path(&self.name, number);
        let bytes = cache.objects.get(&chunk).await;
        let bytes =
            bytes.inspect_err(|error| report(self.partition, "failed to read a checkpoint", error));
        let is_intact = |bytes: &Bytes| u64::from(crc32c::crc32c(bytes)) == self.chunks[number].crc;
        let records = bytes.ok()?.filter(is_intact).and_then(|bytes| decode(&bytes));
        if records.is_none() {
            withdraw(cache, self.partition, &self.name, &chunk).await;
        }
        records
    }
}

/// Reports that `object` of a checkpoint is damaged or missing, and removes the checkpoint's
/// manifest.
async fn withdraw(cache: &Cache, partition: PartitionId, name: &str, object: &str) {
    let manifest = path(name, MANIFEST);
    // `prune` removes the manifest first, and may do so while a checkpoint is read.
    if let Ok(None) = cache.objects.get(&manifest).await {
        return;
    }
    report(partition, "skipping a corrupt checkpoint", &format!("{object} is damaged or missing"));
    if let Err(error) = cache.objects.delete(&manifest).await {
        report(partition, "failed to remove a checkpoint", &error);
    }
}

/// Lists the names of the objects of all checkpoints, by their deployments' partitions of `_state`.
pub(super) async fn list(cache: &Cache) -> Result<HashMap<PartitionId, Vec<String>>, Error> {
    let with_partition = |object: String| {
        let index = object.split_once('-')?.0.parse().ok()?;
        Some((PartitionId::new(TopicId::STATE, index), object))
    };
    let objects = cache.objects.list(DIRECTORY).await?;
    Ok(objects.into_iter().filter_map(with_partition).into_group_map())
}

/// Reads the manifests among the `objects` of one partition of `_state`, and returns the
/// checkpoints that match the log, oldest first.
pub(super) async fn usable(
    cache: &Cache,
    partition: PartitionId,
    objects: &[String],
) -> Result<Vec<Checkpoint>, Error> {
    let mut found = Vec::new();
    for object in objects {
        let Some((name, MANIFEST)) = object.split_once('.') else { continue };
        let manifest = path(name, MANIFEST);
        let Some(bytes) = cache.objects.get(&manifest).await? else { continue };
        let Some((stamp, words)) = unseal(&bytes) else {
            withdraw(cache, partition, name, &manifest).await;
            continue;
        };
        if cache.matches(partition, stamp).await? {
            let chunks = words.as_chunks::<5>().0.iter().map(|words| Chunk {
                crc: words[0],
                first: source_of(words[1], words[2]),
                last: source_of(words[3], words[4]),
            });
            let chunks = chunks.collect();
            found.push(Checkpoint { name: name.to_owned(), partition, stamp, chunks });
        }
    }
    found.sort_by_key(|checkpoint| checkpoint.stamp.high);
    Ok(found)
}

/// Removes the checkpoints among the `objects` of one partition of `_state` that are no longer
/// needed. No checkpoint may be in progress.
///
/// Keeps the newest checkpoint, and the first of each day from `since` on. If `since` is `None`,
/// keeps none.
pub(super) async fn prune(
    cache: &Cache,
    partition: PartitionId,
    mut objects: Vec<String>,
    since: Option<Timestamp>,
) -> Result<(), Error> {
    let mut kept = BTreeSet::new();
    if let Some(since) = since {
        let usable = usable(cache, partition, &objects).await?;
        kept.extend(usable.last().map(|newest| newest.name.clone()));
        let mut days = BTreeSet::new();
        for Checkpoint { name, stamp, .. } in usable {
            if stamp.time >= since && days.insert(stamp.time.0 / DAY_MS) {
                kept.insert(name);
            }
        }
    }
    objects.retain(|object| object.split_once('.').is_none_or(|(name, _)| !kept.contains(name)));
    // The manifests are removed first, so that an interruption leaves no checkpoint without its
    // chunks.
    objects.sort_by_key(|object| !object.ends_with(MANIFEST));
    for object in objects {
        cache.objects.delete(&format!("{DIRECTORY}/{object}")).await?;
    }
    Ok(())
}
