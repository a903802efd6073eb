//! The operations on replays: starts, lists, describes, pauses, resumes, confirms and cancels them.
//!
//! A *shadow* replay writes its outputs to *shadow topics* named `TOPIC.replay-ID`. A *repair* is a
//! replay whose result is applied, once the user has confirmed its preview. A replay is *spread* if
//! its deployment runs in several shards. It then has one *part* in each of them, and all parts get
//! the same requests.

use std::collections::{BTreeSet, HashMap};
use std::future::Future;

use logmill_catalog::Principal;
use logmill_catalog::settings::{routers, unknown_version};
use logmill_model::{
    DeploymentId, DeploymentName, PlacementRequest, ResourceKind, Right, ShardId, StartPosition,
    TopicName, TopicPolicy, World,
};
use logmill_state::internal::{ReplayRange, ReplayRecord};
use logmill_state::views::replays::Replay;
use logmill_wire::ops::TopicCreate;
use logmill_wire::{
    PipelineStage, RepairChoices, RepairImpact, RepairSummary, ReplayCounts, ReplayDescription,
    ReplayId, ReplayMode, ReplayPartition, ReplayRequest, ReplayState, VersionStart,
};
use tokio::sync::MutexGuard;

use super::request::Resolver;
use super::stateless::is_stateless;
use super::{Replays, Result, is_active, parts, pipeline, rejected, shadow_topic, version_start};
use crate::limits::REPLAYS_RUNNING_MAX;
use crate::{CatalogError, Error};

impl Replays {
    /// Starts a replay, and returns its description without waiting for it. A shadow replay calls
    /// `create_topics` with its missing shadow topics. A new repair ends an unconfirmed earlier one
    /// of the same deployment.
    ///
    /// # Errors
    ///
    /// [`CatalogError::UnknownDeployment`], [`CatalogError::Forbidden`], [`Error::ReplayRejected`]
    /// with the reason, or [`StateError::ShardUnavailable`](crate::StateError::ShardUnavailable).
    /// Nothing has changed then.
    pub async fn create<F: Future<Output = Result<()>>>(
        &self,
        principal: &Principal,
        request: ReplayRequest,
        create_topics: impl FnOnce(Vec<TopicCreate>) -> F,
    ) -> Result<ReplayDescription> {
        let db = &*self.db;
        let deployment = db.views.catalog().existing(&request.name)?.id;
        let repair_before = self.last_repair(deployment);

        // Resolving may compile a module, so it runs without the lock.
        let catalog = db.views.catalog();
        let supervisor = &*self.supervisor;
        let resolver = Resolver { supervisor, db, catalog: &catalog, principal, request: &request };
        let (mut record, _hold) = resolver.resolve().await?;
        let evicted = parts::evict_parts(db, &record.shards).await?;

        let _guard = self.control.lock().await;
        let superseded = self.superseded_repair(&record)?;
        if self.last_repair(deployment) > repair_before {
            return Err(rejected("a repair was applied while the replay was started; try again"));
        }
        self.check_running_limit()?;
        self.require_history(&record).await?;
        record.may_read_erased = self.authorize_erased(principal, &record).await?;
        let id = parts::new_id(db, &request)?;
        authorize(principal, id, &record)?;
        routers::check_replay(&db.views.catalog(), &destinations(id, &record))?;

        if record.mode == ReplayMode::Shadow && db.directory.is_controller() {
            create_topics(self.missing_shadow_topics(id, &record)?).await?;
        }
        if let Some((earlier, state)) = superseded {
            self.set_state(earlier, state).await?;
        }
        self.records.commit(id, record, evicted).await?;
        self.start(id);
        self.describe(id, false)
    }

    /// Lists the deployment `name` and the later stages that its repair from the position `from`
    /// reaches, in the order in which they must be repaired. Only the controller shard knows all of
    /// them.
    ///
    /// # Errors
    ///
    /// [`CatalogError::UnknownDeployment`].
    pub fn stages(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        from: StartPosition,
    ) -> Result<Vec<PipelineStage>> {
        pipeline::stages(&self.db, principal, name, from)
    }

    /// Returns the start from which a replay covers every record that a version of the deployment
    /// `name` has handled in this shard.
    ///
    /// # Errors
    ///
    /// [`CatalogError::UnknownDeployment`], or [`Error::ReplayRejected`] if the deployment never had
    /// this version.
    pub async fn version_start(&self, name: &DeploymentName, version: u32) -> Result<VersionStart> {
        let catalog = self.db.views.catalog();
        catalog.existing(name)?;
        if version == 0 || catalog.version_numbers(name).last() < Some(&version) {
            return Err(rejected(unknown_version(name, version)));
        }
        version_start::find(&self.db, name, version).await
    }

