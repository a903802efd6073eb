//! Follows the *links* of records across shards: from a record to its *source*, which it was
//! derived or copied from, and to its copies.
//!
//! **Problem.** A record and its copies share a commit, as do a lane's *decisions* and their
//! outputs. But records for another shard go through a *forwarding queue*, which scatters the
//! records of that commit.
//!
//! **Approach.** Each forwarded batch keeps its [origin](Envelope::origin): the shard and the
//! number of its commit. So **the shard of the commit establishes every link**, by the same rules
//! as without forwarding, and requests from the others what they have [received](Traces::received)
//! of the commit. Requests thus nest at most three deep: for a record's source, for the links in
//! its first commit, and for the parts of that commit.
//!
//! A search is *cut* if it may have missed links. *Siblings* are shards that were split from the
//! same shard, and so share its earlier commits.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use logmill_catalog::Catalog;
use logmill_model::{Csn, Envelope, Offset, PartitionId, RecordBatch, ShardId, Timestamp};
use logmill_state::database::Reader;
use logmill_state::database::peers::{
    CommitQuery, Direction, ForwardedRecord, Links, PeerRequest, Received, Source, TraceRequest,
};
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_wire::TracedForwarding;
use parking_lot::Mutex;

use super::links::{LinkSearch, is_copied_to, is_equal};
use super::{
    CommitId, Traces, envelope_at, find_in_commit, read_record, search_bytes_max, source_at,
};
use crate::backward::{ScanQuota, batch_bytes};
use crate::limits::{TRACE_CLOCK_SKEW_MS, TRACE_READ_BYTES, TRACE_REQUESTS_MAX};
use crate::{Error, StateError};

/// The offsets of a commit's outputs in one partition of another shard, or why they are not known.
type Arrivals = Result<Vec<Range<Offset>>, TracedForwarding>;

/// Finds the links of records for one trace, and limits the requests that this sends to other
/// shards.
pub(super) struct Lineage<'a> {
    pub(super) traces: &'a Traces,
    pub(super) quota: &'a ScanQuota,
    /// The number of requests to other shards so far.
    requests: AtomicUsize,
    /// The shards to which a request has failed. They get no further one, because a failure may
    /// take long.
    failed: Mutex<BTreeSet<ShardId>>,
}

impl<'a> Lineage<'a> {
    pub(super) fn new(traces: &'a Traces, quota: &'a ScanQuota) -> Self {
        Self { traces, quota, requests: AtomicUsize::new(0), failed: Mutex::default() }
    }

