//! The rules for outgoing HTTP requests that modules and the outbox share: permitted hosts, URLs and
//! headers.

pub mod access;
pub mod url;
pub mod webhook_headers;
