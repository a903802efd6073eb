//! `SendMessage` and `SendMessageBatch`. A batch is one commit in each shard of its messages.

use logmill_model::Right;
use logmill_service::{Batches, Queue as Handle};

use super::batch::{self, Batch, Results};
use super::delay::delay;
use crate::client::Client;
use crate::messages::{NewMessage, Prepared, Sent, message_id, sequence_number};
use crate::settings::Queue;
use crate::{Error, Kind};

/// The maximum size of all message bodies in a batch, in bytes. It equals the limit of a single
/// message.
const BATCH_BYTES_MAX: usize = 1_048_576;

/// Handles `SendMessage`.
pub(crate) async fn one(client: &Client, message: NewMessage) -> Result<Sent, Error> {
    let (handle, queue) = client.queue(&message.queue_url, Right::Produce)?;
    let seconds = delay_seconds(&queue, &message)?;
    let prepared = message.prepare(&handle, &queue, client)?;
    if seconds > 0 {
        return delay(&handle, &queue, prepared, seconds).await;
    }

    let mut sent = produce(client, &handle, &queue, vec![prepared]).await?;
    sent.pop()
        .ok_or_else(|| Error::new(Kind::Internal, "no result for the message; retry the request"))?
}

/// Handles `SendMessageBatch`. It appends the messages without a delay together, and then schedules
/// each delayed one.
pub(crate) async fn batch(
    client: &Client,
    Batch { queue_url, entries }: Batch<NewMessage>,
) -> Result<Results<Sent>, Error> {
    let (handle, queue) = client.queue(&queue_url, Right::Produce)?;
    batch::check(entries.iter().map(|entry| entry.id.as_str()))?;
    if entries.iter().map(|entry| entry.message_body.len()).sum::<usize>() > BATCH_BYTES_MAX {
        let text = format!(
            "the batch is too large; its messages must total at most {BATCH_BYTES_MAX} bytes"
        );
        return Err(Error::new(Kind::LongBatch, text));
    }

    let mut results = Results::new();
    let mut immediate = Vec::new();
    let mut delayed = Vec::new();
    for entry in entries {
        let id = entry.id.clone();
        let validated = delay_seconds(&queue, &entry)
            .and_then(|seconds| Ok((seconds, entry.prepare(&handle, &queue, client)?)));
        match validated {
            Ok((0, prepared)) => immediate.push(prepared),
            Ok((seconds, prepared)) => delayed.push((seconds, prepared)),
            Err(error) => results.add(id, Err(error)),
        }
    }

    if !immediate.is_empty() {
        let ids: Vec<String> = immediate.iter().map(|message| message.sent.id.clone()).collect();
        let outcomes = produce(client, &handle, &queue, immediate)
            .await
            .unwrap_or_else(|error| vec![error; ids.len()].into_iter().map(Err).collect());
        for (id, outcome) in ids.into_iter().zip(outcomes) {
            results.add(id, outcome);
        }
    }
    for (seconds, prepared) in delayed {
        let id = prepared.sent.id.clone();
        results.add(id, delay(&handle, &queue, prepared, seconds).await);
    }
    Ok(results)
}

/// Returns for how many seconds to hold a message before it is appended: its own `DelaySeconds`, or
/// else the queue's.
fn delay_seconds(queue: &Queue, message: &NewMessage) -> Result<u64, Error> {
    match message.delay_seconds {
        // A FIFO queue appends at once, to order and deduplicate, and delays the delivery instead.
        None if queue.is_fifo() => Ok(0),
        None => Ok(queue.attributes.number("DelaySeconds")),
        Some(0) => Ok(0),
        Some(_) if queue.is_fifo() => {
            let hint =
                "a FIFO queue has one delay for all messages; set its attribute DelaySeconds";
            Err(Error::parameter("DelaySeconds", "on a message", hint))
        }
        Some(delay) => match u64::try_from(delay) {
            Ok(delay @ ..=900) => Ok(delay),
            _ => Err(Error::parameter("DelaySeconds", delay, "must be between 0 and 900")),
        },
    }
}

/// Appends `messages` to the queue's topic, in one commit per shard. Returns the outcome of each
/// message, in their order.
async fn produce(
    client: &Client,
    handle: &Handle,
    queue: &Queue,
    messages: Vec<Prepared>,
) -> Result<Vec<Result<Sent, Error>>, Error> {
    let topic = queue.topic()?;
    let writer = client.caller.writer(topic)?.for_queue(handle.name.clone());
    let (records, mut responses): (Vec<_>, Vec<Result<Sent, Error>>) =
        messages.into_iter().map(|message| (message.record, Ok(message.sent))).unzip();
    let batches = Batches::new(&records, None, writer.partitions(None).await?)?;
    let commits = writer.write_by_shard(batches).await;

    let topic_id = handle.topic_id(topic.as_str());
    for (indexes, outcome) in commits {
        let outcome = outcome.map_err(Error::from);
        for (at, index) in indexes.into_iter().enumerate() {
            let record = match &outcome {
                Ok(published) => published[at],
                Err(error) => {
                    responses[index] = Err(error.clone());
                    continue;
                }
            };
            let time = writer.append_time(record).await?;
            if let Ok(sent) = &mut responses[index] {
                sent.message_id = message_id(topic_id, record.partition, record.offset, time);
                sent.sequence_number = queue.is_fifo().then(|| sequence_number(record.offset));
            }
        }
    }
    Ok(responses)
}
