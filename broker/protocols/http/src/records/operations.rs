//! The `OpenAPI` documentation of the operations that produce and read records.

use logmill_model::limits::{TOPIC_NAME_BYTES_MAX, VALUE_BYTES_DEFAULT};
use logmill_model::{DeliverAt, TTL_HEADER, as_ms, format_duration};
use logmill_wire::ErrorCode;
use serde_json::json;
use utoipa::openapi::path::{OperationBuilder, ParameterBuilder};
use utoipa::openapi::request_body::{RequestBody, RequestBodyBuilder};
use utoipa::openapi::{OneOfBuilder, ResponseBuilder, Type};

use super::posted::{TRACE, TRACE_STATE};
use super::produce::{Produced, ProducedRecord, WARNING};
use super::read::{END, NEXT};
use super::{IDEMPOTENCY_KEY, TAG, cloud_events};
use crate::limits::{
    HTTP_RECORDS_BYTES_MAX, HTTP_RESPONSE_RECORDS_DEFAULT, HTTP_RESPONSE_RECORDS_MAX, HTTP_WAIT_MAX,
};
use crate::openapi::describe::{
    Cause, JSON, NDJSON, TEXT, content, guarded, header, operation, path, query, requires,
    response, response_header,
};
use crate::openapi::schemas::{
    CLOUD_EVENT, DURATION, NEW_RECORD, RECORD, SCHEDULED, any, array, integer, long, named,
    record_example, reference, string, typed,
};
use crate::signature;

const WARNING_TEXT: &str =
    "Present if a name in `header` differs from a control header only in case.";

const UNKNOWN_TOPIC: Cause = (ErrorCode::UnknownTopic, "The topic does not exist.");
const UNKNOWN_PARTITION: Cause = (ErrorCode::UnknownPartition, "The partition does not exist.");
const TOPIC_REPLACED: Cause =
    (ErrorCode::TopicReplaced, "The topic was deleted and created again during the request.");

const PRODUCE_ERRORS: [Cause; 13] = [
    UNKNOWN_TOPIC,
    UNKNOWN_PARTITION,
    TOPIC_REPLACED,
    (ErrorCode::MalformedBatch, "A record is invalid."),
    (ErrorCode::ReservedHeader, "A record has a header that only the broker may set."),
    (ErrorCode::RecordTooLarge, "The body or a record is too large."),
    (ErrorCode::BatchTooLarge, "The records are too many or too large for one commit."),
    (ErrorCode::RouterRejected, "A router of the topic rejected the records."),
    (
        ErrorCode::IdempotencyKeyReused,
        "The topic has a different record with this `Idempotency-Key`.",
    ),
    (ErrorCode::RouterNotReady, "A router of the topic cannot run yet."),
    (ErrorCode::Unavailable, "A list spans shards, and one of them accepts no records now."),
    (ErrorCode::DiskFull, "The broker's disk is full."),
    (ErrorCode::TopicFull, "The topic is at its size limit, and rejects new records."),
];

const READ_ERRORS: [Cause; 5] = [
    UNKNOWN_TOPIC,
    UNKNOWN_PARTITION,
    TOPIC_REPLACED,
    (ErrorCode::OffsetOutOfRange, "The partition does not have the offset in `from`."),
    (ErrorCode::Corrupt, "The records are corrupt on disk."),
];

fn topic() -> ParameterBuilder {
    let name = string().pattern(Some("^[A-Za-z0-9._-]+$")).max_length(Some(TOPIC_NAME_BYTES_MAX));
    path("topic", name, "orders", "The name of the topic.")
}

pub(super) fn produce() -> OperationBuilder {
    let text = "Appends records in one commit: all of them are stored, or none. The response is \
        sent when they are durable. The token needs the right `produce`.\n\n\
        A topic with a webhook secret also accepts deliveries from that provider without a token. \
        It denies an unsigned request without a token, even if anonymous clients may produce. \
        A delivery is one record, whose idempotency key is the provider's delivery ID. It is \
        rejected if it sets what the signature does not cover, such as `ttl`, `deliver-at`, \
        `tombstone` or the `ce-` headers.";
    let operation = operation(TAG, "produceRecords", "Produce records", text)
        .parameter(topic())
        .parameters(Some(produce_query()))
        .parameters(Some(produce_headers()))
        .request_body(Some(produce_body()))
        .response("200", produce_response())
        .response("202", forwarding_response());
    let webhooks = signature::request_headers().into_keys().map(requires);
    webhooks.fold(guarded(operation, &PRODUCE_ERRORS), OperationBuilder::security)
}

fn produce_query() -> Vec<ParameterBuilder> {
    vec![
        query("partition", integer(), 0, "The partition. By default, the key determines it."),
        query("key", string(), "4711", "The record's key. Not for lists."),
        query(
            "key-from",
            string().pattern(Some("^(/.*)?$")),
            "/customer/id",
            "A JSON pointer to the key in the body, instead of `key`. If the field is missing or \
             null, it sets no key. Not for lists.",
        ),
        query(
            "header",
            array(string().pattern(Some("^[^=]+="))),
            json!(["source=shop"]),
            "A header for each record, as `NAME=VALUE`. The parameter can repeat.",
        ),
        query(
            "tombstone",
            typed(Type::Boolean),
            false,
            "Whether the record has no value. The body must then be empty. `1` and an empty value \
             also mean true, and `0` false.",
        ),
    ]
}

