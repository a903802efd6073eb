//! The active version of a deployment, with its compiled module.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use logmill_matching::InvalidBinding;
use logmill_matching::limits::BATCHES_MAX;
use logmill_model::{DeploymentName, Timestamp, TopicName, Unrouted};
use logmill_state::internal::VersionRecord;
use logmill_wasm::{Failure, Instance};
use tokio::sync::Semaphore;

use super::instances::{IdleInstances, InstanceSlot};
use crate::modules::handler::Guest;
use crate::modules::outputs::Grants;

/// An active version. Callers hold it as a unit, so the settings and instances of two versions
/// never mix.
pub struct ActiveVersion {
    pub guest: Guest,
    /// The topics whose records the module may see.
    pub on: Vec<TopicName>,
    pub grants: Grants,
    pub unrouted: Unrouted,
    /// Limits concurrent router batches, and disk reads of filtered subscriptions.
    pub permits: Semaphore,
    /// Counts the calls of a router.
    pub calls: AtomicU64,
    /// Idle instances of a router.
    idle: IdleInstances<Instance>,
}

/// An instance that a job uses.
pub struct TakenInstance {
    pub instance: Instance,
    slot: InstanceSlot<Instance>,
}

impl ActiveVersion {
    pub fn new(guest: Guest, version: &VersionRecord) -> Self {
        Self {
            guest,
            on: version.settings.on.clone(),
            grants: Grants::new(&version.settings.out),
            unrouted: version.settings.unrouted().cloned().unwrap_or_default(),
            permits: Semaphore::new(BATCHES_MAX),
            calls: AtomicU64::new(0),
            idle: IdleInstances::default(),
        }
    }

    /// Takes an idle instance, or creates one.
    pub fn take_instance(&self, now: Timestamp) -> Result<TakenInstance, Failure> {
        let (slot, instance) = self.idle.take();
        let instance = match instance {
            Some(instance) => instance,
            None => self.guest.logged_instance(now)?,
        };
        Ok(TakenInstance { instance, slot })
    }

    /// Returns an instance, for the next batch, unless it needs a replacement.
    pub fn put_instance(&self, TakenInstance { instance, slot }: TakenInstance) {
        self.idle.put(slot, Some(instance).filter(|instance| !instance.needs_replacement()));
    }
}

/// A router that is ready to run.
pub struct Router {
    pub deployment: DeploymentName,
    pub active: Arc<ActiveVersion>,
}

/// The state of a deployment that cannot handle records. Completes "the deployment is …".
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotReady {
    #[error("compiling")]
    Compiling,
    #[error("paused")]
    Paused,
    #[error("paused: {0}")]
    Quarantined(String),
    #[error("failed: {0}")]
    Failed(String),
    #[error("failed: {0}")]
    InvalidBinding(Arc<InvalidBinding>),
    #[error("not a {0}")]
    OtherKind(&'static str),
}
