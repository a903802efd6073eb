//! `POST /topics/T/records`: appends the records in one commit and responds once they are durable.
//!
//! The sender is either a client with a token, an anonymous client, or a webhook *provider*, such
//! as GitHub, whose signed request is called a *delivery*.

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::HeaderValue;
use axum::http::request::Parts;
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use logmill_model::limits::VALUE_BYTES_MAX;
use logmill_model::{
    DeliverAt, Header, Offset, Pointer, Record, RecordBatch, RecordRef, Right, Timestamp, TopicName,
};
use logmill_service::{
    Batches, Caller, ExplicitKeys, MemoryPermit, Permission, Published, Stored, TopicWriter,
    WriteOrder, ops,
};
use logmill_task::{Canceled, blocking};
use logmill_wire::{ErrorCode, Fault, ScheduleRequest};
use serde::Serialize;
use tokio::sync::Semaphore;
use utoipa::ToSchema;

use super::posted::{self, Form};
use super::{IDEMPOTENCY_KEY, cloud_events, parse_topic};
use crate::Failure;
use crate::body::{receive, receive_signed};
use crate::client::Visitor;
use crate::path::Path;
use crate::signature::{Provider, is_signed, verify};

/// The name of the response header that carries a warning about an accepted request.
pub(super) const WARNING: &str = "logmill-warning";
/// Bodies of up to this size are parsed on the request's own task, since that takes microseconds.
/// Larger ones are parsed on a blocking thread.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Limits how many bodies above [`INLINE_BYTES_MAX`] are parsed at once, because parsing takes
/// several times their size in memory.
static PARSERS: Semaphore = Semaphore::const_new(2);

/// Authenticates a produce request, decodes its records, and writes or schedules them.
pub(super) async fn produce(
    Extension(visitor): Extension<Visitor>,
    Path(topic): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let topic = parse_topic(&topic)?;
    let (head, body) = request.into_parts();

    let has_token = !visitor.bearer_token(&head.headers)?.is_empty();
    // A token takes precedence over a signature, which a proxy may have added.
    let is_signed = !has_token && is_signed(&head.headers);
    let (caller, provider, (body, mut memory)) = if is_signed {
        let authenticate = |body: &[u8]| {
            let shard = visitor.shard(Some(&topic))?;
            let verify = |scheme, key: &_| verify(scheme, key, &head.headers, body, shard.now());
            Ok::<_, Failure>(visitor.peer.authenticate_webhook(&shard, &topic, verify)?)
        };
        let (caller, provider, received) =
            receive_signed(body, VALUE_BYTES_MAX, &visitor, authenticate).await?;
        (caller, Some(provider), received)
    } else {
        let caller = visitor.sign_in(&head.headers).await?;
        let received = receive_from_client(&caller, &topic, &head, body).await?;
        (caller, None, received)
    };

    let shard = visitor.shard(Some(&topic))?;
    if !has_token && !is_signed {
        visitor.peer.authorize_unsigned(&shard, &topic)?;
    }

    let now = shard.now();
    let writer = caller.writer(&topic)?;
    let partitions = writer.partitions(None).await?;
    let definition = writer.record();
    let key_from = definition.as_ref().and_then(|topic| topic.webhook_key.clone());
    let is_spread = definition.as_ref().is_some_and(|topic| topic.is_spread());
    let keys = ExplicitKeys { is_webhook: provider.is_some(), is_spread };
    let has_dedupe_window = definition.is_none_or(|topic| topic.policy.dedupe_window_ms.is_some());
    // A provider may change the body when it repeats a delivery.
    let has_request_key = provider.is_none() && head.headers.contains_key(IDEMPOTENCY_KEY);
    let is_small = body.len() <= INLINE_BYTES_MAX;

    let decode = move || match provider {
        Some(provider) => {
            Decoded::from_webhook(provider, key_from.as_ref(), head, &body, partitions, keys, now)
        }
        None => Decoded::parse(&head, &body, Vec::new(), None, partitions, keys, now),
    };
    let (decoded, warning) = if is_small {
        decode()?
    } else {
        let _permit = PARSERS.acquire().await;
        blocking(decode).await.map_err(|Canceled| Fault::shutting_down())??
    };

    let warning = AppendHeaders(warning.map(|text| (WARNING, text)));
    let ack = |response: Response| match provider {
        Some(provider) if provider.needs_empty_ack => warning.into_response(),
        _ => (warning, response).into_response(),
    };
    let (batches, is_list) = match decoded {
        Decoded::Records { batches, is_list } => (batches, is_list),
        Decoded::Delayed { partition, record, deliver } => {
            let request = ScheduleRequest { topic, partition, record, deliver };
            let schedule = caller.call(ops::ScheduleCreate(request.into())).await?;
            return Ok(ack(Json(schedule).into_response()));
        }
        Decoded::Handshake(response) => return Ok(response.into_response()),
    };

    // The batches are copies, so charge their size instead of the body's.
    let bytes = batches.iter().map(|batch| batch.bytes().len()).sum();
    memory.shrink(bytes);
    memory.grow(bytes, 0).await;

    let sent = if has_request_key { batches.iter().next().cloned() } else { None };
    let stored = writer.write(batches, WriteOrder::Relaxed).await?.await?;
    if let (Some(sent), Stored::At(published)) = (sent, &stored) {
        Box::pin(reject_reused_key(&writer, &sent, published[0])).await?;
    }
    Ok(ack(respond(topic.as_str(), stored, is_list, has_dedupe_window)))
}

