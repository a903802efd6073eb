//! What the service needs to know about an operation.

use futures_util::future::BoxFuture;
use logmill_engine::{Error, StateError};
use logmill_wire::{Fault, Operation, Request, with_operation};

use crate::context::Context;
use crate::permission::Permission;

/// The broker's side of an operation.
pub trait Handler: Operation {
    /// The shard that runs it.
    const SCOPE: Scope = Scope::Owner;
    /// The resources that it takes.
    const COST: Cost = Cost::Small;
    /// Whether its response has records or is derived from a scan of them, so that it waits for the
    /// token's quota like other reads.
    const RETURNS_RECORDS: bool = false;

    /// The resource that it uses, and the right that it needs there.
    fn permission(&self) -> Permission<'_>;

    /// Its parameters for the audit log. They must contain no secrets, URLs, configuration or payloads.
    fn detail(&self) -> String {
        String::new()
    }

    /// Parameters that are known only from its response, such as a version. They precede the others.
    fn resolved_detail(_response: &Self::Response) -> Option<String> {
        None
    }

    /// The bytes of records that it stores without producing them. They count toward the token's quota.
    fn stored_bytes(&self) -> Option<usize> {
        None
    }

    /// Runs it once it is authorized. Returns when its changes are durable.
    fn run(self, cx: &Context) -> impl Future<Output = Result<Self::Response, Error>> + Send;
}

/// The shard that runs an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// One that has partitions of its topic, or lanes of its deployment.
    Owner,
    /// The one that commits definitions, and stores groups and tokens. A change returns once the shards that it
    /// affects have applied it.
    Controller,
    /// Any: the response does not come from the log.
    Broker,
}

/// The resources that an operation takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// Little memory and time.
    Small,
    /// Its response may take megabytes.
    Large,
    /// It reads much from the disk, and runs on a low-priority thread.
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

/// An operation in progress.
pub(crate) type Work<T> = BoxFuture<'static, Result<T, Fault>>;

/// Coordinates a change on its own task, so that a disconnect cannot stop it between two shards.
pub(crate) fn run_to_end<T, E>(
    work: BoxFuture<'static, Result<T, E>>,
) -> BoxFuture<'static, Result<T, E>>
where
    T: Send + 'static,
    E: From<Fault> + Send + 'static,
{
    Box::pin(async move {
        match tokio::spawn(work).await {
            Ok(result) => result,
            Err(_) => Err(Fault::from(StateError::Panicked("an operation panicked")).into()),
        }
    })
}

/// The fault of one shard, when others may have changed.
pub(crate) fn after_change(mut fault: Fault, context: &str) -> Fault {
    // This truncates the text.
    fault.text = Fault::new(fault.code, format!("{context}: {}", fault.text)).text;
    fault.no_side_effects = false;
    fault.retryable = false;
    fault
}