    /// Returns the ID of a deployment's latest committed repair.
    fn last_repair(&self, deployment: DeploymentId) -> Option<ReplayId> {
        self.db.views.replays().repairs_of(deployment).next_back().map(|(id, _)| id)
    }

    /// Finds the unconfirmed repair that the `new` replay ends, and returns it with its final
    /// state. A deployment has only one unfinished repair at a time, so this fails if a confirmed
    /// one is still being applied.
    fn superseded_repair(&self, new: &ReplayRecord) -> Result<Option<(ReplayId, ReplayState)>> {
        if new.mode != ReplayMode::Repair {
            return Ok(None);
        }
        let replays = self.db.views.replays();
        let unfinished = replays.all().find(|(_, other, _)| {
            other.deployment == new.deployment
                && other.mode == ReplayMode::Repair
                && !other.state.has_ended()
        });
        match unfinished {
            Some((id, other, _)) if other.choices.is_some() => Err(rejected(format!(
                "repair {id} of {} is being applied; wait for it with `logmill replay confirm {id}`",
                new.name
            ))),
            Some((id, other, _)) if other.state == ReplayState::Ready => {
                Ok(Some((id, ReplayState::Previewed)))
            }
            Some((id, ..)) => Ok(Some((id, ReplayState::Canceled))),
            None => Ok(None),
        }
    }

    fn check_running_limit(&self) -> Result<()> {
        let replays = self.db.views.replays();
        let running = replays.all().filter(|(_, record, _)| is_active(record.state)).count();
        if running >= REPLAYS_RUNNING_MAX {
            return Err(rejected(format!(
                "{running} replays are running; wait for one, or cancel it with `logmill replay cancel ID`"
            )));
        }
        Ok(())
    }

