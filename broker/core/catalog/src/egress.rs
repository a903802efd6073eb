//! The rules for the outgoing HTTP requests of modules and webhooks: permitted hosts, URLs and
//! headers.

pub mod access;
pub mod url;
pub mod webhook_headers;
