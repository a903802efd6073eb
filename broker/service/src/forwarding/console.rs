//! The operations of the console, on the shards of any broker.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use logmill_model::{
    BatchBuilder, CorrectedPage, DeploymentName, Envelope, Offset, ReadRecord, ReadRecords, Record,
    RecordBatch, RecordSource, Search, SearchPage, ShardId, StartPosition, TopicName,
};
use logmill_wire::{CorrectedRead, DeadLetterEdit, ErrorCode, Fault, Request, Response};
use parking_lot::Mutex;

use super::calls::ForwardedRequest;
use crate::Result;
use crate::batches::{Batches, Published};
use crate::caller::Caller;
use crate::handles::scan::Scan;
use crate::handles::writer::WriteOrder;
use crate::limits::{CHUNK_BYTES_MIN, HTTP_RESPONSE_BYTES_MAX, LISTING_WAIT};
use crate::service::Service;

/// Encodes this broker's recent metrics, with the chart of a deployment.
pub(super) type HistorySource = Box<dyn Fn(Option<&DeploymentName>) -> Bytes + Send + Sync>;

impl Service {
    /// The shard that stores the consumer groups.
    pub const GROUPS_SHARD: ShardId = ShardId::CONTROLLER;

    /// Provides this broker's part of [`Caller::remote_histories`]. Only the first call has an effect.
    pub fn set_history(
        &self,
        source: impl Fn(Option<&DeploymentName>) -> Bytes + Send + Sync + 'static,
    ) {
        self.forwarding.history.get_or_init(|| Box::new(source));
    }

    /// This broker's ID in its cluster; None if it is standalone.
    pub fn own_id(&self) -> Option<u32> {
        self.brokers().iter().find(|broker| broker.is_self).map(|broker| broker.id)
    }
}

