//! Describes the lanes of stream modules: their clocks, and what holds them back.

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

/// What holds a watermark.
#[derive(Clone)]
struct Straggler {
    /// A noun phrase, followed by the remedy.
    cause: String,
    /// Whether it needs an operator's attention.
    is_stalled: bool,
}

/// The status of a partition. If a stream module reads it, that includes the condition of its whole lane,
/// which the lane reports for its partition of the `timers` topic.
pub(super) fn partition_status(
    running: Option<&Deployment>,
    lane: LaneId,
    timers: Option<&Arc<TopicRecord>>,
) -> LaneStatus {
    let status = |lane| running.and_then(|running| running.lane_status(lane)).unwrap_or_default();
    let mut own = status(lane);
    if let Some(timers) = timers.filter(|_| own.waiting.is_none()) {
        let source = PartitionId::new(timers.id, lane.source.index % timers.partitions);
        let home = status(LaneId { source, ..lane });
        own.waiting = home.waiting;
        own.is_halted = home.is_halted;
    }
    own
}

impl Reports {
    /// The lanes of a stream module; empty for other kinds. Reads only memory.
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
        let timed = cursors.iter().filter(|(_, cursor)| cursor.record.event_ts.is_some());
        let timed_lanes = BTreeSet::from_iter(timed.map(|(id, _)| stream.lane_of(id.source.index)));
        let now = self.db.clock.now();
        let unread = cursors
            .iter()
            .filter(|(id, cursor)| cursor.record.next < self.db.log.end_offset(id.source));
        let behind = BTreeSet::from_iter(unread.map(|(id, _)| stream.lane_of(id.source.index)));
        let mut writers = BTreeMap::<TopicId, Straggler>::new();
        let mut straggler = |source: PartitionId| {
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
                quiet_straggler(&partition, cursor, stream, others_have_time)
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
            let idle_watermark = status.idle_watermark.filter(|_| is_current);
            let watermark =
                clocks.watermark.max(idle_watermark.map_or(Timestamp::ZERO, |idle| idle.at(now)));
            let clocks = match status.timers_held_by {
                Some(_) => clocks.advanced(processing, processing),
                None => clocks,
            };
            let timer_lags = TimeDomain::ALL.into_iter().filter_map(|domain| {
                Some(status.next_due[domain as usize]?.ms_until(clocks.get(domain)))
            });
            let held = status.watermark_straggler.and_then(&mut straggler);
            let lost = cursors.get(&home).and_then(|cursor| {
                self.db
                    .lanes
                    .lost_tables(catalog, &stream.tables, home, &cursor.record)
                    .first()
                    .copied()
            });
            let moved = |time: Timestamp| Some(time).filter(|time| *time > Timestamp::ZERO);
            lanes.push(StreamLaneDescription {
                lane: home.source.index,
                watermark: moved(watermark).filter(|_| !stream.event_time.is_none()),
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

    /// The writer of a source that holds the watermark of a module that takes it from upstream.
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
                (writer, "has not passed it yet; its description shows why", false)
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
        let text = format!("{writer}, which writes topic {topic} and {remedy}");
        Straggler { cause: format(&WaitReason::for_writer(writer, text)), is_stalled }
    }
}

/// A partition that is read to its end. It stalls its lane if it has had no record, unlike others.
fn quiet_straggler(
    partition: &str,
    cursor: &LaneCursor,
    stream: &StreamSpec,
    others_have_time: bool,
) -> Straggler {
    let is_empty = cursor.record.event_ts.is_none();
    let state = if is_empty { "has had no records" } else { "has no newer records" };
    let remedy = match stream.idle_ms {
        0 => "produce to it, or deploy with --idle to ignore quiet partitions".to_owned(),
        ms => format!("it is ignored after {} without any", format_duration(ms)),
    };
    let is_stalled = is_empty && others_have_time && stream.idle_ms == 0;
    Straggler { cause: format!("{partition}, which {state}; {remedy}"), is_stalled }
}
