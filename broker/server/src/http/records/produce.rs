//! `POST /topics/T/records`: appends the records of a request in one commit, and answers when they are durable.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use axum::extract::{Path, Request};
use axum::http::header::{AUTHORIZATION, HeaderMap};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use logmill_engine::{Ack, Engine, Error, Produce};
use logmill_model::limits::RECORD_BYTES_MAX;
use logmill_model::{
    BatchBuilder, DeliverAt, Header, Offset, Record, Right, ScheduleRequest, Timestamp, TopicName,
    partition_of_key,
};
use logmill_wire::{ErrorCode, Fault};
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tracing::warn;

use super::posted::Form;
use super::{posted, topic_of};
use crate::http::Failure;
use crate::http::body::{receive, receive_signed};
use crate::http::client::Visitor;
use crate::http::signature::{Delivery, is_signed, verify};
use crate::{fault, metrics};

/// Bodies of up to this size are parsed on the reading task, since that takes microseconds.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Permits to parse larger bodies. Each takes several times its size.
static PARSERS: Semaphore = Semaphore::const_new(2);

/// Spreads the records without a key.
static NEXT: AtomicU32 = AtomicU32::new(0);

pub(super) async fn produce(
    Extension(visitor): Extension<Visitor>,
    Path(topic): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let topic = topic_of(&topic)?;
    let (mut head, body) = request.into_parts();
    // A token says more than a signature, which a proxy may have added.
    let is_signed = is_signed(&head.headers) && !head.headers.contains_key(AUTHORIZATION);
    if !is_signed {
        let client = visitor.sign_in(&head.headers).await?;
        client.access.require(Right::Produce, &topic)?;
    }
    let max = Form::of(&head.headers).bytes_max();
    let (signed, (body, mut memory)) = match is_signed {
        true => {
            // Reported after the body, so that the sender is ready to read a redirect.
            let broker = visitor.shard_of(&topic).await;
            let verify =
                |body: &[u8]| check_signature(&broker?.engine, &topic, &head.headers, body);
            let (delivery, received) = receive_signed(body, max, &visitor, verify).await?;
            head.headers.insert(posted::IDEMPOTENCY_KEY, delivery.id);
            (delivery.headers, received)
        }
        false => (Vec::new(), receive(body, max, visitor.memory()).await?),
    };
    let received = Instant::now();
    let broker = visitor.shard_of(&topic).await?;
    let engine = &broker.engine;
    let partitions = engine.partition_count(&topic).await.map_err(|it| engine.located(it))?;
    let (now, is_small) = (engine.now(), body.len() <= INLINE_BYTES_MAX);
    let prepare = move || Batches::of(&head, &body, signed, partitions, now);
    let Batches { batches, is_list, delayed } = match is_small {
        true => prepare()?,
        false => {
            let _permit = PARSERS.acquire().await;
            spawn_blocking(prepare).await.map_err(|_| fault::shutting_down())??
        }
    };
    if let Some(Delayed { partition, record, deliver }) = delayed {
        let scheduled =
            engine.schedule(ScheduleRequest { topic, partition, record, deliver }).await;
        return Ok(Json(scheduled.map_err(|error| engine.located(error))?).into_response());
    }
    // The records were copied.
    let bytes = batches.iter().map(|it| it.batch.bytes().len()).sum();
    memory.shrink(bytes);
    memory.grow(bytes, 0).await;
    let records = batches.iter().map(|it| it.batch.record_count()).sum();
    let partition = batches.first().map_or(0, |it| it.partition);
    let acks = append(engine, &topic, batches).await?;
    metrics::acked(received.elapsed());
    let topic = topic.as_str();
    let duplicates = acks.iter().map(|ack| ack.duplicates.len()).sum();
    if is_list {
        return Ok(Json(Produced { topic, records, duplicates }).into_response());
    }
    let ack = acks.first().ok_or(Error::Unknown)?;
    let (partition, offset) = match ack.duplicates.first() {
        Some(first) => (first.partition, first.offset),
        None => (partition, ack.base_offset),
    };
    let duplicate = duplicates > 0;
    Ok(Json(ProducedRecord { topic, partition, offset, duplicate }).into_response())
}