impl Caller {
    /// Reads up to `max` records of a partition, without waiting for new ones.
    ///
    /// # Errors
    /// As [`call`](Self::call) and [`Scan::read`].
    pub async fn read_records(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords> {
        self.call_owner(ForwardedRequest::read(topic.clone(), partition, from, max)).await
    }

    pub(super) async fn read_here(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords> {
        let reader = self.reader(topic)?;
        let mut scan = Scan::new(reader.offset(partition, from).await?, max);
        let mut records = Vec::new();
        let take = |offset, append_ts, record: Record| {
            let bytes = BatchBuilder::encoded_bytes(&record);
            records.push(ReadRecord { offset, append_ts, record });
            Ok(bytes)
        };
        let mut memory = self.peer().responses.permit();
        scan.read(&reader, partition, &mut memory, take).await?;
        let Scan { next, start, end, .. } = scan;
        Ok(ReadRecords { records, next, start, end })
    }

    /// Reads up to `max` records of a partition's corrected view, which starts at `from`. With `after`, it continues behind
    /// the record with that offset or ID.
    ///
    /// # Errors
    /// As [`call`](Self::call) and [`TopicReader::subscribe`](crate::TopicReader::subscribe).
    pub async fn read_corrected(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> Result<CorrectedPage> {
        self.call_owner(ForwardedRequest::read_corrected(
            topic.clone(),
            partition,
            from,
            after,
            max,
        ))
        .await
    }

    pub(super) async fn read_corrected_here(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> Result<CorrectedPage> {
        let read = CorrectedRead { after, ..CorrectedRead::default() };
        let mut view =
            self.reader(topic)?.subscribe(partition, from, None, Some(read), None).await?;
        let mut memory = self.peer().responses.permit();
        let mut page = CorrectedPage { records: Vec::new(), has_more: true };
        let mut bytes = 0;
        while page.has_more {
            memory.grow_for_read(bytes + CHUNK_BYTES_MIN).await;
            let chunk = view.next(CHUNK_BYTES_MIN).await?;
            for stored in &chunk.batches {
                let Envelope { base_offset, append_ts, .. } = stored.envelope;
                for (delta, record) in stored.batch.decompressed()?.to_records() {
                    if page.records.len() == max || bytes >= HTTP_RESPONSE_BYTES_MAX {
                        return Ok(page);
                    }
                    let size = BatchBuilder::encoded_bytes(&record);
                    self.record_sent(1, size);
                    bytes += size;
                    let offset = RecordBatch::offset_at(base_offset, delta);
                    page.records.push(ReadRecord { offset, append_ts, record });
                }
            }
            page.has_more = chunk.next != CorrectedRead::END;
        }
        Ok(page)
    }

    /// Returns the next page of a search in a topic.
    ///
    /// # Errors
    /// As [`call`](Self::call) and [`TopicReader::search`](crate::TopicReader::search).
    pub async fn search_topic(&self, topic: &TopicName, search: &Search) -> Result<SearchPage> {
        self.call_owner(ForwardedRequest::search(topic.clone(), search.clone())).await
    }

    pub(super) async fn search_here(
        &self,
        topic: &TopicName,
        search: &Search,
    ) -> Result<SearchPage> {
        if let Some(searching) = self.search_parts(topic, search) {
            return searching.await;
        }
        let reader = self.reader(topic)?;
        reader.search(search).await
    }

    /// Appends a record, and returns its position once it is durable.
    ///
    /// # Errors
    /// As [`call`](Self::call) and [`TopicWriter::write`](crate::TopicWriter::write).
    pub async fn produce_record(&self, topic: &TopicName, record: Record) -> Result<RecordSource> {
        self.call_owner(ForwardedRequest::produce(topic.clone(), record)).await
    }

    pub(super) async fn produce_here(
        &self,
        topic: &TopicName,
        record: &Record,
    ) -> Result<RecordSource> {
        let writer = self.writer(topic)?;
        let partitions = writer.partitions(None).await?;
        let batches = Batches::new(std::slice::from_ref(record), None, partitions)?;
        let stored = writer.write(batches, WriteOrder::Relaxed).await?.await?;
        let positions = stored.into_positions().expect("one record does not span shards");
        let Published { partition, offset, .. } = positions[0];
        Ok(RecordSource { topic: topic.to_string(), partition, offset })
    }

    /// Replaces the value of a dead letter, and returns the new dead letter's offset.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn edit_dead_letter(&self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset> {
        self.call_owner(ForwardedRequest::edit(edit, value)).await
    }

    /// Runs a request on each available shard, and returns at least one response, those of local shards first.
    /// Skips the shards in `missing`, and adds the unavailable ones to it.
    ///
    /// # Errors
    /// As [`call`](Self::call). Unavailability is an error only if no shard responds.
    pub async fn broadcast(
        &self,
        request: Request,
        missing: &Mutex<BTreeSet<ShardId>>,
    ) -> Result<Vec<Response>> {
        let call = ForwardedRequest::operation(request);
        let mut shards: Vec<_> = self.shards().difference(&missing.lock()).copied().collect();
        shards.sort_by_cached_key(|shard| self.peer().service.shard(*shard).is_none());
        let mut calls = Vec::new();
        for shard in &shards {
            calls.push(self.call_shard_within(*shard, &call, LISTING_WAIT));
        }
        let results = join_all(calls).await;
        available(shards.into_iter().zip(results), &mut missing.lock())
    }

    /// Fetches the recent metrics of the other brokers that own non-empty shards, and decodes them. Adds the
    /// shards of those that fail to `missing`, and does not call the shards that are in it.
    ///
    /// **The metrics are not filtered by rights.** Show only those of resources that the caller may see.
    pub async fn remote_histories<T>(
        &self,
        chart: Option<&DeploymentName>,
        missing: &Mutex<BTreeSet<ShardId>>,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Vec<T> {
        let call = ForwardedRequest::history(chart.cloned());
        let wanted: BTreeSet<_> = self.shards().difference(&missing.lock()).copied().collect();
        let mut owners = Vec::new();
        let mut calls = Vec::new();
        for broker in self.peer().service.brokers() {
            let owned = broker.shards.iter().copied();
            let shards: Vec<_> = owned.filter(|shard| wanted.contains(shard)).collect();
            if !broker.is_self && !shards.is_empty() {
                calls.push(self.call_shard_within(shards[0], &call, LISTING_WAIT));
                owners.push((broker.id, shards));
            }
        }
        let results = join_all(calls).await;
        let mut histories = Vec::new();
        for ((id, shards), result) in owners.into_iter().zip(results) {
            let history = match result {
                // If the shard has just moved, its new owner must not be counted twice.
                Ok((from, metrics)) if from == Some(id) => decode(&metrics),
                _ => None,
            };
            match history {
                Some(history) => histories.push(history),
                None => missing.lock().extend(shards),
            }
        }
        histories
    }

    pub(super) fn history_here(
        &self,
        chart: Option<&DeploymentName>,
    ) -> Result<(Option<u32>, Bytes)> {
        let service = &self.peer().service;
        let starting = || Fault::new(ErrorCode::Unavailable, "the broker is starting; try again");
        let source = service.forwarding.history.get().ok_or_else(starting)?;
        Ok((service.own_id(), source(chart)))
    }
}

/// Returns the responses of the available shards, and adds the others to `missing`.
fn available(
    results: impl IntoIterator<Item = (ShardId, Result<Response>)>,
    missing: &mut BTreeSet<ShardId>,
) -> Result<Vec<Response>> {
    use ErrorCode::{NotOwner, ShuttingDown, Unavailable, Unknown};
    let mut responses = Vec::new();
    let mut failure = Fault::new(NotOwner, "no shard is available; try again");
    for (shard, result) in results {
        match result {
            Ok(response) => responses.push(response),
            Err(fault) if matches!(fault.code, NotOwner | ShuttingDown | Unavailable | Unknown) => {
                missing.insert(shard);
                failure = fault;
            }
            Err(fault) => return Err(fault),
        }
    }
    if responses.is_empty() { Err(failure) } else { Ok(responses) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unavailable_shards_are_omitted_from_a_list() {
        let done = || (ShardId(0), Ok(Response::Done));
        let failed = |code| (ShardId(1), Err(Fault::new(code, "failed")));
        let mut missing = BTreeSet::new();
        let denied = available([done(), failed(ErrorCode::Forbidden)], &mut missing);
        assert_eq!((denied.unwrap_err().code, missing.len()), (ErrorCode::Forbidden, 0));
        let partial = available([done(), failed(ErrorCode::NotOwner)], &mut missing);
        assert_eq!(partial.unwrap().len(), 1);
        assert_eq!(missing, BTreeSet::from([ShardId(1)]));
        let none = available([failed(ErrorCode::ShuttingDown)], &mut missing);
        assert_eq!(none.unwrap_err().code, ErrorCode::ShuttingDown);
    }
}
