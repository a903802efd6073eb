//! An instance of a filter module, for a subscription or a webhook.

use std::sync::Arc;

use logmill_model::{DeploymentName, Message, Offset};
use logmill_state::clock::Clock;
use logmill_state::seed::seed;
use logmill_wasm::{CallContext, Instance};

use crate::Error;
use crate::modules::active_version::ActiveVersion;

/// A running filter.
pub struct Filter {
    deployment: DeploymentName,
    active: Arc<ActiveVersion>,
    instance: Option<Instance>,
    clock: Clock,
}

impl Filter {
    pub fn new(deployment: DeploymentName, active: Arc<ActiveVersion>, clock: Clock) -> Self {
        Self { deployment, active, instance: None, clock }
    }

    /// Switches to the version that is active now.
    pub fn follow(&mut self, active: Arc<ActiveVersion>) {
        if !Arc::ptr_eq(&self.active, &active) {
            (self.active, self.instance) = (active, None);
        }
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
        let now = self.clock.now();
        let guest = &self.active.guest;
        let mut instance = match self.instance.take() {
            Some(instance) => Ok(instance),
            None => guest.logged_instance(now),
        };
        let mut log = |level, text: &str| guest.log.write(now, level, Some(message), text);
        let lane = seed(&self.deployment, &message.topic, message.partition);
        let seed =
            guest.seed_key.for_call(lane, offset.0, message.append_ts.unwrap_or_default(), 1);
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
