//! Reads `_claims`: the whole window before a deployment starts, and single claims when a module
//! needs the record that claimed a key.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_log::{Log, StoredBatch};
use logmill_model::{DeploymentId, Offset, PartitionId, RecordRef, RecordSource, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{ClaimRecord, RecordPosition};
use logmill_state::views::recovery::recover;
use logmill_state::views::view::{AppendPoint, LogChange, View};

use super::table::{Fingerprint, Table};
use crate::limits::CLAIMS_READ_MAX;
use crate::{Error, StateError};

/// Recovers the claims within the window.
pub(super) async fn durable(
    log: &dyn Log,
    partition: PartitionId,
    window_ms: u64,
    now: Timestamp,
) -> Result<Table, Error> {
    let since = now.minus_ms(window_ms);
    let from = log.offset_at(partition, since).await?;
    let mut table = Table::new(window_ms, since, from);
    recover(log, (partition, from), &[], &mut table).await?.require_all::<Table>()?;
    // The next claim is at the end of the partition, even if the last ones are lost.
    table.continue_at(log.end_offset(partition));
    Ok(table)
}

impl View for Table {
    type Record = (Fingerprint, Option<Timestamp>);

    fn decode(record: RecordRef<'_>) -> Result<Self::Record, logmill_model::Error> {
        ClaimRecord::decode(record.key, record.value)
            .map(|(key, claim)| (Fingerprint::from_key(key), claim.time))
    }

    fn fold(&mut self, at: AppendPoint, (key, time): Self::Record) -> Option<LogChange> {
        self.continue_at(at.offset);
        self.insert(at.offset, time.unwrap_or(at.time), key);
        None
    }
}

/// Finds the records that have claimed keys. The table only knows the offsets of their claims in
/// `_claims`.
///
/// **A module never waits for the disk.** If a claim is not in memory, the call is aborted; the
/// lane reads the claim and repeats the call.
pub struct Claimants {
    pub(crate) db: Arc<Database>,
    partition: Option<PartitionId>,
    read: Arc<ReadClaims>,
}

/// Claims read from disk for a lane's next record. All are kept, since a call may need several.
#[derive(Debug, Default, Clone)]
pub struct ReadClaims {
    record: Offset,
    claims: BTreeMap<Offset, ClaimRecord>,
    /// The last batch read. Resent records often have their claims in the same batch.
    last: Option<StoredBatch>,
}

impl Claimants {
    pub(crate) fn new(db: Arc<Database>, deployment: DeploymentId, read: Arc<ReadClaims>) -> Self {
        Self { db, partition: PartitionId::claims_of(deployment), read }
    }

    /// The record whose claim is at this offset of `_claims`; None if the claim is only on disk.
    pub(crate) fn record_of(&self, position: Offset) -> Option<RecordPosition> {
        let read = &self.read;
        let known = read.claims.get(&position).cloned();
        let known = known.or_else(|| claim_at(read.last.as_ref()?, position).ok());
        let in_memory = || {
            let batches = self.db.log.read_tail(self.partition?, position, 1)?;
            claim_at(batches.first()?, position).ok()
        };
        let ClaimRecord { source, offset, .. } = known.or_else(in_memory)?;
        Some(RecordPosition { partition: source, offset })
    }

    /// Names a record for a module.
    pub(crate) fn name(&self, source: PartitionId, offset: Offset) -> RecordSource {
        let topic = self.db.views.catalog().display_topic(source.topic);
        RecordSource { topic, partition: source.index, offset }
    }

    /// Whether no more claims may be read for the record.
    pub(crate) fn is_full(&self) -> bool {
        self.read.claims.len() >= CLAIMS_READ_MAX
    }
}

impl ReadClaims {
    /// Reads the claim at this offset of `_claims`, for a record of the lane.
    pub(crate) async fn read(
        &mut self,
        db: &Database,
        deployment: DeploymentId,
        record: Offset,
        position: Offset,
    ) -> Result<(), Error> {
        let partition = PartitionId::claims_of(deployment).ok_or_else(|| missing(position))?;
        let batches = db.read(partition, position, 1).await?;
        let stored = batches.into_iter().next().ok_or_else(|| missing(position))?;
        let claim = claim_at(&stored, position)?;
        if record != self.record {
            (self.record, self.claims) = (record, BTreeMap::new());
        }
        self.claims.insert(position, claim);
        self.last = Some(stored);
        Ok(())
    }
}

/// The claim at this offset, if it is in this batch.
pub fn claim_at(stored: &StoredBatch, position: Offset) -> Result<ClaimRecord, Error> {
    let partition = stored.partition;
    let offset = stored.envelope.base_offset;
    let unreadable =
        |source| Error::State(StateError::UnreadableState { partition, offset, source });
    let record =
        stored.record_at(position).map_err(unreadable)?.ok_or_else(|| missing(position))?;
    let claim = ClaimRecord::decode(record.key.as_deref(), record.value.as_deref());
    Ok(claim.map_err(unreadable)?.1)
}

fn missing(position: Offset) -> Error {
    Error::State(StateError::OffsetOutOfRange { asked: position, start: position, end: position })
}
