//! Starts, lists, pauses, resumes and cancels replays.

use std::collections::HashMap;
use std::future::Future;

use logmill_catalog::settings::placement::shards_for;
use logmill_catalog::settings::{ResolvedSettings, routers, unknown_version};
use logmill_catalog::{Catalog, Principal};
use logmill_model::{
    DeploymentId, DeploymentSpec, PartitionId, PlacementRequest, ResourceKind, Right, ShardId,
    StartPosition, Timestamp, TopicName, TopicPolicy, World,
};
use logmill_state::internal::{ReplayRange, ReplayRecord, ReplayedVersion, VersionRecord};
use logmill_state::views::replays::Replay;
use logmill_wire::ops::TopicCreate;
use logmill_wire::{
    RepairChoices, RepairSummary, ReplayBaseline, ReplayCounts, ReplayDescription, ReplayId,
    ReplayMode, ReplayPartition, ReplayRemoval, ReplayRequest, ReplayState,
};
use tokio::sync::MutexGuard;

use super::plan::has_state;
use super::repair::end_with_state_error;
use super::{Replays, Result, is_active, placement, plan, rejected, shadow_topic};
use crate::limits::REPLAYS_RUNNING_MAX;
use crate::{CatalogError, Error, StateError};

impl Replays {
    /// Starts a replay, and returns its description immediately.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::Forbidden`]; [`Error::ReplayRejected`] with the reason;
    /// [`StateError::ShardUnavailable`]. Nothing has changed then.
    pub async fn create<F: Future<Output = Result<()>>>(
        &self,
        principal: &Principal,
        request: ReplayRequest,
        create_topics: impl FnOnce(Vec<TopicCreate>) -> F,
    ) -> Result<ReplayDescription> {
        let (db, name, mode) = (&self.db, &request.name, request.mode);
        let deployment = db.views.catalog().existing(name)?.id;
        let last_repair =
            || db.views.replays().repairs_of(deployment).next_back().map(|(id, _)| id);
        let planned_after = last_repair();
        let (record, _hold) = self.plan(principal, &request).await?;
        let evicted = placement::evict_parts(db, &record.shards).await?;
        let _guard = self.control.lock().await;
        let replays = db.views.replays();
        let unfinished = replays.all().find(|(_, other, _)| {
            mode == ReplayMode::Repair
                && (other.deployment, other.mode) == (deployment, mode)
                && !other.state.has_ended()
        });
        if let Some((other, ..)) = unfinished.filter(|(_, other, _)| other.choices.is_some()) {
            return Err(rejected(format!(
                "repair {other} of {name} is being applied; wait for it with `logmill replay confirm {other}`"
            )));
        }
        if last_repair() > planned_after {
            return Err(rejected("a repair was applied while the replay was started; try again"));
        }
        let running = replays.all().filter(|(_, record, _)| is_active(record.state)).count();
        if running >= REPLAYS_RUNNING_MAX {
            return Err(rejected(format!(
                "{running} replays are running; wait for one, or cancel it with `logmill replay cancel ID`"
            )));
        }
        let id = placement::id_of(db, &request)?;
        authorize(principal, id, &record)?;
        let outputs = destinations(id, &record);
        routers::check_replay(&db.views.catalog(), &outputs)?;
        if mode == ReplayMode::Shadow && db.is_controller() {
            create_topics(self.missing_shadow_topics(id, &record)?).await?;
        }
        if let Some((other, ..)) = unfinished {
            self.set_state(other, ReplayState::Canceled).await?;
        }
        self.records.commit(id, record, evicted).await?;
        self.start(id);
        self.describe(id, false)
    }

