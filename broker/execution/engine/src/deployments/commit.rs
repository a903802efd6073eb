//! Commits a deploy: a version with the topics and lanes that it needs.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::TopicLayout;
use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, ForeignName, HttpGrants, LaneId, Offset,
    PartitionId, Placement, StartPosition, TopicLifetime, TopicName, TopicPolicy,
};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, DeploymentRecord, VersionRecord};
use logmill_state::seed::{new_secret, random_bytes};
use logmill_state::views::catalog::CatalogCopy;
use logmill_wire::{DeployRequest, Deployed};

use crate::Error;
use crate::cascade::own_topics;
use crate::deployments::Deployments;
use crate::deployments::topology::DECLARED;
use crate::deployments::webhooks::check_filter_users;
use crate::limits::{SUBSCRIBER_DEAD_LETTER_RETENTION_MS, VERSIONS_MAX};
use crate::rules::{route_only, routers};
use crate::settings::{ResolvedSettings, placement, rejected, stream};

/// A version that has become active, and the other deployments that have got partitions with it.
pub(super) type Activated = (Deployed, Vec<DeploymentName>);

impl Deployments {
    /// `prepare` returns what the same commit changes first.
    pub(super) async fn commit_deploy(
        &self,
        request: &DeployRequest,
        plan: &ResolvedSettings,
        prepare: impl Fn(&CatalogCopy) -> Result<CatalogChange, Error> + Send + Sync,
    ) -> Result<Deployed, Error> {
        let _hold = self.db.hold_starts(plan.settings.on.clone()).await;
        let starts = self.timed_starts(plan).await?;
        let _replays = self.replays.lock_for(plan.settings.world()).await;
        let change = |catalog: &CatalogCopy| {
            self.plan_deploy(request, plan, &starts, catalog, prepare(catalog)?)
        };
        self.commit_version(change).await
    }

    /// Commits a version, and restarts the readers of the topics that grow with it.
    pub(super) async fn commit_version(
        &self,
        plan: impl Fn(&CatalogCopy) -> Result<(CatalogChange, Activated), Error> + Send,
    ) -> Result<Deployed, Error> {
        let (deployed, readers) = self.db.change_catalog(plan).await?;
        if !readers.is_empty() {
            // Spawned, since the caller holds the lock of a deployment.
            let supervisor = std::sync::Arc::clone(&self.supervisor);
            logmill_log::spawn_logged("restart of lanes", async move {
                supervisor.reactivate(readers).await
            });
        }
        Ok(deployed)
    }

    /// The offsets at which lanes start if the position is a time. They are looked up before the catalog
    /// changes, which must not wait for the disk. A partition that is created later has no records to look
    /// up.
    async fn timed_starts(
        &self,
        plan: &ResolvedSettings,
    ) -> Result<BTreeMap<PartitionId, Offset>, Error> {
        let mut starts = BTreeMap::new();
        let from = plan.settings.delivery().map(|delivery| delivery.from);
        let Some(from @ (StartPosition::Time(_) | StartPosition::Ago(_))) = from else {
            return Ok(starts);
        };
        for name in &plan.settings.on {
            let Ok(topic) = self.db.topic(name) else { continue };
            for partition in topic.local_partitions() {
                starts.insert(partition, self.db.position(partition, from).await?);
            }
        }
        Ok(starts)
    }

