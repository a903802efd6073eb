//! Produces batches. Each partition of a request is a commit of its own.

use bytes::Bytes;
use logmill_engine::{Ack, Engine, Error, Produce};
use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{ProducerStamp, RecordBatch, Right, TopicName};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::{index, signed, topic};
use crate::error::{self, NONE, TRANSACTIONAL_ID_AUTHORIZATION_FAILED};
use crate::messages::{
    InitProducerIdRequest, InitProducerIdResponse, ProducePartition, ProduceRequest,
    ProduceResponse, ProduceTopic, ProducedPartition, ProducedTopic,
};
use crate::records::{Produced, is_compressed, read_batch};
use crate::session::Session;

/// Uncompressed batches of up to this size are translated on the reading task, since that takes microseconds.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Permits to translate other batches. Each may decompress to the size of a commit.
static TRANSLATIONS: Semaphore = Semaphore::const_new(4);

/// The result of a batch: durable, or an error with its text.
type Outcome = Result<Ack, (i16, String)>;

/// Fixes the order of the batches. The future has the answer when they are durable; None if the client wants none.
pub(crate) async fn produce(
    session: &mut Session,
    request: ProduceRequest,
) -> impl Future<Output = Option<ProduceResponse>> + Send + use<> {
    let has_transaction = request.transaction.is_some();
    let mut pending = Vec::new();
    for ProduceTopic { name, partitions } in request.topics {
        let topic = match topic(session, &name, Right::Produce) {
            _ if has_transaction => Err(TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
            _ if !(-1..=1).contains(&request.acks) => Err(error::INVALID_REQUIRED_ACKS),
            topic => topic,
        };
        let mut of_topic = Vec::new();
        for ProducePartition { partition, records } in partitions {
            let appended = match &topic {
                Ok(topic) => append(session.engine_of(topic), topic, partition, records).await,
                Err(error) => Err((*error, String::new())),
            };
            of_topic.push((partition, appended.map(Box::pin)));
        }
        pending.push((name, of_topic));
    }
    async move {
        let mut topics = Vec::new();
        for (name, of_topic) in pending {
            let mut partitions = Vec::new();
            for (partition, appended) in of_topic {
                let outcome = match appended {
                    Ok(durable) => durable.await,
                    Err(error) => Err(error),
                };
                partitions.push(answered(partition, outcome));
            }
            topics.push(ProducedTopic { name, partitions });
        }
        (request.acks != 0).then_some(ProduceResponse { topics, throttle_ms: 0 })
    }
}

fn answered(partition: i32, outcome: Outcome) -> ProducedPartition {
    let nothing = ProducedPartition { partition, append_ts: -1, ..ProducedPartition::default() };
    match outcome {
        Ok(ack) => ProducedPartition { base_offset: signed(ack.base_offset.0), ..nothing },
        Err((error, text)) => {
            ProducedPartition { error, base_offset: -1, start: -1, text: Some(text), ..nothing }
        }
    }
}

async fn append(
    engine: &Engine,
    topic: &TopicName,
    partition: i32,
    records: Option<Bytes>,
) -> Result<impl Future<Output = Outcome> + Send + use<>, (i16, String)> {
    let (records, now) = (records.unwrap_or_default(), engine.now());
    let read = match records.len() <= INLINE_BYTES_MAX && !is_compressed(&records) {
        true => read_batch(&records, now),
        false => {
            let _permit = TRANSLATIONS.acquire().await;
            let read = spawn_blocking(move || read_batch(&records, now)).await;
            read.map_err(|_| failed(&Error::ShuttingDown))?
        }
    };
    let Produced { batches, producer } =
        read.map_err(|it| (error::of_batch(&it), it.to_string()))?;
    let producer = producer.map(|it| ProducerStamp { epoch: it.epoch + KAFKA_EPOCHS, ..it });
    let mut next = producer;
    let part = |batch: RecordBatch| {
        let producer = next;
        if let Some(next) = &mut next {
            next.first_sequence += u64::from(batch.record_count());
        }
        Produce { producer, ..Produce::new(index(partition), batch) }
    };
    let parts: Vec<Produce> = batches.into_iter().map(part).collect();
    let durable = engine.produce_all(topic, parts).await;
    let durable = durable.map_err(|error| failed(&error))?;
    Ok(async move {
        let ack = durable.await.and_then(|acks| acks.into_iter().next().ok_or(Error::Unknown));
        ack.map_err(|error| failed(&error))
    })
}

fn failed(error: &Error) -> (i16, String) {
    (error::of_engine(error), error.to_string())
}

pub(crate) async fn init_producer_id(
    session: &mut Session,
    _: i16,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let refused = |error| InitProducerIdResponse { throttle_ms: 0, error, producer: -1, epoch: -1 };
    if request.transaction.is_some() {
        return refused(TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
    }
    if !session.has(Right::Produce) {
        return refused(error::CLUSTER_AUTHORIZATION_FAILED);
    }
    match session.engine().register_producer(None).await {
        Ok(producer) => InitProducerIdResponse {
            throttle_ms: 0,
            error: NONE,
            producer: signed(producer.id),
            epoch: 0,
        },
        Err(error) => refused(error::of_engine(&error)),
    }
}
