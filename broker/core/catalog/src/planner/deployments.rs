//! Deploys, rolls back, limits, pauses and resumes deployments.
//!
//! A deployment has numbered *versions*, each a module and its settings, of which one is *active*.
//! Its limits and its paused state are not versioned. A *world* is a kind of deployment, such as
//! consumer or router. A principal *manages* a deployment if it has `deploy` on all of its sources
//! and outputs.

mod implicit;
mod names;

use logmill_model::internal::{CatalogRecord, DeploymentRecord, VersionRecord};
use logmill_model::{
    CommitClass, DeploymentId, DeploymentName, DeploymentPatch, DeploymentSpec, DesiredState,
    LimitsChange, ModuleLimits, Owner, PartitionId, Right, Secret, StartPosition, TopicName, World,
};
use logmill_wire::{DeployRequest, Deployed, Mode, SettingChange, ops};

use crate::cascade::Deletion;
use crate::limits::VERSIONS_MAX;
use crate::planner::declarations::DeclaredTopics;
use crate::planner::{Planner, Trial};
use crate::settings::previous::{Content, by_name, changes};
use crate::settings::{
    ResolvedSettings, check_limits, check_owner, placement, rejected, require_complete_reset,
    version,
};
use crate::{Error, Principal};

/// What a WebAssembly module can be deployed as.
struct Exports {
    /// The kinds of deployment that the module implements.
    worlds: Vec<World>,
    /// Whether the module is a stream module, which means that it also exports `timers`.
    is_stream: bool,
}

