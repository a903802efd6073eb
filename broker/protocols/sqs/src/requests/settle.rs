//! `DeleteMessage`, `ChangeMessageVisibility` and their batch forms. A receipt handle is the ID of
//! a lease, which these operations acknowledge, extend or end.

use logmill_model::Right;
use logmill_service::Queue as Handle;
use logmill_wire::{Disposition, LeaseId, SettleOutcome};
use serde::{Deserialize, Serialize};

use super::batch::{self, Batch, Results};
use super::receive::check_range;
use crate::client::Client;
use crate::settings::Queue;
use crate::{Error, Kind};

/// The parameters of `DeleteMessage` or `ChangeMessageVisibility`, or one entry of their batch
/// forms.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct MessageRequest {
    queue_url: String,
    /// The ID of the batch entry; empty outside a batch.
    id: String,
    receipt_handle: String,
    /// The new visibility timeout in seconds, counted from now. `DeleteMessage` ignores it.
    visibility_timeout: Option<i64>,
}

/// The result of a batch entry that succeeded.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Settled {
    id: String,
}

/// What a request does with a received message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    Delete,
    ChangeVisibility,
}

pub(crate) async fn delete(client: &Client, message: MessageRequest) -> Result<(), Error> {
    one(client, message, Verb::Delete).await
}

pub(crate) async fn change(client: &Client, message: MessageRequest) -> Result<(), Error> {
    one(client, message, Verb::ChangeVisibility).await
}

pub(crate) async fn delete_batch(
    client: &Client,
    batch: Batch<MessageRequest>,
) -> Result<Results<Settled>, Error> {
    all(client, batch, Verb::Delete).await
}

pub(crate) async fn change_batch(
    client: &Client,
    batch: Batch<MessageRequest>,
) -> Result<Results<Settled>, Error> {
    all(client, batch, Verb::ChangeVisibility).await
}

/// Opens a queue to settle leases by the rules of SQS: a message's visibility can still be changed
/// after its timeout, and a message that is made visible again does not keep the others from being
/// received.
fn open(client: &Client, queue_url: &str) -> Result<(Handle, Queue), Error> {
    let (mut handle, queue) = client.queue(queue_url, Right::Consume)?;
    handle.resumes_expired = true;
    handle.retries_last = true;
    Ok((handle, queue))
}

/// Applies `verb` to a single message.
async fn one(client: &Client, message: MessageRequest, verb: Verb) -> Result<(), Error> {
    let (handle, queue) = open(client, &message.queue_url)?;
    let settlement = verb.settlement(&handle, &message)?;
    let outcomes = handle.settle(vec![settlement]).await?;
    outcomes.into_iter().try_for_each(|outcome| verb.result(&queue, outcome))
}

/// Applies `verb` to each entry of a batch, and returns the result of each.
async fn all(
    client: &Client,
    Batch { queue_url, entries }: Batch<MessageRequest>,
    verb: Verb,
) -> Result<Results<Settled>, Error> {
    let (handle, queue) = open(client, &queue_url)?;
    batch::check(entries.iter().map(|entry| entry.id.as_str()))?;

    let mut results = Results::new();
    let mut ids = Vec::new();
    let mut settlements = Vec::new();
    for entry in entries {
        match verb.settlement(&handle, &entry) {
            Ok(settlement) => {
                ids.push(entry.id);
                settlements.push(settlement);
            }
            Err(error) => results.add(entry.id, Err(error)),
        }
    }

    if !settlements.is_empty() {
        for (id, outcome) in ids.into_iter().zip(handle.settle(settlements).await?) {
            let result = verb.result(&queue, outcome).map(|()| Settled { id: id.clone() });
            results.add(id, result);
        }
    }
    Ok(results)
}

impl Verb {
    /// Validates a request, and returns the lease that its receipt handle names and what to do with
    /// that lease.
    fn settlement(
        self,
        handle: &Handle,
        message: &MessageRequest,
    ) -> Result<(LeaseId, Disposition), Error> {
        let lease = message.receipt_handle.parse::<LeaseId>().ok();
        let lease = lease.filter(|lease| handle.has_issued(lease)).ok_or_else(|| {
            let text = "the receipt handle is invalid for this queue; use one from ReceiveMessage";
            Error::new(Kind::BadHandle, text)
        })?;
        if self == Self::Delete {
            return Ok((lease, Disposition::Ack));
        }

        let missing = || Error::new(Kind::NoParameter, "VisibilityTimeout is required");
        let seconds = message.visibility_timeout.ok_or_else(missing)?;
        let disposition = match check_range("VisibilityTimeout", seconds, 0, 43_200)? {
            0 => {
                let reason = "its visibility timeout was set to 0".to_owned();
                Disposition::Retry { after_ms: Some(0), reason }
            }
            seconds => Disposition::Extend { lease_ms: seconds * 1000 },
        };
        Ok((lease, disposition))
    }

    /// Converts the outcome of settling a lease to the result that SQS reports for this operation.
    fn result(self, queue: &Queue, outcome: SettleOutcome) -> Result<(), Error> {
        match (outcome, self) {
            (SettleOutcome::Done, _) => Ok(()),
            (SettleOutcome::Failed(reason), _) => Err(Error::new(Kind::Unavailable, reason)),
            // As in SQS: another client may hold the message, or may have deleted it.
            (SettleOutcome::LeaseLost, Self::Delete) if !queue.is_fifo() => Ok(()),
            (SettleOutcome::LeaseLost, Self::Delete) => {
                let hint = "its visibility timeout has expired; receive the message again";
                Err(Error::parameter("ReceiptHandle", "for this message", hint))
            }
            (SettleOutcome::LeaseLost, Self::ChangeVisibility) => {
                let text = "the message is not in flight: it was received again, or deleted";
                Err(Error::new(Kind::NotInFlight, text))
            }
        }
    }
}