    /// If `has_router` is set, locks and returns a guard that keeps replays from starting, and
    /// otherwise returns `None`. A change of the catalog holds the guard while a new router is
    /// checked against the running replays and committed.
    pub async fn lock_if(&self, has_router: bool) -> Option<MutexGuard<'_, ()>> {
        if has_router { Some(self.control.lock().await) } else { None }
    }

    /// Whether a running or paused replay writes to a topic.
    pub fn writes_to(&self, topic: &TopicName) -> bool {
        let replays = self.db.views.replays();
        let mut unfinished = replays.all().filter(|(_, record, _)| !record.state.has_ended());
        unfinished.any(|(id, record, _)| destinations(id, record).contains(topic))
    }

    /// Lists the shadow topics that a replay needs and that do not exist yet, placed in the
    /// deployment's shards. Fails if an existing one is in other shards, or if the broker does not
    /// create topics automatically.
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

    /// Checks that the principal may read or control an existing replay. Succeeds for an unknown
    /// ID, which the operation itself then rejects.
    ///
    /// # Errors
    ///
    /// [`CatalogError::Forbidden`].
    pub fn authorize(&self, principal: &Principal, id: ReplayId) -> Result<()> {
        let replays = self.db.views.replays();
        let Some((record, _)) = replays.get(id) else { return Ok(()) };
        authorize(principal, id, record)?;
        // The examples of a router or filter may be unchanged records of its sources.
        let settings = &record.version.version.settings;
        if is_stateless(settings.world()) {
            principal.authorize_reads(&self.db.views.catalog(), settings)?;
        }
        let name = record.name.clone();
        drop(replays);
        Ok(principal.authorize_state_history(&self.db.views.catalog(), &name)?)
    }

    /// Returns the shards that have a part of a spread replay. The list is empty if the replay is
    /// not spread, or if this shard does not know it.
    #[must_use]
    pub fn shards_of(&self, id: ReplayId) -> Vec<ShardId> {
        self.db.views.replays().get(id).map(|(record, _)| record.shards.clone()).unwrap_or_default()
    }

    /// Describes all replays of this shard in the order of their IDs, without their examples.
    #[must_use]
    pub fn list(&self) -> Vec<ReplayDescription> {
        let replays = self.db.views.replays();
        replays
            .all()
            .map(|(id, record, replay)| self.replay_description(id, record, replay))
            .collect()
    }

    /// Describes a replay. If `examples` is set, the description includes the first differences
    /// that the replay has found and stored, and a repair's summary with its changed state values
    /// and skipped records.
    ///
    /// # Errors
    ///
    /// [`Error::ReplayRejected`] if there is no replay with this ID.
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

    /// Creates the error for an ID that this shard does not know. Outside the controller shard,
    /// that is a redirect to it.
    fn unknown_replay(&self, id: ReplayId) -> Error {
        match self.db.directory.require_controller() {
            Ok(()) => rejected(format!("there is no replay {id}; `logmill replay ls` lists them")),
            Err(redirect) => redirect.into(),
        }
    }

    /// Describes a replay from its record and its progress, without examples.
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
            if progress.is_complete {
                next.extend(lane.inputs.iter().map(|input| (input.source, input.to)));
            }
        }

        let mut partitions = Vec::new();
        for ReplayRange { source, from, to } in &record.ranges {
            // A repair has a summary only once it has replayed its whole range.
            let next = if record.repair.is_some() {
                *to
            } else {
                *next.get(source).unwrap_or(from).clamp(from, to)
            };
            partitions.push(ReplayPartition {
                topic: catalog.display_topic(source.topic),
                partition: source.index,
                from: *from,
                to: *to,
                next,
            });
        }

        let topics = match record.mode {
            ReplayMode::Shadow => destinations(id, record),
            ReplayMode::Repair => {
                let versions = catalog.stored_versions(&record.name);
                let outputs = versions.flat_map(|(_, version)| version.settings.outputs());
                let mut topics = BTreeSet::from_iter(
                    outputs.filter_map(|output| Some(catalog.corrections_of(output)?.0)),
                );
                topics.extend(catalog.request_corrections_of(&record.name).cloned());
                Vec::from_iter(topics)
            }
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
            choices: record.choices.clone(),
            downstream: record.outputs.downstream.clone(),
            version: record.version.number,
            is_candidate: record.version.is_candidate,
            compare: record.compare,
            state: record.state,
            reason: record.reason.clone(),
            created_ts: record.created_ts,
            elapsed_ms: record.created_ts.ms_until(until),
            since: Some(record.order.since),
            accept: record
                .outputs
                .may_be_missed
                .then_some(RepairImpact::MissedOutputs)
                .into_iter()
                .collect(),
            admit_late: record.options.admit_late,
            refetch: record.options.refetch,
            is_later_stage: record.options.is_later_stage,
            partitions,
            removed: record.removed.clone(),
            topics,
            missing_shards: record
                .shards
                .iter()
                .copied()
                .filter(|shard| *shard != self.db.directory.shard)
                .collect(),
            counts,
            examples: Vec::new(),
            examples_removed: record.are_examples_removed,
        }
    }

    /// Stops the replays of a deleted deployment, and records them as failed. A module call in
    /// progress is canceled.
    pub async fn end_all_of(&self, deployment: DeploymentId) {
        let _guard = self.control.lock().await;
        let replays = self.db.views.replays();
        let own = replays.all().filter(|(_, record, _)| record.deployment == deployment);
        let ended: Vec<_> = own.map(|(id, record, _)| (id, record.name.clone())).collect();
        for (id, name) in ended {
            self.stop(id).await;
            let deleted = CatalogError::UnknownDeployment(name).into();
            if let Err(error) = self.records.end(id, Some(&deleted)).await {
                tracing::warn!(replay = %id, %error, "failed to stop a replay");
            }
        }
    }

    /// Pauses, resumes or cancels a replay by changing it to `state`. The outputs that it has
    /// written are kept.
    ///
    /// One part of a spread replay may end before the others. It then stays as it is, except that a
    /// finished part can be canceled together with the others.
    ///
    /// # Errors
    ///
    /// [`Error::ReplayRejected`] if the replay is unknown, has ended, or cannot change to that
    /// state.
    pub async fn change(&self, id: ReplayId, state: ReplayState) -> Result<ReplayDescription> {
        let _guard = self.control.lock().await;
        let before = self.db.views.replays().record(id).ok_or_else(|| self.unknown_replay(id))?;
        check_change(id, &before, state)?;
        self.set_state(id, state).await?;
        self.describe(id, false)
    }

    /// Stops a replay's threads, commits its new state, and starts it again if that state requires
    /// it.
    async fn set_state(&self, id: ReplayId, state: ReplayState) -> Result<()> {
        self.stop(id).await;
        let committed = self.records.update(id, |record| record.state = state).await;
        self.start(id);
        committed
    }

    /// Confirms a repair whose preview is ready, and returns without waiting for it to be applied.
    /// A repair that is already being applied, or is done, stays as it is.
    ///
    /// # Errors
    ///
    /// [`Error::ReplayRejected`] if the repair is in another state, or cannot be applied with these
    /// choices.
    pub async fn confirm(&self, id: ReplayId, choices: RepairChoices) -> Result<ReplayDescription> {
        let _guard = self.control.lock().await;
        let replay = self.describe(id, false)?;
        replay.check_confirmation(&choices).map_err(rejected)?;

        let may_be_missed =
            self.db.views.replays().record(id).is_some_and(|record| record.outputs.may_be_missed);
        let has_withheld_failures = replay
            .repair
            .as_ref()
            .is_some_and(|summary| summary.remaining.withheld_for_readers > 0);
        if choices.accept.contains(&RepairImpact::MissedOutputs)
            && !may_be_missed
            && has_withheld_failures
        {
            return Err(rejected(format!(
                "{} changes the result, so start the repair again to accept it",
                RepairImpact::MissedOutputs
            )));
        }

        if replay.state == ReplayState::Ready {
            let confirm = |record: &mut ReplayRecord| {
                record.state = ReplayState::Applying;
                record.choices = Some(choices);
            };
            self.records.update(id, confirm).await?;
        }
        self.describe(id, false)
    }
}

