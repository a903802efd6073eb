//! The reference of the error codes, from their definitions and each protocol's mapping.

use logmill_wire::{ErrorCode, Fault};
use serde_json::Value;

use super::markdown::Page;

const INTRODUCTION: &str = "
# Error codes

Every error that a broker returns has a code and a message. The native protocol carries the code's number, an HTTP
response has its name in the field `code`, and the command line prints the name before the message. Act on the code, not
on the message, which may change. Numbers are stable and never reused.

## Codes

The column Retry says whether the same request may succeed later, unchanged; retry it with a
[backoff](glossary.md#backoff). The column No effect says whether the request certainly changed nothing.
";

const MAPPINGS: &str = "
## Codes in other protocols

This table shows how the [HTTP API](http-api.md), the [Kafka protocol](../protocols/kafka.md) and the [SQS API](../protocols/sqs.md) report each
code by default. A request may report a more specific error, and each protocol has errors of its own. The Kafka column
applies to requests for topics; requests for groups use the matching group or coordinator error. Not every code can
occur in every protocol.
";

#[test]
fn the_error_reference_is_up_to_date() {
    let yes_or_no = |is_true: bool| if is_true { "yes" } else { "no" }.to_owned();
    let mut page = Page::new("`ErrorCode` in logmill-wire and its mappings", INTRODUCTION);
    let meanings = ErrorCode::ALL.iter().map(|code| {
        [
            code.number().to_string(),
            format!("`{code}`"),
            yes_or_no(code.is_retryable()),
            yes_or_no(code.has_no_side_effects()),
            code.description().to_owned(),
        ]
    });
    page.table(["Number", "Name", "Retry", "No effect", "Meaning"], meanings);
    page.add(MAPPINGS.trim());
    let mappings = ErrorCode::ALL.iter().map(|&code| {
        let status = logmill_http::status_for(code).as_u16();
        [format!("`{code}`"), status.to_string(), kafka_error(code), sqs_error(code)]
    });
    page.table(["Name", "HTTP status", "Kafka error", "SQS error"], mappings);
    page.check("errors.md");
}

/// The error with its name in Kafka's protocol guide.
fn kafka_error(code: ErrorCode) -> String {
    let number = logmill_kafka::topic_error_code(code);
    let name = match number {
        -1 => "UNKNOWN_SERVER_ERROR",
        1 => "OFFSET_OUT_OF_RANGE",
        2 => "CORRUPT_MESSAGE",
        3 => "UNKNOWN_TOPIC_OR_PARTITION",
        6 => "NOT_LEADER_OR_FOLLOWER",
        7 => "REQUEST_TIMED_OUT",
        10 => "MESSAGE_TOO_LARGE",
        17 => "INVALID_TOPIC_EXCEPTION",
        25 => "UNKNOWN_MEMBER_ID",
        29 => "TOPIC_AUTHORIZATION_FAILED",
        35 => "UNSUPPORTED_VERSION",
        36 => "TOPIC_ALREADY_EXISTS",
        42 => "INVALID_REQUEST",
        44 => "POLICY_VIOLATION",
        45 => "OUT_OF_ORDER_SEQUENCE_NUMBER",
        46 => "DUPLICATE_SEQUENCE_NUMBER",
        47 => "INVALID_PRODUCER_EPOCH",
        48 => "INVALID_TXN_STATE",
        56 => "KAFKA_STORAGE_ERROR",
        59 => "UNKNOWN_PRODUCER_ID",
        68 => "NON_EMPTY_GROUP",
        69 => "GROUP_ID_NOT_FOUND",
        87 => "INVALID_RECORD",
        _ => panic!("add the name of Kafka error {number}"),
    };
    format!("`{name}` ({number})")
}

fn sqs_error(code: ErrorCode) -> String {
    let error = logmill_sqs::Error::from(Fault::new(code, ""));
    let body: Value = serde_json::from_slice(&error.to_json()).unwrap();
    let (_, name) = body["__type"].as_str().unwrap().split_once('#').unwrap();
    format!("`{name}` ({})", error.status())
}
