//! Rejects the replays that are impossible for a deployment other than a consumer. Does no IO.
//!
//! Routers and filters record no outcomes, so they can only be compared with another version, or
//! write their results to *shadow topics*. Other deployments run no module, and cannot be replayed
//! at all.

use logmill_catalog::Catalog;
use logmill_model::{DeploymentSpec, ShardId, World};
use logmill_wire::{ReplayBaseline, ReplayMode, ReplayRequest};

use super::is_stateless;
use crate::replay::{Result, rejected};

/// Checks that a deployment of this kind (`world`) can be replayed in the requested mode.
pub(in crate::replay) fn check_mode(request: &ReplayRequest, world: World) -> Result<()> {
    let name = &request.name;
    if world == World::Consumer {
        return Ok(());
    }
    if !is_stateless(world) {
        return Err(rejected(format!(
            "{name} is a {world}, which runs no module; only consumers, routers and filters can be replayed"
        )));
    }

    match (request.mode, request.compare) {
        (ReplayMode::Repair, _) => Err(rejected(format!(
            "{name} is a {world}, which records no outcomes, so --apply cannot repair it; use --compare VERSION or --shadow"
        ))),
        (ReplayMode::DryRun, ReplayBaseline::Recorded) => Err(rejected(format!(
            "{name} is a {world}, which records no outcomes to compare with; add --compare VERSION to compare two versions, or --shadow to write the results to shadow topics"
        ))),
        (ReplayMode::DryRun | ReplayMode::Shadow, _) => Ok(()),
    }
}

/// Checks that the requested sources of a router or filter store their records, and that the replay reaches them all.
/// `settings` belong to the replayed version, and `shards` run the active one.
pub(in crate::replay) fn check_sources(
    request: &ReplayRequest,
    settings: &DeploymentSpec,
    shards: &[ShardId],
    catalog: &Catalog,
) -> Result<()> {
    let name = &request.name;
    for topic in &settings.on {
        if request.topic.as_ref().is_some_and(|only| only != topic) {
            continue;
        }
        if catalog.is_route_only(topic) {
            let advice = if settings.on.len() > 1 { "; choose another with --topic" } else { "" };
            return Err(rejected(format!(
                "topic {topic} is route-only, so it has no records to replay{advice}"
            )));
        }

        let Some(record) = catalog.topic(topic) else { continue };
        if !record.shards().iter().all(|shard| shards.contains(shard)) {
            return Err(rejected(format!(
                "topic {topic} has partitions in a shard that does not run {name}; replay a version with the current sources"
            )));
        }
    }

    if request.mode == ReplayMode::Shadow && !are_consecutive(shards) {
        return Err(rejected(format!(
            "a shadow topic cannot be spread over the shards of {name}, because their numbers are not consecutive; use --compare VERSION without --shadow"
        )));
    }
    Ok(())
}

/// Whether these ascending shard numbers have no gap, so that a topic which is spread from the
/// first covers them all with one partition each.
fn are_consecutive(shards: &[ShardId]) -> bool {
    shards.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0)
}
