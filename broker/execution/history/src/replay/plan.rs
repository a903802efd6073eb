//! Plans a replay: its lanes, where each starts, and the end of their history.

use std::collections::BTreeSet;

use logmill_catalog::{Catalog, Principal};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, LaneId, Offset, PartitionId, Right,
    StartPosition, Timestamp, TopicName,
};
use logmill_state::database::Database;
use logmill_state::internal::{RecordedOrder, ReplayInput, ReplayLane, ReplayRange};
use logmill_wire::{ReplayId, ReplayRequest};

use super::Result;
use crate::limits::REPLAY_START_MARGIN_MS;
use crate::{CatalogError, Error};

/// Rejects what a replay of a stream module cannot do with a version that has these settings.
pub(super) fn check_stream(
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

/// The topics that have been removed from the sources of a stream module, and that a version with these
/// settings lacks. Their records have changed the state that the other sources share. Omits those that no
/// longer exist, or on which the principal has no `deploy` right.
pub(super) fn former_sources(
    principal: &Principal,
    name: &DeploymentName,
    settings: &DeploymentSpec,
    catalog: &Catalog,
) -> Vec<TopicName> {
    let active = catalog.active_version(name).filter(|_| settings.stream().is_some());
    let Some(active) = active else { return Vec::new() };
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

/// Plans the lanes that have the selected `ranges` or timers.
pub(super) async fn plan(
    db: &Database,
    request: &ReplayRequest,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
    former_sources: &[TopicName],
    ranges: &[ReplayRange],
) -> Result<RecordedOrder> {
    let input = |&ReplayRange { source, from, to }: &ReplayRange| {
        let cursor = db.views.cursor(LaneId { deployment, source }).map(|cursor| {
            cursor.parked_records.range(..).next().map_or(cursor.record.next, |(offset, _)| offset)
        });
        ReplayInput { source, from, to, cursor }
    };
    let catalog = db.views.catalog();
    let mut lanes = Vec::new();
    if let Some(stream) = settings.stream() {
        let timers = catalog.topic(&stream.timers);
        let timers = timers.ok_or_else(|| CatalogError::UnknownTopic(stream.timers.clone()))?;
        for index in (0..stream.lanes).filter(|index| timers.remote_shard(*index).is_none()) {
            let selects_timers = request.topic.as_ref().is_none_or(|only| *only == stream.timers)
                && request.partition.is_none_or(|only| only == index);
            let is_read = |range: &&ReplayRange| stream.lane_of(range.source.index) == index;
            let mut inputs: Vec<_> = ranges.iter().filter(is_read).map(input).collect();
            if inputs.is_empty() && !selects_timers {
                continue;
            }
            let source = PartitionId::new(timers.id, index);
            // An offset has no meaning in another partition. Its recorded attempts are repeated anyway.
            let others = inputs_of(&catalog, settings, source).filter(|_| !has_offset(request));
            for (_, source) in others.unwrap_or_default() {
                // Timers may outlive the records between them.
                let removed =
                    inputs.iter().filter_map(|input| db.views.last_removed_ts(input.source)).max();
                let removed = removed.filter(|_| {
                    source.topic == timers.id && request.from == StartPosition::Earliest
                });
                let from =
                    removed.map_or(request.from, |time| StartPosition::Time(time.plus_ms(1)));
                let from = db.position(source, from).await?;
                let to = db.position(source, request.to.unwrap_or(StartPosition::Latest)).await?;
                let to = to.min(db.views.stable_end(source));
                if inputs.iter().all(|input| input.source != source) {
                    inputs.push(input(&ReplayRange { source, from, to }));
                }
            }
            lanes.push(ReplayLane { source, selects_timers, inputs });
        }
    } else {
        lanes.extend(ranges.iter().map(|range| ReplayLane {
            source: range.source,
            selects_timers: false,
            inputs: vec![input(range)],
        }));
    }
    // After the cursors, so that it covers the records before them.
    let decisions = PartitionId::decisions_of(deployment);
    let decisions_end = decisions.map_or(Offset::ZERO, |partition| db.log.end_offset(partition));
    let is_open_ended = matches!(request.to, None | Some(StartPosition::Latest));
    let former_sources =
        former_sources.iter().filter_map(|topic| Some(catalog.topic(topic)?.id)).collect();
    Ok(RecordedOrder { decisions_end, is_open_ended, lanes, former_sources })
}

/// Whether the start or the end of a replay is an offset.
pub(super) fn has_offset(request: &ReplayRequest) -> bool {
    let is_offset = |at: StartPosition| matches!(at, StartPosition::Offset(_));
    is_offset(request.from) || request.to.is_some_and(is_offset)
}

/// The inputs of the lane whose first input is `home`, for a version with these settings. Sources that do not exist are
/// omitted. `None` if the topic of `home` was deleted.
pub(super) fn inputs_of<'a>(
    catalog: &'a Catalog,
    settings: &'a DeploymentSpec,
    home: PartitionId,
) -> Option<Vec<(&'a TopicName, PartitionId)>> {
    let mut inputs = vec![(catalog.topic_name(home.topic)?, home)];
    for topic in &settings.on {
        let Some((record, stream)) = catalog.topic(topic).zip(settings.stream()) else { continue };
        let read = record.local_partitions().filter(|id| stream.lane_of(id.index) == home.index);
        inputs.extend(read.map(|partition| (topic, partition)));
    }
    Some(inputs)
}

/// Moves the start of each lane that is within a repair back to that repair's start, or `forward` to its end. Returns
/// the last repair that has moved one.
///
/// # Errors
///
/// [`Error::HistoryGone`] if retention has removed that start, and the module has state.
pub(super) fn move_starts(
    db: &Database,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
    order: &mut RecordedOrder,
    forward: bool,
) -> Result<Option<ReplayId>> {
    let replays = db.views.replays();
    let mut moved_by = None;
    // A later repair starts before an earlier one or after it, so no move leads into another one.
    for (id, repair) in replays.repairs_of(deployment).rev() {
        for ReplayLane { source: home, inputs, .. } in &mut order.lanes {
            let is_read = |source: PartitionId| {
                settings
                    .stream()
                    .map_or(source == *home, |stream| stream.lane_of(source.index) == home.index)
            };
            let covered =
                Vec::from_iter(repair.ranges.iter().filter(|range| is_read(range.source)));
            let start = |range: &ReplayRange| {
                inputs
                    .iter()
                    .find(|input| input.source == range.source)
                    .map_or(Offset(u64::MAX), |input| input.from)
            };
            if covered.iter().all(|range| start(range) <= range.from)
                || covered.iter().all(|range| start(range) >= range.to)
            {
                continue;
            }
            moved_by = Some(id);
            for &ReplayRange { source, from, to } in covered {
                let retained = db.log.start_offset(source);
                if !forward && from < retained && has_state(db, deployment, settings) {
                    let why = format!(
                        "this start is within repair {id}, whose first records were removed"
                    );
                    return Err(Error::history_gone(why, repair.applied_ts.plus_ms(1)));
                }
                match inputs.iter_mut().find(|input| input.source == source) {
                    Some(input) if forward => input.from = input.from.max(to),
                    Some(input) => input.from = input.from.min(from.max(retained)),
                    None if forward || from >= to => {}
                    None => {
                        inputs.push(ReplayInput { source, from, to: from.next(), cursor: Some(to) })
                    }
                }
            }
        }
    }
    Ok(moved_by)
}

/// The error for history that is gone before a time. It names a start that no repair moves back.
pub(super) async fn suggest_start(
    db: &Database,
    id: DeploymentId,
    why: String,
    mut time: Timestamp,
) -> Error {
    // Retention goes on while the user reads this.
    if time.ms_until(db.clock.now()) > 12 * REPLAY_START_MARGIN_MS {
        time = time.plus_ms(REPLAY_START_MARGIN_MS);
    }
    let replays = db.views.replays();
    for (_, repair) in replays.repairs_of(id) {
        for range in &repair.ranges {
            let start = db.position(range.source, StartPosition::Time(time)).await;
            if !start.is_ok_and(|start| start <= range.from) {
                time = time.max(repair.applied_ts.plus_ms(1));
            }
        }
    }
    Error::history_gone(why, time)
}

/// Whether a deployment is a stream module, or has ever set state.
pub(super) fn has_state(
    db: &Database,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
) -> bool {
    settings.stream().is_some()
        || PartitionId::state_of(deployment)
            .is_some_and(|partition| db.log.end_offset(partition) > Offset::ZERO)
}
