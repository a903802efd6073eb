//! Records over HTTP: `POST` and `GET` of `/topics/T/records`.
//!
//! | Concern | File |
//! |---|---|
//! | produce | `records/produce.rs` |
//! | parse the records of a request | `records/posted.rs`, `records/cloud_events.rs` |
//! | read a range, or wait for new records | `records/read.rs` |
//! | their documentation | `records/operations.rs` |

mod cloud_events;
pub mod fuzzing;
mod operations;
mod posted;
mod produce;
mod read;

use std::borrow::Cow;
use std::collections::HashSet;

use logmill_model::{Idempotency, TopicName};
use percent_encoding::percent_decode_str;

use super::Failure;
use crate::openapi::Routes;

/// The name of the idempotency key header, which is the same in HTTP requests and in records.
const IDEMPOTENCY_KEY: &str = Idempotency::HEADER;

/// The tag that groups the operations on records in the `OpenAPI` document.
pub(crate) const TAG: &str = "Records";
const PATH: &str = "/topics/{topic}/records";

pub(super) fn routes() -> Routes {
    Routes::new()
        .get(PATH, read::read, operations::read())
        .post(PATH, produce::produce, operations::produce())
        .schema::<produce::ProducedRecord<'_>>()
        .schema::<produce::Produced<'_>>()
}

fn parse_topic(path: &str) -> Result<TopicName, Failure> {
    Ok(path.parse::<TopicName>()?)
}

/// The name and the value of a query parameter.
type Parameter<'a> = (Cow<'a, str>, Cow<'a, str>);

/// Parses the parameters of a URL query. They must be UTF-8, and only `header` may repeat.
pub(super) fn parameters(query: Option<&str>) -> Result<Vec<Parameter<'_>>, Failure> {
    let query = query.unwrap_or_default();
    percent_decode_str(query).decode_utf8().map_err(|_| {
        Failure::bad("the query must be UTF-8; send binary keys and headers as NDJSON")
    })?;

    let parameters: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
    let mut seen = HashSet::new();
    for (name, _) in &parameters {
        if name != "header" && !seen.insert(name) {
            return Err(Failure::bad(format!("duplicate parameter {name:?}")));
        }
    }
    Ok(parameters)
}

pub(super) fn number<T: std::str::FromStr>(name: &str, value: &str) -> Result<T, Failure> {
    value.parse().map_err(|_| Failure::bad(format!("invalid {name} {value:?}; use a number")))
}
