//! Plans a replay in recorded order: its lanes, and the end of their history.

use std::collections::BTreeSet;

use logmill_catalog::{Catalog, Principal};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, LaneId, Offset, PartitionId, Right,
    StartPosition, TopicName,
};
use logmill_state::database::Database;
use logmill_state::internal::{RecordedOrder, ReplayInput, ReplayLane, ReplayRange};
use logmill_wire::{ReplayMode, ReplayRequest};

use super::store::Source;
use crate::{CatalogError, Error};

/// Whether a replay selects records by their outcome, which rules out the recorded order.
fn selects(request: &ReplayRequest) -> bool {
    request.mode == ReplayMode::Live || request.failed
}

/// Rejects what a replay of a stream module cannot do with a version that has these settings.
pub(super) fn check_stream(
    request: &ReplayRequest,
    settings: &DeploymentSpec,
    catalog: &Catalog,
) -> Result<(), Error> {
    let Some(stream) = settings.stream() else { return Ok(()) };
    let name = &request.name;
    if selects(request) {
        return Err(Error::ReplayRejected(format!(
            "{name} is a stream module, whose outputs depend on its entries and timers, so a replay of it cannot be live or select failed records; use `logmill dlq redrive` to repair failed records, or `logmill module rebuild` to recompute its state"
        )));
    }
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
        .filter(|topic| principal.authorize_timers(catalog, [topic]).is_ok())
        .collect()
}

/// Plans the lanes that have the selected `ranges` or timers. `None` for a replay in offset order.
pub(super) async fn plan(
    db: &Database,
    request: &ReplayRequest,
    deployment: DeploymentId,
    settings: &DeploymentSpec,
    former_sources: &[TopicName],
    ranges: &[ReplayRange],
) -> Result<Option<RecordedOrder>, Error> {
    if selects(request) {
        return Ok(None);
    }
    let input = |&ReplayRange { source, from, to }: &ReplayRange| {
        let cursor = db.views.cursor(LaneId { deployment, source }).map(|cursor| {
            cursor.parked_records.keys().next().copied().unwrap_or(cursor.record.next)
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
            let others =
                Source::from_home(&catalog, settings, source).filter(|_| !has_offset(request));
            for Source { partition: source, .. } in others.unwrap_or_default() {
                let from = db.position(source, request.from).await?;
                let to = db.position(source, request.to.unwrap_or(StartPosition::Latest)).await?;
                let to = to.min(db.views.stable_end(source));
                if from < to && inputs.iter().all(|input| input.source != source) {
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
        // A candidate is also tried on the state of the lanes that have no record in the period.
        if request.deploy.is_some() && request.topic.is_none() && request.partition.is_none() {
            let topics = settings.on.iter().filter_map(|topic| catalog.topic(topic));
            let quiet = topics
                .flat_map(|topic| topic.local_partitions())
                .filter(|source| ranges.iter().all(|range| range.source != *source));
            lanes.extend(quiet.map(|source| ReplayLane {
                source,
                selects_timers: false,
                inputs: Vec::new(),
            }));
        }
    }
    // After the cursors, so that it covers the records before them.
    let decisions = PartitionId::decisions_of(deployment);
    let decisions_end = decisions.map_or(Offset::ZERO, |partition| db.log.end_offset(partition));
    let is_open_ended = matches!(request.to, None | Some(StartPosition::Latest));
    let former_sources =
        former_sources.iter().filter_map(|topic| Some(catalog.topic(topic)?.id)).collect();
    Ok(Some(RecordedOrder { decisions_end, is_open_ended, lanes, former_sources }))
}

/// Whether the start or the end of a replay is an offset.
pub(super) fn has_offset(request: &ReplayRequest) -> bool {
    let is_offset = |at: StartPosition| matches!(at, StartPosition::Offset(_));
    is_offset(request.from) || request.to.is_some_and(is_offset)
}
