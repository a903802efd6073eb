//! The rules for a replay whose deployment or topics are in several shards.
//!
//! The replay of a spread deployment has one *part* in each of its shards, all under an ID of the controller shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::{CatalogRecord, Wiring};
use logmill_model::limits::PARTITIONS_MAX;
use logmill_model::{DeploymentName, ShardId, TopicName, World};
use logmill_state::database::Database;
use logmill_state::database::peers::PeerRequest;
use logmill_state::internal::{ReplayRecord, ReplayedVersion, ReplaysRecord};
use logmill_state::response;
use logmill_state::views::catalog::Catalog;
use logmill_state::views::replays::Replays;
use logmill_wire::{ReplayId, ReplayMode, ReplayRequest};

use crate::Error;
use crate::dependencies::writes;
use crate::limits::REPLAYS_KEPT;
use crate::settings::placement::{check_deploy, check_wiring};

/// Rejects a version that cannot use its topics in the shards where they are.
pub(super) async fn check(
    db: &Database,
    request: &ReplayRequest,
    replayed: &ReplayedVersion,
) -> Result<(), Error> {
    let is_live = request.mode == ReplayMode::Live;
    if db.directory.cluster.is_none() || !(is_live || replayed.is_candidate) {
        return Ok(());
    }
    let name = &request.name;
    let settings = &replayed.version.settings;
    let mut catalog = Catalog::clone(&db.views.catalog());
    let unknown: Vec<_> =
        settings.topics().filter(|topic| catalog.reachable_topic(topic).is_none()).collect();
    for topic in unknown {
        let Some(proxy) = db.find_remote_topic(topic).await? else { continue };
        if is_live && settings.out.iter().any(|grant| grant.topic == *topic) {
            return Err(Error::ReplayRejected(format!(
                "topic {topic} is in another shard, and {name} does not write to it; deploy the version first, or use --mode shadow"
            )));
        }
        catalog.apply(&CatalogRecord::Proxy(topic.clone(), Some(proxy)));
    }
    check_deploy(&catalog, db.shard(), name, settings, &[])
}

/// How a replay writes to these topics.
pub(super) fn wiring_of(db: &Database, record: &ReplayRecord, outputs: Vec<TopicName>) -> Wiring {
    Wiring {
        world: World::Consumer,
        shards: if record.shards.is_empty() { vec![db.shard()] } else { record.shards.clone() },
        on: Vec::new(),
        outputs,
        follows_upstream: false,
        rejects_unrouted: false,
    }
}

/// Checks the outputs that the active version lacks against their readers in all shards, as for a deploy.
/// The result shows the replay to concurrent deploys, and must be kept until it is committed.
pub(super) async fn check_readers(
    db: &Database,
    record: &ReplayRecord,
    mut outputs: Vec<TopicName>,
) -> Result<Option<Arc<(DeploymentName, Wiring)>>, Error> {
    let name = &record.name;
    let catalog = db.views.catalog();
    if let Some(active) = catalog.active_version(name) {
        outputs.retain(|topic| !writes(&active.settings, topic));
    }
    // The first part of a spread replay is checked for all.
    if db.directory.cluster.is_none() || outputs.is_empty() || catalog.is_replica(name) {
        return Ok(None);
    }
    let wiring = wiring_of(db, record, outputs);
    let (announced, mut others) = db.announce_wiring(name, &wiring, false).await?;
    others.extend(db.pending_wiring().iter().map(|pending| pending.1.clone()));
    let catalog = db.views.catalog();
    others.extend(db.directory.wiring(&catalog).map(|(_, other)| other));
    match check_wiring(name, &wiring, others) {
        Err(Error::DeploymentRejected(why)) => {
            Err(Error::ReplayRejected(format!("with this replay, {why}")))
        }
        checked => checked.map(|()| Some(announced)),
    }
}

/// Tombstones for the old parts that a new replay in these shards evicts. Fails if one that it depends on
/// is unavailable, so the controller shard does not start a replay that would be canceled at once.
pub(super) async fn evict_parts(
    db: &Database,
    shards: &[ShardId],
) -> Result<Vec<ReplaysRecord>, Error> {
    if shards.is_empty() {
        return Ok(Vec::new());
    }
    let own = db.shard();
    let replays = Replays::clone(&db.views.replays());
    let mut others = BTreeMap::new();
    for &shard in shards {
        if (shard == ShardId::CONTROLLER) != (own == ShardId::CONTROLLER) {
            let parts =
                db.peers.call(shard, PeerRequest::Replays, response!(Replays(parts))).await?;
            others.insert(shard, parts);
        }
    }
    Ok(replays.forget_parts(own, REPLAYS_KEPT - 1, &others))
}

/// The ID of a new replay or part. No other replay may start until it is committed.
pub(super) fn id_of(db: &Database, request: &ReplayRequest) -> Result<ReplayId, Error> {
    let replays = db.views.replays();
    match (request.part_of, db.views.catalog().is_replica(&request.name)) {
        (None, false) => Ok(replays.next_id(db.shard())),
        (Some(id), true) if replays.get(id).is_none() => Ok(id),
        _ => Err(Error::ReplayRejected(format!(
            "the shards of {} have changed while the replay was started; try again",
            request.name
        ))),
    }
}

/// The number of parts that share the rate. All partitions with one number are in one shard.
pub(super) fn rate_shares(request: &ReplayRequest, shards: &[ShardId]) -> Option<u64> {
    (request.partition.is_none() && !shards.is_empty()).then_some(shards.len() as u64)
}

/// The partition count of a shadow topic: that of its original, rounded so that all shards have equally many.
pub(super) fn shadow_partitions(original: u32, shards: &[ShardId]) -> u32 {
    let count = u32::try_from(shards.len().max(1)).unwrap_or(1);
    original.next_multiple_of(count).min(PARTITIONS_MAX - PARTITIONS_MAX % count)
}
