//! `GET /topics/T/records`: reads a partition from a position as NDJSON, with optional long
//! polling.
//!
//! The `logmill-next-offset` header contains the offset to resume from.

use std::time::Duration;

use axum::Extension;
use axum::extract::RawQuery;
use axum::http::header::{CONTENT_TYPE, HeaderMap, HeaderName};
use axum::response::{IntoResponse as _, Response};
use logmill_model::{Offset, Record, StartPosition, parse_duration};
use logmill_service::Scan;
use logmill_wire::{ErrorCode, Fault, RecordJson};
use tokio::time::{Instant, timeout_at};

use super::{number, parameters, parse_topic};
use crate::Failure;
use crate::body::charged;
use crate::client::Visitor;
use crate::limits::{HTTP_RESPONSE_RECORDS_DEFAULT, HTTP_RESPONSE_RECORDS_MAX, HTTP_WAIT_MAX};
use crate::path::Path;

/// The response header with the offset at which the next read should start.
pub(super) const NEXT: &str = "logmill-next-offset";
/// The response header with the offset at which reads stop: the one after the partition's last
/// durable record, or the first offset of its oldest open transaction.
pub(super) const END: &str = "logmill-end-offset";

/// The query parameters of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReadQuery {
    partition: Option<u32>,
    from: StartPosition,
    records_max: usize,
    wait: Duration,
}

impl ReadQuery {
    fn read(query: Option<&str>) -> Result<Self, Failure> {
        let mut read = Self {
            partition: None,
            from: StartPosition::Earliest,
            records_max: HTTP_RESPONSE_RECORDS_DEFAULT,
            wait: Duration::ZERO,
        };
        for (name, value) in parameters(query)? {
            match &*name {
                "partition" => read.partition = Some(number("partition", &value)?),
                "from" => read.from = value.parse::<StartPosition>()?,
                "max" => {
                    read.records_max =
                        number::<usize>("max", &value)?.min(HTTP_RESPONSE_RECORDS_MAX);
                }
                "wait" => {
                    let bad = || {
                        Failure::bad(format!("invalid wait {value:?}; use a duration such as 30s"))
                    };
                    let wait = parse_duration(&value).ok_or_else(bad)?;
                    read.wait = Duration::from_millis(wait).min(HTTP_WAIT_MAX);
                }
                _ => {
                    let text = format!(
                        "unknown parameter {name:?}; expected partition, from, max or wait"
                    );
                    return Err(Failure::bad(text));
                }
            }
        }
        Ok(read)
    }
}

pub(super) async fn read(
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    Path(topic): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, Failure> {
    let caller = visitor.sign_in(&headers).await?;
    let topic = parse_topic(&topic)?;
    let params = ReadQuery::read(query.as_deref())?;

    let reader = caller.reader(&topic)?;
    let partitions = reader.partitions().await?;
    let partition = match params.partition {
        Some(partition) => partition,
        None if partitions == 1 => 0,
        None => {
            let text =
                format!("topic {topic} has {partitions} partitions; choose one, as in partition=0");
            return Err(Failure::bad(text));
        }
    };

    let reader = reader.for_partition(partition);
    let from = reader.offset(partition, params.from).await?;
    let deadline = Instant::now() + params.wait;
    let mut scan = Scan::new(from, params.records_max);
    let mut text = Vec::new();
    let mut memory = visitor.peer.responses.permit();

    loop {
        // Subscribe before reading, so that no append is missed.
        let mut end = reader.watch_end(partition)?;
        end.borrow_and_update();
        let take = |offset, append_ts, record: Record| {
            let before = text.len();
            let line = RecordJson::new((topic.as_str(), partition, offset), append_ts, &record);
            let written = serde_json::to_writer(&mut text, &line);
            written.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
            text.push(b'\n');
            Ok(text.len() - before)
        };
        scan.read(&reader, partition, &mut memory, take).await?;
        if scan.records > 0 || params.records_max == 0 || Instant::now() >= deadline {
            break;
        }

        // A long poll holds no memory.
        memory.shrink(0);
        // The result is ignored: the next read reports a deleted topic, and the loop notices the
        // deadline.
        let _ = reader.wait(timeout_at(deadline, end.changed())).await?;
    }

    memory.shrink(text.len());
    let offset = |offset: Offset| offset.0.to_string();
    let headers = [
        (CONTENT_TYPE, "application/x-ndjson".to_owned()),
        (HeaderName::from_static(NEXT), offset(scan.next)),
        (HeaderName::from_static(END), offset(scan.end)),
    ];
    Ok((headers, charged(text, memory)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_validated_and_clamped() {
        let read =
            |query: &str| ReadQuery::read(Some(query)).map_err(|failure| format!("{failure:?}"));
        let all = read("partition=1&from=-5m&max=99999999&wait=1d").unwrap();
        let from = StartPosition::Ago(300_000);
        let records_max = HTTP_RESPONSE_RECORDS_MAX;
        let wait = HTTP_WAIT_MAX;
        assert_eq!(all, ReadQuery { partition: Some(1), from, records_max, wait });
        for (bad, expected) in [
            ("from=x", "invalid position"),
            ("max=-1", "invalid max"),
            ("wait=5", "use a duration"),
            ("group=g", "unknown parameter"),
        ] {
            let text = read(bad).unwrap_err();
            assert!(text.contains(expected), "{text}");
        }
    }
}
