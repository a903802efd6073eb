//! Lists and counts dead letters, without returning their records. A dead letter is *open* until it
//! is redriven or purged.

use std::collections::BTreeSet;
use std::ops::Range;

use logmill_catalog::Catalog;
use logmill_log::StoredBatch;
use logmill_model::limits::DEAD_LETTERS_PAGE_MAX;
use logmill_model::{
    DeploymentName, Offset, PartitionId, RecordBatch, SubscriberMessageType, TopicName,
};
use logmill_runtime::limits::READ_BYTES_MAX;
use logmill_state::database::Reader;
use logmill_wire::{DeadLetterStatus, DeadLetterSummary, DeadLettersPage};

use super::find::{DeadLetterEntry, Dlq, Lookup};
#[cfg(doc)]
use crate::CatalogError;
use crate::dead_letters::DeadLetters;
use crate::limits::SCAN_BYTES_MAX;
use crate::{Error, StateError};

impl DeadLetters {
    /// Lists at most `max` of a deployment's dead letters, from a `range` of offsets in one
    /// partition of its dead-letter topic. A page may have fewer, or none, and still not be the
    /// last, because the bytes that are read for it are limited.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::LettersRejected`] if the deployment has no
    /// dead-letter topic, or an open transaction blocks the page; [`CatalogError::UnknownTopic`];
    /// [`StateError::UnknownPartition`].
    pub async fn list(
        &self,
        name: &DeploymentName,
        partition: u32,
        range: Range<Offset>,
        max: u32,
    ) -> Result<DeadLettersPage, Error> {
        let dlq = self.dlq(name, partition)?;
        let db = &self.db;
        let end = db.log.end_offset(dlq.partition);
        let to = range.end.min(end);
        let max = usize::try_from(max).unwrap_or(usize::MAX).min(DEAD_LETTERS_PAGE_MAX);

        let mut next = range.start.max(db.log.start_offset(dlq.partition));
        let mut page = DeadLettersPage::default();
        let mut bytes = 0;
        while next < to && page.dead_letters.len() < max && bytes < SCAN_BYTES_MAX {
            match dlq.require_stable(&db.reader, next) {
                Ok(()) => {}
                Err(error) if page.dead_letters.is_empty() => return Err(error),
                // The next page reports it.
                Err(_) => break,
            }
            let batches = match db.reader.read(dlq.partition, next, READ_BYTES_MAX).await {
                Ok(batches) => batches,
                // Skip corrupt offsets.
                Err(StateError::CorruptRange(range)) => {
                    next = range.to;
                    continue;
                }
                // Retention has removed it in the meantime.
                Err(StateError::OffsetOutOfRange { start, .. }) if start > next => {
                    next = start;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            if batches.is_empty() {
                next = to;
            }
            for stored in batches {
                bytes += stored.bytes();
                next = dlq.summaries(&db.reader, &stored, next..to, max, &mut page.dead_letters);
                if next < stored.envelope.end_offset() {
                    break;
                }
            }
        }
        page.next = (next < to).then_some(next);
        Ok(page)
    }

    /// The number of open dead letters of all deployments.
    #[must_use]
    pub fn count_open(&self) -> u64 {
        let catalog = self.db.views.catalog();
        let dlq = |name| catalog.settings(name)?.dlq();
        let topics: BTreeSet<_> = catalog.deployments().filter_map(|(name, _)| dlq(name)).collect();
        topics.into_iter().map(|topic| self.count_open_in(&catalog, topic)).sum()
    }

    /// Returns the number of open dead letters in this shard's partitions of `topic`, for all
    /// deployments.
    pub(crate) fn count_open_in(&self, catalog: &Catalog, topic: &TopicName) -> u64 {
        let partitions =
            catalog.topic(topic).into_iter().flat_map(|topic| topic.local_partitions());
        let open = partitions.map(|id| {
            let start = self.db.log.start_offset(id);
            let end = self.db.log.end_offset(id);
            self.count_open_range(id, start..end)
        });
        open.sum()
    }

    /// Returns whether all open dead letters of an SNS subscription's webhook are confirmation
    /// messages, rather than published ones. Reads only the first partition of the dead-letter
    /// topic.
    pub(crate) async fn has_only_confirmations(
        &self,
        name: &DeploymentName,
    ) -> Result<bool, Error> {
        let dlq = self.dlq(name, 0)?;
        let end = self.db.log.end_offset(dlq.partition);
        let mut next = Some(Offset(0));
        while let Some(start) = next {
            let page = self.list(name, 0, start..end, u32::MAX).await?;
            let is_open =
                |offset: &Offset| self.count_open_range(dlq.partition, *offset..offset.next()) > 0;
            let open: BTreeSet<Offset> =
                page.dead_letters.iter().map(|letter| letter.offset).filter(is_open).collect();
            let is_confirmation = |entry: DeadLetterEntry| {
                SubscriberMessageType::from_record(&entry.record)
                    != SubscriberMessageType::Notification
            };
            let found = dlq.find(&self.db.reader, open, is_confirmation).await?;
            if !found.values().all(|letter| matches!(letter, Lookup::Letter(true))) {
                return Ok(false);
            }
            next = page.next;
        }
        Ok(true)
    }

    /// Counts the offsets in a `range` of a dead-letter partition that are open: neither redriven,
    /// purged nor lost to corruption.
    pub(super) fn count_open_range(&self, id: PartitionId, range: Range<Offset>) -> u64 {
        let readable = self.db.log.outside_losses(id, range).into_iter();
        let dead_letters = self.db.views.dead_letters();
        let open = readable.map(|range| {
            let not_open = dead_letters.count_not_open(id, range.start, range.end);
            range.start.distance_to(range.end).saturating_sub(not_open)
        });
        open.sum()
    }
}

impl Dlq {
    /// Appends to `into` the summaries of this deployment's dead letters that are in both the batch
    /// and `range`, until it has `max` entries. Returns the offset at which to continue.
    fn summaries(
        &self,
        reader: &Reader,
        stored: &StoredBatch,
        range: Range<Offset>,
        max: usize,
        into: &mut Vec<DeadLetterSummary>,
    ) -> Offset {
        let end = stored.envelope.end_offset();
        // Skip an unreadable batch: its dead letters cannot be redriven or edited.
        let Ok(records) = stored.batch.decompressed() else { return end };
        for (delta, record) in records.to_records() {
            let offset = RecordBatch::offset_at(stored.envelope.base_offset, delta);
            if !range.contains(&offset) {
                continue;
            }
            if into.len() >= max {
                return offset;
            }
            let Some(provenance) = self.provenance(&record) else { continue };

            let status = reader.views.dead_letters().status(self.position(offset));
            let reason = provenance.reason.clone();
            let probable_duplicate = status == DeadLetterStatus::Open
                && (provenance.is_probable_duplicate() || self.claim_expiry.affects(&provenance));
            let latest = provenance.latest();
            let latest_reason = (latest.reason != reason).then_some(latest.reason);
            into.push(DeadLetterSummary {
                offset,
                status,
                reason,
                latest_reason,
                probable_duplicate,
                source: latest.source,
                event_ts: self.event_time.extract(&record).ok().flatten(),
            });
        }
        end
    }
}
