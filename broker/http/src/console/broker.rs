//! Connects the console's pages to the service layer.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use logmill_console::{Broker, ErrorResponse, Event, History, ReadRecord, ReadRecords, Visitor};
use logmill_model::{
    BatchBuilder, Offset, Record, RecordSource, Search, SearchPage, StartPosition, Timestamp,
    TopicName,
};
use logmill_service::{Batches, Caller, Fault, Published, Scan, ops};
use logmill_wire::{DeadLetterEdit, Request, Response};

use crate::{Failure, warnings};

/// The broker as a signed-in user sees it.
pub(super) struct ConsoleBroker {
    caller: Caller,
    visitor: Visitor,
    history: Arc<History>,
}

impl ConsoleBroker {
    pub(super) fn new(caller: Caller, visitor: Visitor, history: Arc<History>) -> Self {
        let caller = if visitor.is_read_only { caller.read_only() } else { caller };
        Self { caller, visitor, history }
    }
}

#[async_trait]
impl Broker for ConsoleBroker {
    async fn dispatch(&self, request: Request) -> Result<Response, ErrorResponse> {
        self.caller.dispatch(request).await.map_err(rejection)
    }

    async fn broadcast(&self, request: Request) -> Result<Vec<Response>, ErrorResponse> {
        self.caller.broadcast(request).await.map_err(rejection)
    }

    fn has_remote_shards(&self) -> bool {
        self.caller.has_remote_shards()
    }

    async fn read(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords, ErrorResponse> {
        let reader = self.caller.reader(topic).map_err(rejection)?;
        let mut scan = Scan::new(reader.offset(partition, from).await.map_err(rejection)?, max);
        let mut records = Vec::new();
        let take = |offset, append_ts, record: Record| {
            let bytes = BatchBuilder::encoded_bytes(&record);
            records.push(ReadRecord { offset, append_ts, record });
            Ok(bytes)
        };
        let mut memory = self.caller.peer().responses.permit();
        scan.read(&reader, partition, &mut memory, take).await.map_err(rejection)?;
        Ok(ReadRecords { records, next: scan.next, start: scan.start, end: scan.end })
    }

    async fn search(
        &self,
        topic: &TopicName,
        search: &Search,
    ) -> Result<SearchPage, ErrorResponse> {
        let reader = self.caller.reader(topic).map_err(rejection)?;
        reader.search(search).await.map_err(rejection)
    }

    async fn produce(
        &self,
        topic: &TopicName,
        record: Record,
    ) -> Result<RecordSource, ErrorResponse> {
        let publish = async {
            let writer = self.caller.writer(topic)?;
            writer.publish(Batches::new(&[record], None, writer.partitions(None).await?)?).await
        };
        let Published { partition, offset, .. } = publish.await.map_err(rejection)?[0];
        Ok(RecordSource { topic: topic.to_string(), partition, offset })
    }

    async fn edit(&self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset, ErrorResponse> {
        self.caller.call(ops::DlqEdit { edit, value }).await.map_err(rejection)
    }

    fn warnings(&self) -> Vec<Event> {
        warnings::newest_first()
    }

    fn history(&self) -> Arc<History> {
        Arc::clone(&self.history)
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
