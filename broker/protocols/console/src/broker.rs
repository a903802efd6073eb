//! The broker interface used by pages.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use logmill_model::{
    CorrectedPage, DeploymentName, Offset, ReadRecord, ReadRecords, Record, RecordSource, Search,
    SearchPage, ShardId, StartPosition, Timestamp, TopicName,
};
use logmill_wire::{Control, DeadLetterEdit, Request, Response, Sharded};

use crate::{Event, History};

/// A broker, accessed with the rights of the signed-in user.
pub trait Broker: Send + Sync {
    /// Runs a request on the shard that owns its resource.
    fn dispatch(&self, request: Request) -> BoxFuture<'_, Result<Response, ErrorResponse>>;

    /// Runs a request on each available shard, of which there is at least one. The others become
    /// [missing](Self::missing_shards), so **no action may rely on the result being complete**.
    fn broadcast(&self, request: Request) -> BoxFuture<'_, Result<Vec<Response>, ErrorResponse>>;

    /// The shards that broadcasts and metrics have omitted so far for this page.
    fn missing_shards(&self) -> BTreeSet<ShardId>;

    /// Whether the shard that stores the consumer groups is not [missing](Self::missing_shards).
    fn has_groups(&self) -> bool;

    /// This broker's ID in its cluster; `None` if it is standalone.
    fn id(&self) -> Option<u32>;

    /// Reads a partition's records starting at `from`, without waiting for new ones.
    fn read<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> BoxFuture<'a, Result<ReadRecords, ErrorResponse>>;

    /// Reads up to `max` records of a partition's corrected view, which starts at `from`. With `after`, it continues behind
    /// the record with that offset or ID.
    fn read_corrected<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> BoxFuture<'a, Result<CorrectedPage, ErrorResponse>>;

    /// Returns the next page of a search in a topic.
    fn search<'a>(
        &'a self,
        topic: &'a TopicName,
        search: &'a Search,
    ) -> BoxFuture<'a, Result<SearchPage, ErrorResponse>>;

    /// Appends a record and returns its position once it is durable. The key, if any, selects the
    /// partition.
    fn produce<'a>(
        &'a self,
        topic: &'a TopicName,
        record: Record,
    ) -> BoxFuture<'a, Result<RecordSource, ErrorResponse>>;

    /// Replaces a dead letter's value and returns the new dead letter's offset.
    fn edit(
        &self,
        edit: DeadLetterEdit,
        value: Bytes,
    ) -> BoxFuture<'_, Result<Offset, ErrorResponse>>;

    /// Recent warnings of this broker, newest first.
    fn warnings(&self) -> Vec<Event>;

    /// An [excerpt](History::excerpt) of the metrics of all available brokers. It is not filtered by
    /// rights: look up only resources that the visitor may see.
    fn history<'a>(&'a self, chart: Option<&'a DeploymentName>) -> BoxFuture<'a, History>;

    /// The broker's time.
    fn now(&self) -> Timestamp;

    /// The signed-in user.
    fn visitor(&self) -> &Visitor;
}

/// Extracts the broker that the server attaches to each request.
pub(crate) type BrokerExt = axum::Extension<Arc<dyn Broker>>;

/// The user viewing a page.
#[derive(Debug, Clone, Default)]
pub struct Visitor {
    /// The name of the token.
    pub name: String,
    /// Whether changes are denied, regardless of the token's rights.
    pub is_read_only: bool,
    /// Whether the user has a session to sign out of.
    pub has_session: bool,
    /// Whether the token may read the audit log.
    pub is_administrator: bool,
    /// The result of the previous action.
    pub notice: Option<String>,
}

/// An error returned for a page's request.
#[derive(Debug, Clone)]
pub struct ErrorResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The error message.
    pub text: String,
    /// The impacts of a request that needs confirmation.
    pub impacts: Vec<logmill_wire::Impact>,
}

impl ErrorResponse {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), impacts: Vec::new() }
    }

    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }
}

/// Omits an optional part of a page if the broker rejects its request (4xx): the subject is deleted,
/// hidden from the visitor or does not apply to this broker. A failure of the broker remains an error.
pub(crate) fn optional<T>(response: Result<T, ErrorResponse>) -> Result<Option<T>, ErrorResponse> {
    match response {
        Err(error) if error.status.is_client_error() => Ok(None),
        response => response.map(Some),
    }
}

impl From<logmill_model::Error> for ErrorResponse {
    fn from(error: logmill_model::Error) -> Self {
        Self::bad(error.to_string())
    }
}

impl dyn Broker + '_ {
    /// Runs an operation on the shard that owns its resource.
    pub(crate) async fn call<O: Control>(
        &self,
        operation: O,
    ) -> Result<O::Response, ErrorResponse> {
        typed(self.dispatch(operation.into()).await?)
    }

    /// Runs an operation on all available shards, and merges the responses. Create the page's frame
    /// afterward, so that it names the missing shards.
    pub(crate) async fn call_all<O: Control + Sharded>(
        &self,
        operation: O,
    ) -> Result<O::Response, ErrorResponse> {
        let mut responses = self.broadcast(operation.clone().into()).await?.into_iter();
        let mut all = typed(responses.next().unwrap_or(Response::Done))?;
        for response in responses {
            operation.merge(&mut all, typed(response)?);
        }
        Ok(all)
    }

    /// Calls `visit` for each record in a range. One read may return only a part of it.
    pub(crate) async fn scan(
        &self,
        topic: &TopicName,
        partition: u32,
        range: Range<Offset>,
        mut visit: impl FnMut(&ReadRecord),
    ) -> Result<(), ErrorResponse> {
        let mut at = range.start;
        while at < range.end {
            let max = usize::try_from(at.distance_to(range.end)).unwrap_or(usize::MAX);
            let read = self.read(topic, partition, StartPosition::Offset(at), max).await?;
            read.records.iter().take_while(|stored| stored.offset < range.end).for_each(&mut visit);
            if read.next <= at {
                break;
            }
            at = read.next;
        }
        Ok(())
    }
}

fn typed<T: TryFrom<Response>>(response: Response) -> Result<T, ErrorResponse> {
    response.try_into().map_err(|_| {
        ErrorResponse::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the response does not match the request".to_owned(),
        )
    })
}