fn produce_headers() -> Vec<ParameterBuilder> {
    vec![
        header(
            IDEMPOTENCY_KEY,
            "order-4711",
            "The topic stores only the first record with this key within 24 hours, or within its dedupe window, and \
             rejects a repeat whose record key or value differs. Not for lists.",
        ),
        header(TTL_HEADER, "1h", "Expires the records after these milliseconds or this duration."),
        header(
            DeliverAt::HEADER,
            "2027-01-01T00:00:00Z",
            "Delays the record until this time, in RFC 3339 or in milliseconds since 1970, by at \
             most 365 days. Not for lists.",
        ),
        header(
            TRACE,
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "The W3C trace context. It becomes a header of each record that has none.",
        ),
        header(TRACE_STATE, "shop=1", "Stored together with `traceparent`."),
        header("content-encoding", "identity", "Compressed bodies are rejected."),
        header(
            cloud_events::VERSION,
            "1.0",
            "Marks a binary-mode CloudEvent: the body is its data, and each `ce-NAME` header is a \
             percent-encoded attribute. It requires `ce-id`, `ce-source` and `ce-type`.",
        ),
        header("ce-id", "4711", "Together with `ce-source`, the event's idempotency key."),
        header("ce-source", "/shop", "The context in which the event happened."),
        header("ce-type", "order.created", "The type of the event."),
        header("ce-partitionkey", "4711", "The event's record key."),
    ]
}

fn produce_body() -> RequestBody {
    let text = format!(
        "NDJSON and a batch of CloudEvents are lists of records. A structured CloudEvent is one \
         record. Each of these has at most {} MiB, or twice the topic's `max_record_bytes` if that is \
         more. A body of any other media type is the value of one record. A value has at most \
         `max_record_bytes`: {} MiB by default.",
        HTTP_RECORDS_BYTES_MAX >> 20,
        VALUE_BYTES_DEFAULT >> 20,
    );
    let event = json!({
        "specversion": "1.0",
        "id": "4711",
        "source": "/shop",
        "type": "order.created",
        "data": {"total": 12},
    });
    let lines = json!([
        {"key": "4711", "value": "paid", "headers": [["source", "shop"]]},
        {"key": "4710", "value": null},
    ]);
    let list = |name: &str| array(named(name)).min_items(Some(1));
    let batch = content(list(CLOUD_EVENT), Some(json!([event])));
    RequestBodyBuilder::new()
        .description(Some(text))
        .content("*/*", content(any(), Some(json!({"customer": {"id": "4711"}, "total": 12}))))
        .content(NDJSON, content(list(NEW_RECORD), Some(lines)))
        .content("application/cloudevents+json", content(named(CLOUD_EVENT), Some(event)))
        .content("application/cloudevents-batch+json", batch)
        .build()
}

fn produce_response() -> ResponseBuilder {
    let text = "The records are durable, or are duplicates. Slack gets its challenge as text, and \
                otherwise an empty body.";
    let result = OneOfBuilder::new()
        .item(reference::<ProducedRecord<'_>>())
        .item(reference::<Produced<'_>>())
        .item(named(SCHEDULED));
    let example = json!({"topic": "orders", "partition": 0, "offset": 7, "duplicate": false});
    response(text)
        .content(JSON, content(result, Some(example)))
        .content(TEXT, content(string(), None))
        .header(WARNING, response_header(string(), WARNING_TEXT))
}

fn forwarding_response() -> ResponseBuilder {
    let text = "The list spans the shards of a cluster. All records are durable, but some cannot \
                be read yet. They will arrive, so do not send them again.";
    let example = json!({"topic": "orders", "records": 2, "duplicates": 0});
    response(text)
        .content(JSON, content(reference::<Produced<'_>>(), Some(example)))
        .header(WARNING, response_header(string(), WARNING_TEXT))
}

pub(super) fn read() -> OperationBuilder {
    let text = "Returns about 1 MiB of records from one partition, and stores no position. To \
                continue, pass the response header `logmill-next-offset` as `from`. The token \
                needs the right `consume`.";
    let partition = "The partition. Required if the topic has more than one.";
    let position = string()
        .pattern(Some("^(earliest|latest|[0-9]+|-[0-9]+(ms|s|m|h|d)|@.+)$"))
        .default(Some(json!("earliest")));
    let from = "Where to start: `earliest`, `latest`, an offset, `@` and an RFC 3339 time, or `-` \
                and a duration before now.";
    let limit = HTTP_RESPONSE_RECORDS_MAX;
    let default = HTTP_RESPONSE_RECORDS_DEFAULT;
    let max = format!("The maximum number of records. A larger value than {limit} means {limit}.");
    let wait = format!(
        "How long to wait if there is no record. A longer time is reduced to `{}`. By default, the \
         request does not wait.",
        format_duration(as_ms(HTTP_WAIT_MAX)),
    );
    let end = "The offset after the partition's last record, or the first offset of its oldest open \
        Kafka transaction. Reads stop there.";
    let records = response("The records in order of their offsets; possibly none.")
        .content(NDJSON, content(array(named(RECORD)), Some(json!([record_example()]))))
        .header(NEXT, response_header(long(), "The offset at which to continue."))
        .header(END, response_header(long(), end));
    let operation = operation(TAG, "readRecords", "Read records", text)
        .parameter(topic())
        .parameter(query("partition", integer(), 0, partition))
        .parameter(query("from", position, "-5m", from))
        .parameter(query("max", integer().default(Some(json!(default))), 100, &max))
        .parameter(query("wait", named(DURATION), "30s", &wait))
        .response("200", records);
    guarded(operation, &READ_ERRORS)
}
