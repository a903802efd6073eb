//! Replicates the catalog of the *controller shard*, which commits the definitions of all topics
//! and deployments, into the memory of the other shards.
//!
//! A *revision* of the catalog is an end offset of the controller's internal topic `_catalog`. Each
//! other shard polls for the records since its revision. If it has none yet or is too far behind,
//! it gets a *snapshot* of the whole catalog instead, in pages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::Catalog;
use logmill_model::limits::{SHARDS_MAX, SHARED_BATCH_BYTES_MAX};
use logmill_model::{BatchBuilder, Offset, PartitionId, Record, ShardId};
use tokio::time::Instant;

use super::Reader;
use super::peers::{Definitions, PeerRequest, Peers, Replication};
use crate::Error;
use crate::internal::{CatalogRecord, ResourceName};

/// The most catalog records that are sent as changes. A shard that is further behind gets a
/// snapshot.
const CHANGES_MAX: u64 = 1000;
/// The size in bytes at which a page of a snapshot takes no further record. Changes that exceed
/// this size are sent as a snapshot.
const PAGE_BYTES: usize = 4 << 20;
/// How long the controller shard keeps a snapshot after its last use, for the request of the next
/// page.
const SNAPSHOT_KEPT: Duration = Duration::from_secs(60);

/// The snapshots that other shards are fetching, by revision, each with the time of its last use.
type Snapshots = BTreeMap<Offset, (Catalog, Instant)>;

/// A shard's copy of the controller shard's catalog.
#[derive(Default)]
pub struct Followed {
    pub catalog: Arc<Catalog>,
    /// The revision of `catalog`; `None` before the controller shard's first response.
    pub revision: Option<Offset>,
    /// The topics and deployments that may have changed since the last call of
    /// [`ClusterDefinitions::take_followed`].
    pub changed: BTreeSet<ResourceName>,
}

impl Followed {
    /// Applies a response of the controller shard to this copy. Skips the records that the response
    /// to a concurrent request has already applied.
    fn update(&mut self, response: &Definitions) -> Result<(), Error> {
        if self.revision >= Some(response.revision) {
            return Ok(());
        }
        let decode =
            |record: &Record| CatalogRecord::decode(record.key.as_deref(), record.value.as_deref());
        let records = response.records.iter().map(decode).collect::<Result<Vec<_>, _>>()?;

        let mut already_applied = 0;
        if response.is_snapshot {
            let former = std::mem::take(&mut self.catalog);
            self.changed.extend(former.records().map(|record| record.resource()));
        } else if let Some(own_revision) = self.revision {
            // The changes are the records at the last offsets before the response's revision.
            let first = response.revision.0.saturating_sub(records.len() as u64);
            already_applied = own_revision.0.saturating_sub(first) as usize;
        }

        let catalog = Arc::make_mut(&mut self.catalog);
        for record in records.iter().skip(already_applied) {
            catalog.apply(record);
            self.changed.insert(record.resource());
        }
        self.revision = Some(response.revision);
        Ok(())
    }
}

/// The catalog of the whole cluster. The controller shard serves it, and each other shard keeps a copy.
pub struct ClusterDefinitions {
    reader: Reader,
    peers: Arc<Peers>,
    shard: ShardId,
    /// The copy of the controller shard's catalog. Unused in the controller shard.
    followed: parking_lot::Mutex<Followed>,
    snapshots: parking_lot::Mutex<Snapshots>,
}

impl ClusterDefinitions {
    pub(super) fn new(reader: &Reader, peers: &Arc<Peers>, shard: ShardId) -> Self {
        Self {
            reader: reader.clone(),
            peers: Arc::clone(peers),
            shard,
            followed: parking_lot::Mutex::default(),
            snapshots: parking_lot::Mutex::default(),
        }
    }

