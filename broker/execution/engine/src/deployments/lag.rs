//! Measures the lag of consumers, for the metrics and for descriptions.

use std::time::Instant;

use logmill_model::{
    Counts, DeploymentName, DeploymentSpec, DesiredState, Offset, PartitionId, RecordBatch, expiry,
};
use logmill_runtime::rules::wait::WaitReason;
use logmill_state::database::backlog::{Backlog, Lookup};
use logmill_wire::{DeploymentDescription, DeploymentStatus, LaneDescription};

use crate::deployments::Reports;
use crate::deployments::stream_lanes::partition_status;
use crate::limits::{LAG_WARNING_INTERVAL, QUEUE_DELAY_SAMPLE_BYTES};
use crate::{Error, StateError};

/// The lag of a consumer, over all its lanes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lag {
    /// The deployment.
    pub name: DeploymentName,
    /// Whether its desired state is running.
    pub runs: bool,
    /// Records without an outcome.
    pub records: u64,
    /// The parked records among them, which await a retry or are blocked by one with the same key.
    pub parked: u64,
    /// The HTTP requests and calls of its module that have no result yet.
    pub requests: u64,
    /// The age of the oldest of them, without redriven ones, in milliseconds; None if it cannot be read.
    /// In a queue that only delays records, it counts from the end of that record's TTL.
    pub age_ms: Option<u64>,
    /// How far the lowest watermark of a stream module with event time is behind the broker's clock, in
    /// milliseconds. A watermark that has never moved counts from the first deploy.
    pub watermark_ms: Option<u64>,
    /// The highest timer lag of a stream module's lanes, in milliseconds.
    pub timers_ms: Option<u64>,
}

impl Lag {
    /// Adds the lanes that another shard has of the same deployment.
    pub fn merge(&mut self, part: &Self) {
        self.runs &= part.runs;
        self.records += part.records;
        self.parked += part.parked;
        self.requests += part.requests;
        self.age_ms = self.age_ms.zip(part.age_ms).map(|(own, other)| own.max(other));
        self.watermark_ms = self.watermark_ms.max(part.watermark_ms);
        self.timers_ms = self.timers_ms.max(part.timers_ms);
    }
}

/// Whether a lane with these counts holds the records that have a TTL on purpose. That applies to a queue that
/// routes its expired records, unless a worker has ever acknowledged one.
fn delays_records(settings: &DeploymentSpec, counts: &Counts) -> bool {
    counts.done == 0 && settings.dead_letter_route().is_some()
}

impl Reports {
    /// How long a lane holds its oldest record, at `from`, on purpose, in milliseconds. Unless its queue has a TTL,
    /// all of the oldest records need their own. May read from disk.
    async fn intended_delay_ms(
        &self,
        settings: &DeploymentSpec,
        counts: &Counts,
        source: PartitionId,
        from: Offset,
    ) -> Option<u64> {
        if !delays_records(settings, counts) {
            return None;
        }
        if let Some(ttl_ms) = settings.queue_ttl_ms() {
            return Some(ttl_ms);
        }
        let sampled = Box::pin(self.oldest_ttl_ms(source, from)).await;
        sampled.inspect_err(|error| self.report_unreadable(source, error)).ok()?
    }

    /// The TTL of the record at `from`, in milliseconds. None unless all of the oldest records have one.
    async fn oldest_ttl_ms(&self, source: PartitionId, from: Offset) -> Result<Option<u64>, Error> {
        let batches = self.db.reader.read(source, from, QUEUE_DELAY_SAMPLE_BYTES).await?;
        let mut oldest_ms = None;
        let mut bytes = 0;
        for stored in &batches {
            let envelope = &stored.envelope;
            let records = stored.batch.decompressed()?;
            for (delta, record) in records.to_records() {
                if RecordBatch::offset_at(envelope.base_offset, delta) >= from {
                    let Some(expiry_ts) = expiry(None, envelope.append_ts, &record) else {
                        return Ok(None);
                    };
                    oldest_ms.get_or_insert_with(|| envelope.append_ts.ms_until(expiry_ts));
                }
            }
            // Compressed batches may be much larger than the read.
            bytes += records.bytes().len();
            if bytes >= QUEUE_DELAY_SAMPLE_BYTES {
                break;
            }
        }
        Ok(oldest_ms)
    }

    /// Logs a failed read of a queue's oldest records, unless one was logged recently: each scrape repeats it.
    fn report_unreadable(&self, source: PartitionId, error: &Error) {
        // Records may be removed after the cursor was read.
        if matches!(
            error,
            Error::State(StateError::OffsetOutOfRange { .. } | StateError::ShuttingDown)
        ) {
            return;
        }
        {
            let mut warned_at = self.lag_warned_at.lock();
            if warned_at.is_some_and(|at| at.elapsed() < LAG_WARNING_INTERVAL) {
                return;
            }
            *warned_at = Some(Instant::now());
        }
        let topic = self.db.views.catalog().display_topic(source.topic);
        tracing::warn!(%topic, partition = source.index, %error, "failed to read the TTLs of a queue's oldest records; their delay counts as lag");
    }

