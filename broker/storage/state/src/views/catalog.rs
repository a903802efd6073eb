//! The view of `_catalog`. The sequencer's copy includes commits that are not durable yet; the copy for readers does not.

use logmill_catalog::{Catalog, PartitionChange};
use logmill_model::{CATALOG_LOSS, CATALOG_REPAIR_EFFECT, Record, RecordRef};

use super::view::{AppendPoint, LogChange, View, ViewCopy};
use crate::CorruptRange;
use crate::internal::CatalogRecord;

/// The catalog as of an end of `_catalog`. Changes are conditional on that end.
pub type CatalogCopy = ViewCopy<Catalog>;

impl View for Catalog {
    const IS_IN_SNAPSHOT: bool = true;

    type Record = CatalogRecord;

    fn decode(record: RecordRef<'_>) -> Result<CatalogRecord, logmill_model::Error> {
        CatalogRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: CatalogRecord) -> Option<LogChange> {
        Some(match self.apply(&record)? {
            PartitionChange::Created(partitions) => LogChange::Created(partitions),
            PartitionChange::Deleted(partitions) => LogChange::Deleted(partitions),
        })
    }

    fn newest(&self) -> impl Iterator<Item = Record> {
        self.records().map(|record| record.encode())
    }

    fn explain(lost: &CorruptRange) -> String {
        format!(
            "corrupt: {lost}: {CATALOG_LOSS}; restore the data directory from a backup, or restore the original file; `logmill inspect repair --accept-loss` {CATALOG_REPAIR_EFFECT}"
        )
    }
}
