//! Describes deployments and their lanes for clients, and reads the logs of modules.
//!
//! A lane's *wait reason* is the text that explains why it makes no progress. It can name other
//! resources, so the caller passes a `format` function that hides the names which its client may
//! not see. A lane is *lost* if retention has removed its next records.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_catalog::cascade::own_topics;
use logmill_model::{
    Counts, DeploymentId, DeploymentName, DeploymentSpec, LaneId, Offset, Order, RecordSource,
    Timestamp, TopicName, World,
};
use logmill_runtime::calls::pending::CallsStatus;
use logmill_runtime::rules::wait::{FormatReason, WaitReason};
use logmill_runtime::supervisor::deployment::{Deployment, ModuleStatus};
use logmill_state::internal::{DeploymentRecord, FailedAttempts, TopicRecord};
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::{
    CallsDescription, DeploymentDescription, DeploymentStatus, LaneDescription, LaneState,
    LostOffsets, ModuleLogLine, RequestsDescription, SkippedLane, StreamLaneDescription,
    WaitingCall,
};

#[cfg(doc)]
use crate::CatalogError;
use crate::Error;
use crate::deployments::Reports;
use crate::deployments::stream_lanes::partition_status;
use crate::limits::QUEUE_REMOVAL_REPORTED_MS;

/// The wait reason of a queue's lane that has records, but no worker that polls for them.
const NO_WORKER: &str = LaneDescription::NO_WORKER;

/// The facts about a deployment that are needed to describe each of its lanes.
struct LaneContext<'a> {
    name: &'a DeploymentName,
    world: World,
    settings: &'a DeploymentSpec,
    /// The deployment's state in the supervisor, or `None` if the supervisor does not know it yet.
    running: Option<&'a Deployment>,
    /// The timers topic of a stream module; `None` for any other deployment.
    timers: Option<&'a Arc<TopicRecord>>,
    stream_lanes: &'a [StreamLaneDescription],
    /// Whether the deployment is a running queue that no worker has polled recently.
    is_abandoned: bool,
    now: Timestamp,
    format: FormatReason<'a>,
}

impl<'a> LaneContext<'a> {
    /// For a stream module: returns the offsets of a table that retention has removed before they
    /// were copied by the lane that reads the source partition of `lane`. `None` if there are none,
    /// or the deployment is no stream module.
    fn lost_table(&self, lane: LaneId) -> Option<&'a SkippedLane> {
        let number = self.settings.stream()?.lane_of(lane.source.index);
        let index = self.stream_lanes.binary_search_by_key(&number, |lane| lane.lane).ok()?;
        self.stream_lanes[index].lost_table.as_ref()
    }
}

impl Reports {
    /// Describes all deployments of this shard more precisely than [`list`](Self::list), which may
    /// need to read the log.
    ///
    /// It first updates each deployment's count in shared dead-letter topics. It reports no lag for
    /// a lane that has only records of aborted transactions left, and no missing worker for a queue
    /// that exists only to delay records until they expire.
    pub async fn report_all(&self, format: FormatReason<'_>) -> Vec<DeploymentDescription> {
        self.dead_letters.index_shared().await;
        let mut all = self.list(format);
        for deployment in &mut all {
            self.clear_aborted_lag(deployment).await;
            self.clear_intended_waits(deployment).await;
        }
        all
    }

    /// Describes one deployment, as precisely as [`report_all`](Self::report_all).
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub async fn report(
        &self,
        name: &DeploymentName,
        format: FormatReason<'_>,
    ) -> Result<DeploymentDescription, Error> {
        self.dead_letters.index_shared().await;
        let mut deployment = self.describe_with(name, format)?;
        self.clear_aborted_lag(&mut deployment).await;
        self.clear_intended_waits(&mut deployment).await;
        Ok(deployment)
    }

    /// Describes the deployments that run in this shard, sorted by name, from memory only. If
    /// deployments share a dead-letter topic, `open_dead_letters` is an upper bound. `format`
    /// renders the wait reasons of lanes.
    #[must_use]
    pub fn list(&self, format: FormatReason<'_>) -> Vec<DeploymentDescription> {
        let catalog = self.db.views.catalog();
        catalog
            .deployments()
            .filter(|(_, record)| record.shards.contains(&self.db.directory.shard))
            .filter_map(|(name, _)| self.description(&catalog, name, format))
            .collect()
    }

