//! Produces batches. Each partition of a request is a separate commit.

use bytes::Bytes;
use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{ProducerStamp, RecordBatch, Timestamp};
use logmill_service::{Ack, ErrorCode, Fault, Produce, TopicWriter, ops};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::{index, signed};
use crate::error::{self, ApiError, NONE, TRANSACTIONAL_ID_AUTHORIZATION_FAILED};
use crate::messages::{
    InitProducerIdRequest, InitProducerIdResponse, ProducePartition, ProduceRequest,
    ProduceResponse, ProduceTopic, ProducedPartition, ProducedTopic,
};
use crate::records::{Produced, is_compressed, read_batch};
use crate::session::Session;

/// Uncompressed batches of up to this size are translated on the reading task, since that takes microseconds.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Limits concurrent translation of other batches. Each may decompress to the size of a commit.
static TRANSLATIONS: Semaphore = Semaphore::const_new(4);

/// The result of a batch: durable, or an error with its text.
type Outcome = Result<Ack, ApiError>;

/// Sequences the batches. The returned future yields the response once they are durable, or `None`
/// for `acks=0`.
pub(crate) async fn produce(
    session: &mut Session,
    request: ProduceRequest,
) -> impl Future<Output = Option<ProduceResponse>> + Send + use<> {
    let has_transaction = request.transaction.is_some();
    let mut pending = Vec::new();
    for ProduceTopic { name, partitions } in request.topics {
        let topic = match name.parse() {
            _ if has_transaction => Err(TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
            _ if !(-1..=1).contains(&request.acks) => Err(error::INVALID_REQUIRED_ACKS),
            Ok(topic) => session.caller().writer(&topic).map_err(error::code),
            Err(_) => Err(error::INVALID_TOPIC),
        };
        let mut appends = Vec::new();
        for ProducePartition { partition, records } in partitions {
            let appended = match &topic {
                Ok(writer) => append(writer, session.home.now(), partition, records).await,
                Err(error) => Err((*error, None)),
            };
            appends.push((partition, appended.map(Box::pin)));
        }
        pending.push((name, appends));
    }
    async move {
        let mut topics = Vec::new();
        for (name, appends) in pending {
            let mut partitions = Vec::new();
            for (partition, appended) in appends {
                let outcome = match appended {
                    Ok(durable) => durable.await,
                    Err(error) => Err(error),
                };
                partitions.push(partition_response(partition, outcome));
            }
            topics.push(ProducedTopic { name, partitions });
        }
        (request.acks != 0).then_some(ProduceResponse { topics, throttle_ms: 0 })
    }
}

fn partition_response(partition: i32, outcome: Outcome) -> ProducedPartition {
    let base = ProducedPartition { partition, append_ts: -1, ..ProducedPartition::default() };
    match outcome {
        Ok(ack) => ProducedPartition { base_offset: signed(ack.base_offset.0), ..base },
        Err((error, text)) => ProducedPartition { error, base_offset: -1, start: -1, text, ..base },
    }
}

async fn append(
    writer: &TopicWriter,
    now: Timestamp,
    partition: i32,
    records: Option<Bytes>,
) -> Result<impl Future<Output = Outcome> + Send + use<>, ApiError> {
    let records = records.unwrap_or_default();
    let failed = error::reject(error::INVALID_RECORD);
    let read = match records.len() <= INLINE_BYTES_MAX && !is_compressed(&records) {
        true => read_batch(&records, now),
        false => {
            let _permit = TRANSLATIONS.acquire().await;
            let read = spawn_blocking(move || read_batch(&records, now)).await;
            read.map_err(|_| failed(Fault::shutting_down()))?
        }
    };
    let Produced { batches, producer } =
        read.map_err(|bad| (error::batch_code(&bad), Some(bad.to_string())))?;
    let producer =
        producer.map(|stamp| ProducerStamp { epoch: stamp.epoch + KAFKA_EPOCHS, ..stamp });
    let mut next = producer;
    let part = |batch: RecordBatch| {
        let producer = next;
        if let Some(next) = &mut next {
            next.first_sequence += u64::from(batch.record_count());
        }
        Produce { producer, ..Produce::new(index(partition), batch) }
    };
    let parts: Vec<Produce> = batches.into_iter().map(part).collect();
    let durable = writer.append(parts).await.map_err(&failed)?;
    Ok(
        async move { durable.await.map_err(failed)?.into_iter().next().ok_or((error::UNKNOWN, None)) },
    )
}

pub(crate) async fn init_producer_id(
    session: &mut Session,
    _: i16,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let reject = |error| InitProducerIdResponse { throttle_ms: 0, error, producer: -1, epoch: -1 };
    if request.transaction.is_some() {
        return reject(TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
    }
    match session.caller().call(ops::ProducerRegister { name: None }).await {
        Ok(producer) => InitProducerIdResponse {
            throttle_ms: 0,
            error: NONE,
            producer: signed(producer.id),
            epoch: 0,
        },
        Err(fault) if fault.code == ErrorCode::Forbidden => {
            reject(error::CLUSTER_AUTHORIZATION_FAILED)
        }
        Err(fault) => reject(error::code(fault)),
    }
}
