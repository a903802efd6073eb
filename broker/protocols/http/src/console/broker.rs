//! Connects the console's pages to the service layer.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use logmill_console::{Broker, ErrorResponse, Event, History, Visitor};
use logmill_model::{
    DeploymentName, Offset, ReadRecords, Record, RecordSource, Search, SearchPage, ShardId,
    StartPosition, Timestamp, TopicName,
};
use logmill_service::{Caller, Fault};
use logmill_wire::{DeadLetterEdit, Request, Response};
use parking_lot::Mutex;

use crate::{Failure, warnings};

/// The broker as a signed-in user sees it, during one request.
pub(super) struct ConsoleBroker {
    caller: Caller,
    visitor: Visitor,
    history: Arc<History>,
    /// The shards that were unavailable. A page waits for each only once.
    missing: Mutex<BTreeSet<ShardId>>,
}

impl ConsoleBroker {
    pub(super) fn new(caller: Caller, visitor: Visitor, history: Arc<History>) -> Self {
        let caller = if visitor.is_read_only { caller.read_only() } else { caller };
        Self { caller, visitor, history, missing: Mutex::default() }
    }
}

#[async_trait]
impl Broker for ConsoleBroker {
    async fn dispatch(&self, request: Request) -> Result<Response, ErrorResponse> {
        self.caller.dispatch(request).await.map_err(rejection)
    }

    async fn broadcast(&self, request: Request) -> Result<Vec<Response>, ErrorResponse> {
        self.caller.broadcast(request, &self.missing).await.map_err(rejection)
    }

    fn missing_shards(&self) -> BTreeSet<ShardId> {
        self.missing.lock().clone()
    }

    fn id(&self) -> Option<u32> {
        self.caller.peer().service.own_id()
    }

    async fn read(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords, ErrorResponse> {
        self.caller.read_records(topic, partition, from, max).await.map_err(rejection)
    }

    async fn search(
        &self,
        topic: &TopicName,
        search: &Search,
    ) -> Result<SearchPage, ErrorResponse> {
        self.caller.search_topic(topic, search).await.map_err(rejection)
    }

    async fn produce(
        &self,
        topic: &TopicName,
        record: Record,
    ) -> Result<RecordSource, ErrorResponse> {
        self.caller.produce_record(topic, record).await.map_err(rejection)
    }

    async fn edit(&self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset, ErrorResponse> {
        self.caller.edit_dead_letter(edit, value).await.map_err(rejection)
    }

    fn warnings(&self) -> Vec<Event> {
        warnings::newest_first()
    }

    async fn history(&self, chart: Option<&DeploymentName>) -> History {
        let others = self.caller.remote_histories(chart, &self.missing, History::from_bytes).await;
        let mut all = self.history.excerpt(chart);
        for other in others {
            all.merge(other);
        }
        all
    }

    fn now(&self) -> Timestamp {
        self.caller.home().now()
    }

    fn visitor(&self) -> &Visitor {
        &self.visitor
    }
}

fn rejection(fault: Fault) -> ErrorResponse {
    Failure::from(fault).into_error_response()
}
