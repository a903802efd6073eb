//! Describes deployments and their lanes, and reads their logs.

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

const NO_WORKER: &str = LaneDescription::NO_WORKER;

/// What the descriptions of a deployment's lanes have in common.
struct Described<'a> {
    name: &'a DeploymentName,
    world: World,
    settings: &'a DeploymentSpec,
    running: Option<&'a Deployment>,
    timers: Option<&'a Arc<TopicRecord>>,
    stream_lanes: &'a [StreamLaneDescription],
    /// Whether it is a queue that no worker has polled for long.
    is_abandoned: bool,
    now: Timestamp,
    format: FormatReason<'a>,
}

impl Reports {
    /// Like [`list`](Self::list), for a response: it first updates the counts of dead letters. It reports
    /// no lag if only aborted records remain, and no missing worker if records only await their expiry.
    pub async fn report_all(&self, format: FormatReason<'_>) -> Vec<DeploymentDescription> {
        self.dead_letters.index_shared().await;
        let mut all = self.list(format);
        for deployment in &mut all {
            self.clear_aborted_lag(deployment).await;
            self.clear_intended_waits(deployment).await;
        }
        all
    }

    /// One deployment, as in [`report_all`](Self::report_all).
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

    /// The deployments that run in this shard, by name. In a shared dead-letter topic, `open_dead_letters` is an upper bound.
    /// `format` formats the wait reasons of lanes.
    #[must_use]
    pub fn list(&self, format: FormatReason<'_>) -> Vec<DeploymentDescription> {
        let catalog = self.db.views.catalog();
        catalog
            .deployments()
            .filter(|(_, record)| record.shards.contains(&self.db.directory.shard))
            .filter_map(|(name, _)| self.description(&catalog, name, format))
            .collect()
    }

