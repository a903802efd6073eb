//! Lists and compares versions, activates an earlier one, and changes limits.

use logmill_model::{
    Counts, DeploymentId, DeploymentName, DeploymentPatch, DeploymentSpec, DesiredState,
    LimitsChange, ModuleLimits, StartPosition, TopicId,
};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, DeploymentRecord, VersionRecord};
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use logmill_wire::{Deployed, SettingChange, VersionDescription};

use crate::deployments::Deployments;
use crate::deployments::webhooks::{check_filter_users, rollback_effects};
use crate::rules::{route_only, routers};
use crate::settings::previous::{by_name, changes};
use crate::settings::{check_limits, rejected, require_complete_reset, stream, unknown_version};
use crate::{Error, Principal};

impl Deployments {
    /// The versions of a deployment that are kept, newest first.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`].
    pub fn versions(&self, name: &DeploymentName) -> Result<Vec<VersionDescription>, Error> {
        let catalog = self.db.views.catalog();
        let deployment = catalog.existing(name)?;
        let mut versions = Vec::<VersionDescription>::new();
        let mut before = None;
        for number in catalog.version_numbers(name) {
            let Some(version) = catalog.version(name, number) else { continue };
            let active = number == deployment.active_version;
            let now = if active { self.handled_since(deployment) } else { 0 };
            versions.push(VersionDescription {
                version: number,
                digest: version.digest,
                active,
                created_ts: version.created_ts,
                note: version.note.clone(),
                records: version.records + now,
                changed: before.map(|before| difference(before, version)).unwrap_or_default(),
            });
            before = Some(version);
        }
        versions.reverse();
        Ok(versions)
    }

    /// The differences between the settings of two versions.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::DeploymentRejected`] if a version is not kept.
    pub fn compare_versions(
        &self,
        name: &DeploymentName,
        from: u32,
        to: u32,
    ) -> Result<Vec<SettingChange>, Error> {
        let catalog = self.db.views.catalog();
        catalog.existing(name)?;
        let version = |number| version(&catalog, name, number);
        Ok(difference(version(from)?, version(to)?))
    }

    /// Activates an earlier version immediately; None is the one before the active one. A paused deployment
    /// runs again. Output and dead-letter topics that were deleted meanwhile are created.
    ///
    /// # Errors
    /// As for a deploy; [`Error::DeploymentRejected`] if the version is not kept.
    pub async fn rollback(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        to: Option<u32>,
        confirmed: bool,
    ) -> Result<Deployed, Error> {
        let this = self.clone();
        let name = name.clone();
        let principal = principal.clone();
        self.run_change(name.clone(), async move {
            this.apply_rollback(&principal, &name, to, confirmed).await
        })
        .await
    }

    async fn apply_rollback(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        to: Option<u32>,
        confirmed: bool,
    ) -> Result<Deployed, Error> {
        let catalog = self.db.views.catalog();
        let active = catalog.existing(name)?.active_version;
        let earlier = || catalog.version_numbers(name).into_iter().rfind(|number| *number < active);
        let to = to.or_else(earlier).ok_or_else(|| {
            rejected(format!("{name} has no version before {active}; choose another one with `logmill module rollback {name} --to VERSION`"))
        })?;
        let target = version(&catalog, name, to)?;
        // Compiled before the lanes stop.
        let _module = match target.digest {
            Some(digest) => Some(self.supervisor.modules.get(digest).await?),
            None => None,
        };
        let _control = self.supervisor.control.lock(name).await;
        let catalog = self.db.views.catalog();
        let target = &version(&catalog, name, to)?.settings;
        let active = catalog.active_version(name).map(|version| &version.settings);
        principal.authorize_definition(name)?;
        principal.authorize_version(target, active)?;
        principal.authorize_reads(&catalog, target)?;
        require_complete_reset(&catalog, name)?;
        self.check_dependencies(name, target)?;
        let mut effects = rollback_effects(name, to, active, target);
        if !effects.is_empty() && !confirmed {
            // One confirmation covers everything, so it must name the other losses too.
            effects.extend(self.version_losses(name, target, None).await?);
            let consequence = effects.join(", and ");
            return Err(Error::ConfirmationRequired { consequence, flag: "--yes" });
        }
        self.supervisor.stop_lanes(name).await;
        let change = |catalog: &CatalogCopy| self.plan_rollback(name, to, catalog);
        let deployed = match self.prepare_version(name, target, None, confirmed).await {
            Ok(()) => {
                let _replays = self.replays.lock_for(target.world()).await;
                self.commit_version(change).await
            }
            Err(error) => Err(error),
        };
        self.supervisor.activate(name).await;
        let deployed = deployed?;
        tracing::info!(deployment = %name, version = to, "activated an earlier version");
        Ok(deployed)
    }

