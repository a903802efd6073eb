//! `ReceiveMessage`.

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

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Messages {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<Message>,
}

/// Returns the encoded response.
pub(crate) async fn receive(
    attempts: &Mutex<Attempts>,
    client: &Client,
    request: Receive,
) -> Result<Vec<u8>, Error> {
    let Receive {
        queue_url,
        max_number_of_messages,
        visibility_timeout,
        wait_time_seconds,
        receive_request_attempt_id,
        wanted,
    } = request;
    let (mut handle, queue) = client.queue(&queue_url, Right::Consume)?;
    let max = number("MaxNumberOfMessages", max_number_of_messages.unwrap_or(1), 1, 10)?;
    let default = |name| queue.attributes.number(name).cast_signed();
    let wait = wait_time_seconds.unwrap_or_else(|| default("ReceiveMessageWaitTimeSeconds"));
    let wait = number("WaitTimeSeconds", wait, 0, 20)?;
    let visibility = visibility_timeout.unwrap_or_else(|| default("VisibilityTimeout"));
    let visibility = number("VisibilityTimeout", visibility, 0, 43_200)?;
    // SQS applies it to FIFO queues only.
    let attempt_id = receive_request_attempt_id.filter(|_| queue.is_fifo());
    if let Some(id) = attempt_id.as_ref().filter(|id| !(1..=128).contains(&id.len())) {
        return Err(Error::parameter("ReceiveRequestAttemptId", id, "must be 1 to 128 characters"));
    }
    let key = attempt_id.filter(|_| visibility > 0).map(|id| (queue.name.clone(), id));
    if let Some(earlier) = key.as_ref().and_then(|key| attempts.lock().get(key, client.now())) {
        let extend = |lease| (lease, Disposition::Extend { lease_ms: visibility * 1000 });
        let answers = earlier.leases.into_iter().map(extend).collect();
        if handle.settle(answers).await?.iter().all(|outcome| *outcome == SettleOutcome::Done) {
            return Ok(earlier.response);
        }
    }
    let lease_ms = (visibility > 0).then_some(visibility * 1000);
    let max = u32::try_from(max).unwrap_or(1);
    handle.key_runs = queue.is_fifo();
    let mut polled = handle.receive(max, wait * 1000, lease_ms).await?;
    render(client, queue.is_fifo(), &mut polled).await?;
    let received = Received {
        queue: &queue,
        region: &client.region,
        partition: polled.partition,
        now: client.now(),
        visibility_ms: visibility * 1000,
    };
    let messages = polled.records.iter().map(|(lease, record)| {
        received.message(&polled.topic, lease.to_string(), record, &wanted, |topic| {
            handle.topic_id(topic)
        })
    });
    let response = json(&Messages { messages: messages.collect() })?;
    if let Some(key) = key.filter(|_| !polled.records.is_empty()) {
        let leases = polled.records.iter().map(|(lease, _)| *lease).collect();
        attempts
            .lock()
            .insert(key, Attempt { received_ts: client.now(), leases, response: response.clone() });
    }
    if visibility == 0 && !polled.records.is_empty() {
        // Make the messages visible again immediately.
        handle.retries_last = true;
        let retry = Disposition::Retry {
            after_ms: Some(0),
            reason: "its visibility timeout was 0".to_owned(),
        };
        let answers = polled.records.iter().map(|(lease, _)| (*lease, retry.clone())).collect();
        handle.settle(answers).await?;
    }
    Ok(response)
}

/// Validates that a parameter is in range.
pub(super) fn number(name: &str, value: i64, min: i64, max: i64) -> Result<u64, Error> {
    let is_allowed = (min..=max).contains(&value);
    let bad = || Error::parameter(name, value, &format!("must be between {min} and {max}"));
    u64::try_from(value).ok().filter(|_| is_allowed).ok_or_else(bad)
}
