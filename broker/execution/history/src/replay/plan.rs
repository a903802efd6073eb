//! Plans a replay: which lanes it covers, and where each of them starts and ends.
//!
//! The *inputs* of a lane are the partitions that it reads. A stream module's lane has several, and
//! is identified by its *home*, its partition of the timers topic. Any other lane has one input,
//! which identifies it.
//!
//! Within the range of an earlier repair, the recorded state is the faulty version's. A replay can
//! start there only at a *restart point*, where that repair has stored the right state. So this
//! module also moves a start out of such a range.

use std::collections::BTreeSet;
use std::ops::Range;

use logmill_catalog::{Catalog, Principal};
use logmill_log::Log;
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, LaneId, Offset, PartitionId, Right,
    StartPosition, StreamSpec, Timestamp, TopicName,
};
use logmill_state::database::{Database, Reader};
use logmill_state::internal::{
    RecordedOrder, RepairRecord, ReplayInput, ReplayLane, ReplayRange, RestartPoint,
};
use logmill_state::views::Views;
use logmill_wire::{ReplayId, ReplayRequest};

use super::restart::read_points;
use super::{Result, rejected};
use crate::limits::REPLAY_START_MARGIN_MS;
use crate::{CatalogError, Error};

/// Rejects a version that reads a table which the active version lacks, since the past rows of that
/// table are unknown.
pub(super) fn check_tables(
    request: &ReplayRequest,
    settings: &DeploymentSpec,
    catalog: &Catalog,
) -> Result<()> {
    let Some(stream) = settings.stream() else { return Ok(()) };
    let name = &request.name;
    let active = catalog.active_version(name).and_then(|version| version.settings.stream());
    let tables = active.map_or(&[][..], |active| &active.tables);
    match stream.tables.iter().find(|table| !tables.contains(table)) {
        Some(table) => Err(Error::ReplayRejected(format!(
            "{table} is not a table of {name}, so its past rows are unknown; add the table to the deployment first"
        ))),
        None => Ok(()),
    }
}

/// Lists the topics that were removed from the sources of a stream module, and that a version with
/// these `settings` does not read either. They must be replayed too, since their records have
/// changed the state that the other sources share. Omits the topics that no longer exist, or on
/// which the principal lacks the `deploy` right.
pub(super) fn former_sources(
    principal: &Principal,
    name: &DeploymentName,
    settings: &DeploymentSpec,
    catalog: &Catalog,
) -> Vec<TopicName> {
    let (Some(active), Some(_)) = (catalog.active_version(name), settings.stream()) else {
        return Vec::new();
    };
    // The inputs of removed versions may be tables too. Those have no recorded attempts, so none is replayed.
    let removed =
        catalog.deployment(name).into_iter().flat_map(|record| &record.former_inputs.topics);
    let stored = catalog.stored_versions(name).flat_map(|(_, version)| &version.settings.on);
    let inputs: BTreeSet<TopicName> = removed.chain(stored).cloned().collect();

    inputs
        .into_iter()
        .filter(|topic| !active.settings.on.contains(topic) && !settings.on.contains(topic))
        .filter(|topic| catalog.topic(topic).is_some() && principal.allows(Right::Deploy, topic))
        .filter(|topic| principal.authorize_state_topics(catalog, [topic]).is_ok())
        .collect()
}

/// Plans the replay of each lane that reads one of the selected `ranges`, or whose timers the
/// request selects. The starts may still lie within earlier repairs, and the plan's start time is
/// only a placeholder: use [`move_starts`] and [`oldest_time`] afterward.
pub(super) async fn plan(
    db: &Database,
    request: &ReplayRequest,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
    former_sources: &[TopicName],
    ranges: &[ReplayRange],
) -> Result<RecordedOrder> {
    let catalog = db.views.catalog();
    let planner = LanePlanner { db, catalog: &catalog, request, deployment, settings };
    let mut lanes = Vec::new();
    if let Some(stream) = settings.stream() {
        let timers = catalog.topic(&stream.timers);
        let timers = timers.ok_or_else(|| CatalogError::UnknownTopic(stream.timers.clone()))?;
        for index in (0..stream.lanes).filter(|index| timers.remote_shard(*index).is_none()) {
            let home = PartitionId::new(timers.id, index);
            lanes.extend(planner.stream_lane(stream, home, ranges).await?);
        }
    } else {
        for range in ranges {
            let inputs = vec![planner.input(*range)];
            lanes.push(ReplayLane {
                source: range.source,
                selects_timers: false,
                inputs,
                restart: None,
                begins_at: None,
            });
        }
    }

    // This is read after the cursors, so that it covers the decisions of all records before them.
    let decisions = PartitionId::decisions_of(deployment);
    let decisions_end = decisions.map_or(Offset::ZERO, |partition| db.log.end_offset(partition));
    let is_open_ended = matches!(request.to, None | Some(StartPosition::Latest));
    let former_sources =
        former_sources.iter().filter_map(|topic| Some(catalog.topic(topic)?.id)).collect();
    let since = db.clock.now();
    Ok(RecordedOrder { decisions_end, since, is_open_ended, lanes, former_sources })
}

