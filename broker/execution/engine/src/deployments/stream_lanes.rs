//! Describes the lanes of stream modules: their clocks, and what holds those back.
//!
//! A stream module's lane reads a share of the partitions of all sources. Its *home* is its
//! partition of the module's timers topic, which identifies its state and clocks. Its *watermark*
//! is the event time up to which it considers its input complete. A *straggler* is the partition or
//! upstream module that keeps the watermark from advancing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{
    DeploymentName, DesiredState, EventTime, LaneId, PartitionId, StreamSpec, TimeDomain,
    Timestamp, TopicId, TopicName, format_duration,
};
use logmill_runtime::lanes::status::LaneStatus;
use logmill_runtime::lanes::stream::upstream::{Upstream, slowest_writer};
use logmill_runtime::rules::wait::{FormatReason, WaitReason};
use logmill_runtime::supervisor::deployment::Deployment;
use logmill_state::internal::TopicRecord;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::StreamLaneDescription;

use crate::deployments::Reports;
use crate::deployments::lost::describe_loss;
use crate::limits::WATERMARK_HELD_REPORTED_MS;

/// The partition or upstream module that keeps a lane's watermark from advancing.
#[derive(Clone)]
struct Straggler {
    /// The description for the user: a noun phrase that names the straggler, followed by the
    /// remedy.
    cause: String,
    /// Whether the watermark is stuck until an operator acts.
    is_stalled: bool,
}

/// Returns the status that a deployment reports for one source partition. `timers` is the timers
/// topic of a stream module. For such a module, a partition without a wait reason of its own
/// inherits the status that its lane reports for its home.
pub(super) fn partition_status(
    running: Option<&Deployment>,
    lane: LaneId,
    timers: Option<&Arc<TopicRecord>>,
) -> LaneStatus {
    let status = |lane| running.and_then(|running| running.lane_status(lane)).unwrap_or_default();
    let mut own = status(lane);
    if let Some(timers) = timers
        && own.waiting.is_none()
    {
        let source = PartitionId::new(timers.id, lane.source.index % timers.partitions);
        let home = status(LaneId { source, ..lane });
        own.waiting = home.waiting;
        own.is_halted = home.is_halted;
    }
    own
}

