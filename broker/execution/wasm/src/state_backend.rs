//! The interface between a consumer's call and its durable state.
//!
//! **Nothing is stored here.** The implementation buffers the changes of a call, and discards them
//! unless the verdict is `done`.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{
    CallResult, Clocks, Due, Entry, FailureReason, HttpCall, RecordSource, Timestamp,
};
use parking_lot::Mutex;

use crate::{Failure, failure};

/// The state, claims, entries, tables, clocks and HTTP calls that one attempt sees. Reads include the changes of
/// this attempt and of earlier ones.
///
/// The host has checked the sizes of names, keys and values. The backend checks the record's key,
/// the number of rows that an attempt reads, and the rules for timers. Any [`StateError`] stops the
/// guest.
pub trait StateBackend: Send {
    /// The value of a key of the lane.
    fn get(&mut self, key: &str) -> Result<Option<&[u8]>, StateError>;

    /// Sets a key of the lane.
    fn set(&mut self, key: &str, value: &[u8]) -> Result<(), StateError>;

    /// Deletes a key of the lane.
    fn delete(&mut self, key: &str) -> Result<(), StateError>;

    /// Checks that the module may claim keys.
    ///
    /// # Errors
    /// [`StateError::Unavailable`]: the call is aborted.
    fn check_claims(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    /// Claims a key for the record of this call.
    ///
    /// # Errors
    /// [`StateLimitExceeded`]: the attempt fails.
    fn claim(&mut self, key: &[u8]) -> Result<Claim, StateLimitExceeded>;

    /// The value of an entry of the current record's or timer's key.
    fn get_entry(&mut self, name: &str) -> Result<Option<&[u8]>, StateError>;

    /// Replaces an entry and its due time.
    fn set_entry(&mut self, name: &str, value: &[u8], due: Option<Due>) -> Result<(), StateError>;

    /// Deletes an entry, which cancels its timer.
    fn delete_entry(&mut self, name: &str) -> Result<(), StateError>;

    /// The entries whose names begin with `prefix` and are greater than `after`, sorted by name. `max`
    /// is between 1 and [`SCAN_ENTRIES_MAX`](logmill_model::limits::SCAN_ENTRIES_MAX). A page may be
    /// shorter, but is empty only at the end.
    fn scan_entries(
        &mut self,
        prefix: &str,
        after: Option<&str>,
        max: u32,
    ) -> Result<Vec<Entry>, StateError>;

    /// The latest value of a key in a table.
    fn table_row(&mut self, topic: &str, key: &[u8]) -> Result<Option<&[u8]>, StateError>;

    /// Returns the stored result of an HTTP call, or notes that the call must be sent.
    ///
    /// After [`CallProgress::Pending`], the backend's owner must ignore the verdict of the attempt, and all further calls are
    /// pending too.
    fn fetch(&mut self, call: HttpCall) -> Result<CallProgress, StateError>;

    /// The event time of the current record or timer.
    fn event_time(&self) -> Timestamp;

    /// The lane's clocks, as the current record or timer sees them.
    fn clocks(&self) -> Clocks;

    /// Time that this call has spent reading the disk so far; it does not count towards the deadline.
    fn disk_time(&self) -> Duration;
}

/// Why a [`StateBackend`] stops the guest. The instance is lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The attempt fails.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The state cannot be read now. The call is aborted, and does not count as an attempt.
    #[error("the state is unavailable")]
    Unavailable,
}

impl From<StateLimitExceeded> for StateError {
    fn from(exceeded: StateLimitExceeded) -> Self {
        Self::Failed(failure::lost(FailureReason::StateLimit, exceeded.to_string()))
    }
}

/// A state backend, shared between a call and its creator.
pub type SharedStateBackend = Arc<Mutex<dyn StateBackend>>;

/// The state of an HTTP call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallProgress {
    /// The call has no result yet.
    Pending,
    /// The call has this result.
    Answered {
        /// The response, or why there is none.
        result: CallResult,
        /// The time that the guest sees from now on.
        now: Timestamp,
    },
}

/// The result of a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// The key is now claimed by this record, if its verdict commits the claim.
    First,
    /// The record at this position has claimed the key.
    Seen(RecordSource),
    /// A record in flight has claimed the key, its owner is not yet known, or there is no memory for it. The call then
    /// returns [`Called::Busy`](crate::Called::Busy), and must be repeated later.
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
