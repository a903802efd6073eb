//! The Amazon SNS API on top of the service layer, so that AWS SDKs can fan messages out to queues
//! and URLs.
//!
//! | Concern | File |
//! |---|---|
//! | operations | `api.rs` |
//! | request parameters, responses | `form.rs`, `xml.rs` |
//! | ARNs | `arn.rs` |
//! | topics | `topic.rs`, `access_policy.rs` |
//! | subscriptions, as bindings | `subscription.rs`, `endpoint.rs`, `delivery_policy.rs` |
//! | conversion of messages to records | `message.rs` |
//! | requests to HTTP subscribers | `webhook_format.rs` |
//! | request handlers | `requests/`, one file per area |
//! | errors | `error.rs` |
//!
//! This crate uses no sockets: [`Api`] maps forms to XML. It shares signatures, message attributes
//! and its [`Client`](logmill_sqs::Client) with `logmill_sqs`, which also renders and signs the
//! messages that subscribers get.

#![forbid(unsafe_code)]

mod access_policy;
mod api;
mod arn;
mod delivery_policy;
mod endpoint;
mod error;
mod form;
mod message;
mod requests;
mod subscription;
mod topic;
mod webhook_format;
mod xml;

pub use api::{Api, Request, Response};
pub use error::{Error, Kind};
pub use webhook_format::SubscriberFormatFactory;
