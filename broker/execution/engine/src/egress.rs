//! The rules for outgoing HTTP requests that modules and the outbox share: permitted hosts, URLs and
//! idempotency keys.

use bytes::Bytes;

pub(crate) mod access;
pub(crate) mod request_key;
pub(crate) mod url;
pub(crate) mod webhook_headers;

/// Builds a request's ordering key from its host and source key, so that requests for the same key
/// are sent in order. `None` for a record without a key.
pub(crate) fn key_of(host: Option<Bytes>, source: Option<&Bytes>) -> Option<Bytes> {
    Some([&host?[..], b" ", source?].concat().into())
}