/// Returns the earliest time that the replay of these lanes reaches: that of their oldest record,
/// restart point or start time. No attempt is older than its record. Returns the current time if
/// there is none.
pub(super) async fn oldest_time(reader: &Reader, lanes: &[ReplayLane]) -> Result<Timestamp> {
    let mut oldest = reader.clock.now();
    for lane in lanes {
        if let Some(point) = &lane.restart {
            oldest = oldest.min(point.time);
        }
        if let Some(begins_at) = lane.begins_at {
            oldest = oldest.min(begins_at);
        }
        for input in &lane.inputs {
            let ends = reader.log.ends(input.source);
            let from = input.from.max(ends.start);
            if from < ends.end
                && let Some(first) = reader.read(input.source, from, 1).await?.first()
            {
                oldest = oldest.min(first.envelope.append_ts);
            }
        }
    }
    Ok(oldest)
}

/// Plans the individual lanes of one replay.
struct LanePlanner<'a> {
    db: &'a Database,
    catalog: &'a Catalog,
    request: &'a ReplayRequest,
    deployment: DeploymentId,
    settings: &'a DeploymentSpec,
}

impl LanePlanner<'_> {
    /// Converts a range of offsets into the plan for that input. The plan also has the first offset
    /// that the live lane has not settled in the partition.
    fn input(&self, ReplayRange { source, from, to }: ReplayRange) -> ReplayInput {
        let cursor = self.db.views.cursor(LaneId { deployment: self.deployment, source });
        let cursor = cursor.map(|cursor| match cursor.parked_records.range(..).next() {
            Some((first_parked, _)) => first_parked,
            None => cursor.record.next,
        });
        ReplayInput { source, from, to, cursor }
    }

    /// Plans the lane of a stream module that has the timers partition `home`. Returns `None` if
    /// neither its records nor its timers are selected.
    async fn stream_lane(
        &self,
        stream: &StreamSpec,
        home: PartitionId,
        selected: &[ReplayRange],
    ) -> Result<Option<ReplayLane>> {
        let request = self.request;
        let selects_timers = request.topic.as_ref().is_none_or(|only| *only == stream.timers)
            && request.partition.is_none_or(|only| only == home.index);
        let own = selected.iter().filter(|range| stream.lane_of(range.source.index) == home.index);
        let mut inputs: Vec<_> = own.map(|range| self.input(*range)).collect();
        if inputs.is_empty() && !selects_timers {
            return Ok(None);
        }

        // The lane's other inputs change the same state, so they get the same period. An offset has no meaning there, but
        // their recorded attempts between the selected ones are repeated anyway.
        if !has_offset(request) {
            for (_, source) in inputs_of(self.catalog, self.settings, home).unwrap_or_default() {
                let start = if source == home { self.timers_start(&inputs) } else { request.from };
                let from = self.db.reader.position(source, start).await?;
                let to = self
                    .db
                    .reader
                    .position(source, request.to.unwrap_or(StartPosition::Latest))
                    .await?;
                let to = to.min(self.db.views.stable_end(source));
                if inputs.iter().all(|input| input.source != source) {
                    inputs.push(self.input(ReplayRange { source, from, to }));
                }
            }
        }
        Ok(Some(ReplayLane {
            source: home,
            selects_timers,
            inputs,
            restart: None,
            begins_at: None,
        }))
    }

    /// Returns where the replay starts in the timers partition of a lane with these inputs. Timers
    /// may be retained longer than the records between them, so `earliest` starts after the last
    /// removed record.
    fn timers_start(&self, inputs: &[ReplayInput]) -> StartPosition {
        let removed = inputs.iter().filter_map(|input| self.db.views.last_removed_ts(input.source));
        match (self.request.from, removed.max()) {
            (StartPosition::Earliest, Some(time)) => StartPosition::Time(time.plus_ms(1)),
            (from, _) => from,
        }
    }
}

