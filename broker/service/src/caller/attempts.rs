//! Optimistic concurrency for requests that look up definitions, decide, and then make one change.
//!
//! Between such a request's lookups and its change, another request may change the *catalog*, which
//! holds the definitions of topics and deployments. So each run of the request, called an *attempt*,
//! records what its lookups return, and **its change commits only if those results are still
//! current**. Otherwise the change fails with a *conflict*, and the request starts again. Concurrent
//! requests of all protocols thus equal some serial order, without a lock.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{CatalogError, Observed};
use logmill_wire::{ErrorCode, Fault};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The most attempts at one request. Each conflict means that another change has committed, so this
/// many concurrent requests for one resource all succeed.
const ATTEMPTS_MAX: u32 = 64;
/// How much each conflict adds to the upper bound of the random pause before the next attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(8);

/// A shared handle to the state of one attempt. The default belongs to no attempt, and records
/// nothing.
#[derive(Clone, Default)]
pub(crate) struct Attempt(Option<Arc<Mutex<AttemptState>>>);

#[derive(Default)]
struct AttemptState {
    /// The results of the attempt's lookups so far.
    observed: Vec<Observed>,
    /// Whether the attempt's change has failed with a conflict.
    has_conflict: bool,
}

impl Attempt {
    /// Records the result of a lookup. Outside an attempt, `found` is not called.
    pub(crate) fn observe(&self, found: impl FnOnce() -> Observed) {
        if let Some(state) = &self.0 {
            let found = found();
            state.lock().observed.push(found);
        }
    }

    /// The results of the lookups so far, which are the precondition of the attempt's change.
    pub(crate) fn observed(&self) -> Vec<Observed> {
        match &self.0 {
            Some(state) => state.lock().observed.clone(),
            None => Vec::new(),
        }
    }

    /// Records whether the attempt's change failed with a conflict, and returns the fault for the
    /// client.
    pub(crate) fn note_failure(&self, error: ChangeError) -> Fault {
        if let Some(state) = &self.0 {
            state.lock().has_conflict = matches!(error, ChangeError::Conflict);
        }
        error.into()
    }
}

/// Runs `request` with a new attempt until one ends without a conflict, at most [`ATTEMPTS_MAX`]
/// times. Returns the output of the last run.
pub(super) async fn repeat_while_conflicting<F: Future>(
    request: impl Fn(Attempt) -> F,
) -> F::Output {
    let mut attempts = 0;
    loop {
        let state = Arc::<Mutex<AttemptState>>::default();
        let output = Box::pin(request(Attempt(Some(Arc::clone(&state))))).await;
        attempts += 1;
        if !state.lock().has_conflict || attempts == ATTEMPTS_MAX {
            return output;
        }

        let jitter = f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX);
        tokio::time::sleep((BACKOFF_STEP * attempts).mul_f64(jitter)).await;
    }
}

/// The reason that a change of the catalog failed.
#[derive(Debug)]
pub(crate) enum ChangeError {
    /// A lookup on which the change was based is outdated. Nothing was changed, and the request can
    /// start again.
    Conflict,
    /// Any other failure, as the client will see it.
    Failed(Fault),
}

impl ChangeError {
    /// The code of the fault that the client gets.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Conflict => Fault::from(Self::Conflict).code,
            Self::Failed(fault) => fault.code,
        }
    }
}

impl From<Fault> for ChangeError {
    fn from(fault: Fault) -> Self {
        Self::Failed(fault)
    }
}

impl From<ChangeError> for Fault {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Conflict => CatalogError::OutdatedLookup.into(),
            ChangeError::Failed(fault) => fault,
        }
    }
}

/// The response of the controller shard's owner to a change that another broker has forwarded.
#[derive(Serialize, Deserialize)]
pub(crate) enum ChangeOutcome {
    /// The change is committed.
    Applied,
    /// A lookup on which the change was based is outdated, so nothing was changed.
    Conflict,
}