    /// Checks a request, and resolves its versions and ranges. Also returns a hold on the records.
    async fn plan(
        &self,
        principal: &Principal,
        request: &ReplayRequest,
    ) -> Result<(ReplayRecord, impl Send + use<>)> {
        let name = &request.name;
        let db = &self.db;
        let catalog = db.views.catalog();
        let deployment = catalog.existing(name)?;
        if deployment.world != World::Consumer {
            return Err(rejected(format!(
                "{name} is a {}; only consumers can be replayed",
                deployment.world
            )));
        }
        if request.rate == Some(0) {
            return Err(rejected("rate must be at least 1/s"));
        }
        let is_repair = request.mode == ReplayMode::Repair;
        if let Some(active) = catalog.settings(name).filter(|_| is_repair) {
            check_repair(request, has_state(db, deployment.id, active))?;
        }
        let (mut version, mut baseline) = self.versions(principal, request, &catalog).await?;
        let shards = placement::parts(&deployment.shards);
        let rate_shares = placement::rate_shares(request, &deployment.shards);
        let former = plan::former_sources(principal, name, &version.version.settings, &catalog);
        for used in std::iter::once(&mut version).chain(&mut baseline) {
            let on = &mut used.version.settings.on;
            on.retain(|topic| !former.contains(topic));
            on.extend_from_slice(&former);
        }
        let settings = &version.version.settings;
        let hold = db.hold_starts(settings.on.clone()).await;
        let (selected, removed) = self.ranges(request, settings, &catalog).await?;
        if let Some(last) = removed
            .iter()
            .max_by_key(|removed| removed.last_ts)
            .filter(|_| is_repair && request.from != StartPosition::Earliest)
        {
            let why = format!("retention has removed records of {}/{}", last.topic, last.partition);
            return Err(plan::suggest_start(db, deployment.id, why, last.last_ts.plus_ms(1)).await);
        }
        let mut order =
            plan::plan(db, request, deployment.id, settings, &former, &selected).await?;
        let moved_by =
            plan::move_starts(db, deployment.id, settings, &mut order, version.is_candidate)?;
        order.lanes.iter_mut().for_each(|lane| lane.inputs.retain(|input| input.from < input.to));
        // A candidate is also tried on the state of the lanes that have no record in the period.
        order.lanes.retain(|lane| !lane.inputs.is_empty() || version.is_candidate);
        let inputs = HashMap::<_, _>::from_iter(
            order
                .lanes
                .iter()
                .flat_map(|lane| &lane.inputs)
                .map(|input| (input.source, input.range())),
        );
        let ranges =
            selected.iter().filter_map(|range| inputs.get(&range.source).copied()).collect();
        let mode = request.mode;
        let deployment = deployment.id;
        let record = ReplayRecord {
            deployment,
            name: name.clone(),
            mode,
            compare: request.compare,
            rate: request.rate,
            rate_shares,
            shards,
            moved_by,
            earliest_start: None,
            repair: None,
            choices: None,
            version,
            baseline,
            ranges,
            removed,
            order,
            created_ts: db.clock.now(),
            state: ReplayState::Running,
            reason: None,
            ended_ts: None,
        };
        Ok((record, hold))
    }

    /// The version to replay and the one to compare it with, once they are authorized and compiled.
    async fn versions(
        &self,
        principal: &Principal,
        request: &ReplayRequest,
        catalog: &Catalog,
    ) -> Result<(ReplayedVersion, Option<ReplayedVersion>)> {
        let name = &request.name;
        let version = self.replayed_version(principal, request, catalog).await?;
        let baseline = match request.compare {
            ReplayBaseline::Recorded => None,
            ReplayBaseline::Version(number) => Some(version_of(request, catalog, Some(number))?),
        };
        for used in std::iter::once(&version).chain(&baseline) {
            principal.require(Right::Deploy, used.version.settings.managed_topics())?;
            principal.authorize_reads(catalog, &used.version.settings)?;
            plan::check_stream(request, &used.version.settings, catalog)?;
            let (digest, _) = super::consumer_of(&used.version)?;
            self.supervisor.modules.get(digest).await.map_err(|error| {
                let error = Error::from(error).log_and_redact();
                rejected(format!("the module of version {} cannot be used: {error}", used.number))
            })?;
        }
        principal.authorize_state_history(catalog, name)?;
        if version.is_candidate {
            shards_for(catalog, name, &version.version.settings)
                .map_err(logmill_catalog::settings::rejected)?;
        }
        Ok((version, baseline))
    }