/// Checks that an operator may pause, resume or cancel a replay.
///
/// The parts of a spread replay progress independently, and all get the same request. So a part also accepts it if it is
/// ahead of the others.
fn check_change(id: ReplayId, replay: &ReplayRecord, wanted: ReplayState) -> Result<()> {
    let state = replay.state;
    let is_part = !replay.shards.is_empty();
    let is_possible = match wanted {
        _ if replay.choices.is_some() => false,
        ReplayState::Paused | ReplayState::Running => state != ReplayState::Ready || is_part,
        ReplayState::Canceled => true,
        ReplayState::Previewed => state == ReplayState::Ready || (is_part && state.has_finished()),
        _ => false,
    };
    if !is_possible {
        return Err(rejected(format!("replay {id} is {state}, and cannot become {wanted}")));
    }
    if state.has_ended() && !is_part {
        return Err(rejected(format!("replay {id} is already {state}")));
    }
    Ok(())
}

/// Requires the rights that a replay needs: `deploy` on the deployment, on the topics that its
/// versions read or write and on its shadow topics, but only `consume` on tables.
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

/// Lists the topics that a replay writes to: none for a dry run, the shadow topics for a shadow
/// replay, and the deployment's own topics for a repair.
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

/// Lists the topics to which the replayed version writes its outputs and dead letters. The matches
/// of a filter count as outputs to its sources.
fn written_topics(record: &ReplayRecord) -> Vec<TopicName> {
    let settings = &record.version.version.settings;
    let mut topics: Vec<_> = settings.outputs().cloned().collect();
    if settings.world() == World::Filter {
        topics.extend_from_slice(&settings.on);
    }
    topics.extend(settings.dlq().cloned());
    topics.sort_unstable();
    topics.dedup();
    topics
}

#[cfg(test)]
mod tests {
    use logmill_state::testing::replay;
    use logmill_wire::ReplayState::{Applying, Canceled, Done, Paused, Previewed, Ready, Running};

    use super::*;

    #[test]
    fn a_repair_can_be_canceled_only_until_it_is_confirmed() {
        for (state, wanted, whole_accepts, part_accepts) in [
            (Running, Paused, true, true),
            (Paused, Running, true, true),
            (Ready, Paused, false, true),
            (Ready, Canceled, true, true),
            (Ready, Previewed, true, true),
            (Running, Previewed, false, false),
            (Ready, Applying, false, false),
            (Applying, Paused, false, false),
            (Applying, Canceled, false, false),
            (Done, Canceled, false, true),
        ] {
            let mut record = replay(state, ReplayMode::Repair);
            record.choices = (state == Applying).then(RepairChoices::default);
            let accepts = |record: &ReplayRecord| check_change(ReplayId(1), record, wanted).is_ok();
            assert_eq!(accepts(&record), whole_accepts, "{state} to {wanted}");
            record.shards = vec![ShardId(0), ShardId(1)];
            assert_eq!(accepts(&record), part_accepts, "a part, {state} to {wanted}");
        }
    }
}
