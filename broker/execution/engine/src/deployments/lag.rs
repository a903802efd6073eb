//! Measures the lag of deployments, for metrics and descriptions.
//!
//! Some queues exist only to delay records: they have no worker, and route each record to another
//! topic when its time to live (TTL) expires. Such an *intended delay* does not count as lag.

use std::time::Instant;

use itertools::Itertools as _;
use logmill_model::{
    Counts, DeploymentName, DeploymentSpec, DesiredState, LaneId, Offset, PartitionId, RecordBatch,
    Timestamp, expiry,
};
use logmill_runtime::rules::wait::WaitReason;
use logmill_state::database::backlog::{Backlog, Lookup};
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::{DeploymentDescription, DeploymentStatus, LaneDescription};

use crate::deployments::Reports;
use crate::deployments::stream_lanes::partition_status;
use crate::limits::{LAG_WARNING_INTERVAL, QUEUE_DELAY_SAMPLE_BYTES, QUEUE_REMOVAL_REPORTED_MS};
use crate::{Error, StateError};

/// The lag of a deployment, over all its lanes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lag {
    /// The name of the deployment.
    pub name: DeploymentName,
    /// Whether the deployment is meant to run: it is neither paused nor in the middle of a reset.
    pub runs: bool,
    /// The number of records that have no outcome yet.
    pub records: u64,
    /// The number of parked records, which await a retry or the result of an HTTP call, or are
    /// blocked behind one with the same key. They are also counted among the records without an
    /// outcome.
    pub parked: u64,
    /// The number of the module's HTTP requests and calls that have no result yet.
    pub requests: u64,
    /// The age of the oldest record without an outcome, in milliseconds, or `None` if that cannot
    /// be read. Redriven records are ignored. In a queue that only delays records, the age counts
    /// from the end of the record's TTL.
    pub age_ms: Option<u64>,
    /// How far the lowest watermark is behind the broker's clock, in milliseconds. A watermark that
    /// has never moved counts from the first deploy. `None` unless the deployment is a stream
    /// module with event time.
    pub watermark_ms: Option<u64>,
    /// How long the most overdue timer of any lane has been due, in milliseconds. `None` unless the
    /// deployment is a stream module.
    pub timers_ms: Option<u64>,
    /// The number of lanes whose watermark is held until an operator acts, or a quiet partition
    /// gets a record.
    pub stalled_lanes: u64,
    /// The number of partitions in which retention has removed unprocessed records: records at which
    /// a module has halted, or that a queue or webhook has recently skipped.
    pub lost_partitions: u64,
    /// The number of records that topics keep beyond their limits for the deployment.
    pub held_records: u64,
    /// The number of partitions that reject new records until the deployment catches up.
    pub full_partitions: u64,
}

impl Lag {
    /// Adds `part`, the lag of the same deployment's lanes in another shard.
    pub fn merge(&mut self, part: &Self) {
        self.runs &= part.runs;
        self.records += part.records;
        self.parked += part.parked;
        self.requests += part.requests;
        self.age_ms = self.age_ms.zip(part.age_ms).map(|(own, other)| own.max(other));
        self.watermark_ms = self.watermark_ms.max(part.watermark_ms);
        self.timers_ms = self.timers_ms.max(part.timers_ms);
        self.stalled_lanes += part.stalled_lanes;
        self.lost_partitions += part.lost_partitions;
        self.held_records += part.held_records;
        self.full_partitions += part.full_partitions;
    }
}

/// Returns whether a lane with these counts belongs to a queue that only delays records: the queue
/// routes its expired records, and no worker has ever acknowledged one.
fn delays_records(settings: &DeploymentSpec, counts: &Counts) -> bool {
    counts.done == 0 && settings.dead_letter_route().is_some()
}