    /// Stops reporting a missing worker for the lanes whose records only await their expiry.
    pub(super) async fn clear_intended_waits(&self, deployment: &mut DeploymentDescription) {
        let lacks_worker =
            |lane: &LaneDescription| lane.waiting.as_deref() == Some(LaneDescription::NO_WORKER);
        if !deployment.lanes.iter().any(lacks_worker) {
            return;
        }
        let db = &self.db;
        let Some(id) = db.views.catalog().deployment(&deployment.name).map(|record| record.id)
        else {
            return;
        };
        let cursors = db.views.lanes_of(id);
        for described in &mut deployment.lanes {
            let source = db.topics.partition(&described.topic, described.partition).ok();
            let found = cursors.iter().find(|(lane, _)| Some(lane.source) == source);
            let Some((lane, cursor)) = found.filter(|_| lacks_worker(described)) else { continue };
            let counts = &cursor.record.counts;
            let from = cursor.low_watermark();
            let delay_ms =
                self.intended_delay_ms(&deployment.settings, counts, lane.source, from).await;
            if delay_ms.is_some() {
                let running = self.supervisor.get(&deployment.name);
                let limit = partition_status(running.as_deref(), *lane, None).limit;
                described.waiting = limit.map(|limit| limit.reason);
            }
        }
    }

    /// The lag of each consumer, except temporary queues.
    pub async fn lags(&self, lookup: Lookup) -> Vec<Lag> {
        let db = &self.db;
        let mut lags = Vec::new();
        let catalog = db.views.catalog();
        let now = db.clock.now();
        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
            if catalog
                .active_version(name)
                .is_some_and(|active| active.settings.queue_lifetime().is_temporary())
            {
                continue;
            }
            let runs = record.state == DesiredState::Running;
            let records = 0;
            let parked = 0;
            let age_ms = Some(0);
            let stream_lanes = self.stream_lanes(&catalog, name, &WaitReason::to_string);
            let timers_ms = stream_lanes.iter().map(|lane| lane.timer_lag_ms).max();
            let stream = catalog.active_version(name).and_then(|version| version.settings.stream());
            let watermark_ms =
                stream.filter(|stream| !stream.event_time.is_none()).and_then(|stream| {
                    let created_ts = catalog.topic(&stream.timers)?.created_ts;
                    let watermarks =
                        stream_lanes.iter().map(|lane| lane.watermark.unwrap_or(created_ts));
                    Some(watermarks.min()?.ms_until(now))
                });
            let requests_lane = db.views.requests_lane(record.id);
            let requests = requests_lane.map_or(0, |(lane, cursor)| db.lanes.lag(lane, &cursor));
            let mut lag = Lag {
                name: name.clone(),
                runs,
                records,
                parked,
                requests,
                age_ms,
                watermark_ms,
                timers_ms,
            };
            for (lane, cursor) in db.views.lanes_of(record.id) {
                lag.parked += cursor.parked();
                lag.requests += cursor.parked_records.calling() as u64;
                // Exclude redriven records, whose age does not indicate lag.
                let backlog =
                    Backlog::find(&db.reader, lookup, lane.source, cursor.low_watermark()).await;
                if backlog == Backlog::Empty {
                    lag.records += cursor.lag(0);
                } else {
                    lag.records += db.lanes.lag(lane, &cursor);
                    let counts = &cursor.record.counts;
                    let from = cursor.low_watermark();
                    let delay_ms = match catalog.active_version(name) {
                        // The intended delay may need a read, and the age means nothing without it.
                        Some(version)
                            if lookup == Lookup::Memory
                                && delays_records(&version.settings, counts) =>
                        {
                            lag.age_ms = None;
                            continue;
                        }
                        Some(version) => {
                            self.intended_delay_ms(&version.settings, counts, lane.source, from)
                                .await
                        }
                        None => None,
                    };
                    let age_ms =
                        backlog.age_ms(now).map(|ms| ms.saturating_sub(delay_ms.unwrap_or(0)));
                    lag.age_ms = lag.age_ms.zip(age_ms).map(|(a, b)| a.max(b));
                }
            }
            lags.push(lag);
        }
        lags
    }

    /// Clears the lag of lanes that have only aborted records and markers left. It reads the log only for
    /// a deployment that does not run, since running lanes pass those by themselves.
    pub(super) async fn clear_aborted_lag(&self, deployment: &mut DeploymentDescription) {
        if deployment.state == DeploymentStatus::Running {
            return;
        }
        let db = &self.db;
        for lane in &mut deployment.lanes {
            let Ok(source) = db.topics.partition(&lane.topic, lane.partition) else { continue };
            let has_aborted = db.views.transactions().index.has_aborted(source);
            if has_aborted
                && lane.parked + lane.in_flight == 0
                && Backlog::find(&db.reader, Lookup::Storage, source, lane.cursor).await
                    == Backlog::Empty
            {
                lane.lag = 0;
            }
        }
    }
}