    /// Keeps replays from starting while a router is checked against them and committed.
    pub async fn lock_if(&self, has_router: bool) -> Option<MutexGuard<'_, ()>> {
        if has_router { Some(self.control.lock().await) } else { None }
    }

    /// Whether a running or paused replay writes to a topic.
    pub fn writes_to(&self, topic: &TopicName) -> bool {
        let replays = self.db.views.replays();
        let mut unfinished = replays.all().filter(|(_, record, _)| !record.state.has_ended());
        unfinished.any(|(id, record, _)| destinations(id, record).contains(topic))
    }

    /// The version that handles the records: one of the deployment, or one that is yet to be deployed.
    async fn replayed_version(
        &self,
        principal: &Principal,
        request: &ReplayRequest,
        catalog: &Catalog,
    ) -> Result<ReplayedVersion> {
        match &request.deploy {
            Some(deploy) if deploy.name != request.name => Err(rejected(format!(
                "the candidate version is named {}, but the replayed deployment is {}",
                deploy.name, request.name
            ))),
            Some(_) if request.version.is_some() => {
                Err(rejected("the request has both a version number and a candidate; choose one"))
            }
            Some(deploy) => {
                let digest =
                    deploy.digest.ok_or_else(|| rejected("the candidate has no module"))?;
                let module = self.supervisor.modules.get(digest).await?;
                let resolved = ResolvedSettings::resolve_trial(
                    principal,
                    deploy,
                    module.description(),
                    catalog,
                    logmill_platform::current().memory_bytes(),
                )?;
                let number =
                    catalog.version_numbers(&request.name).last().copied().unwrap_or(0) + 1;
                let created_ts = self.db.clock.now();
                let version = VersionRecord {
                    digest: Some(digest),
                    settings: resolved.settings,
                    created_ts,
                    note: None,
                    records: 0,
                };
                Ok(ReplayedVersion { number, is_candidate: true, limits: resolved.limits, version })
            }
            None => version_of(request, catalog, request.version),
        }
    }

    /// The offsets to compare and write of each partition of the sources, and the parts of the requested
    /// period that were removed.
    async fn ranges(
        &self,
        request: &ReplayRequest,
        settings: &DeploymentSpec,
        catalog: &Catalog,
    ) -> Result<(Vec<ReplayRange>, Vec<ReplayRemoval>)> {
        let ReplayRequest { name, from, to, topic: only, partition, .. } = request;
        if let Some(stream) = settings.stream().filter(|one| only.as_ref() == Some(&one.timers)) {
            return match partition.is_some_and(|index| index >= stream.lanes) {
                true => Err(rejected(format!("{name} reads no such partition"))),
                false if plan::has_offset(request) => {
                    Err(rejected("timers are selected by time, not by offset"))
                }
                false => Ok((Vec::new(), Vec::new())),
            };
        }
        let on = &settings.on;
        if let Some(only) = only.as_ref().filter(|only| !on.contains(only)) {
            return Err(rejected(format!("{name} does not read topic {only}")));
        }
        let mut sources = Vec::new();
        for topic in on.iter().filter(|topic| only.as_ref().is_none_or(|only| *topic == only)) {
            let record = match catalog.topic(topic) {
                Some(record) => record,
                // Deploying the candidate would create it.
                None if request.deploy.is_some() => continue,
                None => return Err(CatalogError::UnknownTopic(topic.clone()).into()),
            };
            let indices =
                (0..record.partitions).filter(|index| partition.is_none_or(|only| *index == only));
            sources.extend(indices.map(|index| (topic, PartitionId::new(record.id, index))));
        }
        if sources.is_empty() && request.deploy.is_none() {
            return Err(rejected(format!("{name} reads no such partition")));
        }
        if sources.len() > 1 && plan::has_offset(request) {
            return Err(rejected(
                "an offset requires a single partition: choose it with --topic and --partition, or use a time",
            ));
        }
        // A removed offset is rejected, and `earliest` asks only for the records that exist. A repair says which do not.
        let since = match *from {
            StartPosition::Time(time) => Some(time),
            StartPosition::Ago(ms) => Some(self.db.clock.now().minus_ms(ms)),
            StartPosition::Earliest if request.mode == ReplayMode::Repair => Some(Timestamp::ZERO),
            StartPosition::Earliest | StartPosition::Latest | StartPosition::Offset(_) => None,
        };
        let mut ranges = Vec::new();
        let mut removed = Vec::new();
        sources.retain(|(_, source)| catalog.forwarded_to(*source).is_none());
        for (topic, source) in sources {
            let index = source.index;
            let position = async |at: StartPosition| match self.db.position(source, at).await {
                Err(StateError::OffsetOutOfRange { asked, start, end }) => Err(rejected(format!(
                    "{topic}/{index} has no offset {asked}: it has {start} to {end}; use --from earliest, or an offset in this range"
                ))),
                position => Ok(position?),
            };
            let from = position(*from).await?;
            let to = position(to.unwrap_or(StartPosition::Latest)).await?;
            let stable = self.db.views.stable_end(source);
            if from.max(to) > stable {
                return Err(rejected(format!(
                    "a transaction is open from offset {stable} of {topic}/{index}; choose an earlier range, or wait until it has ended"
                )));
            }
            if to < from {
                return Err(rejected(format!(
                    "--to is before --from: {to} and {from} in {topic}/{index}"
                )));
            }
            ranges.push(ReplayRange { source, from, to });
            if let Some(last_ts) = self.db.views.last_removed_ts(source)
                && since.is_some_and(|since| since <= last_ts)
            {
                let topic = topic.to_string();
                let start = self.db.log.start_offset(source);
                removed.push(ReplayRemoval { topic, partition: index, start, last_ts });
            }
        }
        Ok((ranges, removed))
    }

    fn missing_shadow_topics(
        &self,
        id: ReplayId,
        record: &ReplayRecord,
    ) -> Result<Vec<TopicCreate>> {
        let originals = written_topics(record);
        let catalog = self.db.views.catalog();
        let mut missing = Vec::new();
        let shards = &catalog.existing(&record.name)?.shards;
        let placement =
            PlacementRequest { shard_offset: Some(shards[0].0), spread: Some(shards.len() > 1) };
        for topic in &originals {
            let shadow = shadow_topic(topic, id)?;
            match catalog.topic(&shadow).map(|found| found.shards()) {
                Some(found) if shards.iter().all(|shard| found.contains(shard)) => continue,
                Some(_) => {
                    return Err(rejected(format!(
                        "topic {shadow} must have the partitions and shard offset of the sources of {}",
                        record.name
                    )));
                }
                None => {}
            }
            if !self.create_topics {
                return Err(rejected(format!(
                    "topic {shadow} does not exist, and this broker does not create topics automatically; create it with `logmill topic create {shadow}`"
                )));
            }
            let partitions = catalog.topic(topic).map_or(1, |topic| topic.partitions);
            let partitions = partitions.max(logmill_catalog::settings::placement::count(shards));
            missing.push(TopicCreate {
                placement,
                ..TopicCreate::new(shadow, partitions, TopicPolicy::default())
            });
        }
        Ok(missing)
    }

    /// Authorizes reading or controlling an existing replay.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`].
    pub fn authorize(&self, principal: &Principal, id: ReplayId) -> Result<()> {
        let replays = self.db.views.replays();
        let Some((record, _)) = replays.get(id) else { return Ok(()) };
        authorize(principal, id, record)?;
        let name = record.name.clone();
        drop(replays);
        Ok(principal.authorize_state_history(&self.db.views.catalog(), &name)?)
    }

    /// The shards of a spread replay that this shard has a part of; empty for all others.
    #[must_use]
    pub fn shards_of(&self, id: ReplayId) -> Vec<ShardId> {
        self.db.views.replays().get(id).map(|(record, _)| record.shards.clone()).unwrap_or_default()
    }

    /// All replays, by id.
    #[must_use]
    pub fn list(&self) -> Vec<ReplayDescription> {
        let replays = self.db.views.replays();
        replays
            .all()
            .map(|(id, record, replay)| self.replay_description(id, record, replay))
            .collect()
    }

    /// A replay; with `examples`, also with the differences that were kept.
    ///
    /// # Errors
    /// [`Error::ReplayRejected`] if there is none with this id.
    pub fn describe(&self, id: ReplayId, examples: bool) -> Result<ReplayDescription> {
        let replays = self.db.views.replays();
        let (record, replay) = replays.get(id).ok_or_else(|| self.unknown_replay(id))?;
        let mut description = self.replay_description(id, record, replay);
        if examples {
            description.repair.clone_from(&record.repair);
            description.examples =
                replay.differences().map(|difference| (**difference).clone()).collect();
        }
        Ok(description)
    }

    fn unknown_replay(&self, id: ReplayId) -> Error {
        match self.db.require_controller() {
            Ok(()) => rejected(format!("there is no replay {id}; `logmill replay ls` lists them")),
            Err(redirect) => redirect.into(),
        }
    }

    fn replay_description(
        &self,
        id: ReplayId,
        record: &ReplayRecord,
        replay: &Replay,
    ) -> ReplayDescription {
        let catalog = self.db.views.catalog();
        let mut counts = ReplayCounts::default();
        let mut next = HashMap::new();
        for lane in &record.order.lanes {
            let Some(progress) = replay.progress(lane.source) else { continue };
            counts.add(&progress.counts);
            next.extend(progress.next.iter().copied());
            next.extend(
                lane.inputs
                    .iter()
                    .filter(|_| progress.is_complete)
                    .map(|input| (input.source, input.to)),
            );
        }
        let mut partitions = Vec::new();
        for ReplayRange { source, from, to } in &record.ranges {
            partitions.push(ReplayPartition {
                topic: catalog.display_topic(source.topic),
                partition: source.index,
                from: *from,
                to: *to,
                next: if record.repair.is_some() {
                    *to
                } else {
                    *next.get(source).unwrap_or(from).clamp(from, to)
                },
            });
        }
        let topics = match record.mode {
            ReplayMode::Shadow => destinations(id, record),
            ReplayMode::Repair => Vec::from_iter(catalog.corrections_of(&record.name).cloned()),
            ReplayMode::DryRun => Vec::new(),
        };
        let until = record.ended_ts.unwrap_or_else(|| self.db.clock.now());
        ReplayDescription {
            replay: id,
            name: record.name.clone(),
            mode: record.mode,
            moved_by: record.moved_by,
            earliest_start: record.earliest_start,
            repair: record.repair.clone().map(|repair| RepairSummary {
                state_examples: Vec::new(),
                skipped: Vec::new(),
                ..repair
            }),
            choices: record.choices,
            version: record.version.number,
            is_candidate: record.version.is_candidate,
            compare: record.compare,
            state: record.state,
            reason: record.reason.clone(),
            created_ts: record.created_ts,
            elapsed_ms: record.created_ts.ms_until(until),
            partitions,
            removed: record.removed.clone(),
            topics,
            missing_shards: record
                .shards
                .iter()
                .copied()
                .filter(|shard| *shard != self.db.shard())
                .collect(),
            counts,
            examples: Vec::new(),
        }
    }

    /// Stops the replays of a deleted deployment. A running call is canceled.
    pub async fn end_all_of(&self, deployment: DeploymentId) {
        let _guard = self.control.lock().await;
        let replays = self.db.views.replays();
        let ids = replays.all().filter(|(_, record, _)| record.deployment == deployment);
        for (id, name) in ids.map(|(id, record, _)| (id, record.name.clone())).collect::<Vec<_>>() {
            self.stop(id).await;
            let deleted = CatalogError::UnknownDeployment(name).into();
            if let Err(error) = self.records.end(id, Some(&deleted)).await {
                tracing::warn!(replay = %id, %error, "failed to stop a replay");
            }
        }
    }

    /// Pauses, resumes or cancels a replay. Its outputs are kept.
    ///
    /// The part of a spread replay may end before the others. It then stays as it is, except that one that
    /// is done can be canceled with them.
    ///
    /// # Errors
    /// [`Error::ReplayRejected`] if it has ended, or if there is none with this id.
    pub async fn change(&self, id: ReplayId, state: ReplayState) -> Result<ReplayDescription> {
        let _guard = self.control.lock().await;
        let before = self.db.views.replays().record(id).ok_or_else(|| self.unknown_replay(id))?;
        let is_possible = match state {
            ReplayState::Paused | ReplayState::Running => {
                before.state != ReplayState::Ready || !before.shards.is_empty()
            }
            state => state == ReplayState::Canceled,
        };
        if !is_possible || before.choices.is_some() {
            return Err(rejected(format!(
                "replay {id} is {}, and cannot become {state}",
                before.state
            )));
        }
        if before.state.has_ended() && before.shards.is_empty() {
            return Err(rejected(format!("replay {id} is already {}", before.state)));
        }
        self.set_state(id, state).await?;
        self.describe(id, false)
    }

    async fn set_state(&self, id: ReplayId, state: ReplayState) -> Result<()> {
        self.stop(id).await;
        let committed = self.records.update(id, |record| record.state = state).await;
        self.start(id);
        committed
    }

    /// Confirms a repair that is ready, and returns at once. One that is applying or done stays as it is.
    ///
    /// # Errors
    ///
    /// [`Error::ReplayRejected`] if it is in another state, or cannot be applied with these choices.
    pub async fn confirm(&self, id: ReplayId, choices: RepairChoices) -> Result<ReplayDescription> {
        let _guard = self.control.lock().await;
        let replay = self.describe(id, false)?;
        replay.objection(choices).map_or(Ok(()), |why| Err(rejected(why)))?;
        if replay.state == ReplayState::Ready {
            let confirmed = (ReplayState::Applying, Some(choices));
            self.records.update(id, |record| (record.state, record.choices) = confirmed).await?;
        }
        self.describe(id, false)
    }
}

