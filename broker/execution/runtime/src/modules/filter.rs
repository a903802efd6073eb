//! An instance of a filter module, for a subscription or a webhook.

use std::sync::Arc;

use logmill_model::{DeploymentName, Message, Offset, Timestamp};
use logmill_state::clock::Clock;
use logmill_state::seed::seed;
use logmill_wasm::{CallContext, Instance};

use super::instances::InstanceSlot;
use crate::Error;
use crate::modules::active_version::ActiveVersion;

/// A running filter.
pub struct Filter {
    deployment: DeploymentName,
    active: Arc<ActiveVersion>,
    /// Set only during a job.
    instance: Option<Instance>,
    slot: InstanceSlot<Instance>,
    clock: Clock,
}

impl Filter {
    pub fn new(deployment: DeploymentName, active: Arc<ActiveVersion>, clock: Clock) -> Self {
        Self { deployment, active, instance: None, slot: InstanceSlot::default(), clock }
    }

    /// Makes the calls of one job, after switching to the version that is `active` now, if one is given.
    pub fn run<T>(
        &mut self,
        active: Option<Arc<ActiveVersion>>,
        job: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.instance = self.slot.take();
        if let Some(active) = active.filter(|active| !Arc::ptr_eq(&self.active, active)) {
            (self.active, self.instance) = (active, None);
        }
        let result = job(self);
        self.slot.put(self.instance.take());
        result
    }

    /// Like [`matches`](Self::matches), but an error has no stack trace.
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

    pub fn matches(&mut self, message: &Message, offset: Offset) -> Result<bool, Error> {
        self.matches_at(message, offset, self.clock.now())
    }

    /// Like [`matches`](Self::matches), but the module's clock shows `now`.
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
        let result = instance.as_mut().map_err(|failure| failure.clone()).and_then(|instance| {
            instance.matches(message, CallContext { now, seed, log: &mut log, state: None })
        });
        self.instance = instance.ok().filter(|instance| !instance.needs_replacement());
        result.map_err(|failure| Error::FilterFailed {
            deployment: self.deployment.clone(),
            offset,
            reason: failure.reason,
            detail: failure.detail,
        })
    }
}