/// Checks that `caller` may produce to `topic`, and receives a body of the size that the topic allows.
async fn receive_from_client(
    caller: &Caller,
    topic: &TopicName,
    head: &Parts,
    body: Body,
) -> Result<(Bytes, MemoryPermit), Failure> {
    caller.authorize("produce", &Permission::Topic(Right::Produce, topic))?;

    // The limit stops the reading of a body that the topic would reject anyway.
    let definition = caller.writer(topic)?.record();
    let value_bytes_max =
        definition.map_or(VALUE_BYTES_MAX, |topic| topic.policy.value_bytes_max());
    let max = Form::from_headers(&head.headers).bytes_max(value_bytes_max);

    match receive(body, max, caller.identity().requests()).await {
        Err(failure) if failure.status() == StatusCode::PAYLOAD_TOO_LARGE => {
            Err(failure.with_hint("it follows from the topic's max-record-size"))
        }
        received => received,
    }
}

/// Fails if the only record of `sent` was dropped as the duplicate of a record with another key or
/// value, as the IETF draft "The Idempotency-Key HTTP Header Field" requires. Headers are not
/// compared, since a retry may have another trace context.
async fn reject_reused_key(
    writer: &TopicWriter,
    sent: &RecordBatch,
    published: Published,
) -> Result<(), Failure> {
    let Some(original) = writer.original(published).await? else { return Ok(()) };
    let records = sent.decompressed()?;
    let is_same = |record: RecordRef<'_>| {
        record.key == original.key.as_deref() && record.value == original.value.as_deref()
    };
    if records.iter().all(is_same) {
        return Ok(());
    }

    let Published { partition, offset, .. } = published;
    let text = format!(
        "this Idempotency-Key was used for a record with another key or value, at offset {offset} of partition {partition}; nothing was stored; if this is a retry, the original stands, and only another event needs a new Idempotency-Key"
    );
    Err(Fault::new(ErrorCode::IdempotencyKeyReused, text).into())
}

/// Builds the response to a successful write. `is_list` means that the body was a list of records.
fn respond(topic: &str, stored: Stored, is_list: bool, has_dedupe_window: bool) -> Response {
    let published = match stored {
        Stored::At(published) => published,
        Stored::Forwarded { records, has_arrived, .. } => {
            let status = if has_arrived { StatusCode::OK } else { StatusCode::ACCEPTED };
            // Other shards do not report their duplicates. Without a window, only records that have
            // no idempotency keys are forwarded.
            let duplicates = if has_dedupe_window { None } else { Some(0) };
            return (status, Json(Produced { topic, records, duplicates })).into_response();
        }
    };

    let duplicates = published.iter().filter(|record| record.append_ts.is_none()).count();
    match published[..] {
        [Published { partition, offset, .. }] if !is_list => {
            Json(ProducedRecord { topic, partition, offset, duplicate: duplicates > 0 })
                .into_response()
        }
        _ => Json(Produced { topic, records: published.len(), duplicates: Some(duplicates) })
            .into_response(),
    }
}

/// The response for a single record.
#[derive(Serialize, ToSchema)]
pub(super) struct ProducedRecord<'a> {
    /// The topic.
    topic: &'a str,
    /// The record's partition.
    partition: u32,
    /// The record's offset, or for a duplicate that of the original.
    #[schema(value_type = u64)]
    offset: Offset,
    /// Whether the record was dropped, because the topic has one with the same idempotency key.
    duplicate: bool,
}

/// The response for a list of records.
#[derive(Serialize, ToSchema)]
#[schema(as = ProducedList)]
#[schema(examples(json!({"topic": "orders", "records": 2, "duplicates": 0})))]
pub(super) struct Produced<'a> {
    /// The topic.
    topic: &'a str,
    /// The number of records in the request.
    records: usize,
    /// How many of them were dropped as duplicates. Absent if the topic has a dedupe window, and the records
    /// are for several shards of a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    duplicates: Option<usize>,
}

