//! `DeleteMessage`, `ChangeMessageVisibility` and their batch forms, which settle or extend leases.

use logmill_model::Right;
use logmill_service::Queue as Handle;
use logmill_wire::{Disposition, LeaseId, SettleOutcome};
use serde::{Deserialize, Serialize};

use super::batch::{self, Batch, Results};
use super::receive::number;
use crate::client::Client;
use crate::settings::Queue;
use crate::{Error, Kind};

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct MessageRequest {
    queue_url: String,
    /// The batch entry ID.
    id: String,
    receipt_handle: String,
    visibility_timeout: Option<i64>,
}

/// A successful entry.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Settled {
    id: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    Delete,
    Change,
}

pub(crate) async fn delete(client: &Client, message: MessageRequest) -> Result<(), Error> {
    one(client, message, Verb::Delete).await
}

pub(crate) async fn change(client: &Client, message: MessageRequest) -> Result<(), Error> {
    one(client, message, Verb::Change).await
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
    all(client, batch, Verb::Change).await
}

/// Opens a queue with the rules of SQS: a message's visibility can still be changed after its timeout, and a
/// message that is made visible does not keep the others from being received.
fn open(client: &Client, queue_url: &str) -> Result<(Handle, Queue), Error> {
    let (mut handle, queue) = client.queue(queue_url, Right::Consume)?;
    handle.resumes_expired = true;
    handle.retries_last = true;
    Ok((handle, queue))
}

async fn one(client: &Client, message: MessageRequest, verb: Verb) -> Result<(), Error> {
    let (handle, queue) = open(client, &message.queue_url)?;
    let answer = verb.answer(&handle, &message)?;
    let outcomes = handle.settle(vec![answer]).await?;
    outcomes.into_iter().try_for_each(|outcome| verb.result(&queue, outcome))
}

async fn all(
    client: &Client,
    Batch { queue_url, entries }: Batch<MessageRequest>,
    verb: Verb,
) -> Result<Results<Settled>, Error> {
    let (handle, queue) = open(client, &queue_url)?;
    batch::check(entries.iter().map(|entry| entry.id.as_str()))?;
    let mut results = Results::new();
    let mut ids = Vec::new();
    let mut answers = Vec::new();
    for entry in entries {
        match verb.answer(&handle, &entry) {
            Ok(answer) => {
                ids.push(entry.id);
                answers.push(answer);
            }
            Err(error) => results.add(entry.id, Err(error)),
        }
    }
    if !answers.is_empty() {
        for (id, outcome) in ids.into_iter().zip(handle.settle(answers).await?) {
            let result = verb.result(&queue, outcome).map(|()| Settled { id: id.clone() });
            results.add(id, result);
        }
    }
    Ok(results)
}

impl Verb {
    fn answer(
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
        let answer = match number("VisibilityTimeout", seconds, 0, 43_200)? {
            0 => {
                let reason = "its visibility timeout was set to 0".to_owned();
                Disposition::Retry { after_ms: Some(0), reason }
            }
            seconds => Disposition::Extend { lease_ms: seconds * 1000 },
        };
        Ok((lease, answer))
    }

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
            (SettleOutcome::LeaseLost, Self::Change) => {
                let text = "the message is not in flight: it was received again, or deleted";
                Err(Error::new(Kind::NotInFlight, text))
            }
        }
    }
}
