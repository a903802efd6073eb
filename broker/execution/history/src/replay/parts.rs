//! The rules for a replay whose deployment runs outside the controller shard, or in several shards.
//!
//! Such a replay has one *part* in each shard of its deployment, and one in the controller shard,
//! which assigns the replay's ID.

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

/// Returns the shards that get a part of a replay whose deployment runs in `shards`. Returns an
/// empty list if the controller shard is the only one.
pub(super) fn shards(shards: &[ShardId]) -> Vec<ShardId> {
    let all = BTreeSet::from_iter(shards.iter().copied().chain([ShardId::CONTROLLER]));
    if all.len() > 1 { Vec::from_iter(all) } else { Vec::new() }
}

/// Returns the tombstones that delete this shard's parts of old, finished replays, so that only a
/// limited number is retained. `shards` are those that have a part of the replay that is being
/// started.
///
/// Fails if a shard that must be asked about its parts is unavailable. The controller shard thus
/// starts no replay that would be canceled at once.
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

/// Returns the ID for a new replay, or for this shard's part of one. The caller must keep other
/// replays from starting until this one is committed.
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

/// Returns the number of parts among which the requested rate is divided, or `None` if one part
/// does all the work. That is also the case with `--partition`, since all partitions with one
/// number are in one shard.
pub(super) fn rate_shares(request: &ReplayRequest, shards: &[ShardId]) -> Option<u64> {
    (request.partition.is_none() && shards.len() > 1).then_some(shards.len() as u64)
}
