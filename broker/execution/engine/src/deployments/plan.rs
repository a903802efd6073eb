//! Reports the effect of a deploy without changing anything.

use std::collections::BTreeSet;

use logmill_model::{
    DeploymentName, DeploymentSpec, Idempotency, Offset, PartitionId, StartPosition, TopicName,
    Unrouted, World,
};
use logmill_state::views::catalog::Catalog;
use logmill_wire::{DeployRequest, Plan};

use crate::deployments::Deployments;
use crate::deployments::cleanup::replacement;
use crate::deployments::webhooks::{check_filter_users, secret_header_effects};
use crate::rules::{route_only, routers};
use crate::settings::{ResolvedSettings, stream};
use crate::{Error, Principal};

impl Deployments {
    /// Reports the effect of [`deploy`](Self::deploy). A module that is not uploaded is assumed to export
    /// the world of the request or deployment, and its `init` is not tried. It is taken for a stream module if the
    /// deployment is one, or if the request has settings of one.
    ///
    /// # Errors
    /// As `deploy`, except for those that the plan reports, and for quotas that other changes can make room in.
    pub async fn plan(
        &self,
        principal: &Principal,
        request: &DeployRequest,
    ) -> Result<Plan, Error> {
        let name = &request.name;
        principal.authorize_definition(&request.name)?;
        let module = match request.digest {
            Some(digest) => match self.supervisor.modules.get(digest).await {
                Err(Error::UnknownModule(_)) => None,
                module => Some(module?),
            },
            None => None,
        };
        let catalog = self.db.views.catalog();
        let worlds = match (&module, request.digest) {
            (Some(module), _) => Some(module.description().worlds.clone()),
            (None, Some(digest)) => {
                let world = request.world.or_else(|| Some(catalog.deployment(name)?.world));
                let world = world.filter(|world| world.has_module());
                Some(vec![world.ok_or(Error::UnknownModule(digest))?])
            }
            (None, None) => None,
        };
        let is_stream = match (&module, catalog.active_version(name)) {
            (Some(module), _) => module.description().is_stream,
            (None, Some(active)) => active.settings.stream().is_some(),
            (None, None) => request.patch.has_stream_settings(),
        };
        let resolved = ResolvedSettings::resolve_for_worlds(
            principal,
            request,
            worlds.as_deref(),
            is_stream,
            &catalog,
        )?;
        // Earlier steps of a project may make room, but not for a module that exceeds the quota by itself.
        // Its `init` must not run.
        let memory_bytes = resolved.limits.memory_bytes;
        if principal.quotas.module_memory_bytes.is_some_and(|max| memory_bytes > max) {
            principal.check_quotas(&catalog, name, memory_bytes)?;
        }
        let settings = &resolved.settings;
        let required_topics = self.required_topics(name, settings, &catalog);
        crate::settings::placement::shards_for(&catalog, name, settings)
            .map_err(crate::settings::rejected)?;
        if resolved.previous.is_none() {
            self.check_start(settings, &catalog)?;
        }
        let mut conflict = match self.check_dependencies(name, settings) {
            Ok(()) => None,
            Err(
                error @ (Error::UnknownDeployment(_)
                | Error::FilterUnusable { .. }
                | Error::FilterNotReady { .. }),
            ) => Some(error),
            Err(error) => return Err(error),
        };
        let mut confirmation = None;
        if !resolved.keeps_version() {
            if let Some(module) = &module {
                self.check_spread_module(settings, module)?;
                self.try_init(settings, resolved.limits, module).await?;
            }
            let checked = check_filter_users(&catalog, name, &settings.on).and_then(|()| {
                routers::check_deploy(&catalog, name, settings, |topic| {
                    self.replays.writes_to(topic)
                })
            });
            let checked = checked.and_then(|()| stream::check_deploy(&catalog, name, settings));
            let checked = checked.and_then(|()| route_only::check_deploy(&catalog, settings));
            conflict = checked.err().or(conflict);
            confirmation = self.destructive_effects(name, &resolved, &catalog).await?;
        }
        Ok(Plan {
            exists: resolved.previous.is_some(),
            changed: resolved.previous.map(|previous| previous.changed).unwrap_or_default(),
            confirmation,
            required_topics,
            conflict: conflict.map(|error| error.to_string()),
        })
    }

