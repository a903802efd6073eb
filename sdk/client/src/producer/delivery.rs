//! The outcome of sent records.

use std::sync::Arc;

use logmill_model::{Csn, Epoch, Offset, RecordBatch, ShardId, Timestamp};
use tokio::sync::SetOnce;

use crate::Error;

/// The response to a batch, set once.
pub(super) type AckCell = Arc<SetOnce<Result<logmill_wire::Ack, Failed>>>;

/// Why a batch was not appended unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failed {
    pub(super) error: Error,
    /// The record that caused the rejection, if known.
    pub(super) rejected_record: Option<u32>,
    /// The response for the preceding records, which are resent without the rejected one.
    pub(super) before: Option<AckCell>,
}

/// Waits until all records of a batch have an outcome.
///
/// # Errors
/// The first failure.
pub(super) async fn settled(batch: &AckCell) -> Result<(), Error> {
    let mut response = batch;
    let mut result = Ok(());
    while let Err(Failed { error, before, .. }) = response.wait().await {
        result = Err(error.clone());
        let Some(before) = before else { break };
        response = before;
    }
    result
}

/// Resolves to an [`Ack`]. Dropping it does not affect the record.
#[derive(Debug, Clone)]
#[must_use = "only the handle reports whether the record became durable"]
pub struct DeliveryHandle {
    pub(super) response: AckCell,
    pub(super) delta: u32,
}

impl DeliveryHandle {
    /// Waits until the record is durable or rejected, or its outcome cannot be determined.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::Disconnected`] (it was not sent), [`Error::OutcomeUnknown`].
    pub async fn wait(&self) -> Result<Ack, Error> {
        let mut response = &self.response;
        loop {
            match response.wait().await {
                Ok(ack) => return Ok(self.ack(ack)),
                Err(Failed { rejected_record: Some(index), before: Some(before), .. })
                    if self.delta < *index =>
                {
                    response = before;
                }
                Err(Failed { error, rejected_record: Some(index), .. }) if self.delta != *index => {
                    return Err(error.for_neighbor());
                }
                Err(Failed { error, .. }) => return Err(error.clone()),
            }
        }
    }

    fn ack(&self, ack: &logmill_wire::Ack) -> Ack {
        let found = ack.duplicates.binary_search_by_key(&self.delta, |duplicate| duplicate.index);
        let (partition, offset) = match found {
            Ok(at) => (ack.duplicates[at].partition, ack.duplicates[at].offset),
            // The others follow each other without gaps.
            Err(skipped) => {
                let skipped = u32::try_from(skipped).unwrap_or(u32::MAX);
                let position = self.delta.saturating_sub(skipped);
                (ack.partition, RecordBatch::offset_at(ack.base_offset, position))
            }
        };
        Ack {
            partition,
            offset,
            duplicate: found.is_ok(),
            append_ts: ack.append_ts,
            csn: ack.csn,
            shard: ack.shard,
            epoch: ack.epoch,
        }
    }
}

/// A record is durable and readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ack {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// Whether the record was not stored because its idempotency key exists; partition and offset
    /// are then those of the existing record.
    pub duplicate: bool,
    /// When the broker sequenced it.
    pub append_ts: Timestamp,
    /// The commit that appended it.
    pub csn: Csn,
    /// The shard that stores it.
    pub shard: ShardId,
    /// The broker's epoch, which increases with each start.
    pub epoch: Epoch,
}
