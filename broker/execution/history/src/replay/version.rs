//! A version of a deployment, compiled for a replay.

use std::sync::Arc;

use logmill_model::{Timestamp, World};
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::modules::handler::Guest;
use logmill_state::internal::ReplayedVersion;

use super::claims::ClaimOwners;
use super::job::Job;
use super::{Result, consumer_of};

/// A replayed version, with what its lanes share.
pub(super) struct Version {
    pub(super) replayed: ReplayedVersion,
    pub(super) guest: Guest,
    pub(super) owners: Arc<ClaimOwners>,
}

impl Version {
    /// Compiles a version, for a replay whose attempts were all made `since` a time.
    pub(super) fn new(job: &Job, replayed: &ReplayedVersion, since: Timestamp) -> Result<Self> {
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
        let owners = ClaimOwners::new(job, settings, key_extractor, since)?;
        Ok(Self { replayed: replayed.clone(), guest, owners: Arc::new(owners) })
    }
}