    /// Checks that each source of a new deployment has its start offset. A missing source will be empty.
    fn check_start(&self, settings: &DeploymentSpec, catalog: &Catalog) -> Result<(), Error> {
        let from = settings.delivery().map(|delivery| delivery.from);
        let Some(from @ StartPosition::Offset(asked)) = from else { return Ok(()) };
        for source in &settings.on {
            if let Some(topic) = catalog.topic(source) {
                for partition in topic.local_partitions() {
                    self.db.untimed_position(partition, from)?;
                }
            } else if asked != Offset::ZERO {
                return Err(Error::OffsetOutOfRange {
                    asked,
                    start: Offset::ZERO,
                    end: Offset::ZERO,
                });
            }
        }
        Ok(())
    }

    /// The topics of a version that do not exist , and that its deploy does not create.
    fn required_topics(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        catalog: &Catalog,
    ) -> Vec<TopicName> {
        let missing: BTreeSet<_> = settings
            .topics()
            .filter(|topic| {
                catalog.topic(topic).is_none()
                    && settings.timers() != Some(*topic)
                    && self.check_creatable(name, settings, topic).is_err()
            })
            .collect();
        missing.into_iter().cloned().collect()
    }

    /// What a new version destroys, or may destroy by the time that it is deployed.
    async fn destructive_effects(
        &self,
        name: &DeploymentName,
        resolved: &ResolvedSettings,
        catalog: &Catalog,
    ) -> Result<Option<String>, Error> {
        let existing = catalog.deployment(name).zip(catalog.active_version(name));
        let settings = &resolved.settings;
        let backlog = self.backlog_loss(name, settings);
        let Some((record, active)) = existing else { return Ok(backlog) };
        let max_state_bytes = Some(resolved.limits.max_state_bytes);
        let mut effects = Vec::from_iter(replacement(name, resolved));
        effects.extend(self.version_losses(name, settings, max_state_bytes).await?);
        effects.extend(backlog);
        let removed = removed_sources(&active.settings, settings);
        if !removed.is_empty() && self.source_loss(name, record.id, settings).await?.is_none() {
            effects.push(format!("remove the source {removed} from {name}"));
        }
        let has_claims = PartitionId::claims_of(record.id)
            .is_some_and(|claims| !self.db.log.ends(claims).is_empty());
        effects.extend(idempotency_loss(name, &active.settings, settings, has_claims));
        effects.extend(routing_effects(name, &active.settings, settings));
        if let Some((before, after)) = active.settings.webhook().zip(settings.webhook()) {
            effects.extend(secret_header_effects(name, before, after));
        }
        Ok((!effects.is_empty()).then(|| effects.join(", and ")))
    }
}

/// Describes how a consumer may handle duplicates that it skipped before. If it `has_claims`, a shorter
/// window is already among the losses of the version.
fn idempotency_loss(
    name: &DeploymentName,
    before: &DeploymentSpec,
    after: &DeploymentSpec,
    has_claims: bool,
) -> Option<String> {
    let before = before.consumer().filter(|before| before.idempotency != Idempotency::None)?;
    let after = after.consumer()?;
    if after.idempotency != before.idempotency {
        return Some(format!(
            "stop skipping the duplicates that {name} detects by the idempotency source {}",
            before.idempotency
        ));
    }
    (!has_claims && after.idempotency_window_ms < before.idempotency_window_ms)
        .then(|| format!("shorten the idempotency window of {name}"))
}

/// Describes the records that a router no longer delivers or accepts.
fn routing_effects(
    name: &DeploymentName,
    before: &DeploymentSpec,
    after: &DeploymentSpec,
) -> Vec<String> {
    let mut effects = Vec::new();
    if after.world() != World::Router {
        return effects;
    }
    let granted = before.out.iter().map(|grant| &grant.topic);
    let removed = granted.filter(|topic| after.out.iter().all(|kept| kept.topic != **topic));
    let alternate = before.unrouted().and_then(Unrouted::alternate);
    let alternate = alternate.filter(|_| after.unrouted() != before.unrouted());
    let removed = removed.chain(alternate).map(TopicName::as_str).collect::<Vec<_>>().join(", ");
    if !removed.is_empty() {
        effects.push(format!("remove the output {removed} from router {name}"));
    }
    let refuses = |settings: &DeploymentSpec| settings.unrouted() == Some(&Unrouted::Refuse);
    if refuses(after) && !refuses(before) {
        effects.push(format!("reject the produced records that router {name} does not route"));
    }
    effects
}

/// The names of the sources that only `before` has, separated by commas.
fn removed_sources(before: &DeploymentSpec, after: &DeploymentSpec) -> String {
    let removed = before.on.iter().filter(|topic| !after.on.contains(topic));
    removed.map(TopicName::as_str).collect::<Vec<_>>().join(", ")
}