    fn plan_rollback(
        &self,
        name: &DeploymentName,
        to: u32,
        catalog: &CatalogCopy,
    ) -> Result<(CatalogChange, super::commit::Activated), Error> {
        let record = catalog.existing(name)?;
        let target = version(catalog, name, to)?;
        let on = &target.settings.on;
        check_filter_users(catalog, name, on)?;
        routers::check_deploy(catalog, name, &target.settings, |topic| {
            self.replays.writes_to(topic)
        })?;
        stream::check_deploy(catalog, name, &target.settings)?;
        route_only::check_deploy(catalog, &target.settings)?;
        let mut read = on.iter().chain(target.settings.tables());
        if let Some(missing) = read.find(|topic| catalog.topic(topic).is_none()) {
            return Err(Error::UnknownTopic(missing.clone()));
        }
        let mut change = CatalogChange::default();
        let created = self.create_missing(name, &target.settings, None, catalog, &mut change)?;
        let before = version(catalog, name, record.active_version)?;
        let records_before = self.end_version(name, record, catalog, &target.settings, &mut change);
        let active_version = to;
        let state = DesiredState::Running;
        let activated =
            DeploymentRecord { active_version, state, records_before, ..(**record).clone() };
        change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(activated)));
        let readers = self.supervisor.place(catalog, &mut change, Some(name))?;
        let start = match record.world.has_lanes() {
            true => {
                let latest = |partition| {
                    let latest = self.db.untimed_position(partition, StartPosition::Latest);
                    latest.map(Option::unwrap_or_default)
                };
                self.db.plan_lanes(record.id, &target.settings, latest, catalog, &mut change)?
            }
            false => Vec::new(),
        };
        let deployed = Deployed {
            name: name.clone(),
            version: to,
            digest: target.digest,
            start,
            created,
            previous_version: Some(record.active_version),
            changed: difference(before, target),
            is_stream: target.settings.stream().is_some(),
        };
        Ok((change, (deployed, readers)))
    }

    /// Finalizes the record count of the active version. Returns the total so far, which is the
    /// baseline for the next version.
    pub(super) fn end_version(
        &self,
        name: &DeploymentName,
        record: &DeploymentRecord,
        catalog: &Catalog,
        next: &DeploymentSpec,
        change: &mut CatalogChange,
    ) -> u64 {
        if let Some(active) = catalog.active_version(name) {
            let records = active.records + self.handled_since(record);
            let ended = VersionRecord { records, ..(**active).clone() };
            let number = record.active_version;
            change.catalog.push(CatalogRecord::Version(name.clone(), number, Some(ended)));
        }
        // Lanes on other topics are removed, with their counts.
        self.handled(record.id, |topic| {
            catalog.topic_name(topic).is_some_and(|name| next.inputs().any(|input| input == name))
        })
    }

    /// Number of records that a deployment has settled in the `counted` topics.
    fn handled(&self, deployment: DeploymentId, counted: impl Fn(TopicId) -> bool) -> u64 {
        let mut counts = Counts::default();
        let lanes = self.db.views.lanes_of(deployment).into_iter();
        let lanes = lanes.filter(|(lane, _)| counted(lane.source.topic));
        lanes.for_each(|(_, cursor)| counts.add(&cursor.record.counts));
        counts.settled()
    }

    /// Number of records settled since the active version was activated.
    fn handled_since(&self, record: &DeploymentRecord) -> u64 {
        self.handled(record.id, |_| true).saturating_sub(record.records_before)
    }

    /// Rejects limits under which an instance cannot start.
    async fn try_limits(
        &self,
        name: &DeploymentName,
        requested: LimitsChange,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let record = catalog.existing(name)?;
        let active = version(&catalog, name, record.active_version)?;
        let Some(digest) = active.digest else {
            let world = record.world;
            return Err(rejected(format!("{name} is a {world}, which has no module to limit")));
        };
        let limits = record.limits.changed(requested);
        check_limits(&limits, record.world, name, &catalog)?;
        if limits == record.limits {
            return Ok(());
        }
        let module = self.supervisor.modules.get(digest).await?;
        self.try_init(&active.settings, limits, &module).await
    }

    /// Changes the limits of a deployment's instances immediately; None keeps a limit. Returns all of them.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::DeploymentRejected`]; [`Error::ConfirmationRequired`] if
    /// a lane has more state than the new limit.
    pub async fn set_limits(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        requested: LimitsChange,
        confirmed: bool,
    ) -> Result<ModuleLimits, Error> {
        let this = self.clone();
        let name = name.clone();
        let principal = principal.clone();
        self.run_change(name.clone(), async move {
            let _quota = this.lock_quota(&principal).await;
            this.try_limits(&name, requested).await?;
            let _control = this.supervisor.control.lock(&name).await;
            let unconfirmed = requested.max_state_bytes.filter(|_| !confirmed);
            let mut losses = Vec::from_iter(this.state_excess(&name, unconfirmed).await?);
            if losses.is_empty() && unconfirmed.is_some() {
                losses = this.replica_losses(&name, None, unconfirmed).await?;
            }
            if let Some(consequence) = losses.into_iter().next() {
                return Err(Error::ConfirmationRequired { consequence, flag: "--yes" });
            }
            let plan = |catalog: &CatalogCopy| {
                let record = catalog.existing(&name)?;
                let mut change = CatalogChange::default();
                let limits = record.limits.changed(requested);
                check_limits(&limits, record.world, &name, catalog)?;
                principal.check_quotas(catalog, &name, limits.memory_bytes)?;
                let is_changed = limits != record.limits;
                if is_changed {
                    let LimitsChange { memory_bytes, deadline_ms, max_state_bytes } = requested;
                    let patch = DeploymentPatch {
                        memory_bytes,
                        deadline_ms,
                        max_state_bytes,
                        ..DeploymentPatch::default()
                    };
                    let declared = &record.declared - &patch.names();
                    let record = DeploymentRecord { limits, declared, ..(**record).clone() };
                    change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(record)));
                }
                Ok((change, (limits, is_changed)))
            };
            let (limits, is_changed) = this.db.change_catalog(plan).await?;
            if is_changed {
                this.supervisor.activate(&name).await;
            }
            Ok(limits)
        })
        .await
    }
}

fn version<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
    number: u32,
) -> Result<&'a VersionRecord, Error> {
    let version = catalog.version(name, number).map(|version| &**version);
    version.ok_or_else(|| rejected(unknown_version(name, number)))
}

/// The differences between two versions. Limits are not versioned.
fn difference(before: &VersionRecord, after: &VersionRecord) -> Vec<SettingChange> {
    let named = |version: &VersionRecord| {
        by_name((version.digest, &version.settings, ModuleLimits::default()))
    };
    changes(&named(before), &named(after))
}