    /// Describes one deployment from memory only, like [`list`](Self::list). Its wait reasons are
    /// not redacted.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub fn describe(&self, name: &DeploymentName) -> Result<DeploymentDescription, Error> {
        self.describe_with(name, &WaitReason::to_string)
    }

    fn describe_with(
        &self,
        name: &DeploymentName,
        format: FormatReason<'_>,
    ) -> Result<DeploymentDescription, Error> {
        let catalog = self.db.views.catalog();
        let description = self.description(&catalog, name, format);
        description.ok_or_else(|| self.db.quarantine.no_deployment(name).into())
    }

    /// Describes a deployment and its lanes in this shard, or returns `None` if `catalog` does not
    /// have it.
    fn description(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        format: FormatReason<'_>,
    ) -> Option<DeploymentDescription> {
        let record = catalog.deployment(name)?;
        let version = catalog.active_version(name)?;
        let running = self.supervisor.get(name);
        let (state, reason) = self.state(record, running.as_deref());
        let is_running = state == DeploymentStatus::Running;
        let now = self.db.clock.now();
        let is_abandoned =
            is_running && running.as_ref().is_some_and(|running| running.is_abandoned(now));
        let timers = version.settings.timers().and_then(|topic| catalog.topic(topic));
        let stream_lanes = self.stream_lanes(catalog, name, format);
        let context = LaneContext {
            name,
            world: record.world,
            settings: &version.settings,
            running: running.as_deref(),
            timers,
            stream_lanes: &stream_lanes,
            is_abandoned,
            now,
            format,
        };

        let mut counts = Counts::default();
        let mut lanes = Vec::new();
        for (lane, cursor) in self.db.views.lanes_of(record.id) {
            counts.add(&cursor.record.counts);
            let Some(topic) = catalog.topic_name(lane.source.topic) else { continue };
            lanes.push(self.lane_description(&context, topic, lane, &cursor));
        }

        Some(DeploymentDescription {
            name: name.clone(),
            world: record.world,
            state,
            reason: reason.map(|reason| format(&WaitReason::from(reason))),
            active_version: record.active_version,
            digest: version.digest,
            settings: version.settings.without_secrets(),
            limits: record.limits,
            sources: version.settings.on.clone(),
            lanes,
            stream_lanes,
            counts,
            open_dead_letters: version
                .settings
                .dlq()
                .map_or(0, |dlq| self.dead_letters.count_open_of(catalog, name, dlq)),
            malformed: running.as_ref().and_then(|running| running.log.malformed.get()),
            stale_sources: match record.world {
                World::Consumer => self.db.corrections.stale_sources(record.id),
                _ => BTreeSet::new(),
            },
            sessions: running.as_ref().map_or(0, |running| running.sessions.count()),
            own_topics: own_topics(catalog, name),
            requests: self.describe_requests(record.id, running.as_deref(), format),
            expression_failures: running
                .and_then(|running| running.expression_failures.get())
                .or_else(|| self.supervisor.rules.table().expression_failures(name)),
            owner: record.owner.clone(),
        })
    }

    /// Describes one lane of a deployment, which reads a partition of `topic`.
    fn lane_description(
        &self,
        context: &LaneContext<'_>,
        topic: &TopicName,
        lane: LaneId,
        cursor: &LaneCursor,
    ) -> LaneDescription {
        let LaneContext { name, settings, now, .. } = *context;
        let lost = self.db.lanes.lost(context.world, lane, cursor);
        let status = partition_status(context.running, lane, context.timers);
        let lag = self.db.lanes.lag(lane, cursor);
        let in_flight = status.in_flight + cursor.leases.len() as u64;
        let lost_table =
            if lost.is_none() && !status.is_corrupt { context.lost_table(lane) } else { None };
        let is_ordered =
            settings.delivery().is_some_and(|delivery| delivery.order == Order::Partition);

        // Report the most important wait reason. Lost records take priority over the reason that a
        // partition inherits from its stream lane.
        let waiting = if let Some(table) = lost_table {
            Some(lost_table_reason(name, table))
        } else if let Some(reason) = &status.waiting
            && (lost.is_none() || status.is_corrupt)
        {
            Some((context.format)(reason))
        } else if let Some(lost) = lost {
            Some(lost_reason(name, lost))
        } else if lag > 0
            && let Some(filter) = &settings.selection().filter
            && let Err(error) = self.supervisor.filter_of(filter, topic)
        {
            Some(error.to_string())
        } else if is_ordered
            && let Some((offset, failed)) = cursor.first_failed()
            && failed.attempts > 0
        {
            Some(retry_reason(offset, failed, now))
        } else if context.is_abandoned && lag > 0 && in_flight == 0 {
            Some(NO_WORKER.to_owned())
        } else if lag > in_flight {
            status.throttled.clone()
        } else {
            None
        };

        let state = if status.is_corrupt {
            LaneState::Corrupt
        } else if lost.is_some() || lost_table.is_some() {
            LaneState::Lost
        } else if status.is_halted {
            LaneState::Halted
        } else {
            LaneState::Running
        };
        let open = status.limit.as_ref().map_or(0, |limit| limit.records);
        let is_recent = |time: &Timestamp| time.ms_until(now) < QUEUE_REMOVAL_REPORTED_MS;
        let open_transaction = self.db.views.first_open(lane.source);
        LaneDescription {
            topic: topic.clone(),
            partition: lane.source.index,
            cursor: cursor.low_watermark(),
            lag,
            parked: cursor.parked().max(open.saturating_sub(in_flight)),
            in_flight,
            state,
            lost: status.lost.or(lost),
            removed_ts: cursor.record.removed_ts.filter(is_recent),
            blocked_at: open_transaction.filter(|first| *first <= cursor.record.next),
            waiting: with_limit(waiting, status.limit.map(|limit| limit.reason)),
        }
    }

    /// Returns whether a deployment is running, compiling, paused or failed, and the reason if
    /// there is one.
    fn state(
        &self,
        record: &DeploymentRecord,
        running: Option<&Deployment>,
    ) -> (DeploymentStatus, Option<String>) {
        let module = running.map_or(ModuleStatus::Compiling, Deployment::module_status);
        if let Some(why) = self.db.quarantine.everything() {
            return (DeploymentStatus::Paused, Some(why.to_owned()));
        }
        match (record.state.pause_reason(), module) {
            (_, ModuleStatus::Failed(reason)) => (DeploymentStatus::Failed, Some(reason)),
            (Some(reason), _) => (DeploymentStatus::Paused, Some(reason.to_owned())),
            (None, ModuleStatus::Compiling) if !self.db.peers.is_current() => {
                let shard = self.db.directory.shard;
                let reason = format!("shard {shard} waits for its definition from shard 0");
                (DeploymentStatus::Compiling, Some(reason))
            }
            (None, ModuleStatus::Compiling) => (DeploymentStatus::Compiling, None),
            (None, _) => (DeploymentStatus::Running, None),
        }
    }

    /// Describes the outgoing HTTP requests and calls of a deployment's module. Returns `None` if
    /// the deployment has no lane that sends requests.
    fn describe_requests(
        &self,
        deployment: DeploymentId,
        running: Option<&Deployment>,
        format: FormatReason<'_>,
    ) -> Option<RequestsDescription> {
        let (lane, cursor) = self.db.views.requests_lane(deployment)?;
        let counts = &cursor.record.counts;
        let waiting = self.db.lanes.lag(lane, &cursor);
        let (calls, calls_status) =
            running.map(|running| running.calls_status(deployment)).unwrap_or_default();
        let status = running.and_then(|running| running.lane_status(lane)).unwrap_or_default();

        let held = status.waiting.as_ref().or(calls_status.waiting.as_ref()).map(format);
        let throttled = if waiting > 0 && status.throttled.is_some() {
            status.throttled
        } else if calls.waiting > 0 {
            calls_status.throttled
        } else {
            None
        };
        Some(RequestsDescription {
            waiting,
            sent: counts.done,
            dead_lettered: counts.dead_lettered,
            calls: self.describe_calls(deployment, calls),
            reason: held,
            throttled,
        })
    }

    /// Describes a module's HTTP calls, which are requests whose response returns to the handler.
    /// The counts come from the cursors, so they are also available while the deployment is paused.
    /// `pending` adds the tries of the calls in progress.
    fn describe_calls(&self, deployment: DeploymentId, pending: CallsStatus) -> CallsDescription {
        let mut calls = CallsDescription { retrying: pending.retrying, ..Default::default() };
        for (_, cursor) in self.db.views.lanes_of(deployment) {
            calls.waiting += cursor.parked_records.calling() as u64;
            calls.made += cursor.record.counts.calls;
            calls.failed += cursor.record.counts.failed_calls;
        }
        calls.oldest = pending.oldest.map(|oldest| WaitingCall {
            record: RecordSource {
                topic: self.db.views.catalog().display_topic(oldest.record.partition.topic),
                partition: oldest.record.partition.number(),
                offset: oldest.record.offset,
            },
            name: oldest.name,
            host: oldest.host,
            since_ts: oldest.since,
            failed_tries: oldest.failed_tries,
            last_error: oldest.last_error,
        });
        calls
    }

    /// Returns at most `max` lines of a module's log, starting after the sequence number `after`,
    /// or at the oldest line if that is `None`. With `wait`, waits until there is at least one
    /// line.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub async fn module_log(
        &self,
        name: &DeploymentName,
        after: Option<u64>,
        max: usize,
        wait: bool,
    ) -> Result<Vec<ModuleLogLine>, Error> {
        let unknown = || self.db.quarantine.no_deployment(name);
        let log = Arc::clone(&self.supervisor.get(name).ok_or_else(unknown)?.log);
        Ok(if wait { log.next(after, max).await } else { log.read(after, max) })
    }

    /// Reads this shard's part of the log of a module that runs in several shards, so that the
    /// caller can merge the parts. Lines that are written from now on get sequence numbers of at
    /// least `floor`.
    ///
    /// Returns at most `max` lines after the sequence number `after`, and a lower bound for the
    /// numbers of all later lines.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub fn module_log_part(
        &self,
        name: &DeploymentName,
        after: Option<u64>,
        max: usize,
        floor: u64,
    ) -> Result<(Vec<ModuleLogLine>, u64), Error> {
        let unknown = || self.db.quarantine.no_deployment(name);
        Ok(self.supervisor.get(name).ok_or_else(unknown)?.log.read_part(after, max, floor))
    }

    /// Returns the topics that a deployment reads and writes, including its dead-letter topic but
    /// not its tables. Empty if the deployment does not exist.
    #[must_use]
    pub fn topics_with_dlq(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.db.views.catalog();
        let version = catalog.active_version(name).into_iter();
        version.flat_map(|version| version.settings.managed_topics()).cloned().collect()
    }

    /// The topics that any stored version of a deployment reads and writes. Its logs and history may
    /// contain data from all of them.
    #[must_use]
    pub fn topics_of_all_versions(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.db.views.catalog();
        let mut topics = Vec::new();
        for number in catalog.version_numbers(name) {
            let Some(version) = catalog.version(name, number) else { continue };
            topics.extend(version.settings.sources_and_outputs().cloned());
        }
        topics
    }

    /// Returns the sources and outputs of a deployment's active version. Empty if the deployment
    /// does not exist.
    #[must_use]
    pub fn topics_of(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.db.views.catalog();
        let Some(version) = catalog.active_version(name) else { return Vec::new() };
        version.settings.sources_and_outputs().cloned().collect()
    }
}