    fn plan_deploy(
        &self,
        request: &DeployRequest,
        plan: &ResolvedSettings,
        starts: &BTreeMap<PartitionId, Offset>,
        catalog: &CatalogCopy,
        mut change: CatalogChange,
    ) -> Result<(CatalogChange, Activated), Error> {
        let name = &request.name;
        self.check_lifetime(catalog, name, &plan.settings)?;
        if let Some(subscriber) = plan.settings.sns_subscriber() {
            // Nothing else would delete the webhook.
            let binding = catalog.active_version(&subscriber.binding());
            if binding.and_then(|binding| binding.settings.owner()).as_ref() != Some(name) {
                return Err(Error::UnknownDeployment(subscriber.binding()));
            }
        }
        if let Some(policy) = &request.queue_topic {
            self.plan_queue_topic(catalog, &name.as_str().parse()?, policy.check()?, &mut change)?;
        }
        let created =
            self.create_missing(name, &plan.settings, request.shard_offset, catalog, &mut change)?;
        let shards = placement::shards_for(&change.applied_to(catalog), name, &plan.settings)
            .map_err(rejected)?;
        check_filter_users(catalog, name, &plan.settings.on)?;
        routers::check_deploy(catalog, name, &plan.settings, |topic| {
            self.replays.writes_to(topic)
        })?;
        stream::check_deploy(catalog, name, &plan.settings)?;
        route_only::check_deploy(catalog, &plan.settings)?;
        let existing = catalog.deployment(name);
        let id =
            existing.map_or_else(|| DeploymentId(change.next_offset(catalog)), |record| record.id);
        if PartitionId::claims_of(id).is_none() {
            // The ids run out after four billion changes of the catalog.
            return Err(Error::DeploymentRejected("deployment ids are exhausted".into()));
        }
        let lease_key = match existing.and_then(|record| record.lease_key) {
            None if plan.needs_key() => Some(new_lease_key()?),
            key => key,
        };
        let versions = catalog.version_numbers(name);
        let version = versions.last().copied().unwrap_or(0) + 1;
        let old = versions.len().saturating_sub(VERSIONS_MAX - 1);
        let mut former_inputs =
            existing.map(|record| record.former_inputs.clone()).unwrap_or_default();
        for removed in versions[..old].iter().filter_map(|number| catalog.version(name, *number)) {
            // A replay takes each of these for a former source, so omit the tables that remain.
            former_inputs.add(&removed.settings, plan.settings.tables());
        }
        assign_lifetimes(catalog, request, id, &plan.settings, &mut change);
        let records_before = existing.map_or(0, |record| {
            self.end_version(name, record, catalog, &plan.settings, &mut change)
        });
        change.catalog.push(CatalogRecord::Deployment(
            name.clone(),
            Some(DeploymentRecord {
                id,
                world: plan.settings.world(),
                shards,
                active_version: version,
                state: plan.state.clone(),
                limits: plan.limits,
                records_before,
                lease_key,
                secret: existing.map_or_else(new_secret, |record| Ok(record.secret.clone()))?,
                declared: plan.declared.clone(),
                owner: existing.map_or(&request.owner, |record| &record.owner).clone(),
                had_session: existing.is_some_and(|record| record.had_session),
                former_inputs,
            }),
        ));
        change.catalog.push(CatalogRecord::Version(
            name.clone(),
            version,
            Some(VersionRecord {
                digest: request.digest,
                settings: plan.settings.clone(),
                created_ts: self.db.clock.now(),
                note: request.note.clone(),
                records: 0,
            }),
        ));
        let removed = versions[..old].iter();
        change
            .catalog
            .extend(removed.map(|number| CatalogRecord::Version(name.clone(), *number, None)));
        let readers = self.supervisor.place(catalog, &mut change, Some(name))?;
        let start = if let Some(delivery) = plan.settings.delivery() {
            let from = match delivery.from {
                // The offset applied to the sources of the first version.
                StartPosition::Offset(_) if existing.is_some() => StartPosition::Latest,
                from => from,
            };
            let start = |partition| match self.db.untimed_position(partition, from)? {
                Some(offset) => Ok(offset),
                None => Ok(starts.get(&partition).copied().unwrap_or_default()),
            };
            self.plan_requests(id, plan.settings.http(), &mut change);
            self.db.plan_lanes(id, &plan.settings, start, catalog, &mut change)?
        } else {
            Vec::new()
        };
        let deployed = plan.deployed(name, version, request.digest, start);
        Ok((change, (Deployed { created, ..deployed }, readers)))
    }