/// Whether the request gives its start or its end as an offset.
pub(super) fn has_offset(request: &ReplayRequest) -> bool {
    let is_offset = |at: StartPosition| matches!(at, StartPosition::Offset(_));
    is_offset(request.from) || request.to.is_some_and(is_offset)
}

/// Lists the inputs of the lane whose first input is `home`, for a version with these settings.
/// Omits sources that do not exist. Returns `None` if the topic of `home` was deleted.
pub(super) fn inputs_of<'a>(
    catalog: &'a Catalog,
    settings: &'a DeploymentSpec,
    home: PartitionId,
) -> Option<Vec<(&'a TopicName, PartitionId)>> {
    let mut inputs = vec![(catalog.topic_name(home.topic)?, home)];
    let Some(stream) = settings.stream() else { return Some(inputs) };
    for topic in &settings.on {
        let Some(record) = catalog.topic(topic) else { continue };
        let read = record.local_partitions().filter(|id| stream.lane_of(id.index) == home.index);
        inputs.extend(read.map(|partition| (topic, partition)));
    }
    Some(inputs)
}

/// The direction in which a start within an earlier repair moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveStart {
    /// To the nearest restart point of the repair, or else to its start, so that the replay covers at least the requested period.
    Back,
    /// To the end of the repair. That suffices for trying a version before it is deployed, and
    /// needs no older history.
    Forward,
}

/// Moves the start of each lane that lies within one of the deployment's earlier repairs. Returns
/// the oldest repair that has moved a start, or `None` if no start has moved.
///
/// # Errors
///
/// [`Error::HistoryGone`] if the module has state, and retention has removed records after the new
/// start.
pub(super) async fn move_starts(
    db: &Database,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
    order: &mut RecordedOrder,
    direction: MoveStart,
) -> Result<Option<ReplayId>> {
    let mut moved_by = None;
    // The latest repair that covers a start has the right state there.
    for (id, repair) in repairs_of(&db.views, deployment).into_iter().rev() {
        let points = read_points(db, &repair).await?;
        for lane in order.lanes.iter_mut().filter(|lane| lane.restart.is_none()) {
            let is_in_lane = |range: &ReplayRange| match settings.stream() {
                Some(stream) => stream.lane_of(range.source.index) == lane.source.index,
                None => range.source == lane.source,
            };
            let mut repaired: Vec<_> = repair.ranges.iter().copied().filter(is_in_lane).collect();
            let period = period_of(&repair, lane.source);
            let begins_within = match (lane.begins_at, &period) {
                (Some(time), Some(period)) => period.contains(&time),
                _ => false,
            };
            if !begins_within && !starts_within(&lane.inputs, &repaired) {
                continue;
            }

            moved_by = Some(id);
            if direction == MoveStart::Forward {
                for range in repaired {
                    move_after(&mut lane.inputs, range);
                }
                if let (Some(time), Some(period)) = (&mut lane.begins_at, period) {
                    *time = period.end.max(*time);
                }
                continue;
            }

            let own_points = points.iter().filter(|point| point.lane == lane.source);
            lane.restart = own_points.rev().find(|point| precedes(point, lane)).cloned();
            if let Some(time) = &mut lane.begins_at {
                let repair_start = period.map(|period| period.start.minus_ms(1));
                let moved = lane.restart.as_ref().map(|point| point.time).or(repair_start);
                if let Some(moved) = moved {
                    *time = moved.min(*time);
                }
            }
            if let Some(point) = &lane.restart {
                for range in &mut repaired {
                    begin_at(range, point);
                }
            }

            for range in repaired {
                let retained_from = db.log.start_offset(range.source);
                if range.from < retained_from && has_state(&*db.log, deployment, settings) {
                    let why = format!(
                        "this start is within repair {id}, and retention has removed the records after its nearest restart point"
                    );
                    let removed_ts =
                        db.views.last_removed_ts(range.source).unwrap_or(repair.applied_ts);
                    return Err(suggest_start(db, deployment, why, removed_ts.plus_ms(1)).await);
                }
                move_before(&mut lane.inputs, range, retained_from);
            }
        }
    }
    Ok(moved_by)
}

/// Returns the committed repairs of a deployment, oldest first.
fn repairs_of(views: &Views, deployment: DeploymentId) -> Vec<(ReplayId, RepairRecord)> {
    views.replays().repairs_of(deployment).map(|(id, repair)| (id, repair.clone())).collect()
}

