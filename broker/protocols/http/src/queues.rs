//! Workers over HTTP: `POST /queues/Q/receive` leases records, with optional long polling, and
//! `POST /queues/Q/leases/ID/ACTION` settles one.

mod operations;

use axum::body::{Body, HttpBody as _};
use axum::extract::RawQuery;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderMap};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use logmill_model::{DeploymentName, Offset, Right, Timestamp, parse_duration};
use logmill_service::{Permission, Polled, Queue};
use logmill_wire::{Disposition, ErrorCode, Fault, LeaseId, QueuePoll, RecordJson, SettleOutcome};
use serde::Serialize;
use utoipa::ToSchema;

use crate::Failure;
use crate::body::charged;
use crate::client::Visitor;
use crate::openapi::Routes;
use crate::path::Path;
use crate::records::{number, parameters};

/// The tag that groups the operations on queues in the `OpenAPI` document.
pub(crate) const TAG: &str = "Queues";

pub(super) fn routes() -> Routes {
    Routes::new()
        .post("/queues/{queue}/receive", receive, operations::receive())
        .post_actions("/queues/{queue}/leases/{id}", settle, operations::actions())
        .schema::<Lease>()
        .schema::<Settled>()
}

/// The query parameters of `POST /queues/Q/receive`.
#[derive(Debug)]
struct ReceiveQuery {
    /// The maximum number of records to lease.
    max: u32,
    wait_ms: u64,
    /// The duration of the leases. `None` means the queue's default.
    lease_ms: Option<u64>,
    worker: Option<String>,
}

impl ReceiveQuery {
    fn parse(query: Option<&str>) -> Result<Self, Failure> {
        let mut parsed = Self { max: 1, wait_ms: 0, lease_ms: None, worker: None };
        for (name, value) in parameters(query)? {
            match &*name {
                "max" => parsed.max = number("max", &value)?,
                "wait" => parsed.wait_ms = duration("wait", &value)?,
                "lease" => parsed.lease_ms = Some(duration("lease", &value)?),
                "worker" => parsed.worker = Some(value.into_owned()),
                _ => {
                    let text =
                        format!("unknown parameter {name:?}; expected max, wait, lease or worker");
                    return Err(Failure::bad(text));
                }
            }
        }

        if !(1..=QueuePoll::RECORDS_MAX).contains(&parsed.max) {
            let limit = QueuePoll::RECORDS_MAX;
            return Err(Failure::bad(format!(
                "max must be between 1 and {limit}, got {}",
                parsed.max
            )));
        }
        Ok(parsed)
    }
}

/// A line of the response to a receive: a record with its lease, as `logmill queue receive -o json`
/// prints it.
#[derive(Serialize)]
struct LeasedJson<'a> {
    #[serde(flatten)]
    record: RecordJson<'a>,
    lease: Lease,
}

/// A worker's temporary hold on a record.
#[derive(Serialize, ToSchema)]
pub(crate) struct Lease {
    /// The number of this attempt, from 1.
    attempt: u32,
    /// The opaque ID with which to settle the lease.
    #[schema(value_type = String)]
    id: LeaseId,
    /// When the lease expires, in milliseconds since 1970.
    #[schema(value_type = u64)]
    until_ts: Timestamp,
}

/// The response to an action on a lease.
#[derive(Serialize, ToSchema)]
struct Settled {
    /// Always true.
    done: bool,
    /// The record's offset.
    #[schema(value_type = u64)]
    offset: Offset,
}

async fn receive(
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Response, Failure> {
    let mut queue = open(&visitor, &headers, &name, body).await?;
    let ReceiveQuery { max, wait_ms, lease_ms, worker } = ReceiveQuery::parse(query.as_deref())?;
    queue.worker = worker;
    let polled = queue.receive(max, wait_ms, lease_ms).await?;

    let text =
        encode(&polled).map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    let mut memory = visitor.peer.responses.permit();
    // Waiting for memory would hold the records outside the budget, and use up their leases.
    if !text.is_empty() && !memory.try_grow(text.len(), 0) {
        let answers = polled.records.iter().map(|(id, _)| (*id, Disposition::Release)).collect();
        drop((text, polled, memory));
        queue.settle(answers).await?;
        let why = "too many large responses are in flight; try again later";
        return Err(Fault::new(ErrorCode::Overloaded, why).into());
    }
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], charged(text, memory)).into_response())
}