    /// Creates the topic of a client's new queue, or [takes it over](Self::may_take_over). Any other keeps its policy.
    fn plan_queue_topic(
        &self,
        catalog: &CatalogCopy,
        name: &TopicName,
        wanted: TopicPolicy,
        change: &mut CatalogChange,
    ) -> Result<(), Error> {
        let lifetime = TopicLifetime::Queue;
        match catalog.topic(name) {
            None if wanted.route_only || ForeignName::needs_declaration(name) => {
                return Err(rejected(
                    "the topic of a queue cannot be route-only, an exchange or an SNS topic",
                ));
            }
            None => {
                change
                    .create_topic(catalog, name, 1, wanted, self.db.directory.layout(DECLARED))
                    .lifetime = lifetime
            }
            Some(vacant) if self.may_take_over(name) => {
                let policy = TopicPolicy {
                    retention_time_ms: wanted.retention_time_ms,
                    remove_processed: wanted.remove_processed
                        && vacant.policy.dedupe_window_ms.is_none(),
                    ..vacant.policy
                };
                let topic =
                    TopicRecord { policy: policy.check()?, lifetime, ..TopicRecord::clone(vacant) };
                change.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Creates the lane that sends a module's HTTP requests. The lane outlives the grants, since it
    /// may have pending requests.
    pub(super) fn plan_requests(
        &self,
        id: DeploymentId,
        grants: &HttpGrants,
        change: &mut CatalogChange,
    ) {
        let is_needed = !grants.is_empty() && self.db.views.requests_lane(id).is_none();
        if let Some(source) = PartitionId::requests_of(id).filter(|_| is_needed) {
            let first = self.db.log.start_offset(source);
            change.start_lane(LaneId { deployment: id, source }, first);
        }
    }

    /// Creates the missing topics of a version, and returns their names.
    ///
    /// An output topic gets as many partitions as the largest source. A dead-letter topic gets one:
    /// its records are then in the order in which they failed, a redrive keeps the order of records
    /// without a key, and an offset alone identifies a dead letter. A stream module's sources get one
    /// per lane, and so does its timers topic, which is always created. All get the shard offset of its sources, or
    /// `shard_offset` if it has none yet.
    pub(super) fn create_missing(
        &self,
        name: &DeploymentName,
        spec: &DeploymentSpec,
        shard_offset: Option<u16>,
        catalog: &CatalogCopy,
        change: &mut CatalogChange,
    ) -> Result<Vec<TopicName>, Error> {
        let sources = spec.on.iter().filter_map(|source| catalog.topic(source));
        let new =
            Placement { shard_offset: shard_offset.unwrap_or(0), spread: !spec.uses_claims() };
        let widest = placement::widest_source(catalog, spec);
        let input = widest.map_or_else(|| self.db.directory.layout(new), |source| source.layout);
        let output =
            TopicLayout { placement: Placement { spread: true, ..input.placement }, ..input };
        let lanes = spec.stream().map_or(1, |stream| stream.lanes);
        let output_partitions = sources.map(|source| source.partitions).max().unwrap_or(lanes);
        let mut created = Vec::new();
        for topic in spec.topics().collect::<BTreeSet<_>>() {
            match catalog.topic(topic) {
                Some(_) => continue,
                None if has_topic(change, topic) => continue,
                None => self.check_creatable(name, spec, topic)?,
            }
            if spec.sns_subscriber().is_some() {
                let policy = TopicPolicy {
                    retention_time_ms: Some(SUBSCRIBER_DEAD_LETTER_RETENTION_MS),
                    ..TopicPolicy::default()
                };
                change.create_topic(catalog, topic, 1, policy, input);
            } else if ForeignName::needs_declaration(topic) {
                let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
                change
                    .create_topic(catalog, topic, 1, policy, self.db.directory.layout(DECLARED))
                    .lifetime = TopicLifetime::WhileReferenced;
            } else {
                let is_input = spec.inputs().any(|input| input == topic);
                let (partitions, layout) = if spec.outputs().any(|output| output == topic) {
                    (output_partitions, if is_input { input } else { output })
                } else if is_input {
                    (lanes, input)
                } else {
                    (1, output)
                };
                change.create_topic(catalog, topic, partitions, TopicPolicy::default(), layout);
            }
            created.push(topic.clone());
        }
        Ok(created)
    }

    /// Checks that a deploy may create this missing topic of a version.
    pub(super) fn check_creatable(
        &self,
        name: &DeploymentName,
        spec: &DeploymentSpec,
        topic: &TopicName,
    ) -> Result<(), Error> {
        let is_subscription = spec.sns_subscriber().is_some();
        // A part of the subscription, which must not be created without its webhook.
        if is_subscription && *topic == name.dead_letter_topic() {
            return Ok(());
        }
        // The topic of a redrive queue must be declared, or it would outlive the subscription.
        if is_subscription || (!self.create_topics && spec.timers() != Some(topic)) {
            return Err(Error::UnknownTopic(topic.clone()));
        }
        if ForeignName::needs_declaration(topic)
            && (!ForeignName::is_predeclared(topic) || route_only::needs_records(spec, topic))
        {
            return Err(rejected(format!(
                "topic {topic} does not exist, and its name is that of an AMQP exchange or SNS topic; declare it through that protocol, and read it through a binding"
            )));
        }
        Ok(())
    }
}

/// Whether a change already creates a topic.
fn has_topic(change: &CatalogChange, topic: &TopicName) -> bool {
    let mut records = change.catalog.iter();
    records.any(|record| matches!(record, CatalogRecord::Topic(name, Some(_)) if name == topic))
}

/// Gives the topics that a deploy creates their lifetime, and releases those of a queue that no longer has one.
fn assign_lifetimes(
    catalog: &CatalogCopy,
    request: &DeployRequest,
    id: DeploymentId,
    settings: &DeploymentSpec,
    change: &mut CatalogChange,
) {
    let is_owner = settings.queue_lifetime().is_limited()
        || settings.sns_subscriber().is_some()
        || (settings.subscription().is_some() && !settings.needs_queue());
    for record in &mut change.catalog {
        if let CatalogRecord::Topic(name, Some(topic)) = record
            && topic.lifetime == TopicLifetime::Independent
            && catalog.topic(name).is_none()
        {
            if is_owner {
                topic.lifetime = TopicLifetime::OwnedBy(id);
            } else if request.queue_topic.is_some() {
                topic.lifetime = TopicLifetime::WhileReferenced;
            }
        }
    }
    for name in own_topics(catalog, &request.name).into_iter().filter(|_| !is_owner) {
        if let Some(topic) =
            catalog.topic(&name).filter(|topic| topic.lifetime == TopicLifetime::OwnedBy(id))
        {
            let released =
                TopicRecord { lifetime: TopicLifetime::Independent, ..TopicRecord::clone(topic) };
            change.catalog.push(CatalogRecord::Topic(name, Some(released)));
        }
    }
}

fn new_lease_key() -> Result<[u64; 2], Error> {
    Ok([random_bytes()?, random_bytes()?].map(u64::from_be_bytes))
}