/// Returns the period in which a repair has found the recorded state of a lane to be wrong: from
/// just after the repair's start until it replaced that state. Returns `None` if the repair does
/// not cover the lane.
fn period_of(repair: &RepairRecord, lane: PartitionId) -> Option<Range<Timestamp>> {
    let (_, start) = repair.starts.iter().find(|(source, _)| *source == lane)?;
    Some(start.plus_ms(1)..repair.swapped_ts.unwrap_or(Timestamp(u64::MAX)).plus_ms(1))
}

/// Whether a restart point precedes all records that are planned for a lane, and its start time.
fn precedes(point: &RestartPoint, lane: &ReplayLane) -> bool {
    let precedes_records = point.next.iter().all(|(source, next)| {
        lane.inputs.iter().all(|input| input.source != *source || *next <= input.from)
    });
    precedes_records && lane.begins_at.is_none_or(|time| point.time <= time)
}

/// Shortens a repaired range to its part after a restart point.
fn begin_at(repaired: &mut ReplayRange, point: &RestartPoint) {
    if let Some((_, next)) = point.next.iter().find(|(source, _)| *source == repaired.source) {
        repaired.from = *next;
    }
}

/// Whether a lane's inputs start neither before all of a repair's ranges in that lane, nor after all of them. A
/// partition that is no input counts as starting after its end.
fn starts_within(inputs: &[ReplayInput], repaired: &[ReplayRange]) -> bool {
    let start_in = |range: &ReplayRange| {
        let input = inputs.iter().find(|input| input.source == range.source);
        input.map_or(Offset(u64::MAX), |input| input.from)
    };
    let is_before = repaired.iter().all(|range| start_in(range) <= range.from);
    let is_after = repaired.iter().all(|range| start_in(range) >= range.to);
    !is_before && !is_after
}

/// Moves the start of the input in a repaired partition forward, to at least the end of the
/// repaired range.
fn move_after(inputs: &mut [ReplayInput], repaired: ReplayRange) {
    if let Some(input) = inputs.iter_mut().find(|input| input.source == repaired.source) {
        input.from = input.from.max(repaired.to);
    }
}

/// Moves the start of the input in a repaired partition back to the start of the repaired range,
/// but not before the offset `retained_from`. Adds an input if the lane has none in that partition.
fn move_before(inputs: &mut Vec<ReplayInput>, repaired: ReplayRange, retained_from: Offset) {
    let ReplayRange { source, from, to } = repaired;
    match inputs.iter_mut().find(|input| input.source == source) {
        Some(input) => input.from = input.from.min(from.max(retained_from)),
        // One record of this partition suffices to make the lane's replay begin where the repair
        // did.
        None if from < to => {
            inputs.push(ReplayInput { source, from, to: from.next(), cursor: Some(to) })
        }
        None => {}
    }
}

/// Creates the error for history that is missing before `time`. It suggests a [`workable_start`].
pub(super) async fn suggest_start(
    db: &Database,
    deployment: DeploymentId,
    why: String,
    time: Timestamp,
) -> Error {
    Error::history_gone(why, workable_start(db, deployment, time).await)
}

/// Returns a start that works if history is missing before `time`: one that no earlier repair moves
/// back before that time.
pub(super) async fn workable_start(
    db: &Database,
    deployment: DeploymentId,
    mut time: Timestamp,
) -> Timestamp {
    // Retention continues while the user reads the message. Only a long history can spare a margin for that.
    const LONG_HISTORY_MS: u64 = 3_600_000;
    if time.ms_until(db.clock.now()) > LONG_HISTORY_MS {
        time = time.plus_ms(REPLAY_START_MARGIN_MS);
    }
    first_start_from(db, deployment, time).await
}

/// Returns the earliest start that no repair of the deployment would move back before `time`.
pub(super) async fn first_start_from(
    db: &Database,
    deployment: DeploymentId,
    mut time: Timestamp,
) -> Timestamp {
    for (_, repair) in repairs_of(&db.views, deployment) {
        // If the restart points cannot be read, the suggestion is only later than necessary.
        let points = read_points(db, &repair).await.unwrap_or_default();
        let mut earliest = time;
        for range in &repair.ranges {
            let start = db.reader.position(range.source, StartPosition::Time(time)).await;
            if start.is_ok_and(|start| start <= range.from || start >= range.to) {
                continue;
            }
            let has_source = |point: &&RestartPoint| {
                point.next.iter().any(|(source, _)| *source == range.source)
            };
            let next_point = points.iter().filter(has_source).find(|point| point.time >= time);
            earliest =
                earliest.max(next_point.map_or(repair.applied_ts, |point| point.time).plus_ms(1));
        }

        if repair.begins_by_time {
            for (lane, _) in &repair.starts {
                if let Some(period) = period_of(&repair, *lane)
                    && period.contains(&time)
                {
                    let next_point =
                        points.iter().find(|point| point.lane == *lane && point.time >= time);
                    earliest =
                        earliest.max(next_point.map_or(period.end, |point| point.time.plus_ms(1)));
                }
            }
        }
        time = earliest;
    }
    time
}

