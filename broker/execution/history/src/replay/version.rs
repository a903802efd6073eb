//! A version of a deployment, compiled for a replay.

use std::sync::Arc;

use logmill_model::World;
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::modules::handler::Guest;
use logmill_state::internal::ReplayedVersion;

use super::claims::SharedClaims;
use super::inputs::CorrectedInputs;
use super::job::Job;
use super::refetch::Responses;
use super::runner::SharedInstances;
use super::{Result, consumer_of};

/// A replayed version, with what its lanes share.
pub(super) struct Version {
    pub(super) replayed: ReplayedVersion,
    pub(super) guest: Guest,
    pub(super) instances: SharedInstances,
    pub(super) claims: Arc<SharedClaims>,
    pub(super) responses: Arc<Responses>,
}

impl Version {
    /// Compiles a version, for a replay of these inputs. With `may_refetch`, it sends the safe calls that have no response.
    pub(super) fn new(
        job: &Job,
        replayed: &ReplayedVersion,
        inputs: &Arc<CorrectedInputs>,
        may_refetch: bool,
    ) -> Result<Self> {
        let version = &replayed.version;
        let (digest, settings) = consumer_of(version)?;
        let guest = Guest {
            module: job.wait(job.supervisor.modules.get(digest))?,
            seed_key: job.db.views.catalog().existing(&job.record.name)?.as_ref().into(),
            world: World::Consumer,
            limits: replayed.limits,
            config: version.settings.config.clone().into(),
            log: Arc::default(),
            cancel: job.stop.clone(),
        };
        // It only extracts idempotency keys from records, so it needs no inputs.
        let key_extractor = Consumer::new(Vec::new(), None, version, settings, &guest);
        let claims = SharedClaims::new(job, settings, key_extractor, Arc::clone(inputs))?;
        let responses = Arc::new(Responses::new(job, may_refetch));
        Ok(Self {
            replayed: replayed.clone(),
            guest,
            instances: Arc::default(),
            claims: Arc::new(claims),
            responses,
        })
    }
}
