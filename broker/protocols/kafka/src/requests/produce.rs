//! Handles Produce requests. Each partition of a request is a separate commit.

mod retries;
mod rules;

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{ProducerStamp, RecordBatch, Timestamp, TransactionalId};
use logmill_service::{Ack, Permission, Produce, TopicWriter};

pub(crate) use self::retries::Retries;
use self::rules::{RECORD_ERRORS_MAX, Rules, Violation};
use super::translation::{INLINE_BYTES_MAX, Translator};
use super::{index, signed};
use crate::error::{self, ApiError};
use crate::messages::{
    ProducePartition, ProduceRequest, ProduceResponse, ProduceTopic, ProducedPartition,
    ProducedTopic, RecordError,
};
use crate::records::{Produced, is_compressed, read_batch};
use crate::session::Session;

static TRANSLATOR: Translator = Translator::new();

/// The result of one partition's batch: its acknowledgment once it is durable, or a Kafka error.
type Outcome = Result<Ack, ApiError>;

/// Submits the batches of a Produce request to the log, in order. The returned future yields the
/// response once they are durable, or `None` for `acks=0`.
pub(crate) async fn produce(
    session: &mut Session,
    request: ProduceRequest,
) -> impl Future<Output = Option<ProduceResponse>> + Send + use<> {
    let transaction = request.transaction.map(|id| authorize(session, &id)).transpose();
    let mut pending = Vec::new();
    let mut errors_left = RECORD_ERRORS_MAX;
    for ProduceTopic { name, partitions } in request.topics {
        let topic = match (&transaction, name.parse()) {
            (Err(error), _) => Err(*error),
            _ if !(-1..=1).contains(&request.acks) => Err(error::INVALID_REQUIRED_ACKS),
            (Ok(_), Ok(topic)) => session.caller().writer(&topic).map_err(error::code),
            (Ok(_), Err(_)) => Err(error::INVALID_TOPIC),
        };
        let transaction = transaction.as_ref().ok().and_then(Option::as_ref);
        let record = topic.as_ref().ok().and_then(TopicWriter::record);
        let rules = record.as_deref().map(Rules::from).unwrap_or_default();

        let mut appends = Vec::new();
        for ProducePartition { partition, records } in partitions {
            let mut invalid = Vec::new();
            let now = session.home.now();
            let appended = match &topic {
                Ok(writer) => {
                    append(writer, transaction, rules, now, partition, records, &mut invalid).await
                }
                Err(error) => Err((*error, None)),
            };
            invalid.truncate(errors_left);
            invalid.shrink_to_fit();
            errors_left -= invalid.len();
            appends.push((partition, appended.map(Box::pin), invalid));
        }
        pending.push((name, rules, appends));
    }

    let retries = Arc::clone(&session.retries);
    async move {
        let mut topics = Vec::new();
        for (name, rules, appends) in pending {
            let mut partitions = Vec::new();
            for (partition, appended, record_errors) in appends {
                let outcome = match appended {
                    Ok(durable) => durable.await,
                    Err(error) => Err(error),
                };
                let response = partition_response(partition, rules, outcome);
                let error = retries.lock().await.report(&name, partition, response.error);
                partitions.push(ProducedPartition { error, record_errors, ..response });
            }
            topics.push(ProducedTopic { name, partitions });
        }
        (request.acks != 0).then_some(ProduceResponse { topics, throttle_ms: 0 })
    }
}

/// Parses a transactional ID, and checks that the client may use it.
fn authorize(session: &Session, id: &str) -> Result<TransactionalId, i16> {
    let id = id.parse().map_err(|_| error::INVALID_REQUEST)?;
    let authorized = session.caller().authorize("produce", &Permission::Transaction(&id));
    authorized.map_err(|fault| match error::code(fault) {
        error::TOPIC_AUTHORIZATION_FAILED => error::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
        code => code,
    })?;
    Ok(id)
}

fn partition_response(partition: i32, rules: Rules, outcome: Outcome) -> ProducedPartition {
    let base = ProducedPartition { partition, append_ts: -1, ..ProducedPartition::default() };
    match outcome {
        Ok(ack) => ProducedPartition {
            base_offset: signed(ack.base_offset.0),
            append_ts: if rules.uses_append_time { signed(ack.append_ts.0) } else { -1 },
            ..base
        },
        Err((error, text)) => ProducedPartition { error, base_offset: -1, start: -1, text, ..base },
    }
}

/// Translates a Kafka batch to Logmill's format, and checks it against the topic's rules.
fn translate(records: &Bytes, rules: Rules, now: Timestamp) -> Result<Produced, Violation> {
    let produced = read_batch(records, now)
        .map_err(|bad| ((error::batch_code(&bad), Some(bad.to_string())), Vec::new()))?;
    rules.check(&produced.batches, now)?;
    Ok(produced)
}

/// Translates one partition's batch and submits it to the log. The returned future resolves once
/// the batch is durable. If records break the topic's rules, fails and lists them in `invalid`.
async fn append(
    writer: &TopicWriter,
    transaction: Option<&TransactionalId>,
    rules: Rules,
    now: Timestamp,
    partition: i32,
    records: Option<Bytes>,
    invalid: &mut Vec<RecordError>,
) -> Result<impl Future<Output = Outcome> + Send + use<>, ApiError> {
    let records = records.unwrap_or_default();
    rules.check_size(records.len())?;
    let failed = error::reject(error::INVALID_RECORD);
    let is_inline = records.len() <= INLINE_BYTES_MAX && !is_compressed(&records);
    let read = TRANSLATOR.run(is_inline, move || translate(&records, rules, now)).await;
    let read = read.map_err(&failed)?;
    let Produced { batches, producer, is_transactional } = read.map_err(|(error, records)| {
        *invalid = records;
        error
    })?;

    let producer =
        producer.map(|stamp| ProducerStamp { epoch: stamp.epoch + KAFKA_EPOCHS, ..stamp });
    let transaction = if is_transactional {
        Some(transaction.ok_or((error::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, None))?)
    } else {
        None
    };

    // If the batch was split, each part continues the sequence numbers of the previous one.
    let mut next = producer;
    let part = |batch: RecordBatch| {
        let producer = next;
        if let Some(next) = &mut next {
            next.first_sequence += u64::from(batch.record_count());
        }
        Produce { producer, ..Produce::new(index(partition), batch) }
    };
    let request = logmill_service::ProduceRequest {
        batches: batches.into_iter().map(part).collect(),
        transaction: transaction.cloned(),
        ..Default::default()
    };

    let durable = writer.append(request).await.map_err(&failed)?;
    Ok(async move {
        let acks = durable.await.map_err(failed)?;
        acks.into_iter().next().ok_or((error::UNKNOWN, None))
    })
}