    /// Finds the record that a record in this shard was derived or copied from.
    pub(super) async fn source(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Links, Error> {
        let traces = self.traces;
        let envelope = envelope_at(&traces.db.reader, partition, offset).await?;
        let Some(envelope) = envelope else { return Ok(Links::default()) };
        let routed = self.routed_record(partition, offset).await?;
        // A record without hops came from a producer, unless a queue has routed it after a failure,
        // which may restart the count.
        if envelope.hops == 0 && routed.is_none() {
            return Ok(Links::default());
        }

        let position = RecordPosition { partition, offset };
        if envelope.origin().is_some() {
            return self.request_from_origin(position, &envelope, Direction::Source).await;
        }
        if let Some(source) = traces.source(partition, offset, self.quota).await? {
            return Ok(Links { source: Some(source), ..Links::default() });
        }

        let catalog = traces.db.views.catalog();
        let mut links = match LinkSearch::new(self, &catalog, position).await? {
            Some(search) => Box::pin(search.run(Direction::Source)).await?,
            None => Links::default(),
        };
        if links.source.is_none()
            && let Some(copy) = routed
        {
            links.source = Box::pin(self.failed_source(&envelope, &copy)).await?;
        }

        // If the commit precedes a split, its source may now be in a sibling.
        for sibling in traces.db.directory.siblings_at(envelope.csn) {
            if links.source.is_none() {
                let found = self
                    .request_links(sibling, envelope.csn, position, &envelope, Direction::Source)
                    .await?;
                links.is_cut = found.source.is_none() && (links.is_cut || found.is_cut);
                links.source = found.source;
            }
        }
        Ok(links)
    }

    /// Continues a chain of sources: finds the record that `source` was itself derived or copied
    /// from, in whichever shard it is.
    pub(super) async fn source_before(&self, source: Source) -> Result<Links, Error> {
        let db = &self.traces.db;
        let shard = source.shard;
        if shard != db.directory.shard {
            return Ok(self.links(shard, TraceRequest::Source(source)).await);
        }

        let partition = match (source.partition, &source.topic) {
            (Some(partition), _) => partition,
            (None, Some(topic)) => db.topics.partition(topic, source.traced.partition)?,
            (None, None) => return Ok(Links::cut()),
        };
        Box::pin(self.source(partition, source.traced.offset)).await
    }

    /// Finds the copies that bindings made of a record in this shard.
    pub(super) async fn copies(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Links, Error> {
        let db = &self.traces.db;
        let catalog = db.views.catalog();
        let position = RecordPosition { partition, offset };
        let search = LinkSearch::new(self, &catalog, position).await?;
        let Some((search, topic)) = search.zip(catalog.topic_name(partition.topic)) else {
            return Ok(Links::default());
        };

        // The writer's shard has made the copies, unless the topic has a dedupe window.
        if let Some(envelope) = envelope_at(&db.reader, partition, offset).await?
            && envelope.origin().is_some()
            && catalog.dedupe_window_ms(partition).is_none()
            && search.is_copied_from(topic)?
        {
            return self.request_from_origin(position, &envelope, Direction::Copies).await;
        }
        Box::pin(search.run(Direction::Copies)).await
    }

    /// Finds the offset in another shard of the output with the index `position` among those that a
    /// commit has appended to a forwarding queue. The inner error says why it has no known offset.
    pub(super) async fn locate(
        &self,
        catalog: &Catalog,
        queue: PartitionId,
        commit: CommitId,
        decisions: &DecisionsRecord,
        position: u64,
    ) -> Result<Result<Offset, TracedForwarding>, Error> {
        let arrivals = self.arrivals(catalog, queue, commit, decisions).await?;
        Ok(arrivals
            .and_then(|batches| offset_of(&batches, position).ok_or(TracedForwarding::Unknown)))
    }

    /// Finds the offsets in another shard of all outputs that a commit has appended to a forwarding
    /// queue.
    async fn arrivals(
        &self,
        catalog: &Catalog,
        queue: PartitionId,
        commit: CommitId,
        decisions: &DecisionsRecord,
    ) -> Result<Arrivals, Error> {
        let CommitId { csn, ts } = commit;
        let db = &self.traces.db;
        let unknown = Ok(Err(TracedForwarding::Unknown));
        let target = catalog.forwarded_to(queue).zip(catalog.topic_name(queue.topic));
        let Some((to, topic)) = target else { return unknown };

        // This is checked before the request: a record that has left the queue by now has arrived.
        let is_waiting = is_queued(&db.reader, queue, commit).await?;
        let max = decisions.stored_in(queue);
        let query = CommitQuery {
            topic: topic.clone(),
            partition: Some(queue.index),
            shard: db.directory.shard,
            csn,
            ts,
            equal_to: None,
            max,
        };
        let Some(received) = self.received(to, query).await else { return unknown };

        // An output is known only by its position, which shifts if one before it was dropped or removed.
        if received.count() < max {
            let is_pending = is_waiting && !received.is_partial;
            return if is_pending { Ok(Err(TracedForwarding::Pending)) } else { unknown };
        }
        // Copies of other outputs could make up for dropped ones in that count.
        if received.has_window && decisions.written.len() > 1 && is_copied_to(catalog, topic, ts) {
            return unknown;
        }
        Ok(Ok(received.offsets.into_iter().map(|(_, offsets)| offsets).collect()))
    }

    /// Requests the links of a forwarded record from the shard that has forwarded it.
    async fn request_from_origin(
        &self,
        position: RecordPosition,
        envelope: &Envelope,
        direction: Direction,
    ) -> Result<Links, Error> {
        // A restored batch no longer has the number of its commit.
        match envelope.origin().filter(|origin| origin.csn != Csn::ZERO) {
            Some(origin) => {
                self.request_links(origin.shard, origin.csn, position, envelope, direction).await
            }
            None => Ok(Links::cut()),
        }
    }

    /// Requests the links of a local record from `shard`, whose commit `csn` has written it.
    async fn request_links(
        &self,
        shard: ShardId,
        csn: Csn,
        RecordPosition { partition, offset }: RecordPosition,
        envelope: &Envelope,
        direction: Direction,
    ) -> Result<Links, Error> {
        let db = &self.traces.db;
        let topic = db.views.catalog().topic_name(partition.topic).cloned();
        let Some(topic) = topic else { return Ok(Links::cut()) };
        let stored = read_record(&db.reader, partition, offset, self.quota).await?;
        let record = ForwardedRecord {
            topic,
            partition: partition.index,
            offset,
            csn,
            arrived_ts: envelope.append_ts,
            hops: envelope.hops,
            record: stored.map(|(_, record)| record),
        };
        Ok(self.links(shard, TraceRequest::Links(record, direction)).await)
    }

    /// Finds the links of a record that this shard has forwarded, on behalf of the shard that has
    /// received it.
    async fn links_of_forwarded(
        &self,
        sent: ForwardedRecord,
        direction: Direction,
    ) -> Result<Links, Error> {
        let traces = self.traces;
        let catalog = traces.db.views.catalog();
        let topic = catalog.topic(&sent.topic);
        let queue = topic.map(|topic| PartitionId::new(topic.id, sent.partition));
        let Some(queue) = queue.filter(|queue| catalog.forwarded_to(*queue).is_some()) else {
            return Ok(Links::cut());
        };

        let logs: Vec<_> = catalog
            .deployments()
            .filter(|(_, record)| record.world.has_lanes())
            .filter_map(|(_, record)| PartitionId::decisions_of(record.id))
            .collect();
        let commit_ts = commit_time(&traces.db.reader, &logs, sent.csn).await?;
        let commit = commit_ts.map(|ts| CommitId { csn: sent.csn, ts });
        if direction == Direction::Source
            && let Some(commit) = commit
            && let Some((name, decisions)) =
                traces.decisions_in_commit(queue, commit, self.quota).await?
        {
            let arrivals = self.arrivals(&catalog, queue, commit, &decisions);
            let Ok(batches) = Box::pin(arrivals).await? else { return Ok(Links::cut()) };
            if let Some(index) = position_of(&batches, sent.offset)
                && let Some(input) = decisions.source_of(queue, index)
            {
                let source = source_at(&traces.db, &catalog, input, name, decisions.version);
                return Ok(Links { source: Some(source), ..Links::default() });
            }
        }

        match LinkSearch::for_forwarded(self, &catalog, queue, sent, commit_ts) {
            Some(search) => Box::pin(search.run(direction)).await,
            None => Ok(Links::default()),
        }
    }

    /// Requests the offsets of the records that a shard has received of a commit. Returns `None` if
    /// the request fails, or is not sent.
    pub(super) async fn received(&self, shard: ShardId, query: CommitQuery) -> Option<Received> {
        self.call(
            shard,
            self.traces
                .db
                .peers
                .call(shard, PeerRequest::received(Box::new(query), self.quota.bytes_max)),
        )
        .await
    }

    /// Lets another shard search for links. If the request fails, the result is cut.
    async fn links(&self, shard: ShardId, request: TraceRequest) -> Links {
        let found = self
            .call(
                shard,
                self.traces
                    .db
                    .peers
                    .call(shard, PeerRequest::links(Box::new(request), self.quota.bytes_max)),
            )
            .await;
        found.map_or_else(Links::cut, |links| *links)
    }

    /// Runs a request to another shard, and charges the bytes that it has scanned there. Returns
    /// `None` if it fails, if an earlier request to that shard has failed, or after
    /// [`TRACE_REQUESTS_MAX`] requests.
    async fn call<T>(
        &self,
        shard: ShardId,
        request: impl Future<Output = Result<(T, usize), StateError>>,
    ) -> Option<T> {
        let has_failed = self.failed.lock().contains(&shard);
        if has_failed || self.requests.fetch_add(1, Ordering::Relaxed) >= TRACE_REQUESTS_MAX {
            return None;
        }
        let Ok((found, bytes)) = Box::pin(request).await else {
            self.failed.lock().insert(shard);
            return None;
        };
        self.quota.charge(bytes);
        Some(found)
    }
}

impl Traces {
    /// Runs a part of another shard's trace. `bytes_max` is the quota of that shard's client.
    /// Returns the links, and the number of bytes to charge to the client.
    ///
    /// # Errors
    ///
    /// Fails if a read fails, or the request names an unknown partition.
    pub async fn serve(
        &self,
        request: TraceRequest,
        bytes_max: usize,
    ) -> Result<(Box<Links>, usize), Error> {
        let (quota, charged) = counting_quota(bytes_max);
        let lineage = Lineage::new(self, &quota);
        let links = match request {
            TraceRequest::Source(source) => Box::pin(lineage.source_before(source)).await?,
            TraceRequest::Links(sent, direction) => {
                Box::pin(lineage.links_of_forwarded(sent, direction)).await?
            }
        };
        Ok((Box::new(links), charged.load(Ordering::Relaxed)))
    }

    /// Finds the records that this shard has received from a commit of another shard. `bytes_max`
    /// is the quota of that shard's client. Returns their offsets, and the number of bytes to
    /// charge to the client.
    ///
    /// # Errors
    ///
    /// Fails if a read fails, or the query names an unknown topic or partition.
    pub async fn received(
        &self,
        query: &CommitQuery,
        bytes_max: usize,
    ) -> Result<(Received, usize), Error> {
        let (quota, charged) = &counting_quota(bytes_max);
        let topic = self.db.topics.get(&query.topic)?;
        let partitions: Vec<_> = match query.partition {
            Some(index) => vec![self.db.topics.partition(&query.topic, index)?],
            None => topic.local_partitions().collect(),
        };
        let has_window = topic.policy.dedupe_window_ms.is_some();
        let mut received = Received { has_window, ..Received::default() };
        // Only a later commit of that shard ends a scan early, so one partition could use up a common limit.
        let bytes_max = search_bytes_max(quota) / partitions.len().max(1);
        for partition in partitions {
            let is_whole = self.scan_arrivals(partition, query, bytes_max, quota, &mut received);
            let is_whole = is_whole.await?;
            received.is_partial |= !is_whole;
        }
        Ok((received, charged.load(Ordering::Relaxed)))
    }

    /// Adds the records that `query` selects in one partition to `received`. Returns `false` if the
    /// scan has stopped at `bytes_max`.
    async fn scan_arrivals(
        &self,
        partition: PartitionId,
        query: &CommitQuery,
        bytes_max: usize,
        quota: &ScanQuota,
        received: &mut Received,
    ) -> Result<bool, Error> {
        let db = &self.db;
        // Before a split, the records were appended by that commit itself.
        let is_shared = db.directory.siblings_at(query.csn).contains(&query.shard);
        let skew_ms = if is_shared { 0 } else { TRACE_CLOCK_SKEW_MS };

        let mut next = db.log.offset_at(partition, query.ts.minus_ms(skew_ms)).await?;
        let end = db.log.end_offset(partition);
        let mut bytes = 0;
        while next < end && received.count() < query.max {
            if bytes >= bytes_max {
                return Ok(false);
            }
            let batches = db.reader.read(partition, next, TRACE_READ_BYTES.min(bytes_max)).await?;
            let Some(last) = batches.last() else { break };
            next = last.envelope.end_offset();
            for stored in &batches {
                bytes += stored.bytes();
                let envelope = &stored.envelope;
                let origin = envelope.origin().filter(|origin| origin.shard == query.shard);
                // A restored batch may be of any commit.
                received.is_partial |= origin.is_some_and(|origin| origin.csn == Csn::ZERO);
                let csn =
                    if is_shared { Some(envelope.csn) } else { origin.map(|origin| origin.csn) };
                let Some(csn) = csn.filter(|csn| *csn >= query.csn) else { continue };
                if csn > query.csn {
                    return Ok(true);
                }

                let base = envelope.base_offset;
                match &query.equal_to {
                    None => received.offsets.push((partition.index, base..envelope.end_offset())),
                    Some((hops, wanted)) if *hops == envelope.hops => {
                        quota.charge(batch_bytes(stored));
                        let records = stored.batch.decompressed()?;
                        let room = query.max.saturating_sub(received.count());
                        let equal =
                            records.to_records().filter(|(_, record)| is_equal(record, wanted));
                        for (delta, _) in equal.take(usize::try_from(room).unwrap_or(usize::MAX)) {
                            let offset = RecordBatch::offset_at(base, delta);
                            received.offsets.push((partition.index, offset..offset.next()));
                        }
                    }
                    Some(_) => {}
                }
            }
        }
        Ok(true)
    }
}

/// Creates a quota for the request of another shard, and a counter of the bytes that are charged to
/// it.
fn counting_quota(bytes_max: usize) -> (ScanQuota, Arc<AtomicUsize>) {
    let charged = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&charged);
    let quota = ScanQuota::new(bytes_max, move |bytes| {
        counter.fetch_add(bytes, Ordering::Relaxed);
    });
    (quota, charged)
}

/// Whether a forwarding queue still has records of a commit. They may have arrived nevertheless.
pub(super) async fn is_queued(
    reader: &Reader,
    queue: PartitionId,
    CommitId { csn, ts }: CommitId,
) -> Result<bool, Error> {
    match find_in_commit(reader, queue, csn, ts, 0).await {
        Err(Error::State(StateError::OffsetOutOfRange { .. })) => Ok(true),
        found => Ok(found?.is_some()),
    }
}

/// Finds the time of the commit `csn` by a binary search of these partitions. Returns `None` if
/// none of them still has a batch of that commit.
pub(super) async fn commit_time(
    reader: &Reader,
    partitions: &[PartitionId],
    csn: Csn,
) -> Result<Option<Timestamp>, Error> {
    for partition in partitions {
        let mut start = reader.log.start_offset(*partition);
        let mut end = reader.views.stable_end(*partition);
        while start < end {
            let middle = Offset(start.0 + start.distance_to(end) / 2);
            match envelope_at(reader, *partition, middle).await? {
                Some(envelope) if envelope.csn == csn => return Ok(Some(envelope.append_ts)),
                Some(envelope) if envelope.csn > csn => end = middle.min(envelope.base_offset),
                Some(envelope) => start = middle.next().max(envelope.end_offset()),
                None => start = middle.next(),
            }
        }
    }
    Ok(None)
}

/// Returns the offset of the record with the index `position` among the records of these batches.
fn offset_of(batches: &[Range<Offset>], mut position: u64) -> Option<Offset> {
    for Range { start, end } in batches {
        let count = start.distance_to(*end);
        if position < count {
            return start.checked_add(position);
        }
        position -= count;
    }
    None
}

/// Returns the index of the record at `offset` among the records of these batches.
fn position_of(batches: &[Range<Offset>], offset: Offset) -> Option<u64> {
    let mut before = 0;
    for batch in batches {
        if batch.contains(&offset) {
            return Some(before + batch.start.distance_to(offset));
        }
        before += batch.start.distance_to(batch.end);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_skip_the_records_between_the_batches_of_a_commit() {
        let batches = [Offset(3)..Offset(5), Offset(9)..Offset(10)];
        for (position, offset) in [(0, 3), (1, 4), (2, 9)] {
            assert_eq!(offset_of(&batches, position), Some(Offset(offset)));
            assert_eq!(position_of(&batches, Offset(offset)), Some(position));
        }
        assert_eq!((offset_of(&batches, 3), position_of(&batches, Offset(5))), (None, None));
    }
}
