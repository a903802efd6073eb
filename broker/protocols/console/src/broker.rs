//! The interface through which the console's pages access the broker.
//!
//! The server creates a [`Broker`] for each request, with the rights of the signed-in user, the
//! *visitor*. In a cluster, a page is still rendered if some shards are unavailable. It then names
//! those as *missing*.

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

    /// Runs a request on each available shard, and returns at least one response. The other shards
    /// become [missing](Self::missing_shards), so **no action may rely on the result being
    /// complete**.
    fn broadcast(&self, request: Request) -> BoxFuture<'_, Result<Vec<Response>, ErrorResponse>>;

    /// Returns the unavailable shards that broadcasts and metrics have omitted so far for this
    /// page.
    fn missing_shards(&self) -> BTreeSet<ShardId>;

    /// Whether consumer groups can be listed, because the shard that stores them is not
    /// [missing](Self::missing_shards).
    fn has_groups(&self) -> bool;

    /// Returns this broker's ID in its cluster, or `None` if it is standalone.
    fn id(&self) -> Option<u32>;

    /// Reads up to `max` records of a partition starting at `from`, without waiting for new ones.
    fn read<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> BoxFuture<'a, Result<ReadRecords, ErrorResponse>>;

    /// Reads up to `max` records of a partition's corrected view, which has the corrections of
    /// repairs applied. The view starts at `from`. If `after` is set, the read continues after the
    /// record with that offset, or with that ID if a repair has added the record.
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

    /// Returns the recent warnings of this broker, newest first.
    fn warnings(&self) -> Vec<Event>;

    /// Returns the recent metrics of all available brokers, merged. The [excerpt](History::excerpt)
    /// has the last hour of the broker-wide series and of the deployment `chart`, and only the
    /// current rate of other deployments and of topics.
    ///
    /// The result is not filtered by rights, so look up only resources that the visitor may see.
    fn history<'a>(&'a self, chart: Option<&'a DeploymentName>) -> BoxFuture<'a, History>;

    /// Returns the broker's current time.
    fn now(&self) -> Timestamp;

    /// Returns the signed-in user.
    fn visitor(&self) -> &Visitor;
}

/// Extracts the broker that the server attaches to each request.
pub(crate) type BrokerExt = axum::Extension<Arc<dyn Broker>>;

/// The user viewing a page.
#[derive(Debug, Clone, Default)]
pub struct Visitor {
    /// The name of the token with which the user has signed in.
    pub name: String,
    /// Whether changes are denied, regardless of the token's rights.
    pub is_read_only: bool,
    /// Whether the user has a session to sign out of.
    pub has_session: bool,
    /// Whether the token may read the audit log.
    pub is_administrator: bool,
    /// A message that reports the result of the user's previous action, if there was one.
    pub notice: Option<String>,
}

/// The error of a request that a page has made. It is shown to the user as an error page.
#[derive(Debug, Clone)]
pub struct ErrorResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The error message.
    pub text: String,
    /// The risks that the user must confirm, if the request was rejected for lack of a
    /// confirmation. Otherwise empty.
    pub impacts: Vec<logmill_wire::Impact>,
}

impl ErrorResponse {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), impacts: Vec::new() }
    }

    /// Creates an error with the status 400, for invalid input.
    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }
}

/// Turns a rejected request (4xx) into `None`, for an optional part of a page. Its subject is then
/// deleted, hidden from the visitor, or does not apply to this broker. A failure of the broker
/// remains an error.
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

    /// Runs an operation on all available shards, and merges the responses. Create the page's
    /// [`Frame`](crate::layout::Frame) afterward, so that it names the missing shards.
    pub(crate) async fn call_all<O: Control + Sharded>(
        &self,
        operation: O,
    ) -> Result<O::Response, ErrorResponse> {
        let mut responses = self.broadcast(operation.clone().into()).await?.into_iter();
        let mut merged = typed(responses.next().unwrap_or(Response::Done))?;
        for response in responses {
            operation.merge(&mut merged, typed(response)?);
        }
        Ok(merged)
    }

    /// Calls `visit` for each record in a range of offsets, with as many reads as that takes.
    pub(crate) async fn scan(
        &self,
        topic: &TopicName,
        partition: u32,
        range: Range<Offset>,
        mut visit: impl FnMut(&ReadRecord),
    ) -> Result<(), ErrorResponse> {
        let mut next = range.start;
        while next < range.end {
            let max = usize::try_from(next.distance_to(range.end)).unwrap_or(usize::MAX);
            let read = self.read(topic, partition, StartPosition::Offset(next), max).await?;
            for stored in read.records.iter().take_while(|stored| stored.offset < range.end) {
                visit(stored);
            }
            if read.next <= next {
                break;
            }
            next = read.next;
        }
        Ok(())
    }
}

/// Converts a response into the type that its operation returns. A mismatch is an internal error.
fn typed<T: TryFrom<Response>>(response: Response) -> Result<T, ErrorResponse> {
    response.try_into().map_err(|_| {
        ErrorResponse::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the response does not match the request".to_owned(),
        )
    })
}