/// Creates the error for a repair that has an end position, although its module has state.
pub(super) fn end_with_state_error() -> Error {
    rejected(
        "--to combines with --apply only for a module without state, because later records depend on the state",
    )
}

/// Whether a deployment is a stream module, or has ever set state.
pub(super) fn has_state(
    log: &dyn Log,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
) -> bool {
    settings.stream().is_some()
        || PartitionId::state_of(deployment)
            .is_some_and(|partition| log.end_offset(partition) > Offset::ZERO)
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    const ORDERS: PartitionId = PartitionId::new(TopicId(32), 0);
    const TIMERS: PartitionId = PartitionId::new(TopicId(33), 0);
    const REPAIRED: [ReplayRange; 2] = [
        ReplayRange { source: ORDERS, from: Offset(10), to: Offset(20) },
        ReplayRange { source: TIMERS, from: Offset(3), to: Offset(6) },
    ];

    fn inputs(starts: &[(PartitionId, u64)]) -> Vec<ReplayInput> {
        let to = Offset(30);
        let input = |&(source, from)| ReplayInput { source, from: Offset(from), to, cursor: None };
        starts.iter().map(input).collect()
    }

    #[test]
    fn a_start_is_outside_a_repair_only_if_all_inputs_are_on_the_same_side() {
        for (orders, timers, is_within) in
            [(10, 3, false), (20, 6, false), (11, 3, true), (19, 6, true), (10, 6, true)]
        {
            let inputs = inputs(&[(ORDERS, orders), (TIMERS, timers)]);
            assert_eq!(starts_within(&inputs, &REPAIRED), is_within, "{orders} and {timers}");
        }
    }

    #[test]
    fn a_moved_start_is_outside_the_repair() {
        for starts in [&[(ORDERS, 15), (TIMERS, 4)][..], &[(ORDERS, 15)], &[(ORDERS, 5)]] {
            let mut back = inputs(starts);
            let mut forward = inputs(starts);
            assert!(starts_within(&back, &REPAIRED), "{starts:?}");
            for range in REPAIRED {
                move_before(&mut back, range, Offset::ZERO);
                move_after(&mut forward, range);
            }
            assert!(!starts_within(&back, &REPAIRED), "{back:?}");
            assert!(!starts_within(&forward, &REPAIRED), "{forward:?}");
            assert_eq!((back[0].from.0, forward[0].from.0), (starts[0].1.min(10), 20));
        }
    }

    #[test]
    fn a_start_moves_back_only_to_a_restart_point_that_precedes_all_its_inputs() {
        let next = vec![(ORDERS, Offset(14)), (TIMERS, Offset(4))];
        let pages = Offset::ZERO..Offset::ZERO;
        let point = RestartPoint { lane: TIMERS, time: Timestamp(1), commit_hash: 0, next, pages };
        let lane = |inputs, begins_at| ReplayLane {
            source: TIMERS,
            selects_timers: true,
            inputs,
            restart: None,
            begins_at,
        };
        assert!(!precedes(&point, &lane(inputs(&[(ORDERS, 13), (TIMERS, 5)]), None)));
        assert!(!precedes(&point, &lane(inputs(&[(ORDERS, 15), (TIMERS, 3)]), None)));

        let mut moved = inputs(&[(ORDERS, 17), (TIMERS, 4)]);
        assert!(precedes(&point, &lane(moved.clone(), None)));
        assert!(!precedes(&point, &lane(moved.clone(), Some(Timestamp::ZERO))));
        for mut range in REPAIRED {
            begin_at(&mut range, &point);
            move_before(&mut moved, range, Offset::ZERO);
        }
        assert_eq!(moved, inputs(&[(ORDERS, 14), (TIMERS, 4)]));
    }

    #[test]
    fn a_start_does_not_move_back_into_removed_records() {
        let mut inputs = inputs(&[(ORDERS, 15)]);
        move_before(&mut inputs, REPAIRED[0], Offset(12));
        assert_eq!(inputs[0].from, Offset(12));
    }
}
