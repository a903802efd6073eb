//! The active version of a deployment with its compiled module, as routers and filters use it.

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

/// The module, settings and idle instances of a deployment's active version. Callers hold it as a
/// unit, so the settings and instances of two versions never mix.
pub struct ActiveVersion {
    pub guest: Guest,
    /// The topics whose records the module may see.
    pub on: Vec<TopicName>,
    /// The topics to which a router may write.
    pub grants: Grants,
    /// A router's policy for a record for which it returns no output.
    pub unrouted: Unrouted,
    /// Limits how many batches a router handles at once, or how many disk reads the subscriptions
    /// of a filter make at once.
    pub permits: Semaphore,
    /// Counts the invocations of a router.
    pub calls: AtomicU64,
    /// The instances of a router that no job is using.
    idle: IdleInstances<Instance>,
}

/// A module instance that a job has taken. Return it with [`ActiveVersion::put_instance`].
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

    /// Takes an idle instance, or creates one whose `init` sees the time `now`.
    ///
    /// # Errors
    /// Fails if a new instance cannot be created or its `init` fails.
    pub fn take_instance(&self, now: Timestamp) -> Result<TakenInstance, Failure> {
        let (slot, instance) = self.idle.take();
        let instance = match instance {
            Some(instance) => instance,
            None => self.guest.logged_instance(now)?,
        };
        Ok(TakenInstance { instance, slot })
    }

    /// Keeps an instance for the next batch, unless it needs a replacement.
    pub fn put_instance(&self, TakenInstance { instance, slot }: TakenInstance) {
        self.idle.put(slot, Some(instance).filter(|instance| !instance.needs_replacement()));
    }
}

/// A router that is ready to run.
pub struct Router {
    pub deployment: DeploymentName,
    pub active: Arc<ActiveVersion>,
}

/// Why a deployment cannot handle records. The text completes the sentence "the deployment is …".
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotReady {
    #[error("compiling")]
    Compiling,
    #[error("paused")]
    Paused,
    /// The broker has paused the deployment for this reason.
    #[error("paused: {0}")]
    Quarantined(String),
    #[error("failed: {0}")]
    Failed(String),
    #[error("failed: {0}")]
    InvalidBinding(Arc<InvalidBinding>),
    /// The deployment is not of the kind that the caller expected. The field names the expected
    /// kind.
    #[error("not a {0}")]
    OtherKind(&'static str),
}
