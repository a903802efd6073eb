//! Requests that look up definitions, decide, and then make one change.
//!
//! The caller of an attempt notes what its lookups return, and **its change commits only if that is still current**.
//! Otherwise the request starts again. Concurrent requests of all protocols thus equal some serial order, without a lock.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{CatalogError, Observed};
use logmill_model::{DeploymentName, ShardId};
use logmill_wire::{Change, ErrorCode, Fault, Mode};
use serde::{Deserialize, Serialize};

use super::{Caller, Context};
use crate::Result;
use crate::forwarding::calls::ForwardedRequest;

/// Each conflict means that another change has committed, so this many concurrent requests for one resource all succeed.
const ATTEMPTS_MAX: u32 = 64;
/// How much each conflict adds to the longest pause before the next attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(8);

/// One run of a request.
#[derive(Default)]
pub(crate) struct Attempt {
    observed: Vec<Observed>,
    has_conflict: bool,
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

impl Caller {
    /// Runs a request again, up to a limit, while other changes invalidate its lookups of topics, queues and
    /// bindings. It must use the caller that it is given, make at most one change, with [`change`](Self::change) or a
    /// [`Topology`](crate::Topology), and have no effect before that.
    pub async fn retry_on_conflict<F: Future>(&self, request: impl Fn(Self) -> F) -> F::Output {
        // Other shards may lag.
        let controller = self.peer().service.shard(ShardId::CONTROLLER);
        let caller = controller.map_or_else(|| self.clone(), |shard| self.clone().pinned(shard));
        let mut attempts = 0;
        loop {
            let attempt = Arc::default();
            let output = Box::pin(request(caller.clone().for_attempt(Arc::clone(&attempt)))).await;
            attempts += 1;
            if !attempt.lock().has_conflict || attempts == ATTEMPTS_MAX {
                return output;
            }
            let jitter = f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX);
            tokio::time::sleep((BACKOFF_STEP * attempts).mul_f64(jitter)).await;
        }
    }

    /// Makes a change, whichever broker owns the controller shard.
    ///
    /// # Errors
    /// Those of the operation with the same effect; overloaded if a lookup of this attempt is outdated.
    pub async fn change(&self, change: Change, mode: Mode) -> Result<()> {
        let call = ForwardedRequest::change(change, mode, self.observed());
        let error = match Box::pin(self.call_shard(ShardId::CONTROLLER, &call)).await {
            Ok(ChangeOutcome::Applied) => return Ok(()),
            Ok(ChangeOutcome::Conflict) => ChangeError::Conflict,
            Err(fault) => ChangeError::Failed(fault),
        };
        Err(self.note_failure(error))
    }

    pub(crate) async fn change_here(
        &self,
        change: Change,
        mode: Mode,
        observed: Vec<Observed>,
    ) -> Result<ChangeOutcome> {
        match self.topology()?.apply_if_current(vec![change.into()], mode, observed).await {
            Ok(_) => Ok(ChangeOutcome::Applied),
            Err(ChangeError::Conflict) => Ok(ChangeOutcome::Conflict),
            Err(ChangeError::Failed(fault)) => Err(fault),
        }
    }

    /// Notes the result of a lookup, if this is the caller of an attempt.
    pub(crate) fn observe(&self, found: impl FnOnce() -> Observed) {
        if let Some(attempt) = self.attempt() {
            let found = found();
            attempt.lock().observed.push(found);
        }
    }

    pub(crate) fn observed(&self) -> Vec<Observed> {
        self.attempt().map(|attempt| attempt.lock().observed.clone()).unwrap_or_default()
    }

    /// Notes whether the attempt's change failed with a conflict, and returns the fault for the client.
    pub(crate) fn note_failure(&self, error: ChangeError) -> Fault {
        if let Some(attempt) = self.attempt() {
            attempt.lock().has_conflict = matches!(error, ChangeError::Conflict);
        }
        error.into()
    }
}

impl Context {
    /// Call it before the lookup, so that a change in between is a conflict.
    pub(crate) fn observe_deployment(&self, name: &DeploymentName) {
        self.caller.observe(|| {
            self.engine().shards().with_definitions(|catalog| Observed::deployment(catalog, name))
        });
    }
}