fn encode(polled: &Polled) -> serde_json::Result<Vec<u8>> {
    let mut text = Vec::new();
    for (id, queued) in &polled.records {
        let position = (polled.topic.as_str(), polled.partition, queued.offset);
        let line = LeasedJson {
            record: RecordJson::new(position, queued.append_ts, &queued.record),
            lease: Lease { attempt: queued.attempt, id: *id, until_ts: polled.until },
        };
        serde_json::to_writer(&mut text, &line)?;
        text.push(b'\n');
    }
    text.shrink_to_fit();
    Ok(text)
}

async fn settle(
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    Path((name, lease, action)): Path<(String, String, String)>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Json<Settled>, Failure> {
    let queue = open(&visitor, &headers, &name, body).await?;
    let lease = lease.parse::<LeaseId>()?;
    let disposition = parse_disposition(&action, query.as_deref(), queue.lease_ms())?;

    match queue.settle(vec![(lease, disposition)]).await?.pop() {
        Some(SettleOutcome::Done) => Ok(Json(Settled { done: true, offset: lease.offset })),
        Some(SettleOutcome::Failed(why)) => {
            let text = format!("failed to settle the lease: {why}");
            Err(Fault::new(ErrorCode::Overloaded, text).into())
        }
        _ => {
            let text = "nothing was changed: the lease was already settled, for example by an earlier attempt of this request, or it has ended and another worker may have the record";
            Err(Fault::new(ErrorCode::LeaseLost, text).into())
        }
    }
}

/// Parses the action in the path of a settle request, together with its query parameters.
fn parse_disposition(
    action: &str,
    query: Option<&str>,
    default_lease_ms: u64,
) -> Result<Disposition, Failure> {
    let mut rest = parameters(query)?;
    let mut take = |wanted: &str| {
        let at = rest.iter().position(|(name, _)| name == wanted)?;
        Some(rest.remove(at).1.into_owned())
    };

    let (disposition, expected) = match action {
        "ack" => (Disposition::Ack, "no parameters"),
        "release" => (Disposition::Release, "no parameters"),
        "retry" => {
            let after_ms = take("after").map(|text| duration("after", &text)).transpose()?;
            let reason = take("reason").unwrap_or_default();
            (Disposition::Retry { after_ms, reason }, "after and reason")
        }
        "reject" => (Disposition::Reject { reason: take("reason").unwrap_or_default() }, "reason"),
        "extend" => {
            let lease_ms = take("lease").map(|text| duration("lease", &text)).transpose()?;
            (Disposition::Extend { lease_ms: lease_ms.unwrap_or(default_lease_ms) }, "lease")
        }
        _ => {
            let text = format!(
                "unknown action {action:?}; expected ack, retry, reject, extend or release"
            );
            return Err(Failure::new(StatusCode::NOT_FOUND, Fault::bad_request(text)));
        }
    };

    match rest.first() {
        Some((name, _)) => {
            Err(Failure::bad(format!("unknown parameter {name:?}; {action} takes {expected}")))
        }
        None => Ok(disposition),
    }
}

/// Authenticates a worker and opens the queue `name`. Rejects a request that has a body.
async fn open(
    visitor: &Visitor,
    headers: &HeaderMap,
    name: &str,
    body: Body,
) -> Result<Queue, Failure> {
    let caller = visitor.sign_in(headers).await?;
    let name = name.parse::<DeploymentName>()?;
    caller.authorize("queue.open", &Permission::Queue(Right::Consume, &name))?;
    if body.size_hint().exact() != Some(0) {
        return Err(Failure::bad("this request takes no body; put its parameters in the URL"));
    }
    Ok(caller.queues().open(name, Some(Right::Consume))?)
}

/// Parses the `value` of the query parameter `name` as a duration such as `30s`, and returns it in
/// milliseconds.
pub(super) fn duration(name: &str, value: &str) -> Result<u64, Failure> {
    let bad = || Failure::bad(format!("invalid {name} {value:?}; use a duration such as 30s"));
    parse_duration(value).ok_or_else(bad)
}
