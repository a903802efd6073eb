//! Checks a request for a replay, and resolves it into a [`ReplayRecord`]: the versions, the
//! offsets and the lanes.
//!
//! Relative times such as `-7d` and the active version are resolved once, when the replay is
//! created. So the replay continues with the same start and version after a restart.
//!
//! A *candidate* is a version that is replayed before it is deployed, and the *baseline* is a
//! version that the outcomes are compared with. A *later stage* is a deployment that is repaired
//! only to apply the corrections of its sources. A lane *begins by time* if the replay may *insert*
//! attempts that the lane never made, at added, moved or late records.

use std::collections::HashMap;
use std::iter::once;

use logmill_catalog::settings::placement::shards_for;
use logmill_catalog::settings::{ResolvedSettings, unknown_version};
use logmill_catalog::{Catalog, Principal};
use logmill_model::{
    DeploymentId, DeploymentSpec, LaneId, Offset, PartitionId, Right, StartPosition, Timestamp,
    TopicName,
};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::{Database, StartHold};
use logmill_state::internal::{
    RecordedOrder, RepairHold, ReplayLane, ReplayOptions, ReplayOutputs, ReplayRange, ReplayRecord,
    ReplayedVersion, VersionRecord,
};
use logmill_wire::{
    DeployRequest, RepairImpact, ReplayBaseline, ReplayId, ReplayMode, ReplayRemoval,
    ReplayRequest, ReplayState,
};

use super::inputs::{UnappliedCorrections, corrected_sources, skew_ms};
use super::plan::{MoveStart, end_with_state_error, has_state};
use super::stateless::{checks, is_stateless};
use super::{Result, downstream, module_of, parts, plan, rejected};
use crate::limits::CORRECTION_SKEW_MS;
use crate::{CatalogError, Error, StateError};

/// Resolves one request for a replay, on behalf of a principal.
pub(super) struct Resolver<'a> {
    pub(super) supervisor: &'a Supervisor,
    pub(super) db: &'a Database,
    pub(super) catalog: &'a Catalog,
    pub(super) principal: &'a Principal,
    pub(super) request: &'a ReplayRequest,
}

/// The records that a request selects.
#[derive(Default)]
struct Selected {
    /// One range of offsets for each selected source partition in this shard.
    ranges: Vec<ReplayRange>,
    /// The parts of the requested period that retention has removed.
    removed: Vec<ReplayRemoval>,
}