    /// One deployment, as in [`list`](Self::list), with unredacted wait reasons.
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
        Ok(self
            .description(&catalog, name, format)
            .ok_or_else(|| self.db.quarantine.no_deployment(name))?)
    }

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
        let described = Described {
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
            lanes.push(self.lane_description(&described, topic, lane, &cursor));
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

    fn lane_description(
        &self,
        of: &Described<'_>,
        topic: &TopicName,
        lane: LaneId,
        cursor: &LaneCursor,
    ) -> LaneDescription {
        let Described {
            name,
            world,
            settings,
            running,
            timers,
            stream_lanes,
            is_abandoned,
            now,
            format,
        } = *of;
        let order = settings.delivery().map(|delivery| delivery.order);
        let filter = settings.selection().filter;
        let lost = self.db.lanes.lost(world, lane, cursor);
        let is_recent = |time: &Timestamp| time.ms_until(now) < QUEUE_REMOVAL_REPORTED_MS;
        let status = partition_status(running, lane, timers);
        let lag = self.db.lanes.lag(lane, cursor);
        let in_flight = status.in_flight + cursor.leases.len() as u64;
        // A loss has priority over the condition that a partition inherits from its lane.
        let reported = status.waiting.as_ref().filter(|_| lost.is_none() || status.is_corrupt);
        let waiting = reported.map(format).or_else(|| match (lost, cursor.first_failed()) {
            (Some(lost), _) => Some(lost_reason(name, lost)),
            _ if let Some(filter) = filter.as_ref().filter(|_| lag > 0)
                && let Err(error) = self.supervisor.filter_of(filter, topic) =>
            {
                Some(error.to_string())
            }
            (None, Some((offset, failed)))
                if order == Some(Order::Partition) && failed.attempts > 0 =>
            {
                Some(retry_reason(offset, failed, now))
            }
            _ if is_abandoned && lag > 0 && in_flight == 0 => Some(NO_WORKER.to_owned()),
            _ if lag > in_flight => status.throttled.clone(),
            _ => None,
        });
        let lost_table = settings
            .stream()
            .and_then(|stream| {
                let number = stream.lane_of(lane.source.index);
                let at = stream_lanes.binary_search_by_key(&number, |lane| lane.lane).ok()?;
                stream_lanes[at].lost_table.as_ref()
            })
            .filter(|_| lost.is_none() && !status.is_corrupt);
        let waiting = lost_table.map(|table| lost_table_reason(name, table)).or(waiting);
        let open = status.limit.as_ref().map_or(0, |limit| limit.records);
        LaneDescription {
            topic: topic.clone(),
            partition: lane.source.index,
            cursor: cursor.low_watermark(),
            lag,
            parked: cursor.parked().max(open.saturating_sub(in_flight)),
            in_flight,
            state: match lost {
                _ if status.is_corrupt => LaneState::Corrupt,
                Some(_) => LaneState::Lost,
                None if lost_table.is_some() => LaneState::Lost,
                None if status.is_halted => LaneState::Halted,
                None => LaneState::Running,
            },
            lost: status.lost.or(lost),
            removed_ts: cursor.record.removed_ts.filter(is_recent),
            blocked_at: self
                .db
                .views
                .first_open(lane.source)
                .filter(|first| *first <= cursor.record.next),
            waiting: with_limit(waiting, status.limit.map(|limit| limit.reason)),
        }
    }

    /// The state of a deployment, and the reason for it.
    fn state(
        &self,
        record: &DeploymentRecord,
        running: Option<&Deployment>,
    ) -> (DeploymentStatus, Option<String>) {
        let condition = running.map_or(ModuleStatus::Compiling, Deployment::module_status);
        let halted = self.db.quarantine.everything();
        match (record.state.pause_reason(), condition) {
            _ if let Some(why) = halted => (DeploymentStatus::Paused, Some(why.to_owned())),
            (_, ModuleStatus::Failed(reason)) => (DeploymentStatus::Failed, Some(reason)),
            (Some(reason), _) => (DeploymentStatus::Paused, Some(reason.to_owned())),
            (None, ModuleStatus::Compiling) => {
                let waits = !self.db.peers.is_current();
                let reason = || {
                    format!(
                        "shard {} waits for its definition from shard 0",
                        self.db.directory.shard
                    )
                };
                (DeploymentStatus::Compiling, waits.then(reason))
            }
            (None, _) => (DeploymentStatus::Running, None),
        }
    }

    /// The HTTP requests of a consumer's module; None if it has none.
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

    /// The calls of a consumer's module. The cursors count them, also while it is paused, and `pending` has their tries.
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

    /// Lines of a deployment's log after number `after`, at most `max`. With `wait`, waits until there is at
    /// least one.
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

    /// Reads this shard's log of a spread deployment, and numbers its future lines from `floor` at least.
    /// Also returns a sequence that no later line is below.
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

    /// The topics that a deployment reads and writes, including its dead-letter topic, but not its tables.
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

    /// The topics that a deployment reads and writes.
    #[must_use]
    pub fn topics_of(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.db.views.catalog();
        let Some(version) = catalog.active_version(name) else { return Vec::new() };
        version.settings.sources_and_outputs().cloned().collect()
    }
}

/// Adds the limit that a lane has reached to its wait reason. A missing worker is the cause of both.
fn with_limit(waiting: Option<String>, limit: Option<String>) -> Option<String> {
    match (limit, waiting) {
        (Some(limit), Some(why)) if why != NO_WORKER => Some(format!("{limit}; {why}")),
        (limit, waiting) => waiting.or(limit),
    }
}

/// Why a lane waits for a failed record, as text for the user.
fn retry_reason(offset: Offset, failed: &FailedAttempts, now: Timestamp) -> String {
    let FailedAttempts { attempts, retry_at, .. } = failed;
    let ms = now.ms_until(*retry_at);
    format!(
        "offset {offset} failed {attempts} times, next attempt in {ms} ms; see the module's log"
    )
}

/// Why a lane is lost, as text for the user.
fn lost_reason(name: &DeploymentName, LostOffsets { from, to }: LostOffsets) -> String {
    format!(
        "retention removed the lane's next records, {from} to {to} (exclusive); \
         `logmill module resume {name} --skip-lost` continues at {to}"
    )
}

/// Why a stream module's lane is lost if the cause is a table, as text for the user.
fn lost_table_reason(name: &DeploymentName, table: &SkippedLane) -> String {
    let SkippedLane { topic, partition, lost: LostOffsets { from, to } } = table;
    format!(
        "retention removed offsets {from} to {to} (exclusive) of table {topic}/{partition} before the lane copied them; \
         `logmill module resume {name} --skip-lost` continues at {to}, with rows that may be out of date"
    )
}