    /// Calls `read` with the catalog of the whole cluster.
    ///
    /// Outside the controller shard, this is a copy that may be a moment old. In the
    /// [layouts](crate::internal::TopicLayout::here) of its topics, the controller shard's
    /// partitions count as the local ones, and not this shard's. Until the first copy has arrived
    /// after a start, it is this shard's own catalog, which has only the definitions that this
    /// shard uses.
    pub fn with_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        let followed = self.followed.lock();
        let catalog = followed.revision.is_some().then(|| Arc::clone(&followed.catalog));
        drop(followed);
        match catalog {
            Some(catalog) => read(&catalog),
            None => read(&self.reader.views.catalog()),
        }
    }

    /// Updates this shard's copy of the catalog from the controller shard. Does nothing in the
    /// controller shard itself.
    ///
    /// With a `report` of this shard's progress, the request is a long poll: the controller waits a
    /// few seconds for a change.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`] if a request fails; [`Error::NoController`] if the controller
    /// shard has dropped a snapshot before its last page.
    pub async fn fetch(&self, report: Option<Replication>) -> Result<(), Error> {
        if self.shard == ShardId::CONTROLLER {
            return Ok(());
        }
        let since = self.followed.lock().revision;
        let mut response =
            self.peers.call(ShardId::CONTROLLER, PeerRequest::definitions(since, report)).await?;
        while response.has_more {
            let request = PeerRequest::snapshot(response.revision, response.records.len());
            let page = self.peers.call(ShardId::CONTROLLER, request).await?;
            let page = page.ok_or(Error::NoController)?;
            response.records.extend(page.records);
            response.has_more = page.has_more;
        }
        self.followed.lock().update(&response)
    }

    /// Returns this shard's copy of the controller shard's catalog, with the names of the resources
    /// that have changed since the previous call.
    pub fn take_followed(&self) -> Followed {
        let Followed { catalog, revision, changed } = &mut *self.followed.lock();
        Followed {
            catalog: Arc::clone(catalog),
            revision: *revision,
            changed: std::mem::take(changed),
        }
    }

    /// Serves another shard's poll in the controller shard. Returns the changes since the revision
    /// `since`, or the first page of a snapshot if `since` is `None` or those changes are
    /// unavailable or too large.
    pub async fn changes_since(&self, since: Option<Offset>) -> Definitions {
        let catalog = self.reader.views.catalog();
        let revision = catalog.end();
        self.snapshots.lock().retain(|_, (_, used)| used.elapsed() < SNAPSHOT_KEPT);
        if let Some(records) = self.read_changes(since, revision).await {
            return Definitions { revision, is_snapshot: false, records, has_more: false };
        }

        let first = page(&catalog, revision, 0);
        if first.has_more {
            let mut snapshots = self.snapshots.lock();
            snapshots.insert(revision, (Catalog::clone(&catalog), Instant::now()));
            if snapshots.len() > usize::from(SHARDS_MAX) {
                snapshots.pop_first();
            }
        }
        first
    }

    /// Serves a later page of a snapshot in the controller shard: the page after the first `skip`
    /// records. Returns `None` if the snapshot of this revision is no longer kept.
    pub fn snapshot_page(&self, revision: Offset, skip: usize) -> Option<Definitions> {
        let catalog = self.snapshots.lock().get_mut(&revision).map(|(catalog, used)| {
            *used = Instant::now();
            catalog.clone()
        })?;
        Some(page(&catalog, revision, skip))
    }

    /// Reads the records of `_catalog` from `since` to `end`. Returns `None` if `since` is `None`,
    /// if the records are too many or too large, or if any cannot be read, as after a compaction.
    async fn read_changes(&self, since: Option<Offset>, end: Offset) -> Option<Vec<Record>> {
        let mut next = since.filter(|since| since.distance_to(end) <= CHANGES_MAX)?;
        let count = next.distance_to(end);
        let mut records = Vec::new();
        while next < end {
            let batches =
                self.reader.read(PartitionId::CATALOG, next, SHARED_BATCH_BYTES_MAX).await.ok()?;
            for stored in &batches {
                let base = stored.envelope.base_offset.0;
                let batch = stored.batch.decompressed().ok()?;
                let wanted = batch
                    .to_records()
                    .filter(|(delta, _)| (next.0..end.0).contains(&(base + u64::from(*delta))));
                records.extend(wanted.map(|(_, record)| record));
            }
            if records.iter().map(BatchBuilder::encoded_bytes).sum::<usize>() > PAGE_BYTES {
                return None;
            }
            next = batches.last()?.envelope.end_offset();
        }
        (records.len() as u64 == count).then_some(records)
    }
}

/// Builds the page of a snapshot of `catalog` that follows its first `skip` records.
fn page(catalog: &Catalog, revision: Offset, skip: usize) -> Definitions {
    let mut rest = catalog.records().skip(skip).map(|record| record.encode());
    let mut records = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES
        && let Some(record) = rest.next()
    {
        bytes += BatchBuilder::encoded_bytes(&record);
        records.push(record);
    }
    Definitions { revision, is_snapshot: true, records, has_more: rest.next().is_some() }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Timestamp, TopicId};

    use super::*;
    use crate::internal::TopicRecord;
    use crate::views::view::View as _;

    #[test]
    fn a_large_catalog_is_divided_into_pages() {
        let mut catalog = Catalog::default();
        for id in 100..106 {
            let mut topic = TopicRecord::new(TopicId(id), 1, Timestamp::ZERO);
            topic.labels.0.insert("large".to_owned(), "x".repeat(PAGE_BYTES / 4));
            catalog.apply(&CatalogRecord::Topic(format!("t{id}").parse().unwrap(), Some(topic)));
        }
        let pages = [0, 4].map(|skip| page(&catalog, Offset(6), skip));
        assert!(pages[0].has_more && !pages[1].has_more);
        assert!(pages.map(|page| page.records).concat() == Vec::from_iter(catalog.newest()));
    }
}