impl Resolver<'_> {
    /// Resolves the request into the record of a new replay. Also returns a guard that keeps the
    /// source records from being removed until that record is committed.
    pub(super) async fn resolve(&self) -> Result<(ReplayRecord, StartHold)> {
        if !self.request.is_later_stage {
            return self.resolve_range().await;
        }
        let from = self.start_of_later_stage().await?;
        let request = ReplayRequest { from, ..self.request.clone() };
        Resolver { request: &request, ..*self }.resolve_range().await
    }

    /// Returns where the repair of a later stage must start: early enough to give this shard's
    /// lanes the corrections that they lack, and to cover the range of the previous repair if that
    /// one was incomplete. It is `latest` if there is nothing to do.
    async fn start_of_later_stage(&self) -> Result<StartPosition> {
        let Self { db, catalog, principal, request, .. } = *self;
        let deployment = catalog.existing(&request.name)?.id;
        let version = self.stored_version(None)?.version;
        principal.require(Right::Deploy, version.settings.managed_topics())?;
        for topic in &version.settings.on {
            db.corrections.require_delivered(topic, None).await?;
        }

        let skew_ms = skew_ms(db);
        let first_version = catalog.stored_versions(&request.name).next();
        let created_ts = first_version.map_or(Timestamp::ZERO, |(_, first)| first.created_ts);
        let is_in_history = |since: &Timestamp| {
            created_ts.max(*since) >= db.state_history.configured_since(deployment)
        };

        let mut starts = Vec::new();
        for (source, progress) in corrected_sources(db, deployment) {
            let lane = LaneId { deployment, source };
            let end = db.corrections.end_offset(source);
            let unapplied = UnappliedCorrections::read(db, lane, progress, end).await?;
            match unapplied.since {
                Some(Timestamp::ZERO) => {
                    return Err(rejected(format!(
                        "retention or an erasure has removed corrections of {} that it has not got; to go without them, run `logmill replay {} --from POSITION --apply --accept skipped-corrections`",
                        catalog.display_topic(source.topic),
                        request.name
                    )));
                }
                // This time is from the lane's own clock, so it needs no allowance for skew.
                Some(since)
                    if since == progress.start_ts || Some(since) == progress.lacks_since =>
                {
                    starts.push(since)
                }
                Some(since) => starts.push(since.minus_ms(skew_ms)),
                None => {}
            }

            if let Some(incomplete_since) = progress.incomplete_since {
                let since = incomplete_since.max(self.start_time().unwrap_or_default());
                if is_in_history(&since) {
                    starts.push(since);
                }
            }
        }

        Ok(match starts.into_iter().min() {
            None => StartPosition::Latest,
            // The state of that time is no longer known, but it was empty at the beginning.
            Some(start)
                if has_state(&*db.log, deployment, &version.settings) && !is_in_history(&start) =>
            {
                StartPosition::Earliest
            }
            Some(start) => StartPosition::Time(start),
        })
    }

    /// Resolves a request whose start needs no further adjustment for corrections.
    async fn resolve_range(&self) -> Result<(ReplayRecord, StartHold)> {
        let Self { db, catalog, principal, request, .. } = *self;
        let name = &request.name;
        let deployment = catalog.existing(name)?;
        checks::check_mode(request, deployment.world)?;
        check_options(request)?;
        let is_repair = request.mode == ReplayMode::Repair;
        if is_repair && let Some(active) = catalog.settings(name) {
            check_repair_options(request)?;
            if request.to.is_some() && has_state(&*db.log, deployment.id, active) {
                return Err(end_with_state_error());
            }
        }

        let (mut version, mut baseline) = self.versions().await?;
        // The former sources become the last sources of both versions.
        let former = plan::former_sources(principal, name, &version.version.settings, catalog);
        for used in once(&mut version).chain(&mut baseline) {
            let sources = &mut used.version.settings.on;
            sources.retain(|topic| !former.contains(topic));
            sources.extend_from_slice(&former);
        }

        let settings = &version.version.settings;
        if is_stateless(deployment.world) {
            checks::check_sources(request, settings, &deployment.shards, catalog)?;
        }
        let hold = db.holds.hold_starts(settings.on.clone()).await;
        let Selected { ranges, removed } = self.select(settings).await?;
        if is_repair
            && request.from != StartPosition::Earliest
            && let Some(last) = removed.iter().max_by_key(|removed| removed.last_ts)
        {
            let why = format!("retention has removed records of {}/{}", last.topic, last.partition);
            return Err(plan::suggest_start(db, deployment.id, why, last.last_ts.plus_ms(1)).await);
        }

        let mut order = plan::plan(db, request, deployment.id, settings, &former, &ranges).await?;
        let moved_by = self.adjust_starts(deployment.id, &version, &mut order).await?;

        let record = ReplayRecord {
            deployment: deployment.id,
            name: name.clone(),
            mode: request.mode,
            compare: request.compare,
            rate: request.rate,
            rate_shares: parts::rate_shares(request, &deployment.shards),
            shards: parts::shards(&deployment.shards),
            outputs: self.outputs(settings),
            options: ReplayOptions {
                admit_late: request.admit_late,
                refetch: request.refetch,
                is_later_stage: request.is_later_stage,
            },
            hold: self.repair_hold(deployment.id, settings, order.since),
            moved_by,
            earliest_start: None,
            repair: None,
            choices: None,
            version,
            baseline,
            ranges: planned_ranges(&ranges, &order),
            removed,
            order,
            created_ts: db.clock.now(),
            state: ReplayState::Running,
            reason: None,
            ended_ts: None,
            are_examples_removed: false,
            may_read_erased: false,
        };
        Ok((record, hold))
    }

    /// Completes a plan: sets the start time of lanes that begin by time, moves starts out of
    /// earlier repairs, and drops the lanes that have nothing to replay. Returns the oldest repair
    /// that has moved a start.
    async fn adjust_starts(
        &self,
        deployment: DeploymentId,
        version: &ReplayedVersion,
        order: &mut RecordedOrder,
    ) -> Result<Option<ReplayId>> {
        let Self { db, request, .. } = *self;
        let settings = &version.version.settings;
        let has_event_time = settings.stream().is_some_and(|stream| !stream.event_time.is_none());
        if request.admit_late && !has_event_time {
            return Err(rejected(format!(
                "{} has no event time, so none of its records is late",
                request.name
            )));
        }

        if self.may_insert(deployment, settings) {
            let begins_at = self.begin_time(&order.lanes).await?;
            for lane in &mut order.lanes {
                lane.begins_at = Some(begins_at);
            }
            if order.is_open_ended && !has_state(&*db.log, deployment, settings) {
                self.include_backlogs(deployment, &mut order.lanes, begins_at);
            }
        }

        let direction = if version.is_candidate { MoveStart::Forward } else { MoveStart::Back };
        let moved_by = plan::move_starts(db, deployment, settings, order, direction).await?;

        // A lane that begins by time keeps its empty inputs, since records may be added to them.
        for lane in order.lanes.iter_mut().filter(|lane| lane.begins_at.is_none()) {
            lane.inputs.retain(|input| input.from < input.to);
        }
        // A candidate is also tried on the state of the lanes that have no record in the period.
        order.lanes.retain(|lane| !lane.inputs.is_empty() || version.is_candidate);
        order.since = plan::oldest_time(&db.reader, &order.lanes).await?;
        Ok(moved_by)
    }

    /// Whether the replay of a version with these settings may insert attempts. It may with
    /// `--admit-late`, if the version waits longer for late records (its grace) than a stored
    /// version did, if a source has corrections, or if an earlier repair may have inserted any.
    fn may_insert(&self, deployment: DeploymentId, settings: &DeploymentSpec) -> bool {
        let Self { db, catalog, request, .. } = *self;
        let has_nothing_to_do = request.is_later_stage && request.from == StartPosition::Latest;
        if has_nothing_to_do || settings.consumer().is_none() {
            return false;
        }

        let grace_of = |settings: &DeploymentSpec| {
            settings
                .stream()
                .filter(|stream| !stream.event_time.is_none())
                .map(|stream| stream.grace_ms)
        };
        let mut graces = catalog
            .stored_versions(&request.name)
            .filter_map(|(_, version)| grace_of(&version.settings));
        request.admit_late
            || graces.any(|earlier| Some(earlier) < grace_of(settings))
            || !corrected_sources(db, deployment).is_empty()
            || db.views.replays().repairs_of(deployment).any(|(_, repair)| repair.begins_by_time)
    }

    /// Extends the range of each lane that began to read a corrected source, or was reset, at or
    /// after the time `begins_at`.
    ///
    /// Such a lane has read records that are older than `begins_at` within the replayed period.
    /// Without state, a replay repeats only the attempts at records in its range, so it would miss
    /// those.
    fn include_backlogs(
        &self,
        deployment: DeploymentId,
        lanes: &mut [ReplayLane],
        begins_at: Timestamp,
    ) {
        let corrected = HashMap::<_, _>::from_iter(corrected_sources(self.db, deployment));
        for input in lanes.iter_mut().flat_map(|lane| &mut lane.inputs) {
            if let Some(progress) = corrected.get(&input.source)
                && begins_at <= progress.start_ts
            {
                let first_read = progress.start.max(self.db.log.start_offset(input.source));
                input.from = input.from.min(first_read);
            }
        }
    }

    /// Converts the requested start into a time, for lanes that begin by time.
    async fn begin_time(&self, lanes: &[ReplayLane]) -> Result<Timestamp> {
        let Self { db, catalog, request, .. } = *self;
        let sources = || lanes.iter().flat_map(|lane| &lane.inputs).map(|input| input.source);
        match request.from {
            StartPosition::Time(time) => Ok(time),
            StartPosition::Ago(ms) => Ok(db.clock.now().minus_ms(ms)),
            // An added record may precede the first one of the log.
            StartPosition::Earliest
                if sources().all(|source| db.log.start_offset(source) == Offset::ZERO) =>
            {
                let topics =
                    sources().filter_map(|source| catalog.topic(catalog.topic_name(source.topic)?));
                let created_ts = topics.map(|topic| topic.created_ts).min().unwrap_or_default();
                Ok(created_ts.minus_ms(CORRECTION_SKEW_MS))
            }
            StartPosition::Earliest | StartPosition::Latest | StartPosition::Offset(_) => {
                plan::oldest_time(&db.reader, lanes).await
            }
        }
    }

    /// Finds the readers and the properties of the output topics of a version with these settings.
    /// If the replay has a part in each of several shards, the parts outside the controller shard
    /// take the readers from the request, since only the controller shard knows them all.
    fn outputs(&self, settings: &DeploymentSpec) -> ReplayOutputs {
        let Self { db, catalog, principal, request, .. } = *self;
        let downstream = match request.part_of {
            Some(_) => request.downstream.clone(),
            None => downstream::find(&db.views, catalog, principal, &request.name, settings),
        };
        let compacted = downstream::compacted_outputs(catalog, settings);
        let may_be_missed = request.accept.contains(&RepairImpact::MissedOutputs);
        ReplayOutputs { downstream, compacted, may_be_missed }
    }

    /// Returns the history that a repair keeps from retention and compaction, if its oldest attempt
    /// was made at the time `since`. Returns `None` for other replays.
    fn repair_hold(
        &self,
        deployment: DeploymentId,
        settings: &DeploymentSpec,
        since: Timestamp,
    ) -> Option<RepairHold> {
        // Compaction continues until the hold is committed, which takes much less than a tenth of
        // the margin of the state history.
        const MARGIN_PARTS: u64 = 10;
        if self.request.mode != ReplayMode::Repair {
            return None;
        }
        let slack_ms = self.db.state_history.margin_ms(deployment) / MARGIN_PARTS;
        Some(RepairHold {
            // The claims of the window before the first attempt are read too.
            since: since.minus_ms(settings.consumer()?.idempotency_window_ms),
            state_known_since: self.db.state_history.retained_since(deployment).plus_ms(slack_ms),
        })
    }

    /// Authorizes and compiles the version to replay and the baseline, if there is one, and returns
    /// both.
    async fn versions(&self) -> Result<(ReplayedVersion, Option<ReplayedVersion>)> {
        let Self { catalog, principal, request, .. } = *self;
        let version = match &request.deploy {
            Some(candidate) => self.candidate_version(candidate).await?,
            None => self.stored_version(request.version)?,
        };
        let baseline = match request.compare {
            ReplayBaseline::Recorded => None,
            ReplayBaseline::Version(number) => Some(self.stored_version(Some(number))?),
        };

        for used in once(&version).chain(&baseline) {
            let settings = &used.version.settings;
            principal.require(Right::Deploy, settings.managed_topics())?;
            principal.authorize_reads(catalog, settings)?;
            plan::check_tables(request, settings, catalog)?;
            let digest = module_of(&used.version)?;
            self.supervisor.modules.get(digest).await.map_err(|error| {
                let error = Error::from(error).log_and_redact();
                rejected(format!("the module of version {} cannot be used: {error}", used.number))
            })?;
        }

        principal.authorize_state_history(catalog, &request.name)?;
        if version.is_candidate {
            shards_for(catalog, &request.name, &version.version.settings)
                .map_err(logmill_catalog::settings::rejected)?;
        }
        Ok((version, baseline))
    }

    /// Returns the deployment's version with this number, or its active version if `number` is
    /// `None`.
    fn stored_version(&self, number: Option<u32>) -> Result<ReplayedVersion> {
        let name = &self.request.name;
        let deployment = self.catalog.existing(name)?;
        let number = number.unwrap_or(deployment.active_version);
        let Some(version) = self.catalog.version(name, number) else {
            return Err(rejected(unknown_version(name, number)));
        };
        let version = VersionRecord::clone(version);
        Ok(ReplayedVersion { number, is_candidate: false, limits: deployment.limits, version })
    }

    /// Builds the version that deploying a candidate would create, without storing it.
    async fn candidate_version(&self, candidate: &DeployRequest) -> Result<ReplayedVersion> {
        let Self { catalog, principal, request, .. } = *self;
        if candidate.name != request.name {
            return Err(rejected(format!(
                "the candidate version is named {}, but the replayed deployment is {}",
                candidate.name, request.name
            )));
        }
        if request.version.is_some() {
            return Err(rejected(
                "the request has both a version number and a candidate; choose one",
            ));
        }

        let digest = candidate.digest.ok_or_else(|| rejected("the candidate has no module"))?;
        let module = self.supervisor.modules.get(digest).await?;
        let resolved = ResolvedSettings::resolve_trial(
            principal,
            candidate,
            module.description(),
            catalog,
            logmill_platform::current().memory_bytes(),
        )?;
        let number = catalog.version_numbers(&request.name).last().copied().unwrap_or(0) + 1;
        let version = VersionRecord {
            digest: Some(digest),
            settings: resolved.settings,
            created_ts: self.db.clock.now(),
            note: None,
            records: 0,
        };
        Ok(ReplayedVersion { number, is_candidate: true, limits: resolved.limits, version })
    }

    /// Resolves the requested topic, partition and period for a version with these settings.
    async fn select(&self, settings: &DeploymentSpec) -> Result<Selected> {
        let request = self.request;
        let mut selected = Selected::default();
        if let Some(stream) = settings.stream()
            && request.topic.as_ref() == Some(&stream.timers)
        {
            if request.partition.is_some_and(|index| index >= stream.lanes) {
                return Err(self.no_such_partition());
            }
            if plan::has_offset(request) {
                return Err(rejected("timers are selected by time, not by offset"));
            }
            return Ok(selected);
        }

        let start_time = self.start_time();
        for (topic, source) in self.select_partitions(settings)? {
            // Another shard replays this partition.
            if self.catalog.forwarded_to(source).is_some() {
                continue;
            }
            selected.ranges.push(self.range_in(topic, source).await?);
            if let Some(last_ts) = self.db.views.last_removed_ts(source)
                && start_time.is_some_and(|start_time| start_time <= last_ts)
            {
                selected.removed.push(ReplayRemoval {
                    topic: topic.to_string(),
                    partition: source.index,
                    start: self.db.log.start_offset(source),
                    last_ts,
                });
            }
        }
        Ok(selected)
    }

    /// Lists the source partitions that the request selects, in all shards.
    fn select_partitions<'s>(
        &self,
        settings: &'s DeploymentSpec,
    ) -> Result<Vec<(&'s TopicName, PartitionId)>> {
        let ReplayRequest { name, topic: only_topic, partition: only_index, deploy, .. } =
            self.request;
        if let Some(topic) = only_topic
            && !settings.on.contains(topic)
        {
            return Err(rejected(format!("{name} does not read topic {topic}")));
        }

        let mut partitions = Vec::new();
        for topic in &settings.on {
            if only_topic.as_ref().is_some_and(|only| only != topic) {
                continue;
            }
            let record = match self.catalog.topic(topic) {
                Some(record) => record,
                // Deploying the candidate would create it.
                None if deploy.is_some() => continue,
                None => return Err(CatalogError::UnknownTopic(topic.clone()).into()),
            };
            for index in 0..record.partitions {
                if only_index.is_none_or(|only| only == index) {
                    partitions.push((topic, PartitionId::new(record.id, index)));
                }
            }
        }

        if partitions.is_empty() && deploy.is_none() {
            return Err(self.no_such_partition());
        }
        if partitions.len() > 1 && plan::has_offset(self.request) {
            if self.request.mode == ReplayMode::Repair {
                return Err(rejected(
                    "a repair covers all partitions, and an offset belongs to one; use a time, or `earliest`",
                ));
            }
            return Err(rejected(
                "an offset requires a single partition: choose it with --topic and --partition, or use a time",
            ));
        }
        Ok(partitions)
    }

    fn no_such_partition(&self) -> Error {
        rejected(format!("{} reads no such partition", self.request.name))
    }

    /// Returns the time from which removed records are reported as missing, or `None` if none can
    /// be missing. A removed offset is rejected anyway, and `earliest` selects only the records
    /// that exist, except in a repair.
    fn start_time(&self) -> Option<Timestamp> {
        match self.request.from {
            StartPosition::Time(time) => Some(time),
            StartPosition::Ago(ms) => Some(self.db.clock.now().minus_ms(ms)),
            StartPosition::Earliest if self.request.mode == ReplayMode::Repair => {
                Some(Timestamp::ZERO)
            }
            StartPosition::Earliest | StartPosition::Latest | StartPosition::Offset(_) => None,
        }
    }

    /// Resolves the requested period into the offsets of one partition. Fails if they reach into an
    /// open transaction, or end before they start.
    async fn range_in(&self, topic: &TopicName, source: PartitionId) -> Result<ReplayRange> {
        let index = source.index;
        let from = self.offset_of(topic, source, self.request.from).await?;
        let to =
            self.offset_of(topic, source, self.request.to.unwrap_or(StartPosition::Latest)).await?;

        let stable_end = self.db.views.stable_end(source);
        if from.max(to) > stable_end {
            return Err(rejected(format!(
                "a transaction is open from offset {stable_end} of {topic}/{index}; choose an earlier range, or wait until it has ended"
            )));
        }
        if to < from {
            return Err(rejected(format!(
                "--to is before --from: {to} and {from} in {topic}/{index}"
            )));
        }
        Ok(ReplayRange { source, from, to })
    }

    async fn offset_of(
        &self,
        topic: &TopicName,
        source: PartitionId,
        position: StartPosition,
    ) -> Result<Offset> {
        match self.db.reader.position(source, position).await {
            Err(StateError::OffsetOutOfRange { asked, start, end }) => Err(rejected(format!(
                "{topic}/{} has no offset {asked}: it has {start} to {end}; use --from earliest, or an offset in this range",
                source.index
            ))),
            offset => Ok(offset?),
        }
    }
}

