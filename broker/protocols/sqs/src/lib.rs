//! The Amazon SQS API on top of the service layer, so that AWS SDKs can use Logmill queues.
//!
//! | Concern | File |
//! |---|---|
//! | operations | `api.rs` |
//! | request signatures | `signature.rs` |
//! | conversion between messages and records | `messages.rs`, `attributes.rs`, `checksum.rs` |
//! | messages from SNS topics | `notifications.rs`, `notifications/` |
//! | access policies | `access_policy.rs` |
//! | queue settings | `settings.rs` |
//! | request handlers | `requests/`, one file per area |
//! | errors | `error.rs` |
//!
//! This crate uses no sockets: [`Api`] maps JSON requests to JSON responses.

#![forbid(unsafe_code)]

mod access_policy;
mod api;
mod attempts;
mod attributes;
mod checksum;
mod client;
mod error;
mod messages;
mod notifications;
mod requests;
mod settings;
mod signature;

pub use access_policy::parse_queue_policy;
pub use api::Api;
pub use error::{Error, Kind};
pub use signature::Signature;

// What the SNS API has in common with this one.
pub use access_policy::allows_only_accounts;
pub use attributes::{AttributeJson, TRACE, parse_attribute};
pub use client::Client;
pub use messages::{check_message_id, is_xml_character};
pub use notifications::renderer::{Notification, NotificationRenderer};
pub use notifications::signer::SigningCertificate;
pub use notifications::sns_header;
pub use requests::batch::check as check_batch;
pub use requests::queues::{apply, without_prompt};
pub use settings::{ACCOUNT, DEDUPE_WINDOW_MS, FIFO, default_queue_storage, is_fifo};
