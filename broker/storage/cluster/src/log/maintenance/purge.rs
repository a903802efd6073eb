//! Removes all deleted data from a shard's database, for a [`Purge`].
//!
//! **Problem.** SlateDB drops a row only when it rewrites the table that has it, and its
//! compactions run in the background. One may have begun before the filter knew what to drop, or
//! under an earlier owner of the shard.
//!
//! **Approach.** The purge trusts no compaction. It reads each *slice*, a separately stored part of
//! the database, and has the slice rewritten as long as it finds a row that the filter would
//! change. It then aborts the uploads that killed brokers have left behind, and waits until a listing
//! of the bucket shows the old objects gone.
//!
//! The keys of the compacted partitions may not fit in memory. The purge then makes one *round* for
//! each range of their hashes.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use logmill_log::{ErasedRecords, Error, KeyRange, Log as _, LogHost, NotCommitted, Purge};
use logmill_model::{Csn, Offset, PartitionId};
use object_store::ObjectStore as _;
use object_store::path::Path;
use slatedb::KeyValue;
use slatedb::config::{DurabilityLevel, ScanOptions};
use tokio::time::{Instant, sleep};

use super::filter::{KeyRules, RowRules};
use super::{read_keys, stored_bytes, table_names};
use crate::log::caches::PART_BYTES;
use crate::log::reader::SlateLog;
use crate::log::rows::{self, Slice};
use crate::log::{Shared, failed, io_error};

/// The time between two checks whether a rewrite or a backup has finished.
const POLL_EVERY: Duration = Duration::from_secs(2);
/// The time between two listings of the bucket, while old objects remain.
const LIST_EVERY: Duration = Duration::from_secs(15);
/// The most rewrites of one slice in a round. The second is for a compaction that was already
/// running.
const REWRITES_MAX: usize = 4;
/// The time after which the rewrite of a slice counts as failed, since SlateDB reports no result.
const REWRITE_TIME_MAX: Duration = Duration::from_secs(2 * 3600);
/// How often in a row reading a slice may fail, as it does when a compaction replaces its tables.
const READ_FAILURES_MAX: u32 = 3;
/// The bytes after which reading a slice pauses for [`READ_PAUSE`], so that clients are served.
const READ_STEP_BYTES: usize = 256 << 10;
/// The pause after each [`READ_STEP_BYTES`], which limits reading to 64 MiB per second.
const READ_PAUSE: Duration = Duration::from_millis(4);

/// A running purge.
struct SlicePurge<'a> {
    log: &'a SlateLog,
    request: &'a Purge,
    /// The newest commit when the purge began. Later batches are not its concern.
    last_commit: Csn,
    /// The start offset of each partition when the purge began. Retention continues meanwhile, and
    /// would otherwise keep it from ever finding a slice clean.
    starts: HashMap<PartitionId, Offset>,
}

/// Makes the filter of all compactions remove erased records, until it is dropped.
struct Erasing<'a>(&'a Shared);

impl Drop for Erasing<'_> {
    fn drop(&mut self) {
        *self.0.compactions.erased.write() = None;
        self.0.compactions.wanted.lock().clear();
    }
}

/// Removes the trimmed, deleted, superseded and `erased` records from the bucket.
pub(in crate::log) async fn purge_everything(
    log: &SlateLog,
    request: &Purge,
    erased: &Arc<dyn ErasedRecords>,
) -> Result<(), Error> {
    let shared = &*log.0;
    let host = shared.host().ok_or(Error::Interrupted)?;
    let _no_key_compaction = shared.compactions.reading_keys.lock().await;

    let last_commit = log.durable_csn();
    let starts = log.partitions().into_iter().map(|(id, ends)| (id, ends.start)).collect();
    let purge = SlicePurge { log, request, last_commit, starts };
    // Only checkpointed commits are compacted.
    checkpoint_producers(&*host).await?;
    shared.flush_memtable().await.map_err(|error| failed("write to", &shared.place, &error))?;
    // A running backup may have copied the state before the erasure, and not yet its records.
    purge.wait_for_backup().await;

    *shared.compactions.erased.write() = Some(Arc::clone(erased));
    let _erasing = Erasing(shared);
    let mut next_keys = Some(KeyRange::all());
    let mut is_first_round = true;
    while let Some(range) = next_keys {
        next_keys = purge.run_round(&*host, range, is_first_round).await?;
        is_first_round = false;
    }

    for (id, ends) in log.partitions() {
        if shared.is_compacted(id) || erased.may_be_in(id, Csn::ZERO) {
            log.invalidate_cached(id, ends.end);
        }
    }
    request.report(|progress| progress.awaits_deletion = true);
    // An upload that completes becomes an object, so the uploads come first.
    let ended = purge.end_uploads().await;
    purge.wait_for_deletion().await.and(ended)
}

/// Saves the state of the producers with a commit. That write also deletes the index rows of
/// deleted partitions.
pub(in crate::log) async fn checkpoint_producers(host: &dyn LogHost) -> Result<(), Error> {
    host.checkpoint().await.map_err(|error| match error {
        NotCommitted::Rejected(why) => Error::PurgeBlocked(why),
        NotCommitted::Unknown => Error::Interrupted,
    })
}