/// Requires the `deploy` right on every topic that a replay reads or writes.
fn authorize(principal: &Principal, id: ReplayId, record: &ReplayRecord) -> Result<()> {
    if !principal.allows_name(Right::Deploy, ResourceKind::Deployment, record.name.as_str()) {
        return Err(principal.denial(Right::Deploy, &format!("replay {id}")).into());
    }
    for used in std::iter::once(&record.version).chain(&record.baseline) {
        principal.require(Right::Deploy, used.version.settings.managed_topics())?;
        principal.require(Right::Consume, used.version.settings.tables())?;
    }
    if record.mode == ReplayMode::Shadow {
        for topic in written_topics(record) {
            principal.require(Right::Deploy, [&shadow_topic(&topic, id)?])?;
        }
    }
    Ok(())
}

fn version_of(
    request: &ReplayRequest,
    catalog: &Catalog,
    number: Option<u32>,
) -> Result<ReplayedVersion> {
    let name = &request.name;
    let deployment = catalog.existing(name)?;
    let number = number.unwrap_or(deployment.active_version);
    let version = catalog.version(name, number);
    let version = version.ok_or_else(|| rejected(unknown_version(name, number)))?;
    Ok(ReplayedVersion {
        number,
        is_candidate: false,
        limits: deployment.limits,
        version: (**version).clone(),
    })
}

