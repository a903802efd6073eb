//! Connects the console's pages to the service layer.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use logmill_console::{Broker, ErrorResponse, Event, History, Visitor};
use logmill_model::{
    CorrectedPage, DeploymentName, Offset, ReadRecords, Record, RecordSource, Search, SearchPage,
    ShardId, StartPosition, Timestamp, TopicName,
};
use logmill_service::{Caller, Fault};
use logmill_wire::{DeadLetterEdit, Request, Response};
use parking_lot::Mutex;

use crate::{Failure, warnings};

/// The console's access to the broker on behalf of a signed-in user, during one request.
pub(super) struct ConsoleBroker {
    caller: Caller,
    visitor: Visitor,
    history: Arc<History>,
    /// The shards that were found unavailable during this request. They are skipped afterwards, so
    /// that a page waits for each shard only once.
    missing: Mutex<BTreeSet<ShardId>>,
}

impl ConsoleBroker {
    pub(super) fn new(caller: Caller, visitor: Visitor, history: Arc<History>) -> Self {
        let caller = if visitor.is_read_only { caller.read_only() } else { caller };
        Self { caller, visitor, history, missing: Mutex::default() }
    }
}

impl Broker for ConsoleBroker {
    fn dispatch(&self, request: Request) -> BoxFuture<'_, Result<Response, ErrorResponse>> {
        Box::pin(async move { self.caller.dispatch(request).await.map_err(rejection) })
    }

    fn broadcast(&self, request: Request) -> BoxFuture<'_, Result<Vec<Response>, ErrorResponse>> {
        Box::pin(async move {
            self.caller.console().broadcast(request, &self.missing).await.map_err(rejection)
        })
    }

    fn has_groups(&self) -> bool {
        !self.missing.lock().contains(&logmill_service::Service::GROUPS_SHARD)
    }

    fn missing_shards(&self) -> BTreeSet<ShardId> {
        self.missing.lock().clone()
    }

    fn id(&self) -> Option<u32> {
        self.caller.identity().peer().service.own_id()
    }

    fn read<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> BoxFuture<'a, Result<ReadRecords, ErrorResponse>> {
        Box::pin(async move {
            self.caller.console().read_records(topic, partition, from, max).await.map_err(rejection)
        })
    }

    fn read_corrected<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> BoxFuture<'a, Result<CorrectedPage, ErrorResponse>> {
        Box::pin(async move {
            self.caller
                .console()
                .read_corrected(topic, partition, from, after, max)
                .await
                .map_err(rejection)
        })
    }

    fn search<'a>(
        &'a self,
        topic: &'a TopicName,
        search: &'a Search,
    ) -> BoxFuture<'a, Result<SearchPage, ErrorResponse>> {
        Box::pin(async move {
            self.caller.console().search_topic(topic, search).await.map_err(rejection)
        })
    }

    fn produce<'a>(
        &'a self,
        topic: &'a TopicName,
        record: Record,
    ) -> BoxFuture<'a, Result<RecordSource, ErrorResponse>> {
        Box::pin(async move {
            self.caller.console().produce_record(topic, record).await.map_err(rejection)
        })
    }

    fn edit(
        &self,
        edit: DeadLetterEdit,
        value: Bytes,
    ) -> BoxFuture<'_, Result<Offset, ErrorResponse>> {
        Box::pin(async move {
            self.caller.console().edit_dead_letter(edit, value).await.map_err(rejection)
        })
    }

    fn warnings(&self) -> Vec<Event> {
        warnings::newest_first()
    }

    fn history<'a>(&'a self, chart: Option<&'a DeploymentName>) -> BoxFuture<'a, History> {
        Box::pin(async move {
            let others = self
                .caller
                .console()
                .remote_histories(chart, &self.missing, History::from_bytes)
                .await;
            let mut all = self.history.excerpt(chart);
            for other in others {
                all.merge(other);
            }
            all
        })
    }

    fn now(&self) -> Timestamp {
        self.caller.identity().home().now()
    }

    fn visitor(&self) -> &Visitor {
        &self.visitor
    }
}

fn rejection(fault: Fault) -> ErrorResponse {
    Failure::from(fault).into_error_response()
}
