//! Records over HTTP: `POST` and `GET` of `/topics/T/records`.
//!
//! | what | where |
//! |---|---|
//! | produce | `records/produce.rs` |
//! | which records a request has | `records/posted.rs`, `records/cloud_events.rs` |
//! | read a range, or wait for new records | `records/read.rs`, `records/scan.rs` |

mod cloud_events;
pub mod fuzzing;
mod posted;
mod produce;
mod read;
mod scan;

use std::borrow::Cow;

use axum::Router;
use axum::routing::{get, post};
use logmill_model::TopicName;

use super::Failure;
pub(super) use produce::append;
pub(super) use scan::Scan;

const PATH: &str = "/topics/{topic}/records";

/// Reading needs a token.
pub(super) fn reading() -> Router {
    Router::new().route(PATH, get(read::read))
}

/// Producing needs a token, or a signature of the body.
pub(super) fn producing() -> Router {
    Router::new().route(PATH, post(produce::produce))
}

fn topic_of(path: &str) -> Result<TopicName, Failure> {
    Ok(path.parse::<TopicName>()?)
}

/// The parameters of a query.
fn parameters(query: Option<&str>) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes())
}

fn number<T: std::str::FromStr>(name: &str, value: &str) -> Result<T, Failure> {
    value.parse().map_err(|_| Failure::bad(format!("bad {name} {value:?}; use a number")))
}