/// Combines a lane's wait reason with the description of a limit that the lane has reached. "No
/// worker" is reported alone, since it also explains the limit.
fn with_limit(waiting: Option<String>, limit: Option<String>) -> Option<String> {
    match (limit, waiting) {
        (Some(limit), Some(why)) if why != NO_WORKER => Some(format!("{limit}; {why}")),
        (limit, waiting) => waiting.or(limit),
    }
}

/// Formats the wait reason of a lane that awaits the retry of the failed record at `offset`.
fn retry_reason(offset: Offset, failed: &FailedAttempts, now: Timestamp) -> String {
    let FailedAttempts { attempts, retry_at, .. } = failed;
    let ms = now.ms_until(*retry_at);
    format!(
        "offset {offset} failed {attempts} times, next attempt in {ms} ms; see the module's log"
    )
}

/// Formats the wait reason of a lane whose next records were removed by retention.
fn lost_reason(name: &DeploymentName, LostOffsets { from, to }: LostOffsets) -> String {
    format!(
        "retention removed the lane's next records, {from} to {to} (exclusive); \
         `logmill module resume {name} --skip-lost` continues at {to}"
    )
}

/// Formats the wait reason of a stream module's lane if retention has removed rows of a table
/// before the lane copied them.
fn lost_table_reason(name: &DeploymentName, table: &SkippedLane) -> String {
    let SkippedLane { topic, partition, lost: LostOffsets { from, to } } = table;
    format!(
        "retention removed offsets {from} to {to} (exclusive) of table {topic}/{partition} before the lane copied them; \
         `logmill module resume {name} --skip-lost` continues at {to}, with rows that may be out of date"
    )
}