impl Reports {
    /// Returns the intended delay of a lane's oldest record, which is at offset `from`, in
    /// milliseconds. May read from disk.
    ///
    /// The delay is the queue's TTL or else the record's own. Returns `None` if the queue does not
    /// only delay records, or if it has no TTL and some of its oldest records have none either.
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
        match Box::pin(self.oldest_ttl_ms(source, from)).await {
            Ok(ttl_ms) => ttl_ms,
            Err(error) => {
                self.report_unreadable(source, &error);
                None
            }
        }
    }

    /// Returns the TTL of the record at `from`, in milliseconds. Returns `None` if any record in
    /// the [`QUEUE_DELAY_SAMPLE_BYTES`] from there on has no TTL.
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

    /// Logs a failed read of a queue's oldest records, unless one was logged recently, since each
    /// scrape of the metrics repeats the failure.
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

    /// Removes the wait reason "no worker" from those lanes of a description whose records only
    /// await the end of an intended delay.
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
            if !lacks_worker(described) {
                continue;
            }
            let source = db.topics.partition(&described.topic, described.partition).ok();
            let found = cursors.iter().find(|(lane, _)| Some(lane.source) == source);
            let Some((lane, cursor)) = found else { continue };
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

    /// Returns the lag of each deployment that has lanes, except temporary queues. `lookup` says
    /// whether finding the oldest records may read from storage.
    pub async fn lags(&self, lookup: Lookup) -> Vec<Lag> {
        let catalog = self.db.views.catalog();
        let now = self.db.clock.now();
        let holds = self.db.waiting_topics.holds(&catalog);
        let holds = holds.iter().into_group_map_by(|hold| &hold.name);
        let mut lags = Vec::new();
        for (name, record) in catalog.deployments() {
            let settings = catalog.active_version(name).map(|version| &version.settings);
            let is_temporary =
                settings.is_some_and(|settings| settings.queue_lifetime().is_temporary());
            if !record.world.has_lanes() || is_temporary {
                continue;
            }

            let stream_lanes = self.stream_lanes(&catalog, name, &WaitReason::to_string);
            let timed_stream = settings
                .and_then(DeploymentSpec::stream)
                .filter(|stream| !stream.event_time.is_none());
            let watermark_ms = timed_stream.and_then(|stream| {
                let created_ts = catalog.topic(&stream.timers)?.created_ts;
                let watermarks =
                    stream_lanes.iter().map(|lane| lane.watermark.unwrap_or(created_ts));
                Some(watermarks.min()?.ms_until(now))
            });
            let requests_lane = self.db.views.requests_lane(record.id);
            let holds = holds.get(name).map_or(&[][..], Vec::as_slice);
            let lost_tables = stream_lanes.iter().filter(|lane| lane.lost_table.is_some());
            let mut lag = Lag {
                name: name.clone(),
                runs: record.state == DesiredState::Running,
                records: 0,
                parked: 0,
                requests: requests_lane
                    .map_or(0, |(lane, cursor)| self.db.lanes.lag(lane, &cursor)),
                age_ms: Some(0),
                watermark_ms,
                timers_ms: stream_lanes.iter().map(|lane| lane.timer_lag_ms).max(),
                stalled_lanes: stream_lanes.iter().filter(|lane| lane.is_stalled).count() as u64,
                lost_partitions: lost_tables.count() as u64,
                held_records: holds.iter().map(|hold| hold.records).sum(),
                full_partitions: holds.iter().map(|hold| u64::from(hold.full_partitions)).sum(),
            };
            for (lane, cursor) in self.db.views.lanes_of(record.id) {
                self.add_lane_lag(&mut lag, settings, lane, &cursor, lookup, now).await;
            }
            lags.push(lag);
        }
        lags
    }

    /// Adds the records of one lane, and the age of its oldest, to the `lag` of its deployment.
    async fn add_lane_lag(
        &self,
        lag: &mut Lag,
        settings: Option<&DeploymentSpec>,
        lane: LaneId,
        cursor: &LaneCursor,
        lookup: Lookup,
        now: Timestamp,
    ) {
        lag.parked += cursor.parked();
        lag.requests += cursor.parked_records.calling() as u64;
        let lost = settings.and_then(|settings| self.db.lanes.lost(settings.world(), lane, cursor));
        let has_skipped = cursor
            .record
            .removed_ts
            .is_some_and(|time| time.ms_until(now) < QUEUE_REMOVAL_REPORTED_MS);
        lag.lost_partitions += u64::from(has_skipped || lost.is_some());

        // This offset excludes redriven records, whose age does not indicate lag.
        let from = cursor.low_watermark();
        let backlog = Backlog::find(&self.db.reader, lookup, lane.source, from).await;
        if backlog == Backlog::Empty {
            lag.records += cursor.lag(0);
            return;
        }
        lag.records += self.db.lanes.lag(lane, cursor);

        let counts = &cursor.record.counts;
        let mut delay_ms = 0;
        if let Some(settings) = settings {
            // The intended delay may need a read, and the age means nothing without it.
            if lookup == Lookup::Memory && delays_records(settings, counts) {
                lag.age_ms = None;
                return;
            }
            let intended = self.intended_delay_ms(settings, counts, lane.source, from).await;
            delay_ms = intended.unwrap_or(0);
        }
        let age_ms = backlog.age_ms(now).map(|ms| ms.saturating_sub(delay_ms));
        lag.age_ms = lag.age_ms.zip(age_ms).map(|(others, own)| others.max(own));
    }

    /// Sets the lag to 0 in those lanes of a description that have only aborted records and
    /// transaction markers left. Reads the log only for a deployment that is not running, since
    /// running lanes pass such records by themselves.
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
