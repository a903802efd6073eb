//! `SendMessage` and `SendMessageBatch`. All messages of a batch are one commit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use logmill_engine::{Ack, Engine, Error as EngineError, Produce};
use logmill_model::limits::RECORD_BYTES_MAX;
use logmill_model::{BatchBuilder, Offset, Record, Right, Timestamp, TopicName, partition_of_key};

use super::batch::{self, Batch, Results};
use crate::api::Caller;
use crate::messages::{MessageIds, NewMessage, Sent, sequence_number};
use crate::settings::Queue;
use crate::{Error, Kind};

/// The messages of a batch may have as much as one.
const BATCH_BYTES_MAX: usize = 1_048_576;

/// Spreads the messages without a group.
static NEXT: AtomicU32 = AtomicU32::new(0);

pub(crate) async fn one(caller: &Caller, message: NewMessage) -> Result<Sent, Error> {
    let (engine, queue) = caller.queue(&message.queue_url, Right::Produce)?;
    let delay = delay_of(&queue, &message)?;
    let new = message.into_record(&queue, engine.now())?;
    if delay > 0 {
        return super::delay::delay(engine, &queue, new, delay).await;
    }
    let mut sent = produce(engine, &queue, vec![new]).await?;
    sent.pop().ok_or_else(|| Error::new(Kind::Internal, "the message has no answer; send it again"))
}

pub(crate) async fn batch(
    caller: &Caller,
    Batch { queue_url, entries }: Batch<NewMessage>,
) -> Result<Results<Sent>, Error> {
    let (engine, queue) = caller.queue(&queue_url, Right::Produce)?;
    batch::check(entries.iter().map(|it| it.id.as_str()))?;
    if entries.iter().map(|it| it.message_body.len()).sum::<usize>() > BATCH_BYTES_MAX {
        let text = format!("the batch is too large; its messages may have {BATCH_BYTES_MAX} bytes");
        return Err(Error::new(Kind::LongBatch, text));
    }
    let (mut results, mut messages, mut later) = (Results::new(), Vec::new(), Vec::new());
    for entry in entries {
        let (id, delay) = (entry.id.clone(), delay_of(&queue, &entry));
        match delay.and_then(|it| Ok((it, entry.into_record(&queue, engine.now())?))) {
            Ok((0, new)) => messages.push(new),
            Ok(new) => later.push(new),
            Err(error) => results.add(id, Err(error)),
        }
    }
    let ids: Vec<String> = messages.iter().map(|(_, sent)| sent.id.clone()).collect();
    if !messages.is_empty() {
        match produce(engine, &queue, messages).await {
            Ok(sent) => results.successful.extend(sent),
            Err(error) => ids.into_iter().for_each(|id| results.add(id, Err(error.clone()))),
        }
    }
    for (delay, new) in later {
        let id = new.1.id.clone();
        results.add(id, super::delay::delay(engine, &queue, new, delay).await);
    }
    Ok(results)
}

/// The delay of a message in seconds.
fn delay_of(queue: &Queue, message: &NewMessage) -> Result<u64, Error> {
    match message.delay_seconds {
        None => Ok(queue.attributes.number("DelaySeconds")),
        Some(0) => Ok(0),
        Some(_) if queue.is_fifo() => {
            let todo = "a delay would change the order of a FIFO queue; send them without";
            Err(Error::parameter("DelaySeconds", "of a message", todo))
        }
        Some(delay) => match u64::try_from(delay) {
            Ok(delay @ ..=900) => Ok(delay),
            _ => Err(Error::parameter("DelaySeconds", delay, "use 0 to 900")),
        },
    }
}

/// Appends messages in one commit, and completes the answers.
async fn produce(
    engine: &Engine,
    queue: &Queue,
    messages: Vec<(Record, Sent)>,
) -> Result<Vec<Sent>, Error> {
    let topic = queue.topic()?;
    let partitions = engine.partition_count(topic).await?;
    let spread = NEXT.fetch_add(1, Ordering::Relaxed) % partitions.max(1);
    let mut by_partition: BTreeMap<u32, (BatchBuilder, Vec<Sent>)> = BTreeMap::new();
    for (record, sent) in messages {
        let partition = record.key.as_ref().map_or(spread, |key| partition_of_key(key, partitions));
        let (batch, answers) = by_partition.entry(partition).or_default();
        batch.push(&record)?;
        answers.push(sent);
    }
    let (mut batches, mut answers) = (Vec::new(), Vec::new());
    for (partition, (batch, sent)) in by_partition {
        let batch = batch.seal();
        let records = batch.plain();
        records.map_or(Ok(()), |records| records.check_produced(RECORD_BYTES_MAX))?;
        batches.push(Produce::new(partition, batch));
        answers.push((partition, sent));
    }
    let acks = engine.produce_all(topic, batches).await?.await?;
    let identity = engine.topic_id(topic)?;
    let ids = MessageIds { upgrade_ts: engine.upgrade_time() };
    let mut all = Vec::new();
    for (ack, (partition, mut sent)) in acks.iter().zip(answers) {
        for (answer, (partition, offset)) in sent.iter_mut().zip(places(ack, partition)) {
            let append_ts = match ack.duplicates.is_empty() {
                true => Some(ack.append_ts),
                false => append_time(engine, topic, partition, offset).await?,
            };
            answer.message_id = ids.id(identity, partition, offset, append_ts);
            answer.sequence_number = queue.is_fifo().then(|| sequence_number(offset));
        }
        all.append(&mut sent);
    }
    Ok(all)
}

/// When a record was appended; None if retention has removed it.
async fn append_time(
    engine: &Engine,
    topic: &TopicName,
    partition: u32,
    offset: Offset,
) -> Result<Option<Timestamp>, Error> {
    match engine.read_partition(topic, partition, offset, 1).await {
        Err(EngineError::OffsetOutOfRange { .. }) => Ok(None),
        chunk => Ok(chunk?.batches.first().map(|stored| stored.envelope.append_ts)),
    }
}

/// Where each record of a batch is. A duplicate is where the first one is.
fn places(ack: &Ack, partition: u32) -> impl Iterator<Item = (u32, Offset)> + '_ {
    let mut next = ack.base_offset;
    (0..).map(move |index| match ack.duplicates.iter().find(|it| it.index == index) {
        Some(first) => (first.partition, first.offset),
        None => {
            let offset = next;
            next = Offset(next.0 + 1);
            (partition, offset)
        }
    })
}

/// The identity of a topic; 0 if it no longer exists.
pub(super) fn identity(engine: &Engine, topic: &str) -> u64 {
    let topic = topic.parse::<TopicName>().ok();
    topic.and_then(|topic| engine.topic_id(&topic).ok()).unwrap_or_default()
}
