//! The entry point of the fuzz target in `tests/fuzz`. Not a stable interface.

use axum::http::request::Parts;
use bytes::Bytes;
use logmill_model::{RecordBatch, Timestamp};
use logmill_service::ExplicitKeys;

use super::produce::Decoded;

/// Decodes a `POST /topics/T/records` for a topic with three partitions. Returns `None` if the
/// request is invalid.
#[must_use]
pub fn decode_records(head: &Parts, body: &Bytes) -> Option<Vec<RecordBatch>> {
    let keys = ExplicitKeys { is_webhook: false, is_spread: true };
    match Decoded::parse(head, body, Vec::new(), None, 3, keys, Timestamp(1)).ok()?.0 {
        Decoded::Records { batches, .. } => Some(batches.iter().cloned().collect()),
        Decoded::Delayed { record, .. } => Some(vec![RecordBatch::from_records([&record]).ok()?]),
        Decoded::Handshake(_) => None,
    }
}
