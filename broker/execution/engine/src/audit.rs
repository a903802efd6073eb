//! Appends to and searches the audit log, the internal topic `_audit`.
//!
//! A change has two records with the same ID: one from before it runs, and one with its result,
//! which supersedes the first.

use std::collections::HashSet;
use std::sync::Arc;

use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch};
use logmill_state::database::Database;
use logmill_state::internal::AuditRecord;
use logmill_state::{Append, Commit, Outcome};
use logmill_wire::{AuditEntry, AuditQuery};

use crate::{Error, StateError};

/// The number of offsets that a search reads in one step, going backward.
const STEP_RECORDS: u64 = 256;
/// The size of one read of the audit log, in bytes.
const READ_BYTES: usize = 64 * 1024;

/// The handle for a shard's audit log, which records administrative changes and denied requests.
pub struct AuditLog {
    pub(crate) db: Arc<Database>,
}

impl AuditLog {
    /// Appends a record to the audit log. Once this returns, the record precedes every later
    /// commit; the returned future resolves when it is durable.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`]; from the future, [`StateError::DiskFull`] and
    /// [`StateError::Unknown`].
    pub async fn append(
        &self,
        record: &AuditRecord,
        class: CommitClass,
    ) -> Result<impl Future<Output = Result<(), Error>> + Send + use<>, Error> {
        let appends =
            vec![Append::new(PartitionId::AUDIT, RecordBatch::from_records([&record.encode()])?)];
        let outcome =
            self.db.sequencer.propose(Commit { appends, class, ..Commit::default() }).await?;
        Ok(async {
            match outcome.await {
                Outcome::Committed(_) => Ok(()),
                Outcome::Rejected(rejection) => Err(rejection.into()),
                Outcome::Unknown => Err(StateError::Unknown.into()),
            }
        })
    }

    /// Returns the newest `query.max` entries that match `query`, oldest first.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] if `query.max` is out of range; [`StateError::CorruptRange`];
    /// [`StateError::Log`].
    pub async fn search(&self, query: &AuditQuery) -> Result<Vec<AuditEntry>, Error> {
        if !(1..=AuditQuery::MAX).contains(&query.max) {
            return Err(Error::InvalidParameter(format!(
                "max must be between 1 and {}, got {}",
                AuditQuery::MAX,
                query.max
            )));
        }
        let mut offsets = self.db.log.ends(PartitionId::AUDIT);
        if let Some(from) = query.from {
            offsets.start = self.db.log.offset_at(PartitionId::AUDIT, from).await?;
        }

        let mut entries = Vec::new();
        // The IDs of changes whose later record was read, and whose earlier one must be skipped.
        let mut superseded = HashSet::new();
        while !offsets.is_empty() && entries.len() < query.max as usize {
            let start = Offset(offsets.end.0.saturating_sub(STEP_RECORDS)).max(offsets.start);
            let records = self.read(start, offsets.end).await?;
            for AuditRecord { id, entry } in records.into_iter().rev() {
                if !superseded.remove(&id) {
                    superseded.insert(id);
                    entries.extend(entry.filter(|entry| query.matches(entry)));
                }
            }
            offsets.end = start;
        }

        entries.truncate(query.max as usize);
        entries.reverse();
        entries.sort_by_key(|entry| entry.ts);
        Ok(entries)
    }

    /// Reads the audit records from offset `next` up to `end`, exclusive. Skips offsets whose loss
    /// an operator has accepted.
    async fn read(&self, mut next: Offset, end: Offset) -> Result<Vec<AuditRecord>, Error> {
        let mut records = Vec::new();
        while next < end {
            let from = self.db.log.after_accepted(PartitionId::AUDIT, next);
            let batches = self.db.reader.read(PartitionId::AUDIT, from, READ_BYTES).await?;
            next = batches.last().map_or(end, |last| last.envelope.end_offset());
            for stored in batches.iter().filter(|stored| stored.envelope.base_offset < end) {
                for record in stored.batch.plain().iter().flatten() {
                    records.push(AuditRecord::decode(record.value)?);
                }
            }
        }
        Ok(records)
    }
}
