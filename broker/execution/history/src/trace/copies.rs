//! Finds the copies of a record that bindings made, and that the dedupe windows of their topics
//! then dropped.
//!
//! A binding does not record what it did, so this is inferred. A copy was a duplicate if its topic
//! has no such record in the commit of the original, but has an earlier one with the same
//! idempotency key within its window.

use logmill_matching::MatchInput;
use logmill_model::limits::HOPS_MAX;
use logmill_model::{
    DeadLetter, Envelope, Idempotency, Offset, PartitionId, Record, RecordBatch, Timestamp,
    TopicName,
};
use logmill_state::database::Database;
use logmill_state::internal::TopicRecord;
use logmill_wire::{TracedAttempt, TracedOutput, TracedVerdict};

use super::{Traces, read_record, search_bytes_max};
use crate::Error;
use crate::backward::{ScanQuota, batch_bytes};
use crate::limits::TRACE_READ_BYTES;

/// A search for the records that have the same idempotency key as one copy.
struct KeySearch<'a> {
    db: &'a Database,
    quota: &'a ScanQuota,
    /// The envelope of the original's batch.
    envelope: Envelope,
    /// The copy that the binding would have written.
    record: Record,
    /// The number of bytes that the search has read so far.
    bytes: usize,
}

/// The result of searching one topic for a copy.
enum Found {
    /// The copy was stored.
    Stored,
    /// The copy was not stored, and the record at this position has its idempotency key.
    Other { partition: u32, offset: Offset },
    /// No record has the key, or the search has reached its limit.
    Nothing,
}

impl Traces {
    /// Adds an attempt with the verdict `duplicate` for each dropped copy of a record. Covers only
    /// the bindings that have not changed since the record was written. Returns `false` if the
    /// search has stopped at its limit.
    pub(super) async fn add_dropped_copies(
        &self,
        topic: &TopicName,
        source: PartitionId,
        offset: Offset,
        quota: &ScanQuota,
        attempts: &mut Vec<TracedAttempt>,
    ) -> Result<bool, Error> {
        let table = self.rules.table();
        let catalog = &table.catalog;
        let window_of = |name: &TopicName| catalog.topic(name)?.policy.dedupe_window_ms;
        if !table.reachable(topic).iter().any(|name| window_of(name).is_some()) {
            return Ok(true);
        }

        let Some((envelope, record)) = read_record(&self.db.reader, source, offset, quota).await?
        else {
            return Ok(true);
        };
        let has_key = record.control(Idempotency::HEADER).is_some_and(|key| !key.is_empty());
        if !has_key || record.control(DeadLetter::MARKER).is_some() || envelope.hops > HOPS_MAX {
            return Ok(true);
        }

        let records = RecordBatch::from_records([&record])?.decompressed()?;
        let Some(encoded) = records.iter().next() else { return Ok(true) };
        let destinations = table.destinations(topic, &MatchInput::new(encoded)).found;
        let ts = envelope.append_ts;
        let is_forwarded = envelope.origin().is_some();
        let mut search =
            KeySearch { db: &self.db, quota, envelope, record: record.clone(), bytes: 0 };

        for destination in destinations {
            // No dedupe window drops a dead letter.
            let Some(name) = destination.binding.filter(|_| destination.dead_letter.is_none())
            else {
                continue;
            };
            let Some(binding) = catalog.deployment(name) else { continue };
            let Some(to) = catalog.topic(destination.topic) else { continue };
            let Some(window_ms) = to.policy.dedupe_window_ms else { continue };
            if catalog.active_version(name).is_none_or(|version| version.created_ts > ts) {
                continue;
            }
            // The copy may be in another shard, or in another commit than the forwarded original.
            let partition = to.partition_for(record.key.as_deref()).unwrap_or(0);
            if to.is_routed_on_arrival(partition) || (is_forwarded && window_of(topic).is_none()) {
                continue;
            }

            search.record = destination.headers.set_on(record.clone());
            // The commit itself is cheap to search, and usually has the copy.
            let found = match search.find(to, ts).await? {
                Found::Nothing => search.find(to, ts.minus_ms(window_ms)).await?,
                found => found,
            };
            let Found::Other { partition, offset } = found else { continue };
            attempts.push(TracedAttempt {
                deployment: name.clone(),
                version: binding.active_version,
                attempt: 1,
                redriven: false,
                verdict: TracedVerdict::Duplicate,
                reason: None,
                ts,
                call_result: None,
                call: None,
                outputs: vec![TracedOutput {
                    delayed: false,
                    http: false,
                    duplicate: true,
                    request: None,
                    topic: Some(destination.topic.clone()),
                    partition,
                    offset: Some(offset),
                    forwarding: None,
                }],
            });
        }
        Ok(search.bytes < search_bytes_max(quota))
    }
}

impl KeySearch<'_> {
    /// Searches this shard's partitions of a topic for the copy and its idempotency key, from the
    /// time `since` up to the commit of the original.
    async fn find(&mut self, topic: &TopicRecord, since: Timestamp) -> Result<Found, Error> {
        let key = self.record.control(Idempotency::HEADER).map(|key| &key[..]);
        let csn = self.envelope.csn;
        let mut found = Found::Nothing;
        let record_key =
            topic.policy.dedupes_per_key().then(|| self.record.key.as_deref().unwrap_or_default());
        for partition in topic.local_partitions() {
            let mut next = self.db.log.offset_at(partition, since).await?;
            let end = self.db.log.end_offset(partition);
            while next < end {
                if self.bytes >= search_bytes_max(self.quota) {
                    return Ok(Found::Nothing);
                }
                let batches = self.db.reader.read(partition, next, TRACE_READ_BYTES).await?;
                let Some(last) = batches.last() else { break };
                next = if last.envelope.csn > csn { end } else { last.envelope.end_offset() };
                for stored in batches.iter().filter(|stored| stored.envelope.csn <= csn) {
                    self.bytes += stored.bytes();
                    self.quota.charge(batch_bytes(stored));
                    let records = stored.batch.decompressed()?;
                    for record in &records {
                        if record.control(Idempotency::HEADER) != key
                            || record_key.is_some_and(|own| own != record.key.unwrap_or_default())
                        {
                            continue;
                        }
                        if stored.envelope.csn == csn
                            && record.to_record(records.bytes()) == self.record
                        {
                            return Ok(Found::Stored);
                        }
                        let base = stored.envelope.base_offset;
                        let offset = RecordBatch::offset_at(base, record.offset_delta);
                        found = Found::Other { partition: partition.index, offset };
                    }
                }
            }
        }
        Ok(found)
    }
}
