//! Copies the controller shard's catalog into the memory of the other shards.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{Offset, PartitionId, Record, ShardId};

use super::Database;
use super::peers::{Definitions, Replication};
use crate::Error;
use crate::internal::{CatalogRecord, ResourceName};
use crate::views::view::View as _;

/// A shard that is behind by more records gets a snapshot.
const CHANGES_MAX: u64 = 1000;

/// What a shard has received of the controller shard's catalog.
#[derive(Default)]
pub struct Followed {
    pub catalog: Arc<Catalog>,
    /// The end of that catalog; None before the first response.
    pub revision: Option<Offset>,
    /// The resources that may have changed since they were last [taken](Database::take_followed).
    pub changed: BTreeSet<ResourceName>,
}

impl Followed {
    /// Applies the part of a response that no concurrent request has applied.
    fn update(&mut self, response: &Definitions) -> Result<(), Error> {
        if self.revision >= Some(response.revision) {
            return Ok(());
        }
        let decode =
            |record: &Record| CatalogRecord::decode(record.key.as_deref(), record.value.as_deref());
        let records = response.records.iter().map(decode).collect::<Result<Vec<_>, _>>()?;
        let first = Offset(response.revision.0.saturating_sub(records.len() as u64));
        let known = self.revision.filter(|_| !response.is_snapshot);
        if response.is_snapshot {
            let former = std::mem::take(&mut self.catalog);
            self.changed.extend(former.records().map(|record| record.resource()));
        }
        let catalog = Arc::make_mut(&mut self.catalog);
        for (_, record) in
            (first.0..).zip(records).filter(|(offset, _)| Some(Offset(*offset)) >= known)
        {
            catalog.apply(&record);
            self.changed.insert(record.resource());
        }
        self.revision = Some(response.revision);
        Ok(())
    }
}

impl Database {
    /// Reads the catalog of the whole cluster. Outside the controller shard, it may be a moment old, its topics
    /// have that shard's [layouts](crate::internal::TopicLayout::here), and it is incomplete right after a start.
    pub fn with_definitions<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        let followed = self.followed.lock();
        let catalog = followed.revision.map(|_| Arc::clone(&followed.catalog));
        drop(followed);
        match catalog {
            Some(catalog) => read(&catalog),
            None => read(&self.views.catalog()),
        }
    }

    /// Brings the [definitions](Self::with_definitions) up to date. With a `report`, waits a few seconds for a change.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`].
    pub async fn fetch_definitions(&self, report: Option<Replication>) -> Result<(), Error> {
        if self.is_controller() {
            return Ok(());
        }
        let since = self.followed.lock().revision;
        let response = self.peers.definitions(ShardId::CONTROLLER, since, report).await?;
        self.followed.lock().update(&response)
    }

    /// The definitions, with the names that have changed since the previous call.
    pub fn take_followed(&self) -> Followed {
        let Followed { catalog, revision, changed } = &mut *self.followed.lock();
        Followed {
            catalog: Arc::clone(catalog),
            revision: *revision,
            changed: std::mem::take(changed),
        }
    }

    /// In the controller shard: the changes since a revision, or else a snapshot.
    pub async fn definitions_since(&self, since: Option<Offset>) -> Definitions {
        let catalog = self.views.catalog();
        let revision = catalog.end();
        let changes = self.read_changes(since, revision).await;
        Definitions {
            revision,
            is_snapshot: changes.is_none(),
            records: changes.unwrap_or_else(|| catalog.newest()),
        }
    }

    /// None if they are too many, or if any cannot be read, as after a compaction.
    async fn read_changes(&self, since: Option<Offset>, end: Offset) -> Option<Vec<Record>> {
        let mut next = since.filter(|since| since.distance_to(end) <= CHANGES_MAX)?;
        let count = next.distance_to(end);
        let mut records = Vec::new();
        while next < end {
            let batches = self.read(PartitionId::CATALOG, next, BATCH_BYTES_MAX).await.ok()?;
            for stored in &batches {
                let base = stored.envelope.base_offset.0;
                let batch = stored.batch.decompressed(BATCH_BYTES_MAX).ok()?;
                let wanted = batch
                    .to_records()
                    .filter(|(delta, _)| (next.0..end.0).contains(&(base + u64::from(*delta))));
                records.extend(wanted.map(|(_, record)| record));
            }
            next = batches.last()?.envelope.end_offset();
        }
        (records.len() as u64 == count).then_some(records)
    }
}
