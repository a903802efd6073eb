//! The `OpenAPI` documentation of the operations on queues.

use logmill_model::format_duration;
use logmill_model::limits::DEPLOYMENT_NAME_BYTES_MAX;
use logmill_wire::{ErrorCode, QueuePoll};
use serde_json::json;
use utoipa::openapi::path::{OperationBuilder, ParameterBuilder};

use super::{Settled, TAG};
use crate::openapi::describe::{
    Cause, JSON, NDJSON, content, guarded, operation, path, query, response,
};
use crate::openapi::schemas::{
    DURATION, LEASED_RECORD, array, integer, named, record_example, reference, string,
};

const LEASE_EXAMPLE: &str =
    "AAAAAAAAAAIAAAAAAAAAEAAAAAAAAAAAAAAAADRWO9__AAgAAAAAAY3a_6X4lL3zHPcHZEb_szM";
const LEASE_DURATION: &str = "The lease duration, from `1s` to `12h`. By default, the queue's.";
const ACCESS: &str = "The token needs the right `consume`. The request must have no body.";

const UNKNOWN_QUEUE: Cause = (ErrorCode::UnknownDeployment, "The queue does not exist.");
const DISK_FULL: Cause = (ErrorCode::DiskFull, "The broker's disk is full.");
const LEASE_LOST: Cause =
    (ErrorCode::LeaseLost, "Nothing was changed: the lease has ended, or was already settled.");

fn queue() -> ParameterBuilder {
    let name = string()
        .pattern(Some("^[A-Za-z0-9][A-Za-z0-9._-]*$"))
        .max_length(Some(DEPLOYMENT_NAME_BYTES_MAX));
    path("queue", name, "mails", "The name of the queue.")
}

pub(super) fn receive() -> OperationBuilder {
    let text = format!(
        "Leases about 1 MiB of records at most, from one partition. A record is delivered again \
         if its lease expires before the worker settles it. {ACCESS}"
    );
    let max = integer()
        .minimum(Some(1_u32))
        .maximum(Some(QueuePoll::RECORDS_MAX))
        .default(Some(json!(1)));
    let wait = format!(
        "How long to wait if no record is available, at most `{}`. By default, the \
         request does not wait.",
        format_duration(QueuePoll::WAIT_MS_MAX),
    );
    let name = string().min_length(Some(1)).max_length(Some(QueuePoll::WORKER_BYTES_MAX));
    let worker = "The worker's name in `logmill queue pending`. By default, the client's address.";
    let mut example = record_example();
    example["headers"] = json!([]);
    example["lease"] =
        json!({"id": LEASE_EXAMPLE, "attempt": 1, "until_ts": 1_798_280_541_480_u64});
    let records = response("The leased records. The body is empty if none is available.")
        .content(NDJSON, content(array(named(LEASED_RECORD)), Some(json!([example]))));
    let operation = operation(TAG, "receiveRecords", "Receive records", &text)
        .parameter(queue())
        .parameter(query("max", max, 10, "The maximum number of records."))
        .parameter(query("wait", named(DURATION), "30s", &wait))
        .parameter(query("lease", named(DURATION), "5m", LEASE_DURATION))
        .parameter(query("worker", name, "mailer-1", worker))
        .response("200", records);
    guarded(operation, &[UNKNOWN_QUEUE, DISK_FULL])
}

/// Returns the operations on a lease, each with the last segment of its path.
pub(super) fn actions() -> Vec<(&'static str, OperationBuilder)> {
    let reason = |text: &str| query("reason", string(), "mailbox unavailable", text);
    let after = "The delay, at most `7d`. By default, the queue's backoff.";
    let ack = settle("ackLease", "Acknowledge a record", "Marks the record as processed.");
    let text = "Fails this attempt. After the last attempt, the record becomes a dead letter.";
    let retry = settle("retryLease", "Retry a record", text)
        .parameter(query("after", named(DURATION), "1m", after))
        .parameter(reason("Stored in the dead letter if this was the last attempt."));
    let text = "Makes the record a dead letter, without further attempts.";
    let reject = settle("rejectLease", "Reject a record", text)
        .parameter(reason("Stored in the dead letter."));
    let text = "Restarts the lease, so that it expires one lease duration from now.";
    let extend = settle("extendLease", "Extend a lease", text);
    let extend = extend.parameter(query("lease", named(DURATION), "5m", LEASE_DURATION));
    let text = "Returns the record to the queue, without counting an attempt.";
    let release = settle("releaseLease", "Release a record", text);
    vec![
        ("ack", ack),
        ("retry", retry),
        ("reject", reject),
        ("extend", extend),
        ("release", release),
    ]
}

fn settle(id: &str, summary: &str, effect: &str) -> OperationBuilder {
    let text = format!(
        "{effect} {ACCESS} After status 503, the worker still holds the lease, and should repeat \
         the request."
    );
    let lease = string().pattern(Some("^[A-Za-z0-9_-]+$"));
    let example = json!({"done": true, "offset": 7});
    let settled = response("The change is durable.")
        .content(JSON, content(reference::<Settled>(), Some(example)));
    let operation = operation(TAG, id, summary, &text)
        .parameter(queue())
        .parameter(path("id", lease, LEASE_EXAMPLE, "The `lease.id` of a received record."))
        .response("200", settled);
    guarded(operation, &[UNKNOWN_QUEUE, LEASE_LOST, DISK_FULL])
}