impl Reports {
    /// Describes this shard's lanes of a stream module, from memory only. Returns no lanes for any
    /// other kind of deployment.
    pub(super) fn stream_lanes(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        format: FormatReason<'_>,
    ) -> Vec<StreamLaneDescription> {
        let stream = catalog.active_version(name).and_then(|version| version.settings.stream());
        let Some((record, stream)) = catalog.deployment(name).zip(stream) else {
            return Vec::new();
        };
        let running = self.supervisor.get(name);
        let store = running.as_ref().and_then(|running| running.ready_store(record.id));
        let cursors = BTreeMap::from_iter(self.db.views.lanes_of(record.id));
        let now = self.db.clock.now();

        // The numbers of the lanes that have seen an event time, and of those with unread records.
        let mut timed_lanes = BTreeSet::new();
        let mut behind = BTreeSet::new();
        for (id, cursor) in &cursors {
            if cursor.record.event_ts.is_some() {
                timed_lanes.insert(stream.lane_of(id.source.index));
            }
            if cursor.record.next < self.db.log.end_offset(id.source) {
                behind.insert(stream.lane_of(id.source.index));
            }
        }

        // Explains why a source partition holds back a watermark. `writers` caches that per topic.
        // `delays_timers` says that the partition has long been quiet while timers wait.
        let mut writers = BTreeMap::<TopicId, Straggler>::new();
        let mut straggler = |source: PartitionId, delays_timers: bool| {
            let cursor = cursors.get(&LaneId { deployment: record.id, source })?;
            let topic = catalog.topic_name(source.topic)?;
            let partition = format!("{topic}/{}", source.index);
            Some(if cursor.record.next < self.db.log.end_offset(source) {
                let is_readable = cursor.record.next < self.db.views.stable_end(source);
                let what = if is_readable { "unread records" } else { "an open transaction" };
                Straggler { cause: format!("{partition}, which has {what}"), is_stalled: false }
            } else if stream.event_time == EventTime::Upstream {
                let find = || self.upstream_straggler(catalog, topic, format);
                writers.entry(source.topic).or_insert_with(find).clone()
            } else {
                let others_have_time = timed_lanes.contains(&stream.lane_of(source.index));
                quiet_straggler(&partition, cursor, stream, others_have_time, delays_timers)
            })
        };

        let mut lanes = Vec::new();
        for home in catalog.lanes(record.id, [&stream.timers]) {
            let progress = cursors.get(&home).and_then(|cursor| cursor.record.stream.as_deref());
            let clocks = progress.map(|progress| progress.clocks).unwrap_or_default();
            let status = running.as_ref().and_then(|running| running.lane_status(home));
            let status = status.unwrap_or_default();

            // A lane without work commits nothing, but its clocks advance.
            let is_current = record.state == DesiredState::Running
                && status.stream.is_some()
                && status.waiting.is_none()
                && !behind.contains(&home.source.index);
            let processing =
                if is_current { clocks.processing.max(now) } else { clocks.processing };
            let status = status.stream.unwrap_or_default();
            let idle_watermark = if is_current { status.idle_watermark } else { None };
            let watermark =
                clocks.watermark.max(idle_watermark.map_or(Timestamp::ZERO, |idle| idle.at(now)));
            let clocks = match status.timers_held_by {
                Some(_) => clocks.advanced(processing, processing),
                None => clocks,
            };
            let timer_lags = TimeDomain::ALL.into_iter().filter_map(|domain| {
                Some(status.next_due[domain as usize]?.ms_until(clocks.get(domain)))
            });

            let quiet_ms = status.straggler_active_ts.map_or(0, |active| active.ms_until(now));
            let delays_timers = quiet_ms >= WATERMARK_HELD_REPORTED_MS
                && status.next_due[TimeDomain::Event as usize].is_some();
            let held =
                status.watermark_straggler.and_then(|source| straggler(source, delays_timers));
            let lost = cursors.get(&home).and_then(|cursor| {
                let lost = self.db.lanes.lost_tables(catalog, &stream.tables, home, &cursor.record);
                lost.first().copied()
            });
            let moved = |time: Timestamp| (time > Timestamp::ZERO).then_some(time);
            lanes.push(StreamLaneDescription {
                lane: home.source.index,
                watermark: if stream.event_time.is_none() { None } else { moved(watermark) },
                processing_time: moved(processing),
                state_bytes: store.as_ref().map(|store| store.lane(home.source).bytes()),
                is_stalled: held.as_ref().is_some_and(|straggler| straggler.is_stalled),
                watermark_held_by: held.map(|straggler| straggler.cause),
                next_event_timer: status.next_due[TimeDomain::Event as usize],
                next_processing_timer: status.next_due[TimeDomain::Processing as usize],
                timer_lag_ms: timer_lags.max().unwrap_or(0),
                timers_held_by: status.timers_held_by,
                table_lag: status.table_lag,
                lost_table: lost.and_then(|lost| describe_loss(catalog, lost)),
                late_records: progress.map_or(0, |progress| progress.late_records),
                future_records: progress.map_or(0, |progress| progress.future_records),
            });
        }
        lanes
    }

    /// Describes the slowest module that writes `topic`, as the straggler of a module that takes
    /// its watermark from upstream.
    fn upstream_straggler(
        &self,
        catalog: &Catalog,
        topic: &TopicName,
        format: FormatReason<'_>,
    ) -> Straggler {
        let is_paused = |writer: &DeploymentName| {
            catalog.deployment(writer).is_some_and(|record| record.state != DesiredState::Running)
        };
        let (writer, remedy, is_stalled) = match slowest_writer(&self.db, topic) {
            Upstream::At(_, writer) if is_paused(&writer) => (writer, "is paused; resume it", true),
            Upstream::At(_, writer) => {
                (writer, "has no later watermark yet; describe that module to see why", false)
            }
            Upstream::WithoutEventTime(writer) => {
                (writer, "has no event time; give it one, or use another --event-time here", true)
            }
            Upstream::NoWriter => {
                let cause = format!(
                    "topic {topic}, which no stream module writes; deploy one, or use another --event-time"
                );
                return Straggler { cause, is_stalled: true };
            }
        };
        let text = format!("the upstream module {writer}, which writes topic {topic} and {remedy}");
        Straggler { cause: format(&WaitReason::for_writer(writer, text)), is_stalled }
    }
}

/// Describes a straggler that is a partition without unread records. The lane counts as stalled if
/// the module does not ignore idle partitions, and that partition either `delays_timers`, or has
/// never had a record while others of the lane have (`others_have_time`).
fn quiet_straggler(
    partition: &str,
    cursor: &LaneCursor,
    stream: &StreamSpec,
    others_have_time: bool,
    delays_timers: bool,
) -> Straggler {
    let is_empty = cursor.record.event_ts.is_none();
    let state = if is_empty { "has had no records" } else { "has no newer records" };
    let remedy = match stream.idle_ms {
        0 => "produce to it, or deploy with --idle to ignore quiet partitions".to_owned(),
        ms => format!("it is ignored after {} without any", format_duration(ms)),
    };
    let is_stalled = stream.idle_ms == 0 && (delays_timers || (is_empty && others_have_time));
    Straggler { cause: format!("{partition}, which {state}; {remedy}"), is_stalled }
}
