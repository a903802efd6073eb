//! The rules for a replay whose deployment or topics are in several shards.
//!
//! A replay has one *part* in each shard of its deployment, and one in the controller shard, which gives it its ID.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::ShardId;
use logmill_state::database::Database;
use logmill_state::database::peers::PeerRequest;
use logmill_state::internal::ReplaysRecord;
use logmill_state::views::replays::Replays;
use logmill_wire::{ReplayId, ReplayRequest};

use super::Result;
use crate::Error;
use crate::limits::REPLAYS_KEPT;

/// The shards that get a part of a replay, if its deployment runs in `shards`. Empty if that is only the controller.
pub(super) fn shards(shards: &[ShardId]) -> Vec<ShardId> {
    let all = BTreeSet::from_iter(shards.iter().copied().chain([ShardId::CONTROLLER]));
    if all.len() > 1 { Vec::from_iter(all) } else { Vec::new() }
}

/// Tombstones for the old parts that a new replay in these shards evicts. Fails if one that it depends on
/// is unavailable, so the controller shard does not start a replay that would be canceled at once.
pub(super) async fn evict_parts(db: &Database, shards: &[ShardId]) -> Result<Vec<ReplaysRecord>> {
    if shards.is_empty() {
        return Ok(Vec::new());
    }
    let own = db.directory.shard;
    let replays = Replays::clone(&db.views.replays());
    let mut others = BTreeMap::new();
    for &shard in shards {
        // The controller asks all other shards, and each of those asks only the controller.
        if (shard == ShardId::CONTROLLER) != (own == ShardId::CONTROLLER) {
            let parts = db.peers.call(shard, PeerRequest::replays()).await?;
            others.insert(shard, parts);
        }
    }
    Ok(replays.forget_parts(own, REPLAYS_KEPT - 1, &others))
}

/// The ID of a new replay or part. No other replay may start until it is committed.
pub(super) fn new_id(db: &Database, request: &ReplayRequest) -> Result<ReplayId> {
    let replays = db.views.replays();
    match request.part_of {
        None if db.directory.is_controller() => Ok(replays.next_id()),
        Some(id) if !db.directory.is_controller() && replays.get(id).is_none() => Ok(id),
        _ => Err(Error::ReplayRejected(format!(
            "the shards of {} have changed while the replay was started; try again",
            request.name
        ))),
    }
}

/// The number of parts that share the requested rate; `None` if one part does all the work. It does with
/// `--partition`, since all partitions with one number are in one shard.
pub(super) fn rate_shares(request: &ReplayRequest, shards: &[ShardId]) -> Option<u64> {
    (request.partition.is_none() && shards.len() > 1).then_some(shards.len() as u64)
}
