//! Runs a filter module for a subscription, a queue or a webhook.
//!
//! A *job* is a piece of work on a worker thread, in which the filter is invoked for one or more
//! records. Between jobs, the filter's instance is kept in a cache that may evict it.

use std::sync::Arc;

use logmill_model::{DeploymentName, Message, Offset, Timestamp};
use logmill_state::clock::Clock;
use logmill_state::seed::seed;
use logmill_wasm::{CallContext, Instance};

use super::instances::InstanceSlot;
use crate::Error;
use crate::modules::active_version::ActiveVersion;

/// A filter module, with the instance that one subscriber or lane uses.
pub struct Filter {
    deployment: DeploymentName,
    active: Arc<ActiveVersion>,
    /// The module instance during a job; `None` between jobs, and until one is needed.
    instance: Option<Instance>,
    /// Holds the instance between jobs.
    slot: InstanceSlot<Instance>,
    clock: Clock,
}

impl Filter {
    pub fn new(deployment: DeploymentName, active: Arc<ActiveVersion>, clock: Clock) -> Self {
        Self { deployment, active, instance: None, slot: InstanceSlot::default(), clock }
    }

    /// Executes one `job`, which may invoke the filter repeatedly. If `active` is another version
    /// than before, switches to that version first.
    pub fn run<T>(
        &mut self,
        active: Option<Arc<ActiveVersion>>,
        job: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.instance = self.slot.take();
        if let Some(active) = active.filter(|active| !Arc::ptr_eq(&self.active, active)) {
            self.active = active;
            self.instance = None;
        }
        let result = job(self);
        self.slot.put(self.instance.take());
        result
    }

    /// Returns whether the filter selects a record, as [`matches`](Self::matches) does. An error
    /// omits the module's stack trace, which a subscriber may not see.
    ///
    /// # Errors
    /// Fails with [`Error::FilterFailed`] if the module fails on the record.
    pub fn matches_for_subscriber(
        &mut self,
        message: &Message,
        offset: Offset,
    ) -> Result<bool, Error> {
        let mut result = self.matches(message, offset);
        if let Err(Error::FilterFailed { detail, .. }) = &mut result {
            *detail = self.active.guest.log.withhold_trace(self.clock.now(), Some(message), detail);
        }
        result
    }

    /// Returns whether the filter selects the record at `offset`. Call this only within
    /// [`run`](Self::run).
    ///
    /// # Errors
    /// Fails with [`Error::FilterFailed`] if the module fails on the record.
    pub fn matches(&mut self, message: &Message, offset: Offset) -> Result<bool, Error> {
        self.matches_at(message, offset, self.clock.now())
    }

    /// Returns whether the filter selects a record, with the module's clock set to `now`.
    ///
    /// # Errors
    /// Fails with [`Error::FilterFailed`] if the module fails on the record.
    pub fn matches_at(
        &mut self,
        message: &Message,
        offset: Offset,
        now: Timestamp,
    ) -> Result<bool, Error> {
        let guest = &self.active.guest;
        let mut instance = match self.instance.take() {
            Some(instance) => Ok(instance),
            None => guest.logged_instance(now),
        };
        let mut log = |level, text: &str| guest.log.write(now, level, Some(message), text);
        let lane = seed(&self.deployment, &message.topic, message.partition);
        let seed = guest.seed_key.for_call(lane, offset.0, message.append_ts.unwrap_or_default());
        let result = match &mut instance {
            Ok(instance) => {
                instance.matches(message, CallContext { now, seed, log: &mut log, state: None })
            }
            Err(failure) => Err(failure.clone()),
        };

        self.instance = instance.ok().filter(|instance| !instance.needs_replacement());
        result.map_err(|failure| Error::FilterFailed {
            deployment: self.deployment.clone(),
            offset,
            reason: failure.reason,
            detail: failure.detail,
        })
    }
}
