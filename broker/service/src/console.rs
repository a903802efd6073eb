//! The requests of the web console, which run in the shards of any broker.
//!
//! A *shard* is a log with one owning broker. A page of the console should still render while some
//! shards are unavailable, so it keeps a set of those *missing* shards, and does not wait for them
//! again. A broker's *history* is its recent metrics.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use logmill_model::{
    CorrectedPage, DeploymentName, Offset, ReadRecords, Record, RecordSource, Search, SearchPage,
    ShardId, StartPosition, TopicName,
};
use logmill_wire::{DeadLetterEdit, ErrorCode, Fault, Request, Response};
use parking_lot::Mutex;

use crate::Result;
use crate::caller::Caller;
use crate::forwarding::calls::Forwarder;
use crate::forwarding::requests::ForwardedRequest;
use crate::limits::LISTING_WAIT;
use crate::service::Service;

impl Service {
    /// Registers the function that encodes this broker's history when another broker calls
    /// [`Console::remote_histories`]. Only the first call has an effect.
    pub fn set_history(
        &self,
        source: impl Fn(Option<&DeploymentName>) -> Bytes + Send + Sync + 'static,
    ) {
        self.forwarding.history.get_or_init(|| Box::new(source));
    }
}

/// The requests of the web console for one client. They run on whichever broker has the resource.
#[derive(Clone, Copy)]
pub struct Console<'a> {
    service: &'a Service,
    forwarder: Forwarder<'a>,
}

impl Caller {
    /// The requests that the web console makes for this client.
    pub fn console(&self) -> Console<'_> {
        Console { service: &self.identity().peer().service, forwarder: Forwarder::new(self) }
    }
}

impl Console<'_> {
    /// Reads up to `max` records of a partition, without waiting for new ones.
    ///
    /// # Errors
    /// As [`Caller::call`] and [`Scan::read`](crate::Scan::read).
    pub async fn read_records(
        self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords> {
        self.forwarder.call_owner(ForwardedRequest::read(topic.clone(), partition, from, max)).await
    }

    /// Reads up to `max` records of a partition with the corrections of repairs applied, starting
    /// at `from`. With `after`, the page continues after the record with that offset or ID.
    ///
    /// # Errors
    /// As [`Caller::call`] and [`TopicReader::subscribe`](crate::TopicReader::subscribe).
    pub async fn read_corrected(
        self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> Result<CorrectedPage> {
        let call = ForwardedRequest::read_corrected(topic.clone(), partition, from, after, max);
        self.forwarder.call_owner(call).await
    }

    /// Returns the next page of a search in a topic.
    ///
    /// # Errors
    /// As [`Caller::call`] and [`TopicReader::search`](crate::TopicReader::search).
    pub async fn search_topic(self, topic: &TopicName, search: &Search) -> Result<SearchPage> {
        self.forwarder.call_owner(ForwardedRequest::search(topic.clone(), search.clone())).await
    }

    /// Appends a record, and returns its position once it is durable.
    ///
    /// # Errors
    /// As [`Caller::call`] and [`TopicWriter::write`](crate::TopicWriter::write).
    pub async fn produce_record(self, topic: &TopicName, record: Record) -> Result<RecordSource> {
        self.forwarder.call_owner(ForwardedRequest::produce(topic.clone(), record)).await
    }

    /// Replaces the value of a dead letter, and returns the new dead letter's offset.
    ///
    /// # Errors
    /// As [`Caller::call`].
    pub async fn edit_dead_letter(self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset> {
        self.forwarder.call_owner(ForwardedRequest::edit(edit, value)).await
    }

    /// Runs a request in each available shard. Returns at least one response, with the responses of
    /// this broker's shards first. Skips the shards in `missing`, and adds the unavailable ones to
    /// it.
    ///
    /// # Errors
    /// As [`Caller::call`]. An unavailable shard is an error only if no shard responds.
    pub async fn broadcast(
        self,
        request: Request,
        missing: &Mutex<BTreeSet<ShardId>>,
    ) -> Result<Vec<Response>> {
        let call = ForwardedRequest::operation(request);
        let mut shards: Vec<_> =
            self.forwarder.shards().difference(&missing.lock()).copied().collect();
        shards.sort_by_cached_key(|shard| self.service.shard(*shard).is_none());

        let mut calls = Vec::new();
        for shard in &shards {
            calls.push(self.forwarder.call_shard_within(*shard, &call, LISTING_WAIT));
        }
        let results = join_all(calls).await;
        available(shards.into_iter().zip(results), &mut missing.lock())
    }

    /// Fetches and decodes the histories of the other brokers that own a shard, with the chart of
    /// the deployment `chart`. Does not call the shards in `missing`, and adds the shards of each
    /// broker that fails to it.
    ///
    /// **The metrics are not filtered by rights.** Show only the metrics of resources that the
    /// caller may see.
    pub async fn remote_histories<T>(
        self,
        chart: Option<&DeploymentName>,
        missing: &Mutex<BTreeSet<ShardId>>,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Vec<T> {
        let call = ForwardedRequest::history(chart.cloned());
        let wanted: BTreeSet<_> =
            self.forwarder.shards().difference(&missing.lock()).copied().collect();

        let mut owners = Vec::new();
        let mut calls = Vec::new();
        for broker in self.service.brokers() {
            let owned = broker.shards.iter().copied();
            let shards: Vec<_> = owned.filter(|shard| wanted.contains(shard)).collect();
            if !broker.is_self && !shards.is_empty() {
                calls.push(self.forwarder.call_shard_within(shards[0], &call, LISTING_WAIT));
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
}

/// Returns the responses of the available shards, and adds the other shards to `missing`. Fails if
/// no shard is available, or one fails for another reason.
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