/// Appends batches, and returns when they are durable.
pub(in crate::http) async fn append(
    engine: &Engine,
    topic: &TopicName,
    batches: Vec<Produce>,
) -> Result<Vec<Ack>, Failure> {
    for Produce { batch, .. } in &batches {
        metrics::received(batch.bytes().len());
        metrics::received_records(batch.record_count());
    }
    let durable = engine.produce_all(topic, batches).await.map_err(|it| engine.located(it))?;
    Ok(durable.await.map_err(|error| engine.of_missing(topic, error))?)
}

/// Checks the signature of a webhook. Unauthenticated clients don't learn which topics exist.
fn check_signature(
    engine: &Engine,
    topic: &TopicName,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Delivery, Failure> {
    let refused = |why: &str| {
        let text = format!("signature refused: {why}");
        Failure::from(Fault::new(ErrorCode::Unauthenticated, text))
    };
    let none = || {
        refused(&format!(
            "there is no topic of this name that has a webhook secret; `logmill topic alter {topic} --webhook-secret` sets it"
        ))
    };
    let (scheme, key) = match engine.webhook(topic) {
        Ok(webhook) => webhook.ok_or_else(none)?,
        Err(Error::UnknownTopic(_)) => return Err(none()),
        Err(error) => {
            warn!(%topic, %error, "can't check the signature of a webhook");
            let text = "signature not checked: the broker can't read the topic's webhook secret; its log says why";
            return Err(Fault::new(ErrorCode::Internal, text).into());
        }
    };
    verify((scheme, &key), headers, body, engine.now()).map_err(|why| refused(&why))
}

/// The answer to one record.
#[derive(Serialize)]
struct ProducedRecord<'a> {
    topic: &'a str,
    partition: u32,
    offset: Offset,
    duplicate: bool,
}

/// The answer to a list.
#[derive(Serialize)]
struct Produced<'a> {
    topic: &'a str,
    records: u32,
    duplicates: usize,
}

/// The records of a request: a batch for each partition that gets some.
pub(super) struct Batches {
    pub(super) batches: Vec<Produce>,
    is_list: bool,
    /// Instead of batches.
    delayed: Option<Delayed>,
}

/// A single record with a `deliver-at` header.
struct Delayed {
    partition: Option<u32>,
    record: Record,
    deliver: DeliverAt,
}

impl Batches {
    pub(super) fn of(
        head: &Parts,
        body: &Bytes,
        signed: Vec<Header>,
        partitions: u32,
        now: Timestamp,
    ) -> Result<Self, Failure> {
        let mut posted = posted::read(&head.headers, head.uri.query(), body, now)?;
        posted.records.iter_mut().for_each(|it| drop(it.headers.splice(0..0, signed.clone())));
        if let ([record], false) = (&mut posted.records[..], posted.is_list)
            && let Some(deliver) = DeliverAt::take(&mut record.headers)?
        {
            let delayed =
                Some(Delayed { partition: posted.partition, record: record.clone(), deliver });
            return Ok(Self { batches: Vec::new(), is_list: false, delayed });
        }
        let mut of_partition: BTreeMap<u32, BatchBuilder> = BTreeMap::new();
        let spread = NEXT.fetch_add(1, Ordering::Relaxed) % partitions.max(1);
        for record in &posted.records {
            let of_key = |key: &Bytes| partition_of_key(key, partitions);
            let partition = posted.partition.or_else(|| record.key.as_ref().map(of_key));
            of_partition.entry(partition.unwrap_or(spread)).or_default().push(record)?;
        }
        let batch = |(partition, batch): (u32, BatchBuilder)| {
            let batch = batch.seal();
            let records = batch.plain();
            records.map_or(Ok(()), |records| records.check_produced(RECORD_BYTES_MAX))?;
            Ok(Produce::new(partition, batch))
        };
        let batches = of_partition.into_iter().map(batch).collect::<Result<_, Failure>>()?;
        Ok(Self { batches, is_list: posted.is_list, delayed: None })
    }
}
