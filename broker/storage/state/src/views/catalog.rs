//! The view of the internal topic `_catalog`: the definitions of topics and deployments. Readers
//! see only durable changes. The sequencer has its own copy, which also includes those in flight.

use logmill_catalog::{Catalog, PartitionChange};
use logmill_model::{CATALOG_LOSS, CATALOG_REPAIR_EFFECT, Record, RecordRef};

use super::view::{AppendPoint, LogChange, View, ViewCopy};
use crate::CorruptRange;
use crate::internal::CatalogRecord;

/// The catalog, with the end offset of `_catalog` up to which it is current. A change that is
/// planned from it must require that the topic still ends there.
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
