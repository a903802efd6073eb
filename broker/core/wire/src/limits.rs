//! Limits of the protocol, and the relations between them.

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{ENVELOPE_BYTES, limits as model};

/// Maximum size of a [`Hello`](crate::Hello), in bytes: all that an unauthenticated client can send.
pub const HELLO_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of the opening of a produce or subscribe stream, in bytes.
pub const OPEN_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of a [`CatalogApply`](crate::ops::CatalogApply), in bytes.
pub const APPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of any other control [`Request`](crate::Request), and of the opening of an upload stream, in bytes.
pub const REQUEST_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a reply frame or of a page of a [`Response`](crate::Response), in bytes.
pub const REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum total size of a [`Response`](crate::Response), in bytes: it can list millions of
/// partitions.
pub const RESPONSE_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// Maximum text length of a [`Fault`](crate::Fault), in bytes; longer ones are truncated.
pub const FAULT_TEXT_BYTES_MAX: usize = 4 * 1024;
/// Maximum encoded size of the impacts of a [`Fault`](crate::Fault), in bytes.
pub const FAULT_IMPACTS_BYTES_MAX: usize = 56 * 1024;
/// Maximum nesting depth of arrays and maps in a message.
pub const NESTING_MAX: usize = 16;
/// Maximum client name length in a [`Hello`](crate::Hello), in bytes.
pub const CLIENT_NAME_BYTES_MAX: usize = 200;
/// Maximum wait of a request for log lines, in milliseconds.
pub const LOG_WAIT_MS_MAX: u64 = 30_000;
/// Maximum size of a downloaded part of a component, in bytes.
pub const COMPONENT_CHUNK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum log lines in one reply.
pub const LOG_LINES_MAX: u32 = 1000;
/// Maximum keys of module state in one reply.
pub const STATE_ENTRIES_MAX: u32 = 1000;
/// Maximum wait for the outcome of a record, in milliseconds.
pub const STATE_WAIT_MS_MAX: u64 = 30_000;
/// How long clients wait for that by default, in milliseconds.
pub const STATE_WAIT_MS_DEFAULT: u64 = 10_000;
/// Maximum credit of a subscription, in bytes; larger ones are reduced to it.
pub const CREDIT_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Maximum batches in one append frame; their total size is limited like that of one batch.
pub const APPEND_BATCHES_MAX: usize = 1024;

/// Maximum body size of a data frame, in bytes.
pub(crate) const DATA_BODY_BYTES_MAX: usize = ENVELOPE_BYTES + BATCH_BYTES_MAX;

const _: () = assert!(COMPONENT_CHUNK_BYTES_MAX < REPLY_BYTES_MAX);
const _: () = assert!(APPEND_BATCHES_MAX * 2 < model::APPENDS_MAX);
const _: () =
    assert!(model::TOPIC_NAME_BYTES_MAX + model::DEPLOYMENT_NAME_BYTES_MAX + 256 < OPEN_BYTES_MAX);
const _: () = assert!(CLIENT_NAME_BYTES_MAX + 1024 < HELLO_BYTES_MAX);