/// The topics that a replay writes to in its mode.
fn destinations(id: ReplayId, record: &ReplayRecord) -> Vec<TopicName> {
    let topics = written_topics(record);
    match record.mode {
        ReplayMode::DryRun => Vec::new(),
        // A replay whose shadow topics have invalid names is never started.
        ReplayMode::Shadow => {
            topics.iter().filter_map(|topic| shadow_topic(topic, id).ok()).collect()
        }
        ReplayMode::Repair => topics,
    }
}

/// The topics that the module and its dead letters go to.
fn written_topics(record: &ReplayRecord) -> Vec<TopicName> {
    let settings = &record.version.version.settings;
    let mut topics: Vec<_> = settings.out.iter().map(|grant| grant.topic.clone()).collect();
    topics.extend(settings.dlq().cloned());
    topics.sort_unstable();
    topics.dedup();
    topics
}

/// Rejects the options that a repair does not have.
fn check_repair(request: &ReplayRequest, has_state: bool) -> Result<()> {
    let options = [
        ("--topic", request.topic.is_some()),
        ("--partition", request.partition.is_some()),
        ("--version", request.version.is_some() || request.deploy.is_some()),
        ("--compare", request.compare != ReplayBaseline::Recorded),
    ];
    match options.into_iter().find(|(_, is_set)| *is_set) {
        Some((option, _)) => Err(rejected(format!(
            "--apply repairs the whole deployment with its active version, so it cannot be combined with {option}"
        ))),
        None if has_state && request.to.is_some() => Err(end_with_state_error()),
        None => Ok(()),
    }
}
