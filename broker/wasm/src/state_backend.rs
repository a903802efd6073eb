//! The interface between a consumer's call and its durable state.
//!
//! **Nothing is stored here.** The implementation buffers the changes of a call, and discards them
//! unless the verdict is `done`.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::RecordSource;
use parking_lot::Mutex;

/// The state and the claims that one call sees.
pub trait StateBackend: Send {
    /// The value of a key, including changes by this and earlier calls.
    fn get(&mut self, key: &str) -> Option<Bytes>;

    /// Sets a key.
    ///
    /// # Errors
    /// [`StateLimitExceeded`]: the attempt fails.
    fn set(&mut self, key: &str, value: Bytes) -> Result<(), StateLimitExceeded>;

    /// Deletes a key.
    ///
    /// # Errors
    /// [`StateLimitExceeded`]: the attempt fails.
    fn delete(&mut self, key: &str) -> Result<(), StateLimitExceeded>;

    /// Claims a key for the record of this call.
    ///
    /// # Errors
    /// [`StateLimitExceeded`]: the attempt fails.
    fn claim(&mut self, key: &str) -> Result<Claim, StateLimitExceeded>;
}

/// A state backend, shared between a call and its creator.
pub type SharedStateBackend = Arc<Mutex<dyn StateBackend>>;

/// The result of a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// The key is now claimed by this record, if its verdict commits the claim.
    First,
    /// The record at this position has claimed the key.
    Seen(RecordSource),
    /// A record in flight has claimed the key, or its owner is not yet known. The call is aborted
    /// and must be retried later.
    Busy,
}

/// A limit on state or claims was exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("exceeded its limit of {bytes_max} bytes of {what}")]
pub struct StateLimitExceeded {
    /// The limited resource, for error messages.
    pub what: &'static str,
    /// The limit.
    pub bytes_max: u64,
}
