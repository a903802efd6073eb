//! A version of a deployment, compiled for a replay.

use std::sync::Arc;

use logmill_model::World;
use logmill_runtime::modules::handler::Guest;
use logmill_state::internal::ReplayedVersion;

use super::claims::SharedClaims;
use super::inputs::CorrectedInputs;
use super::job::Job;
use super::refetch::{Refetch, Responses};
use super::runner::SharedInstances;
use super::{Result, consumer_of};

/// A compiled version of a deployment, with the resources that all lanes of its replay share.
pub(super) struct Version {
    pub(super) replayed: ReplayedVersion,
    pub(super) guest: Guest,
    pub(super) instances: SharedInstances,
    /// The idempotency keys that are taken, as this version sees them.
    pub(super) claims: Arc<SharedClaims>,
    /// The responses that repairs have fetched for this version's safe HTTP calls.
    pub(super) responses: Arc<Responses>,
}

impl Version {
    /// Compiles a version for a replay. `inputs` has the corrections of the deployment's sources.
    pub(super) fn new(
        job: &Job,
        replayed: &ReplayedVersion,
        inputs: &Arc<CorrectedInputs>,
        refetch: Refetch,
    ) -> Result<Self> {
        let version = &replayed.version;
        let (digest, settings) = consumer_of(version)?;
        let guest = Guest {
            module: job.block_on(job.supervisor.modules.get(digest))?,
            seed_key: job.db.views.catalog().existing(&job.record.name)?.as_ref().into(),
            world: World::Consumer,
            limits: replayed.limits,
            config: version.settings.config.clone().into(),
            log: Arc::default(),
            cancel: job.stop.clone(),
        };

        let window_ms = settings.idempotency_window_ms;
        let claims = SharedClaims::new(job, &version.settings, window_ms, Arc::clone(inputs))?;
        let responses = Arc::new(Responses::new(job, refetch));
        Ok(Self {
            replayed: replayed.clone(),
            guest,
            instances: Arc::default(),
            claims: Arc::new(claims),
            responses,
        })
    }
}