impl SlicePurge<'_> {
    fn shared(&self) -> &Shared {
        &self.log.0
    }

    /// Waits until no backup is reading the log. One that begins later has all commits so far.
    async fn wait_for_backup(&self) {
        while self.shared().is_copying.load(Ordering::Acquire) {
            sleep(POLL_EVERY).await;
        }
    }

    /// Removes the superseded records and expired tombstones whose keys are in `range`. The first
    /// round also removes all other deleted data. Returns the keys for the next round, if any.
    async fn run_round(
        &self,
        host: &dyn LogHost,
        range: KeyRange,
        is_first: bool,
    ) -> Result<Option<KeyRange>, Error> {
        let shared = self.shared();
        let mut keys = super::new_key_compaction(shared, host, range);
        self.wait_for_backup().await;
        let ends = read_keys(self.log, &mut keys).await?;
        let next_keys = keys.next_range();
        let partitions: HashSet<PartitionId> = ends.into_iter().map(|(id, _)| id).collect();
        let with_keys = shared.partitions.slices_of(&partitions);
        let rules = KeyRules { keys: Arc::new(keys), partitions, are_superseded_gone: false };
        *shared.compactions.keys.write() = Some(Arc::new(rules.clone()));

        let mut slices = with_keys.clone();
        if is_first {
            // An earlier attempt has finished the slices before this one, apart from their keys.
            let resumed = self.request.progress().position;
            slices.extend(self.stored_slices().filter(|slice| u64::from(slice.0) >= resumed));
        }
        self.clean_slices(&slices, is_first).await?;

        // A partition in several slices keeps its tombstones until no older value remains in any.
        if with_keys.iter().any(|slice| *slice != Slice::COMPACTED) {
            let rules = KeyRules { are_superseded_gone: true, ..rules };
            *shared.compactions.keys.write() = Some(Arc::new(rules));
            self.clean_slices(&with_keys, false).await?;
        }
        Ok(next_keys)
    }

    /// Lists the slices that have batches.
    fn stored_slices(&self) -> impl Iterator<Item = Slice> + use<> {
        let manifest = self.shared().db.manifest();
        let all =
            manifest.segments().iter().filter_map(|segment| Slice::from_key(segment.prefix()));
        Vec::from_iter(all.filter(|slice| *slice != Slice::INDEX)).into_iter()
    }

    /// Rewrites those of `slices` that have data to remove, one after the other. Reports that as
    /// the progress of the purge if `is_reported`.
    async fn clean_slices(&self, slices: &BTreeSet<Slice>, is_reported: bool) -> Result<(), Error> {
        let manifest = self.shared().db.manifest();
        let bytes_of = |slice: &Slice| manifest.segment(&slice.prefix()).map_or(0, stored_bytes);
        if is_reported {
            self.request
                .report(|progress| progress.total_bytes = slices.iter().map(bytes_of).sum());
        }
        for slice in slices {
            self.clean_slice(*slice).await?;
            if is_reported {
                self.request.report(|progress| {
                    progress.done_bytes += bytes_of(slice);
                    // The newest slice may get the last batches that a later attempt must cover.
                    progress.position = progress.position.max(u64::from(slice.0));
                });
            }
        }
        Ok(())
    }

    async fn clean_slice(&self, slice: Slice) -> Result<(), Error> {
        for _ in 0..REWRITES_MAX {
            if !self.has_data_to_remove(slice).await? {
                return Ok(());
            }
            self.rewrite(slice).await?;
        }
        let why = format!("slice {} still has deleted data after its rewrite", slice.0);
        Err(Error::PurgeBlocked(why))
    }

    /// Reads a slice until it finds a row that the filter would drop or change.
    async fn has_data_to_remove(&self, slice: Slice) -> Result<bool, Error> {
        let shared = self.shared();
        let read_failed = |error: slatedb::Error| failed("read", &shared.place, &error);
        let options = ScanOptions {
            durability_filter: DurabilityLevel::Remote,
            read_ahead_bytes: PART_BYTES,
            max_fetch_tasks: 4,
            cache_blocks: false,
            ..ScanOptions::default()
        };
        let mut rules = RowRules::new(&self.log.0, true);
        let end = Bytes::copy_from_slice(&Slice(slice.0 + 1).prefix());
        let mut from = Bytes::copy_from_slice(&slice.prefix());
        let mut failures = 0;
        let mut unpaced_bytes = 0;

        loop {
            let scan = Box::pin(shared.db.scan_with_options(from.clone()..end.clone(), &options));
            let mut rows = scan.await.map_err(read_failed)?;
            let error = loop {
                let row = match rows.next().await {
                    Ok(Some(row)) => row,
                    Ok(None) => return Ok(false),
                    Err(error) => break error,
                };
                if self.must_change(&mut rules, slice, &row)? {
                    return Ok(true);
                }
                unpaced_bytes += row.value.len();
                if unpaced_bytes >= READ_STEP_BYTES {
                    unpaced_bytes = 0;
                    failures = 0;
                    sleep(READ_PAUSE).await;
                }
                from = row.key;
            };

            failures += 1;
            if failures > READ_FAILURES_MAX {
                return Err(read_failed(error));
            }
            shared.db.refresh_manifest().await.map_err(read_failed)?;
        }
    }

    /// Whether a row has data that was already deleted when the purge began.
    fn must_change(
        &self,
        rules: &mut RowRules,
        slice: Slice,
        row: &KeyValue,
    ) -> Result<bool, Error> {
        let invalid = |error: logmill_model::Error| io_error("read", &self.shared().place, &error);
        let (partition, last) = rows::decode_batch_key(&row.key).map_err(invalid)?;
        if rows::decode_envelope(&row.value).map_err(invalid)?.csn > self.last_commit {
            return Ok(false);
        }
        match self.starts.get(&partition) {
            Some(start) if last >= *start => {
                let change = rules.change(slice, partition, *start, &row.value).map_err(invalid)?;
                Ok(change.is_some())
            }
            _ => Ok(true),
        }
    }

    /// Has SlateDB rewrite all tables that a slice has now, and waits until they are replaced.
    async fn rewrite(&self, slice: Slice) -> Result<(), Error> {
        let shared = self.shared();
        let tables = || {
            let manifest = shared.db.manifest();
            manifest.segment(&slice.prefix()).map(table_names).unwrap_or_default()
        };
        let old = tables();
        shared.compactions.wanted.lock().insert(slice, old.clone());
        let deadline = Instant::now() + REWRITE_TIME_MAX;
        while !tables().is_disjoint(&old) {
            if Instant::now() >= deadline {
                let why = format!(
                    "the rewrite of slice {} does not end; the broker's log may have the reason",
                    slice.0
                );
                return Err(Error::PurgeBlocked(why));
            }
            sleep(POLL_EVERY).await;
            let refreshed = shared.db.refresh_manifest().await;
            refreshed.map_err(|error| failed("read", &shared.place, &error))?;
        }
        shared.compactions.wanted.lock().remove(&slice);
        Ok(())
    }

    /// Ends all uploads that have begun by now, since their parts may have deleted data.
    async fn end_uploads(&self) -> Result<(), Error> {
        let shared = self.shared();
        let blocked = |action: &str, error: object_store::Error| {
            Error::PurgeBlocked(format!(
                "unfinished multipart uploads of {} may have deleted data, and the broker cannot {action} them: {error}; check that its credentials allow that",
                shared.place
            ))
        };
        let uploads = shared.bucket.list_uploads(shared.shard).await;
        let uploads = uploads.map_err(|error| blocked("list", error))?;
        // This fails if the shard has a later owner, to which a listed upload might belong.
        let refreshed = shared.db.refresh_manifest().await;
        refreshed.map_err(|error| failed("read", &shared.place, &error))?;
        for upload in &uploads {
            shared.bucket.end_upload(upload).await.map_err(|error| blocked("abort", error))?;
        }
        Ok(())
    }

    /// Waits until SlateDB has deleted the objects of its write-ahead log (WAL) that exist now, and
    /// the tables that it no longer uses. Then removes deleted tables from the local disk cache.
    async fn wait_for_deletion(&self) -> Result<(), Error> {
        let shared = self.shared();
        let mut old = self.unused_objects().await?;
        while !old.is_empty() {
            // SlateDB keeps the WAL object of its latest flush, and deletes only the tables that
            // are older than that flush and than its latest compaction. An idle log needs both.
            let touched = async {
                shared.db.put(rows::TOUCHED, []).await?;
                shared.db.flush().await?;
                shared.flush_memtable().await
            };
            touched.await.map_err(|error| failed("write to", &shared.place, &error))?;
            sleep(LIST_EVERY).await;

            let remaining = self.unused_objects().await?;
            old.retain(|object| remaining.contains(object));
        }

        let cleared = shared.bucket.clear_cached_tables(shared.shard, self.used_tables()).await;
        cleared.map_err(|error| io_error("clear the disk cache of", &shared.place, &error))
    }

    /// Returns the file names of the tables that the database consists of.
    fn used_tables(&self) -> HashSet<String> {
        self.shared().db.manifest().segments().iter().flat_map(table_names).collect()
    }

    /// Lists the objects that may have rows, and are not tables of the database now.
    async fn unused_objects(&self) -> Result<HashSet<Path>, Error> {
        let shared = self.shared();
        let root = shared.bucket.shard_path(shared.shard);
        let mut objects = Vec::new();
        for directory in ["wal", "compacted"] {
            let listing = shared.bucket.store().list(Some(&root.clone().join(directory)));
            let listed: Result<Vec<_>, _> = listing.try_collect().await;
            objects.extend(listed.map_err(|error| io_error("list", &shared.place, &error))?);
        }

        let refreshed = shared.db.refresh_manifest().await;
        refreshed.map_err(|error| failed("read", &shared.place, &error))?;
        let used = self.used_tables();
        // An empty WAL object has fenced a former owner, and is never deleted.
        objects.retain(|object| {
            object.size > 0 && object.location.filename().is_none_or(|name| !used.contains(name))
        });
        Ok(objects.into_iter().map(|object| object.location).collect())
    }
}
