//! The entry point of the fuzz target in `tests/fuzz`. Not a stable interface.

use axum::http::request::Parts;
use bytes::Bytes;
use logmill_engine::Produce;
use logmill_model::Timestamp;

use super::produce::Batches;

/// Decodes a `POST /topics/T/records` for a topic with three partitions. Returns `None` if the
/// request is invalid.
#[must_use]
pub fn decode_records(head: &Parts, body: &Bytes) -> Option<Vec<Produce>> {
    Batches::of(head, body, Vec::new(), 3, Timestamp(1)).ok().map(|decoded| decoded.batches)
}
