//! The interface through which a consumer module's code, the *guest*, reaches its durable state.
//!
//! An *attempt* is one try at handling a record or timer. A *lane* is one deployment on one
//! partition, and has key-value state of its own. A stream module also has named *entries* for each
//! record key, and can look up rows in *tables*, which are topics. A *claim* reserves an
//! idempotency key for a record. Unless it is an HTTP call, a *call* is an invocation of the guest.
//!
//! **Nothing is stored here.** The implementation buffers the changes of an attempt, and discards
//! them unless its verdict is `done`. The verdict `drop` keeps only the claims.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{
    CallResult, Clocks, Due, Entry, FailureReason, HttpCall, RecordSource, Timestamp,
};
use parking_lot::Mutex;

use crate::{Failure, failure};

/// The state, claims, entries, tables, clocks and HTTP calls that one attempt sees. Reads include
/// the changes of this attempt and of earlier ones.
///
/// The host has checked the sizes of names, keys and values. The backend checks the record's key,
/// how much an attempt changes and how often it reads from disk, and the rules for timers and HTTP
/// calls. Any [`StateError`] stops the guest.
pub trait StateBackend: Send {
    /// Returns the value of a key in the lane's state; `None` if it is not set.
    fn get(&mut self, key: &str) -> Result<Option<&[u8]>, StateError>;

    /// Sets a key in the lane's state.
    fn set(&mut self, key: &str, value: &[u8]) -> Result<(), StateError>;

    /// Deletes a key from the lane's state.
    fn delete(&mut self, key: &str) -> Result<(), StateError>;

    /// Checks that claims can be decided for the current record. The host calls this before each
    /// [`claim`](Self::claim).
    ///
    /// # Errors
    /// [`StateError::Unavailable`], which aborts the call, if this lane cannot decide claims.
    /// [`StateError::Failed`], which fails the attempt, if claims are per record key, and the
    /// record has no key or is not in the partition of its key.
    fn check_claims(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    /// Claims an idempotency key for the record of this attempt.
    ///
    /// # Errors
    /// [`StateLimitExceeded`], which fails the attempt.
    fn claim(&mut self, key: &[u8]) -> Result<Claim, StateLimitExceeded>;

    /// Returns the value of the named entry for the key of the current record or timer; `None` if
    /// there is no such entry.
    fn get_entry(&mut self, name: &str) -> Result<Option<&[u8]>, StateError>;

    /// Sets the named entry for the current key. `due` is when the entry expires or fires as a
    /// timer; with `None`, it is permanent.
    fn set_entry(&mut self, name: &str, value: &[u8], due: Option<Due>) -> Result<(), StateError>;

    /// Deletes the named entry for the current key, which also cancels its timer.
    fn delete_entry(&mut self, name: &str) -> Result<(), StateError>;

    /// Returns a page of the current key's entries whose names begin with `prefix` and are greater
    /// than `after`, sorted by name. `max` is between 1 and
    /// [`SCAN_ENTRIES_MAX`](logmill_model::limits::SCAN_ENTRIES_MAX). A page may have fewer
    /// entries, but is empty only at the end.
    fn scan_entries(
        &mut self,
        prefix: &str,
        after: Option<&str>,
        max: u32,
    ) -> Result<Vec<Entry>, StateError>;

    /// Compares the `layout` of the entries that belong to `name` with what earlier versions have
    /// declared, as `keyed-state.declare` specifies. A backend that serves a single version can keep
    /// the default, which accepts any layout.
    fn declare(&mut self, _name: &str, _layout: &str) -> Result<Declared, StateError> {
        Ok(Declared::Settled)
    }

    /// Returns the latest value of `key` in the table `topic`; `None` if it has none.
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

    /// The time that this call has spent reading from disk so far, which does not count toward its
    /// deadline.
    fn disk_time(&self) -> Duration;
}

/// The reason why a [`StateBackend`] stops the guest. The instance cannot be used afterward.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The guest has broken a rule or exceeded a limit, so the attempt fails.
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

/// The progress of an HTTP call that a guest has made with `http.fetch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallProgress {
    /// The call has no result yet.
    Pending,
    /// The call has finished.
    Answered {
        /// The response, or why there is none.
        result: CallResult,
        /// The time that the guest sees from now on.
        now: Timestamp,
    },
}

/// The result of [declaring](StateBackend::declare) the layout of a window or other state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Declared {
    /// The layout is accepted, and stays so whatever the verdict of the attempt.
    Settled,
    /// The layout is accepted, but the lane remembers it only if the verdict is `done`.
    Provisional,
    /// The layout does not fit what another version has stored. The text is for the module's author.
    Incompatible(String),
}

/// The result of claiming an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// The key is now claimed by this record, if its verdict commits the claim.
    First,
    /// The record at this position has already claimed the key, so the current record is a
    /// duplicate.
    Seen(RecordSource),
    /// The claim cannot be decided now: a record in flight in another lane holds the key, or there
    /// is no memory for it. The call then returns [`Called::Busy`](crate::Called::Busy), and must
    /// be repeated later.
    Busy,
}

/// A limit on state or claims was exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("exceeded its limit of {bytes_max} bytes of {what}")]
pub struct StateLimitExceeded {
    /// The limited resource, for error messages.
    pub what: &'static str,
    /// The limit that was exceeded, in bytes.
    pub bytes_max: u64,
}
