//! The size, count and time limits of the wire protocol. Compile-time assertions check the
//! relations between them.

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{ENVELOPE_BYTES, limits as model};

/// Maximum size of a [`Hello`](crate::Hello), in bytes: all that an unauthenticated client can send.
pub const HELLO_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of the message that opens a produce or subscribe stream, and of its reply, in
/// bytes.
pub const OPEN_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of a [`CatalogApply`](crate::ops::CatalogApply), in bytes.
pub const APPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of a [`Request`](crate::Request) other than `catalog.apply`, and of the message
/// that opens an upload stream, in bytes.
pub const REQUEST_BYTES_MAX: usize = 256 * 1024;
/// Maximum body size of a reply or page frame, in bytes. A longer [`Response`](crate::Response) is
/// split into pages.
pub const REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum total size of a [`Response`](crate::Response), in bytes. It is so high because a
/// response can list millions of partitions.
pub const RESPONSE_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// Maximum text length of a [`Fault`](crate::Fault), in bytes; longer ones are truncated.
pub const FAULT_TEXT_BYTES_MAX: usize = 4 * 1024;
/// Maximum encoded size of the impacts of a [`Fault`](crate::Fault), in bytes.
pub const FAULT_IMPACTS_BYTES_MAX: usize = 56 * 1024;
/// Maximum nesting depth of arrays and maps in a message.
pub const NESTING_MAX: usize = 16;
/// Maximum client name length in a [`Hello`](crate::Hello), in bytes.
pub const CLIENT_NAME_BYTES_MAX: usize = 200;
/// Maximum time that a request for a module's log waits for a new line, in milliseconds.
pub const LOG_WAIT_MS_MAX: u64 = 30_000;
/// Maximum number of bytes of a WebAssembly component that one `module.download` returns.
pub const COMPONENT_CHUNK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of lines of a module's log in one response.
pub const LOG_LINES_MAX: u32 = 1000;
/// Maximum number of keys of a module's state in one response.
pub const STATE_ENTRIES_MAX: u32 = 1000;
/// Maximum time that `state.wait` waits for a deployment to process a record, in milliseconds.
pub const STATE_WAIT_MS_MAX: u64 = 30_000;
/// The default time for which clients let `state.wait` wait, in milliseconds.
pub const STATE_WAIT_MS_DEFAULT: u64 = 10_000;
/// Maximum credit of a subscription, which is the number of bytes in flight to the subscriber. The
/// broker reduces a larger request to this.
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
