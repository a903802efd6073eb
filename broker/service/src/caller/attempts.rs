//! Requests that look up definitions, decide, and then make one change.
//!
//! The caller of an attempt notes what its lookups return, and **its change commits only if that is still current**.
//! Otherwise the request starts again. Concurrent requests of all protocols thus equal some serial order, without a lock.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::Observed;
use logmill_model::{DeploymentName, ShardId};
use logmill_wire::{Change, ErrorCode, Fault, Mode};
use parking_lot::Mutex;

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
        let changed = Box::pin(self.call_shard(ShardId::CONTROLLER, &call)).await;
        changed.inspect_err(|fault| self.note_conflict(fault, 1))
    }

    pub(crate) async fn change_here(
        &self,
        change: Change,
        mode: Mode,
        observed: Vec<Observed>,
    ) -> Result<()> {
        let attempt = Arc::new(Mutex::new(Attempt { observed, has_conflict: false }));
        self.clone()
            .for_attempt(attempt)
            .topology()?
            .apply(vec![change.into()], mode)
            .await
            .map(drop)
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

    /// Notes whether a fault is that of the precondition, which follows this many commands.
    pub(crate) fn note_conflict(&self, fault: &Fault, commands: usize) {
        if let Some(attempt) = self.attempt() {
            attempt.lock().has_conflict = fault.code == ErrorCode::Overloaded
                && fault.index.is_some_and(|index| index as usize == commands);
        }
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
