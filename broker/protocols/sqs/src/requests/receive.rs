//! Handles `ReceiveMessage`. Receiving a message leases its record for the visibility timeout, and
//! the lease's ID is the receipt handle.

use logmill_model::Right;
use logmill_wire::{Disposition, SettleOutcome};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::json;
use crate::Error;
use crate::attempts::{Attempt, Attempts};
use crate::client::Client;
use crate::messages::{AttributeFilter, Message, Received};
use crate::notifications::render;
use crate::settings::Queue;

/// The parameters of `ReceiveMessage`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Receive {
    queue_url: String,
    max_number_of_messages: Option<i64>,
    visibility_timeout: Option<i64>,
    wait_time_seconds: Option<i64>,
    receive_request_attempt_id: Option<String>,
    #[serde(flatten)]
    wanted: AttributeFilter,
}

/// The response to `ReceiveMessage`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Messages {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<Message>,
}

/// The validated numeric parameters of a receive, with the queue's defaults for absent ones.
struct Limits {
    messages_max: u32,
    /// How long to wait for a message if the queue has none, in milliseconds.
    wait_ms: u64,
    /// The visibility timeout in milliseconds. With 0, the messages become visible again at once.
    visibility_ms: u64,
}

impl Receive {
    /// Validates the numeric parameters, and takes absent ones from the attributes of `queue`.
    fn limits(&self, queue: &Queue) -> Result<Limits, Error> {
        let default = |name| queue.attributes.number(name).cast_signed();
        let max = self.max_number_of_messages.unwrap_or(1);
        let wait =
            self.wait_time_seconds.unwrap_or_else(|| default("ReceiveMessageWaitTimeSeconds"));
        let visibility = self.visibility_timeout.unwrap_or_else(|| default("VisibilityTimeout"));

        let max = check_range("MaxNumberOfMessages", max, 1, 10)?;
        Ok(Limits {
            messages_max: u32::try_from(max).unwrap_or(1),
            wait_ms: check_range("WaitTimeSeconds", wait, 0, 20)? * 1000,
            visibility_ms: check_range("VisibilityTimeout", visibility, 0, 43_200)? * 1000,
        })
    }
}

/// Leases messages to the client, and returns the JSON body of the response.
pub(crate) async fn receive(
    attempts: &Mutex<Attempts>,
    client: &Client,
    request: Receive,
) -> Result<Vec<u8>, Error> {
    let (mut handle, queue) = client.queue(&request.queue_url, Right::Consume)?;
    let Limits { messages_max, wait_ms, visibility_ms } = request.limits(&queue)?;

    // SQS ignores the attempt ID for standard queues. Without a visibility timeout, there are no
    // leases to return again.
    let mut attempt_key = None;
    if let Some(id) = request.receive_request_attempt_id
        && queue.is_fifo()
    {
        if !(1..=128).contains(&id.len()) {
            return Err(Error::parameter(
                "ReceiveRequestAttemptId",
                id,
                "must be 1 to 128 characters",
            ));
        }
        if visibility_ms > 0 {
            attempt_key = Some((queue.name.clone(), id));
        }
    }

    // A retry gets the earlier response, provided that the client still holds all its leases.
    let earlier = attempt_key.as_ref().and_then(|key| attempts.lock().get(key, client.now()));
    if let Some(earlier) = earlier {
        let extend = |lease| (lease, Disposition::Extend { lease_ms: visibility_ms });
        let outcomes = handle.settle(earlier.leases.into_iter().map(extend).collect()).await?;
        if outcomes.iter().all(|outcome| *outcome == SettleOutcome::Done) {
            return Ok(earlier.response);
        }
    }

    let lease_ms = (visibility_ms > 0).then_some(visibility_ms);
    handle.key_runs = queue.is_fifo();
    let mut polled = handle.receive(messages_max, wait_ms, lease_ms).await?;
    render(client, queue.is_fifo(), &mut polled).await?;

    let received = Received {
        queue: &queue,
        region: &client.region,
        partition: polled.partition,
        now: client.now(),
        visibility_ms,
    };
    let messages = polled.records.iter().map(|(lease, record)| {
        let topic_id_of = |topic: &str| handle.topic_id(topic);
        received.message(&polled.topic, lease.to_string(), record, &request.wanted, topic_id_of)
    });
    let response = json(&Messages { messages: messages.collect() })?;
    if polled.records.is_empty() {
        return Ok(response);
    }

    if let Some(key) = attempt_key {
        let leases = polled.records.iter().map(|(lease, _)| *lease).collect();
        let attempt = Attempt { received_ts: client.now(), leases, response: response.clone() };
        attempts.lock().insert(key, attempt);
    }
    if visibility_ms == 0 {
        // A lease cannot last for no time, so this ends each one with an immediate retry.
        handle.retries_last = true;
        let retry = Disposition::Retry {
            after_ms: Some(0),
            reason: "its visibility timeout was 0".to_owned(),
        };
        let retries = polled.records.iter().map(|(lease, _)| (*lease, retry.clone())).collect();
        handle.settle(retries).await?;
    }
    Ok(response)
}

/// Returns the `value` of the parameter `name` if it lies in `min..=max` and is not negative, and
/// an error otherwise.
pub(super) fn check_range(name: &str, value: i64, min: i64, max: i64) -> Result<u64, Error> {
    match u64::try_from(value) {
        Ok(number) if (min..=max).contains(&value) => Ok(number),
        _ => Err(Error::parameter(name, value, &format!("must be between {min} and {max}"))),
    }
}
