//! Measures the load of shards, and chooses the moves between brokers that balance it.
//!
//! A shard's *load* is the rate of its *work* in KiB per second: the bytes that it writes, plus a
//! fixed amount for each commit. Its *weight* is its load plus a constant. The *takers* are the
//! brokers that may be given more shards.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use logmill_model::limits::SHARDS_MAX;
use logmill_model::{ShardId, as_ms};

use super::{Brokers, Member};

/// The weight of a shard without load. It is added to every load, so that idle shards are balanced
/// by count.
pub(super) const IDLE_WEIGHT: u64 = 64;
/// The time constant of the moving average of a shard's load, in milliseconds.
const AVERAGED_MS: u64 = 30_000;

/// A proposal to move a shard from one broker to another, by their IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) shard: ShardId,
    pub(super) from: u32,
    pub(super) to: u32,
}

/// The moving average of a shard's load.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The average load, in KiB per second.
    average: u64,
    /// The total work that had been done for the shard by the last sample, in bytes.
    work: u64,
    /// The time of the last sample.
    sampled: Duration,
}

impl Meter {
    /// Starts the average at `load`, which the shard's former owner measured.
    pub(crate) fn new(load: u64, now: Duration) -> Self {
        Self { average: load, work: 0, sampled: now }
    }

    /// Updates the average from `work`, the total bytes of work done for the shard so far. Returns
    /// the load to publish: the new average if it differs from the `published` load by more than a
    /// tenth of the shard's weight, and otherwise `published`.
    pub(crate) fn sample(&mut self, work: u64, published: u64, now: Duration) -> u64 {
        let elapsed_ms = as_ms(now.saturating_sub(self.sampled)).max(1);
        let rate = work.saturating_sub(self.work) / 1024 * 1000 / elapsed_ms;
        let sample_ms = elapsed_ms.min(AVERAGED_MS);
        let average = (self.average * (AVERAGED_MS - sample_ms) + rate * sample_ms) / AVERAGED_MS;
        *self = Self { average, work, sampled: now };

        let has_changed = average.abs_diff(published) * 10 > IDLE_WEIGHT + published;
        if has_changed { average } else { published }
    }
}

/// The weight of a shard, according to the load that the broker `member` has published for it.
fn weight(member: &Member, shard: ShardId) -> u64 {
    IDLE_WEIGHT + member.loads.get(&shard).copied().unwrap_or_default()
}

/// The total weight of the shards that a broker owns.
fn total(member: &Member) -> u64 {
    member.owns.iter().map(|shard| weight(member, *shard)).sum()
}

/// Finds the best move of a shard to the least busy broker, from the busiest broker that has a
/// worthwhile one. Returns `None` if the load is balanced well enough.
///
/// A move is worthwhile if the weight that the giving broker keeps exceeds the receiving broker's
/// by more than a quarter, and the shard is not a negligible part of the giving broker's weight. It
/// is then an improvement even if every load is off by a tenth, so noise never reverses it.
pub(super) fn next_move(takers: &Brokers<'_>) -> Option<Move> {
    let (to_weight, to) = takers.iter().map(|(id, member)| (total(member), *id)).min()?;
    let mut moves = Vec::new();
    for (from, member) in takers {
        let from_weight = total(member);
        for shard in &member.owns {
            let moved = weight(member, *shard);
            let kept = from_weight - moved;
            let is_negligible = moved * 2 * u64::from(SHARDS_MAX) < from_weight;
            if kept * 4 > to_weight * 5 && !is_negligible {
                // Prefer the busiest broker, and then the lowest peak after the move. Among equals,
                // the highest shard moves, so shard 0, which hosts the consumer groups, moves last.
                let peak = kept.max(to_weight + moved);
                moves.push((from_weight, Reverse(peak), *shard, *from));
            }
        }
    }
    moves.into_iter().max().map(|(_, _, shard, from)| Move { shard, from, to })
}

/// Adds a handoff for each of the `shards` of the broker `me` that has none yet. The busiest shard
/// goes first, and each goes to the taker that is least busy after the handoffs so far.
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
