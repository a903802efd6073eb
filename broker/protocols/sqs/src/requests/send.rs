//! `SendMessage` and `SendMessageBatch`. A batch is one commit in each shard of its messages.

use logmill_model::{Record, Right};
use logmill_service::{Batches, Queue as Handle};

use super::batch::{self, Batch, Results};
use crate::client::Client;
use crate::messages::{NewMessage, Sent, message_id, sequence_number};
use crate::settings::Queue;
use crate::{Error, Kind};

/// The total size limit of a batch, which equals that of a single message.
const BATCH_BYTES_MAX: usize = 1_048_576;

pub(crate) async fn one(client: &Client, message: NewMessage) -> Result<Sent, Error> {
    let (handle, queue) = client.queue(&message.queue_url, Right::Produce)?;
    let delay = delay_seconds(&queue, &message)?;
    let new = message.into_record(&handle, &queue, client)?;
    if delay > 0 {
        return super::delay::delay(&handle, &queue, new.0, new.1, delay).await;
    }
    let mut sent = produce(client, &handle, &queue, vec![new]).await?;
    sent.pop()
        .ok_or_else(|| Error::new(Kind::Internal, "no result for the message; retry the request"))?
}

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
    let mut messages = Vec::new();
    let mut later = Vec::new();
    for entry in entries {
        let id = entry.id.clone();
        let delay = delay_seconds(&queue, &entry);
        match delay.and_then(|seconds| Ok((seconds, entry.into_record(&handle, &queue, client)?))) {
            Ok((0, new)) => messages.push(new),
            Ok(new) => later.push(new),
            Err(error) => results.add(id, Err(error)),
        }
    }
    let ids: Vec<String> = messages.iter().map(|(_, sent)| sent.id.clone()).collect();
    if !messages.is_empty() {
        match produce(client, &handle, &queue, messages).await {
            Ok(outcomes) => {
                for (id, outcome) in ids.into_iter().zip(outcomes) {
                    match outcome {
                        Ok(sent) => results.successful.push(sent),
                        Err(error) => results.add(id, Err(error)),
                    }
                }
            }
            Err(error) => ids.into_iter().for_each(|id| results.add(id, Err(error.clone()))),
        }
    }
    for (delay, (record, sent)) in later {
        let id = sent.id.clone();
        results.add(id, super::delay::delay(&handle, &queue, record, sent, delay).await);
    }
    Ok(results)
}

/// The delay of a message in seconds.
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

/// Appends messages in one commit per shard, and returns the outcome of each.
async fn produce(
    client: &Client,
    handle: &Handle,
    queue: &Queue,
    messages: Vec<(Record, Sent)>,
) -> Result<Vec<Result<Sent, Error>>, Error> {
    let topic = queue.topic()?;
    let writer = client.caller.writer(topic)?.for_queue(handle.name.clone());
    let (records, mut responses): (Vec<_>, Vec<Result<Sent, Error>>) =
        messages.into_iter().map(|(record, sent)| (record, Ok(sent))).unzip();
    let batches = Batches::new(&records, None, writer.partitions(None).await?)?;
    let commits = writer.publish_by_shard(batches).await;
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
