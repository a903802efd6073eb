//! The requests that one broker sends to another for a client, and their replies.
//!
//! A *shard* is a log with one owning broker. A *call* is one such request, sent to a shard's owner.
//! A *lane* is the work of one deployment on one partition.

use bytes::Bytes;
use logmill_engine::{Observed, Polled};
use logmill_model::limits::COMMIT_BYTES_MAX;
use logmill_model::{
    CorrectedPage, DeploymentName, DeploymentSpec, Offset, ReadRecords, Record, RecordSource,
    Search, SearchPage, StartPosition, TopicName,
};
use logmill_wire::{
    Change, DeadLetterEdit, DeadLettersMarked, ErrorCode, Fault, Message, Mode, ModuleLogLine,
    QueuePoll, Request, ResetRequest, Response, TypedRequest, ops,
};
use serde::{Deserialize, Serialize};

use super::messages::{Embedded, SentFault};
use crate::batches::{Published, SentBatches};
use crate::caller::attempts::ChangeOutcome;
use crate::handlers::queues::QueueStats;
use crate::memory::MemoryPermit;
use crate::{Result, limits};

/// The size up to which a reply needs no memory from the budget for responses, so that the result
/// of a change is always delivered.
const UNCHARGED_BYTES_MAX: usize = 64 * 1024;

/// A [`ForwardedRequest`] whose result has the type `R`.
pub(crate) type Call<R> = TypedRequest<ForwardedRequest, R>;

logmill_wire::request_table! {
    /// A request that a broker sends to the owner of a shard on behalf of one of its clients.
    pub(crate) enum ForwardedRequest;
    /// The response to the [`ForwardedRequest`] of the same name.
    pub(crate) enum ForwardedResponse;
    /// Serves forwarded requests with the rights of the client.
    pub(crate) trait ForwardedHandler;

    /// Runs an operation of the public protocol. [`ForwardedRequest::operation`] builds this request.
    Control: control(request: Embedded<Request>) -> Embedded<Response>;
    /// Lists the queues on which the client has `produce`, `consume` or `deploy`.
    Queues: queues() -> Vec<(DeploymentName, DeploymentSpec)>;
    /// Reads up to `max` records of a partition, without waiting for new ones.
    Read: read(topic: TopicName, partition: u32, from: StartPosition, max: usize) -> ReadRecords;
    /// Reads up to `max` records of a partition with the corrections of repairs applied. With `after`, the page
    /// continues after the record with that offset or ID.
    ReadCorrected: read_corrected(
        topic: TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> CorrectedPage;
    /// Returns the next page of a search in a topic.
    Search: search(topic: TopicName, search: Search) -> SearchPage;
    /// Appends one record to a topic, and returns its position.
    Produce: produce(topic: TopicName, record: Record) -> RecordSource;
    /// Appends batches in one commit. The sender has already charged them to the client's quota.
    Publish: publish(topic: TopicName, batches: SentBatches) -> Vec<Published>;
    /// Reads the stored record of which a producer has sent a duplicate. Returns `None` if it has been removed.
    Original: original(topic: TopicName, partition: u32, offset: Offset) -> Option<Record>;
    /// Replaces the value of a dead letter, and returns the offset of the new dead letter.
    Edit: edit(edit: DeadLetterEdit, value: Bytes) -> Offset;
    /// Returns the receiver's broker ID and its encoded recent metrics, which include the chart of this deployment.
    History: history(chart: Option<DeploymentName>) -> (Option<u32>, Bytes);
    /// Creates a missing topic for a producer.
    AutoCreate: auto_create(topic: TopicName) -> ();
    /// Changes the catalog, unless one of the definitions that the sender has `observed` has changed since.
    Change: change(change: Change, mode: Mode, observed: Vec<Observed>) -> ChangeOutcome;
    /// Settles and leases records in the receiver's lanes of a queue.
    Poll: poll(poll: QueuePoll) -> Polled;
    /// Waits until a queue may have a record to lease, but no longer than a poll may wait.
    Watch: watch(queue: DeploymentName) -> ();
    /// Counts the records in the receiver's lanes of a queue.
    Stats: stats(queue: DeploymentName) -> QueueStats;
    /// Purges the receiver's lanes of a queue.
    Purge: purge(name: DeploymentName) -> ();
    /// Records the time of a queue's purge in the catalog.
    NotePurge: note_purge(name: DeploymentName) -> ();
    /// Sends dead letters back to their queue.
    Redrive: redrive(redrive: ops::DlqRedrive) -> DeadLettersMarked;
    /// Checks that the receiver would accept a reset of a deployment's cursors, and changes nothing.
    CheckReset: check_reset(reset: ResetRequest) -> ();
    /// Reads a module's log without waiting, and gives its future lines sequence numbers of at least `floor`. Also
    /// returns a lower bound for the sequence numbers of all future lines.
    Log: log(request: ops::ModuleLogs, floor: u64) -> (Vec<ModuleLogLine>, u64);
}

impl ForwardedRequest {
    /// Wraps an operation of the public protocol.
    pub(crate) fn operation(request: Request) -> Call<Response> {
        let control = Self::control(Embedded(request));
        let extract = |response| match response {
            ForwardedResponse::Control(Embedded(response)) => Some(response),
            _ => None,
        };
        Call { request: control.request, extract }
    }
}

/// The message that replies to a [`ForwardedRequest`].
#[derive(Serialize, Deserialize)]
pub(super) struct Outcome(pub(super) Result<ForwardedResponse, SentFault>);

impl Message for ForwardedRequest {
    const NAME: &'static str = "forwarded call";
    const BYTES_MAX: usize = COMMIT_BYTES_MAX + (1 << 20);
}

impl Message for Outcome {
    const NAME: &'static str = "reply to a forwarded call";
    const BYTES_MAX: usize = limits::RESPONSE_BYTES_MAX;
}

/// The fault for a reply of another type than its call has.
pub(crate) fn mismatch() -> Fault {
    let text = "the response of another broker does not match the request; all brokers of a cluster must run the same release";
    Fault::new(ErrorCode::Internal, text)
}

/// Reserves the memory for a reply of this size, or fails with overloaded. It does not wait, since
/// the reply would meanwhile take memory outside the budget.
pub(super) fn reserve_reply_memory(memory: &mut MemoryPermit, bytes: usize) -> Result<()> {
    if bytes <= UNCHARGED_BYTES_MAX || memory.try_grow(bytes, 0) {
        return Ok(());
    }
    let text = "too many large responses are in flight; try again later";
    Err(Fault::new(ErrorCode::Overloaded, text))
}
