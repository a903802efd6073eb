//! Measures the load of shards, and chooses the moves that even it out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use logmill_model::limits::SHARDS_MAX;
use logmill_model::{ShardId, as_ms};

use super::{Brokers, Member};

/// Added to the load of every shard, so that idle shards are balanced by count.
pub(super) const IDLE_WEIGHT: u64 = 64;
/// The time constant of the moving average of a load.
const AVERAGED_MS: u64 = 30_000;

/// A shard that should change its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) shard: ShardId,
    pub(super) from: u32,
    pub(super) to: u32,
}

/// The moving average of a shard's load.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// In KiB per second.
    average: u64,
    work: u64,
    sampled: Duration,
}

impl Meter {
    /// Starts at `load`, which the former owner measured.
    pub(crate) fn new(load: u64, now: Duration) -> Self {
        Self { average: load, work: 0, sampled: now }
    }

    /// Updates the average from `work`, a counter of bytes. Returns the load to publish: `published`,
    /// unless that is off by more than a tenth.
    pub(crate) fn sample(&mut self, work: u64, published: u64, now: Duration) -> u64 {
        let elapsed = as_ms(now.saturating_sub(self.sampled)).max(1);
        let rate = work.saturating_sub(self.work) / 1024 * 1000 / elapsed;
        let part = elapsed.min(AVERAGED_MS);
        let average = (self.average * (AVERAGED_MS - part) + rate * part) / AVERAGED_MS;
        *self = Self { average, work, sampled: now };
        if average.abs_diff(published) * 10 > IDLE_WEIGHT + published { average } else { published }
    }
}

fn weight(member: &Member, shard: ShardId) -> u64 {
    IDLE_WEIGHT + member.loads.get(&shard).copied().unwrap_or_default()
}

fn total(member: &Member) -> u64 {
    member.owns.iter().map(|shard| weight(member, *shard)).sum()
}

/// The best move from the busiest broker that has one to the least busy broker.
///
/// What the giver keeps must exceed what the taker has by a quarter. The move is then an improvement
/// even if every load is off by a tenth, so noise never reverses it.
pub(super) fn next_move(takers: &Brokers<'_>) -> Option<Move> {
    let (least, to) = takers.iter().map(|(id, member)| (total(member), *id)).min()?;
    let mut moves = Vec::new();
    for (from, member) in takers {
        let all = total(member);
        for shard in &member.owns {
            let moved = weight(member, *shard);
            let is_negligible = moved * 2 * u64::from(SHARDS_MAX) < all;
            if (all - moved) * 4 > least * 5 && !is_negligible {
                // Among equals, the controller shard moves last because it hosts the groups.
                moves.push((all, Reverse((all - moved).max(least + moved)), *shard, *from));
            }
        }
    }
    moves.into_iter().max().map(|(_, _, shard, from)| Move { shard, from, to })
}

/// Names a next owner for those of `shards` that have none in `handoffs`, the busiest shard first.
pub(super) fn give_away(
    me: &Member,
    shards: impl Iterator<Item = ShardId>,
    takers: &Brokers<'_>,
    handoffs: &mut BTreeMap<ShardId, u32>,
) {
    let mut shards: Vec<_> = shards.filter(|shard| !handoffs.contains_key(shard)).collect();
    shards.sort_by_key(|shard| Reverse(weight(me, *shard)));
    for shard in shards {
        let planned = |id: u32| {
            let coming = handoffs.iter().filter(|(_, to)| **to == id);
            coming.map(|(shard, _)| weight(me, *shard)).sum::<u64>()
        };
        let least = takers.iter().map(|(id, member)| (total(member) + planned(*id), *id)).min();
        let Some((_, to)) = least else { return };
        handoffs.insert(shard, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_load_ignores_noise_and_follows_a_lasting_change() {
        let mut meter = Meter::new(1000, Duration::ZERO);
        let (mut work, mut published) = (0, 1000);
        for step in 1..=60_u64 {
            let rate = if step > 30 { 4000 } else { 800 + step % 2 * 400 };
            work += rate * 1024 * 10;
            published = meter.sample(work, published, Duration::from_secs(step * 10));
            assert!(step > 30 || published == 1000, "{published} at step {step}");
        }
        assert!((3500..=4000).contains(&published), "{published}");
    }
}
