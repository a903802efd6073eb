//! The `OpenAPI` documentation of the operations on module state.

use logmill_model::format_duration;
use logmill_model::limits::DEPLOYMENT_NAME_BYTES_MAX;
use logmill_wire::ErrorCode;
use logmill_wire::limits::{STATE_ENTRIES_MAX, STATE_WAIT_MS_DEFAULT, STATE_WAIT_MS_MAX};
use serde_json::json;
use utoipa::openapi::Type;
use utoipa::openapi::path::{OperationBuilder, ParameterBuilder};

use super::{NEXT, TAG};
use crate::openapi::describe::{
    Cause, NDJSON, content, guarded, operation, path, query, response, response_header,
};
use crate::openapi::schemas::{DURATION, STATE_VALUE, array, integer, named, string, typed};

const ACCESS: &str = "The token needs the right `read-state` on the deployment, and on all its source and output topics. For a stream module, it also needs `read-state` or `consume` on all current and former sources and tables.";

const CAUSES: [Cause; 6] = [
    (ErrorCode::UnknownDeployment, "The deployment does not exist."),
    (ErrorCode::UnknownPartition, "The partition in `processed` does not exist."),
    (ErrorCode::NotProcessed, "The record had no final outcome when the wait ended."),
    (
        ErrorCode::RecordFailed,
        "The record was dead-lettered, dropped without a call, lost or skipped.",
    ),
    (ErrorCode::Unavailable, "The state is being loaded or repaired."),
    (ErrorCode::Corrupt, "A part of the state may be lost."),
];

fn deployment() -> ParameterBuilder {
    let name = string()
        .pattern(Some("^[A-Za-z0-9][A-Za-z0-9._-]*$"))
        .max_length(Some(DEPLOYMENT_NAME_BYTES_MAX));
    path("name", name, "visits", "The name of the deployment.")
}

pub(super) fn get() -> OperationBuilder {
    let text = format!(
        "Returns the value of a key in each lane that has it. For a stream module, the key is a \
         record key, and the response has its entries. {ACCESS}"
    );
    let key = "The key. Percent-encode slashes, and bytes that are not ASCII.";
    let entry = "Only the entry with this name. It requires a stream module.";
    let entry_prefix = "Only the entries whose names begin with this text, which may be none. \
                        It excludes `entry`.";
    let operation = operation(TAG, "getState", "Get the state of a key", &text)
        .parameter(deployment())
        .parameter(path("key", string().min_length(Some(1)), "anna", key))
        .parameter(query("entry", string(), "total", entry))
        .parameter(query("entry-prefix", string(), "left/", entry_prefix));
    let unknown: Cause = (ErrorCode::UnknownKey, "No lane has the key, or the `entry`.");
    guarded(with_page(operation), &[&CAUSES[..], &[unknown][..]].concat())
}

pub(super) fn list() -> OperationBuilder {
    let text = format!(
        "Returns a page of a module's state, ordered by lane, key and entry name. Each page is \
         current when it is read; several pages are not a snapshot. {ACCESS}"
    );
    let prefix = "Only the keys that begin with these percent-encoded bytes.";
    let operation = operation(TAG, "listState", "List the state of a module", &text)
        .parameter(deployment())
        .parameter(query("prefix", string(), "an", prefix));
    guarded(with_page(operation), &CAUSES)
}

/// Adds the parameters and the response that listing state and getting a key have in common.
fn with_page(operation: OperationBuilder) -> OperationBuilder {
    let unkeyed = "Whether to read a stream module's values of the `lane-state` interface instead of \
                   its entries.";
    let partition = "Only the lanes that read a partition with this number.";
    let after = format!("The `{NEXT}` header of the previous page.");
    let max = format!("The maximum number of values. A page has at most {STATE_ENTRIES_MAX}.");
    let processed = "A record of a source topic, as `TOPIC/PARTITION@OFFSET`. The request waits \
                     until it has its final outcome, so the response includes its changes. \
                     If the record has failed, so does the request.";
    let wait = format!(
        "How long to wait for `processed`: `{}` by default, and at most `{}`.",
        format_duration(STATE_WAIT_MS_DEFAULT),
        format_duration(STATE_WAIT_MS_MAX),
    );
    let example = json!([{"topic": "clicks", "partition": 0, "key": "anna", "value": "3"}]);
    let next = "Present if the page is full. Pass it as `after` to get the next page, which may \
                be empty.";
    let page = response("The values: about 1 MiB at most.")
        .header(NEXT, response_header(string(), next))
        .content(NDJSON, content(array(named(STATE_VALUE)), Some(example)));
    operation
        .parameter(query("unkeyed", typed(Type::Boolean), false, unkeyed))
        .parameter(query("topic", string(), "clicks", "Only the lanes that read this source."))
        .parameter(query("partition", integer(), 0, partition))
        .parameter(query("after", string(), "AAAAAAAAABEAAAAAYWw", &after))
        .parameter(query("max", integer().minimum(Some(1_u32)), 100, &max))
        .parameter(query("processed", string(), "clicks/0@17", processed))
        .parameter(query("wait", named(DURATION), "5s", &wait))
        .response("200", page)
}