impl Planner<'_> {
    /// Returns the record and the active version of a deployment, and reports that it exists. Fails
    /// unless the principal manages it. This is checked here because the name may have belonged to
    /// another deployment when the request was authorized.
    pub(super) fn managed(
        &mut self,
        name: &DeploymentName,
    ) -> Result<(DeploymentRecord, VersionRecord), Error> {
        let record = DeploymentRecord::clone(self.catalog.existing(name)?);
        let active = version(&self.catalog, name, record.active_version)?.clone();
        self.principal
            .require(Right::Deploy, active.settings.sources_and_outputs())
            .map_err(|_| self.deny_topic_of(Right::Deploy, name))?;
        self.report().exists = true;
        Ok((record, active))
    }

    /// Returns the error for a missing right on a topic of the deployment `name`. It does not name
    /// the topic, which the principal may not know.
    fn deny_topic_of(&self, right: Right, name: &DeploymentName) -> Error {
        self.principal.denial(right, &format!("a topic of deployment {name}"))
    }

    /// Deploys with a name and settings that a client has chosen, and authorizes that choice.
    /// Missing topics that are in `declared` are created as given there.
    pub(super) fn deploy(
        &mut self,
        request: &DeployRequest,
        declared: &DeclaredTopics,
    ) -> Result<(), Error> {
        self.principal.authorize_definition(&request.name)?;
        if request.queue_topic.is_some() {
            self.principal.require(Right::Admin, [&request.name.as_str().parse()?])?;
        }

        let is_new = self.catalog.deployment(&request.name).is_none();
        self.deploy_as(self.principal, request, declared)?;
        match self.catalog.settings(&request.name) {
            Some(settings) if is_new => self.authorize_name(&request.name, settings),
            _ => Ok(()),
        }
    }

    /// Creates a deployment, or a new version that continues where the previous one stops, with the
    /// rights of `principal`. If the module and all settings are unchanged, the active version
    /// stays.
    pub(super) fn deploy_as(
        &mut self,
        principal: &Principal,
        request: &DeployRequest,
        declared: &DeclaredTopics,
    ) -> Result<(), Error> {
        let name = &request.name;
        let exports = self.exports(request)?;
        let resolved = ResolvedSettings::resolve(
            principal,
            request,
            exports.as_ref().map(|exports| exports.worlds.as_slice()),
            exports.as_ref().is_some_and(|exports| exports.is_stream),
            &self.catalog,
            self.environment.queue_policy_parser,
        )?;
        let keeps_version = resolved.keeps_version();
        let ResolvedSettings { settings, limits, state, declared: in_file, previous } = resolved;
        self.check_capacity(principal, name, &settings, limits)?;
        self.check_requests(name, &settings)?;
        require_complete_reset(&self.catalog, name)?;

        let before = self.catalog.deployment(name).map(|record| DeploymentRecord::clone(record));
        let report = self.report();
        report.exists = previous.is_some();
        report.changed = previous.map(|previous| previous.changed).unwrap_or_default();

        let previous_version = before.as_ref().map(|record| record.active_version);
        let mut created = Vec::new();
        match before {
            Some(record) if keeps_version => {
                if record.state != state || self.facts.failure(name).is_some() {
                    self.restart(name);
                }
                self.put_deployment(name, DeploymentRecord { state, declared: in_file, ..record });
            }
            _ => {
                self.check_identity(name, &settings)?;
                self.require_idempotency_keys(name, &settings)?;
                let from = self.choose_start(name, &settings, request.patch.from)?;
                let record = match before {
                    Some(record) => record,
                    None => self.new_deployment(request, settings.world())?,
                };
                created = self.create_topics_for(request, record.id, &settings, declared)?;
                self.assess_limits(name, record.limits, limits);
                let version = VersionRecord {
                    digest: request.digest,
                    settings,
                    created_ts: self.environment.now,
                    note: request.note.clone(),
                    records: 0,
                };
                self.try_init(&version, limits);
                self.add_version(
                    name,
                    DeploymentRecord { state, limits, declared: in_file, ..record },
                    version,
                    from,
                )?;
            }
        }
        self.report_version(name, previous_version, created)
    }

    /// Returns what the module of a request exports, or `None` if the request has no module.
    ///
    /// A dry run needs no upload. Without one, the exports are inferred from the request and the
    /// existing deployment.
    fn exports(&self, request: &DeployRequest) -> Result<Option<Exports>, Error> {
        let Some(digest) = request.digest else { return Ok(None) };
        if let Some(module) = self.facts.module(digest) {
            let worlds = module.worlds.clone();
            return Ok(Some(Exports { worlds, is_stream: module.is_stream }));
        }

        let active = self.catalog.settings(&request.name);
        let world = match request.world.or_else(|| Some(active?.world())) {
            Some(world) if world.has_module() && *self.mode == Mode::DryRun => world,
            _ => return Err(Error::UnknownModule(digest)),
        };
        let is_stream = match active {
            Some(active) => active.stream().is_some(),
            None => request.patch.has_stream_settings(),
        };
        Ok(Some(Exports { worlds: vec![world], is_stream }))
    }

    /// Checks the limits of a deployment against the machine and the principal's quotas.
    fn check_capacity(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        limits: ModuleLimits,
    ) -> Result<(), Error> {
        let world = settings.world();
        if world.has_module() {
            check_limits(
                &limits,
                world,
                name,
                &settings.on,
                &self.catalog,
                self.environment.memory_bytes,
            )?;
        }
        principal.check_quotas(&self.catalog, name, limits.memory_bytes)
    }

    /// Checks that the broker can read the secrets of a version with these settings, and may send
    /// its HTTP requests.
    fn check_requests(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        self.facts.check_requests(name, settings).map_err(rejected)?;

        // For other webhooks, the command that sets the URL checks it.
        if let Some(webhook) = settings.webhook()
            && webhook.is_subscription()
        {
            self.facts.check_url(&webhook.url, webhook.allow_private).map_err(rejected)?;
        }
        Ok(())
    }

    /// Checks the resources that a deployment is tied to for its whole life: the connection of an
    /// exclusive queue, the timers topic of a stream module, and the binding of an SNS
    /// subscription's webhook.
    fn check_identity(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let connection = settings.queue_lifetime().owner_connection;
        let active = self.catalog.settings(name);
        if active.is_some_and(|active| active.queue_lifetime().owner_connection != connection) {
            return Err(rejected(format!(
                "queue {name} already exists, and the connection to which it is exclusive cannot change"
            )));
        }
        if active.is_none() && connection.is_some_and(|id| !self.facts.is_connected(id)) {
            return Err(rejected("owner_connection names no open connection; remove it"));
        }

        if active.is_none()
            && let Some(timers) = settings.timers()
            && self.catalog.topic(timers).is_some()
        {
            return Err(rejected(format!(
                "topic {timers} already exists, but {name} needs this name for its timers; delete the topic, or use another name"
            )));
        }

        // The webhook is deleted with its binding. Without one, nothing would delete it.
        if let Some(subscriber) = settings.webhook_subscriber() {
            let binding = subscriber.binding();
            let owner = self.catalog.settings(&binding).and_then(DeploymentSpec::owner);
            if owner.as_ref() != Some(name) {
                return Err(Error::UnknownDeployment(binding));
            }
        }
        Ok(())
    }

    /// Returns the record of a new deployment, with a fresh ID and a fresh seed for its module's
    /// random numbers. It is not stored yet.
    fn new_deployment(
        &mut self,
        request: &DeployRequest,
        world: World,
    ) -> Result<DeploymentRecord, Error> {
        let id = DeploymentId(self.new_id());
        // The IDs run out after four billion changes of the catalog.
        PartitionId::claims_of(id).ok_or_else(|| rejected("deployment ids are exhausted"))?;
        let secret = Secret::new(self.facts.random()?.to_vec());
        Ok(DeploymentRecord {
            secret,
            owner: request.owner.clone(),
            ..DeploymentRecord::new(id, world)
        })
    }

    /// Asks for a trial instance of the version's module, whose `init` must succeed before the
    /// commit. Does so only if the version has a module that was uploaded.
    fn try_init(&mut self, version: &VersionRecord, limits: ModuleLimits) {
        let VersionRecord { digest, settings, .. } = version;
        let uploaded = digest.filter(|digest| self.facts.module(*digest).is_some());
        self.step.trial = uploaded.map(|digest| Trial {
            digest,
            world: settings.world(),
            config: settings.config.clone(),
            limits,
        });
    }

    /// Stores and activates a new version, and removes the oldest versions so that at most
    /// [`VERSIONS_MAX`] remain. Its new lanes begin at `from`.
    fn add_version(
        &mut self,
        name: &DeploymentName,
        mut record: DeploymentRecord,
        version: VersionRecord,
        from: StartPosition,
    ) -> Result<(), Error> {
        let settings = &version.settings;
        // The key authenticates the IDs of leases and of HTTP requests.
        let needs_key =
            (record.world.has_lanes() && !record.world.has_module()) || !settings.http().is_empty();
        if needs_key && record.lease_key.is_none() {
            let random = self.facts.random()?;
            record.lease_key = Some([0, 1].map(|at| u64::from_be_bytes(random.as_chunks().0[at])));
        }

        let numbers = self.catalog.version_numbers(name);
        let old = &numbers[..numbers.len().saturating_sub(VERSIONS_MAX - 1)];
        for removed in old.iter().filter_map(|number| self.catalog.version(name, *number)) {
            // A replay takes each of these for a former source, so omit the tables that remain.
            record.former_inputs.add(&removed.settings, settings.tables());
            record.revealed.add_revealed(&removed.settings, settings);
        }

        record.active_version = numbers.last().map_or(1, |last| last + 1);
        self.put(&CatalogRecord::Version(name.clone(), record.active_version, Some(version)));
        self.activate(name, record, from)?;
        for number in old {
            self.put(&CatalogRecord::Version(name.clone(), *number, None));
        }
        Ok(())
    }

    /// Stores a deployment's `record`, whose active version has changed, and restarts the
    /// deployment. Its new lanes begin at `from`. Also places it in the shards of its sources.
    /// Deletes the empty topics that only the previous version used, if they belong to an SQS or
    /// AMQP queue that does not exist.
    fn activate(
        &mut self,
        name: &DeploymentName,
        mut record: DeploymentRecord,
        from: StartPosition,
    ) -> Result<(), Error> {
        let settings = version(&self.catalog, name, record.active_version)?.settings.clone();
        let replaced = self.catalog.settings(name).cloned();
        record.shards = placement::shards_for(&self.catalog, name, &settings).map_err(rejected)?;

        if let StartPosition::Offset(asked) = from {
            for lane in self.catalog.lanes(record.id, &settings.on) {
                let (start, end) = self.facts.offsets(lane.source);
                if !(start..=end).contains(&asked) {
                    return Err(Error::StartOutOfRange { asked, start, end });
                }
            }
        }

        self.assess_version(name, replaced.as_ref(), &settings);
        if self.environment.shard_count > 1 && record.world.has_lanes() {
            record.starts.retain(|source, _| settings.on.contains(source));
            for source in &settings.on {
                record.starts.entry(source.clone()).or_insert((from, self.environment.now));
            }
        }

        let dlq = settings.dlq().and_then(|dlq| Some((dlq.clone(), self.topic(dlq).ok()?)));
        self.step.start = record.world.has_lanes().then(|| (name.clone(), settings.on, from));
        self.step.class = Some(CommitClass::Produce);
        self.put_deployment(name, record);
        self.restart(name);
        self.place(name, &rejected)?;
        if let Some((dlq, before)) = dlq {
            self.assess_topic(&dlq, &before, &self.topic(&dlq)?);
        }

        for topic in replaced.iter().flat_map(DeploymentSpec::topics) {
            if self.principal.allows(Right::Deploy, topic) {
                self.delete(Deletion::Abandoned(topic))?;
            }
        }
        Ok(())
    }

    /// Puts the deployment's active version into the report of the current command. `created` are
    /// the topics that the command has created implicitly.
    fn report_version(
        &mut self,
        name: &DeploymentName,
        previous_version: Option<u32>,
        created: Vec<TopicName>,
    ) -> Result<(), Error> {
        let number = self.catalog.existing(name)?.active_version;
        let active = version(&self.catalog, name, number)?;
        let report = &mut self.step.outcome.report;
        report.deployed = Some(Box::new(Deployed {
            name: name.clone(),
            version: number,
            digest: active.digest,
            start: Vec::new(),
            created,
            previous_version,
            changed: report.changed.clone(),
            is_stream: active.settings.stream().is_some(),
        }));
        Ok(())
    }

    /// Activates the stored version `to`, or the one before the active version if `to` is `None`.
    /// The deployment gets the `state`, or keeps its own if that is `None`. Output and dead-letter
    /// topics that were deleted meanwhile are created.
    pub(super) fn roll_back(
        &mut self,
        name: &DeploymentName,
        to: Option<u32>,
        state: Option<DesiredState>,
    ) -> Result<(), Error> {
        let (record, active) = self.managed(name)?;
        let state = state.unwrap_or_else(|| record.state.clone());
        let number = record.active_version;
        let earlier =
            || self.catalog.version_numbers(name).into_iter().rfind(|other| *other < number);
        let Some(to) = to.or_else(earlier) else {
            return Err(rejected(format!(
                "{name} has no version before {number}; choose another one with `logmill module rollback {name} --to VERSION`"
            )));
        };
        let target = version(&self.catalog, name, to)?.clone();
        let settings = &target.settings;

        self.principal.authorize_definition(name)?;
        let authorized = self.principal.authorize_version(settings, Some(&active.settings));
        match authorized.and_then(|()| self.principal.authorize_reads(&self.catalog, settings)) {
            // The request has not named the topics of the old version, so the denial does not either.
            Err(Error::Forbidden { right, .. }) if right != Right::Admin => {
                return Err(self.deny_topic_of(right, name));
            }
            authorized => authorized?,
        }

        if let Some(digest) = target.digest {
            self.facts.module(digest).ok_or(Error::UnknownModule(digest))?;
        }
        require_complete_reset(&self.catalog, name)?;
        self.check_requests(name, settings)?;
        if record.world == World::Router && settings.on != active.settings.on {
            self.check_capacity(self.principal, name, settings, record.limits)?;
        }
        for topic in settings.on.iter().chain(settings.tables()) {
            self.topic(topic)?;
        }

        let created = self.create_missing(name, settings, None)?;
        self.report().changed = difference(&active, &target);
        self.assess_rollback(name, to, &active.settings, settings);
        self.activate(
            name,
            DeploymentRecord { active_version: to, state, ..record },
            StartPosition::Latest,
        )?;
        self.report_version(name, Some(number), created)
    }

    /// Changes the limits of a deployment's module and restarts it, without creating a version. The
    /// limits in the request no longer count as set by a project file.
    pub(super) fn set_limits(&mut self, request: &ops::ModuleLimits) -> Result<(), Error> {
        let ops::ModuleLimits { ref name, memory_bytes, deadline_ms, max_state_bytes, .. } =
            *request;
        let (record, active) = self.managed(name)?;
        if !record.world.has_module() {
            return Err(rejected(format!(
                "{name} is a {}, which has no module to limit",
                record.world
            )));
        }

        let limits =
            record.limits.changed(LimitsChange { memory_bytes, deadline_ms, max_state_bytes });
        if limits == record.limits {
            return Ok(());
        }

        self.check_capacity(self.principal, name, &active.settings, limits)?;
        let named = |limits| by_name(Content { digest: None, settings: &active.settings, limits });
        self.report().changed = changes(&named(record.limits), &named(limits));
        self.assess_limits(name, record.limits, limits);
        self.try_init(&active, limits);

        let patch = DeploymentPatch {
            memory_bytes,
            deadline_ms,
            max_state_bytes,
            ..DeploymentPatch::default()
        };
        let declared = &record.declared - &patch.names();
        self.put_deployment(name, DeploymentRecord { limits, declared, ..record });
        self.restart(name);
        Ok(())
    }

    /// Pauses or resumes a deployment. A failed deployment is started again. `owner` is the project
    /// that makes the request, if any.
    pub(super) fn set_state(
        &mut self,
        name: &DeploymentName,
        state: DesiredState,
        owner: Option<&Owner>,
    ) -> Result<(), Error> {
        let (record, _) = self.managed(name)?;
        check_owner(format_args!("deployment {name}"), record.owner.as_ref(), owner)?;
        require_complete_reset(&self.catalog, name)?;
        self.step.class = (state == DesiredState::Running).then_some(CommitClass::Progress);
        self.put_deployment(name, DeploymentRecord { state, ..record });
        self.restart(name);
        Ok(())
    }
}

/// Returns the settings that differ between two versions, including their modules. Limits are not
/// versioned, and so are not compared.
pub fn difference(before: &VersionRecord, after: &VersionRecord) -> Vec<SettingChange> {
    let named = |version: &VersionRecord| {
        let limits = ModuleLimits::default();
        by_name(Content { digest: version.digest, settings: &version.settings, limits })
    };
    changes(&named(before), &named(after))
}
