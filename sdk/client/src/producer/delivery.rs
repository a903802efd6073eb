//! Reports the outcome of each sent record to the application.
//!
//! The broker responds to a whole batch. Each record's handle shares that response, and has the
//! record's index in the batch. If the broker rejects one record, the records before it are resent
//! as a new batch, whose response their handles then follow.

use std::sync::Arc;

use logmill_model::{Csn, Epoch, Offset, RecordBatch, ShardId, Timestamp};
use tokio::sync::SetOnce;

use crate::Error;

/// The broker's response to a batch, which is set once and shared by the handles of all its
/// records.
pub(super) type AckCell = Arc<SetOnce<Result<logmill_wire::Ack, Failed>>>;

/// The reason that a batch was not appended as it was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failed {
    pub(super) error: Error,
    /// The index in the batch of the record that caused the rejection, if known.
    pub(super) rejected_record: Option<u32>,
    /// The response for the records before the rejected one, if they are resent without it.
    pub(super) before: Option<AckCell>,
}

/// Waits until all records of a batch have an outcome, including those that are resent.
///
/// # Errors
/// The error of the batch's first record that failed.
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

/// A handle to the outcome of a sent record. Dropping it does not affect the record.
///
/// For throughput, send many records before you wait for any:
///
/// ```no_run
/// # async fn example(producer: logmill_client::Producer) -> Result<(), logmill_client::Error> {
/// use logmill_client::Record;
///
/// let mut handles = Vec::new();
/// for value in ["tea", "coffee"] {
///     let record = Record { value: Some(value.into()), ..Record::default() };
///     handles.push(producer.send(record).await?);
/// }
/// for handle in handles {
///     println!("stored at offset {}", handle.wait().await?.offset);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "only the handle reports whether the record became durable"]
pub struct DeliveryHandle {
    pub(super) response: AckCell,
    /// The index of the record in its batch.
    pub(super) delta: u32,
}

impl DeliveryHandle {
    /// Waits until the record is durable or rejected, or its outcome cannot be determined.
    ///
    /// # Errors
    /// - [`Error::Rejected`] if the broker rejected the record or its batch.
    /// - [`Error::Disconnected`] if the record was not sent.
    /// - [`Error::OutcomeUnknown`] if the record may or may not have been stored.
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

    /// Derives this record's ack from the broker's ack of its batch.
    fn ack(&self, ack: &logmill_wire::Ack) -> Ack {
        let found = ack.duplicates.binary_search_by_key(&self.delta, |duplicate| duplicate.index);
        let (partition, offset) = match found {
            Ok(index) => (ack.duplicates[index].partition, ack.duplicates[index].offset),
            // The records that were stored have consecutive offsets, which skip the duplicates.
            Err(duplicates_before) => {
                let duplicates_before = u32::try_from(duplicates_before).unwrap_or(u32::MAX);
                let position = self.delta.saturating_sub(duplicates_before);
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

/// The broker's confirmation that a record is durable and readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ack {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// Whether the record is a duplicate that was not stored, because the topic already has its
    /// idempotency key. The partition and offset are then those of the existing record.
    pub duplicate: bool,
    /// The time at which the broker appended the record.
    pub append_ts: Timestamp,
    /// The sequence number of the commit that appended the record.
    pub csn: Csn,
    /// The shard that stores the record.
    pub shard: ShardId,
    /// The broker's epoch, which increases with each start.
    pub epoch: Epoch,
}
