//! Describes an operation to the service: the right that it needs, where it runs, what it costs,
//! and how it is audited.
//!
//! A *shard* is a log with one owning broker. A *lane* is the work of one deployment on one
//! partition. A *fault* is an error in the form that clients get.

use futures_util::future::BoxFuture;
use logmill_engine::{Error, StateError};
use logmill_wire::{Fault, Operation, Request, with_operation};

use crate::context::Context;
use crate::permission::Permission;

/// The broker's implementation of an operation, such as creating a topic.
pub trait Handler: Operation {
    /// The shard in which the operation must run.
    const SCOPE: Scope = Scope::Owner;
    /// The memory and time that the operation may take.
    const COST: Cost = Cost::Small;
    /// Whether the operation's response has records or is derived from a scan of them. Such an
    /// operation waits for the token's quota like other reads.
    const RETURNS_RECORDS: bool = false;

    /// The resource that the operation uses, and the right that the client needs on it.
    fn permission(&self) -> Permission<'_>;

    /// The operation's parameters for the audit log. They must contain no secrets, URLs,
    /// configuration or payloads.
    fn detail(&self) -> String {
        String::new()
    }

    /// The parameters for the audit log that are known only from the response, such as a new
    /// version's number. They precede those of [`detail`](Self::detail).
    fn resolved_detail(_response: &Self::Response) -> Option<String> {
        None
    }

    /// The size in bytes of the records that the operation stores other than by producing them, or
    /// `None` if it stores none. They count toward the token's quota.
    fn stored_bytes(&self) -> Option<usize> {
        None
    }

    /// Runs the operation, which is already authorized. Returns when its changes are durable.
    fn run(self, cx: &Context) -> impl Future<Output = Result<Self::Response, Error>> + Send;
}

/// The shard that runs an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The operation runs in a shard that has partitions of its topic, or lanes of its deployment.
    Owner,
    /// The operation runs in the controller shard, which commits definitions, and stores consumer
    /// groups and tokens. A change returns once the shards that it affects have applied it.
    Controller,
    /// The operation runs in any shard, since its response does not come from the log.
    Broker,
}

/// The memory and time that an operation may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// The operation takes little memory and time.
    Small,
    /// The operation's response may take megabytes.
    Large,
    /// The operation reads much from the disk, so it runs on a low-priority thread.
    Slow,
}

impl From<&Request> for Cost {
    fn from(request: &Request) -> Self {
        fn cost<O: Handler>(_: &O) -> Cost {
            O::COST
        }
        with_operation!(request, |operation| cost(operation))
    }
}

/// The future of an operation in progress.
pub(crate) type Work<T> = BoxFuture<'static, Result<T, Fault>>;

/// Runs `work` on its own task once the returned future is polled, so that a client's disconnect
/// cannot stop a change halfway. A panic becomes an error.
pub(crate) fn run_to_end<T, E>(
    work: BoxFuture<'static, Result<T, E>>,
) -> BoxFuture<'static, Result<T, E>>
where
    T: Send + 'static,
    E: From<Fault> + Send + 'static,
{
    Box::pin(async move {
        let ended = logmill_task::spawn_awaited("operation", work).await;
        ended.map_err(|error| Fault::from(StateError::from(error)))?
    })
}

/// Adapts the fault of a step that failed after earlier steps may have taken effect. Prefixes its
/// text with `context`, and marks it as having side effects and as not retryable.
pub(crate) fn after_change(mut fault: Fault, context: &str) -> Fault {
    // `Fault::new` truncates the text.
    fault.text = Fault::new(fault.code, format!("{context}: {}", fault.text)).text;
    fault.no_side_effects = false;
    fault.retryable = false;
    fault
}
