//! The API of Amazon SQS on the service layer, so that the SDKs of AWS use its queues.
//!
//! | to | see |
//! |---|---|
//! | find the operations | `api.rs` |
//! | check who has signed a request | `signature.rs` |
//! | turn messages into records, and back | `messages.rs`, `attributes.rs`, `checksum.rs` |
//! | know the settings of queues | `settings.rs` |
//! | answer requests | `requests/`, a file for each kind |
//! | tell clients why something failed | `error.rs` |
//!
//! This crate knows no sockets: [`Api`] gets the JSON of requests and returns that of answers.

#![forbid(unsafe_code)]

mod api;
mod attempts;
mod attributes;
mod checksum;
mod error;
mod messages;
mod requests;
mod settings;
mod signature;

pub use api::{Api, Client};
pub use error::{Error, Kind};
pub use signature::Signature;
