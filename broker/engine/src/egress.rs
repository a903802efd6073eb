//! The rules for outgoing HTTP requests that modules and the outbox share: permitted hosts, URLs and
//! idempotency keys.

pub(crate) mod access;
pub(crate) mod request_key;
pub(crate) mod url;