/// The decoded content of a produce request.
pub(super) enum Decoded {
    /// Records to append now. `is_list` means that the body was a list, even if of one record.
    Records { batches: Batches, is_list: bool },
    /// A single record with a `deliver-at` header, which is scheduled instead of appended.
    Delayed { partition: Option<u32>, record: Record, deliver: DeliverAt },
    /// A webhook provider's check of the endpoint, which stores no record. Holds the response body
    /// that the provider expects.
    Handshake(String),
}

impl Decoded {
    /// Decodes an authenticated webhook delivery, and returns it with a warning for the response,
    /// if any. `key_from` points to the record key in the body.
    fn from_webhook(
        provider: &Provider,
        key_from: Option<&Pointer>,
        mut head: Parts,
        body: &Bytes,
        partitions: u32,
        keys: ExplicitKeys,
        now: Timestamp,
    ) -> Result<(Self, Option<String>), Failure> {
        let delivery =
            provider.read(&head.headers, body).map_err(|error| Failure::bad(error.to_string()))?;
        reject_unsigned_input(provider, &head, delivery.id.as_ref())?;
        if let Some(id) = delivery.id {
            head.headers.insert(IDEMPOTENCY_KEY, id);
        }
        // A handshake is parsed too, so that an invalid URL fails when the webhook is configured.
        let (decoded, warning) =
            Self::parse(&head, &delivery.value, delivery.headers, key_from, partitions, keys, now)?;
        Ok((delivery.handshake.map_or(decoded, Self::Handshake), warning))
    }

    /// Decodes a produce request, and returns it with a warning for the response, if any.
    ///
    /// For a webhook delivery, `signed` holds the provider's headers, which are put first in each
    /// record, and `signed_key` points to the record key in the body.
    pub(super) fn parse(
        head: &Parts,
        body: &Bytes,
        signed: Vec<Header>,
        signed_key: Option<&Pointer>,
        partitions: u32,
        keys: ExplicitKeys,
        now: Timestamp,
    ) -> Result<(Self, Option<String>), Failure> {
        let mut posted = posted::read(&head.headers, head.uri.query(), body, signed_key, now)?;
        for record in &mut posted.records {
            record.headers.splice(0..0, signed.clone());
        }

        if !posted.is_list
            && let [record] = &mut posted.records[..]
            && let Some(deliver) = DeliverAt::take_from_input(&mut record.headers)?
        {
            let delayed =
                Self::Delayed { partition: posted.partition, record: record.clone(), deliver };
            return Ok((delayed, posted.warning));
        }

        let batches =
            Batches::with_explicit_keys(&posted.records, posted.partition, partitions, keys)?;
        Ok((Self::Records { batches, is_list: posted.is_list }, posted.warning))
    }
}

/// Rejects the parts of a webhook delivery that its signature does not cover, if they could expire,
/// delay or deduplicate the record, replace its value, or pass for the provider's metadata. `id` is
/// the delivery's ID.
///
/// Otherwise, an attacker could replay a delivery with such changes, and the provider's own retry
/// would be dropped as a duplicate.
fn reject_unsigned_input(
    provider: &Provider,
    head: &Parts,
    id: Option<&HeaderValue>,
) -> Result<(), Failure> {
    let unsigned = |what: &str, advice: &str| {
        Failure::bad(format!(
            "a webhook delivery must not set {what}, which its signature does not cover; {advice}"
        ))
    };
    let remove = "remove it, or use a token";

    let form = Form::from_headers(&head.headers);
    if form.is_list() {
        return Err(unsigned("the content type of a list", "send one record, or use a token"));
    }
    if form == Form::Event {
        let advice = "send a structured CloudEvent, or use a token";
        return Err(unsigned("CloudEvents attributes as headers", advice));
    }

    let options = posted::options(&head.headers, head.uri.query())?;
    if options.is_tombstone {
        return Err(unsigned("tombstone", remove));
    }
    for header in &options.headers {
        let name = header.name.as_str();
        if name == IDEMPOTENCY_KEY {
            // GitLab repeats the ID as `Idempotency-Key`.
            if provider.signs_id() && id.is_none_or(|id| header.value != id.as_bytes()) {
                return Err(Failure::bad(format!(
                    "a webhook delivery must not set an idempotency key other than the provider's signed ID; {remove}"
                )));
            }
        } else if Header::CONTROLS.contains(&name) {
            let advice = format!(
                "{remove}. To expire records, use `logmill topic alter TOPIC --ttl DURATION`"
            );
            return Err(unsigned(name, &advice));
        } else if provider.defines_header(name) || cloud_events::is_attribute_header(name) {
            return Err(unsigned(
                name,
                "this header is reserved for the provider, so choose another name",
            ));
        }
    }
    Ok(())
}