/// Returns the ranges that the final plan has for the `selected` partitions. Earlier repairs may
/// have moved or emptied them.
fn planned_ranges(selected: &[ReplayRange], order: &RecordedOrder) -> Vec<ReplayRange> {
    let inputs = order.lanes.iter().flat_map(|lane| &lane.inputs);
    let planned: HashMap<_, _> = inputs.map(|input| (input.source, input.range())).collect();
    selected.iter().filter_map(|range| planned.get(&range.source).copied()).collect()
}

/// Rejects the options that are invalid, or that only a repair or a broker may set.
fn check_options(request: &ReplayRequest) -> Result<()> {
    if request.rate == Some(0) {
        return Err(rejected("rate must be at least 1/s"));
    }
    let is_repair = request.mode == ReplayMode::Repair;
    if !request.accept.is_empty() && !is_repair {
        return Err(rejected("only a repair can accept an impact"));
    }
    let mut accepted = request.accept.iter();
    if let Some(impact) = accepted.find(|impact| **impact != RepairImpact::MissedOutputs) {
        return Err(rejected(format!("{impact} is accepted when the repair is confirmed")));
    }
    if (request.refetch || request.is_later_stage) && !is_repair {
        return Err(rejected(
            "only a repair can repeat calls, or apply the corrections of its sources",
        ));
    }
    if request.part_of.is_none() && !request.downstream.is_empty() {
        return Err(rejected("only a broker may set `downstream`"));
    }
    Ok(())
}

/// Rejects the options that cannot be combined with a repair.
fn check_repair_options(request: &ReplayRequest) -> Result<()> {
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
        None => Ok(()),
    }
}
