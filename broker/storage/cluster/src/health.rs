//! Decides whether this broker is able to serve shards.
//!
//! Heartbeats prove only that a process runs. A broker may run and still be useless, because its
//! requests to the store are slow, its disk is full, or its port is blocked. Each sign of such a
//! fault is a *symptom*, and a series of symptoms is an *episode*. A broker whose symptoms last is
//! *impaired*, and hands the affected shards to a healthy one.
//!
//! A fault may affect all brokers, and a broker that has given its shard away no longer notices
//! faults of that shard. So that shards do not move back and forth, an impaired broker stays on
//! *probation* after its symptoms end, for longer each time. On probation, it keeps its shards, but
//! gets others only if no healthy broker is left, and their owner is gone or impaired.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_log::Impairment;
use logmill_model::ShardId;

/// How long symptoms must recur before the broker is impaired.
const IMPAIRED_AFTER: Duration = Duration::from_secs(6);
/// The time without a symptom that ends an episode.
const RECOVERED_AFTER: Duration = Duration::from_secs(5);
/// The length of the first probation, the second, and so on, in seconds. The last length repeats.
const PROBATION_SECONDS: [u64; 5] = [15, 60, 240, 900, 3600];
/// The longest probation for a fault that the broker would notice if it persisted: one of the whole
/// broker, or of a shard that it still owns.
const OBSERVED_PROBATION_MAX: Duration = Duration::from_secs(60);
/// The total time for which a shard may be served by no broker before this broker's probation for
/// it ends. Such a fault probably affects all brokers, so trying again soon would only move the
/// shard. But this broker may have recovered, and the shard then waits this long for it.
const SHARED_FAULT_PROBATION: Duration = Duration::from_secs(600);
/// The time without an impairment after which the next probation counts as the first.
const FORGET_AFTER: Duration = Duration::from_secs(3 * 3600);

/// The shards that a symptom affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// All shards of this broker.
    Broker,
    Shard(ShardId),
}

/// Who serves a shard now, which shows whether an earlier fault with that shard was this broker's
/// own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShardStatus {
    OwnedHere,
    ServedElsewhere,
    /// The shard has no live owner, or an impaired one.
    NotServed,
}

/// The symptoms and probations of this broker. All times are measured since boot.
#[derive(Debug, Default)]
pub(crate) struct Health {
    histories: BTreeMap<Scope, History>,
    /// When [`advance`](Self::advance) was last called.
    advanced_at: Duration,
}

/// The symptoms and the probation of one [`Scope`]: the whole broker, or one shard.
#[derive(Debug, Default)]
struct History {
    /// The current series of symptoms; `None` if there were none recently.
    episode: Option<Episode>,
    /// The time that remains of the probation; zero if there is none. It does not count down during
    /// an episode.
    probation: Duration,
    /// The full length of the current probation.
    probation_length: Duration,
    /// The total time during the current probation in which no broker has served the shard.
    unserved: Duration,
    /// The number of recent impairments, which selects the length of the next probation.
    impairments: usize,
    /// When the latest impairment began.
    impaired_at: Duration,
}

/// A series of symptoms with gaps of less than [`RECOVERED_AFTER`].
#[derive(Debug, Clone, Copy)]
struct Episode {
    first_symptom: Duration,
    last_symptom: Duration,
    /// The cause of the impairment; `None` until the symptoms have lasted long enough to be one.
    impairment: Option<Impairment>,
}

impl History {
    fn end_episode_if_quiet(&mut self, now: Duration) {
        self.episode.take_if(|episode| now >= episode.last_symptom + RECOVERED_AFTER);
    }

    fn impairment(&self) -> Option<Impairment> {
        self.episode?.impairment
    }

    /// Starts the probation for a new impairment. It is longer if there were other recent ones.
    fn begin_probation(&mut self, now: Duration) {
        if now >= self.impaired_at + FORGET_AFTER {
            self.impairments = 0;
        }
        let step = self.impairments.min(PROBATION_SECONDS.len() - 1);
        self.probation_length = Duration::from_secs(PROBATION_SECONDS[step]);
        self.probation = self.probation_length;
        self.unserved = Duration::ZERO;
        self.impairments += 1;
        self.impaired_at = now;
    }
}

impl Health {
    /// Records a symptom of the fault `cause` in `scope`. The broker becomes impaired if symptoms
    /// have recurred for [`IMPAIRED_AFTER`], or at once if a shard failed to open.
    pub(crate) fn record(&mut self, scope: Scope, cause: Impairment, now: Duration) {
        let history = self.histories.entry(scope).or_default();
        history.end_episode_if_quiet(now);
        let new = Episode { first_symptom: now, last_symptom: now, impairment: None };
        let episode = history.episode.get_or_insert(new);
        episode.last_symptom = now;

        // A shard that failed to open is not served at all, so there is nothing to wait for.
        let has_lasted = now >= episode.first_symptom + IMPAIRED_AFTER;
        if episode.impairment.is_none() && (has_lasted || cause == Impairment::OpenFailed) {
            tracing::warn!(?scope, %cause, "this broker is impaired; a healthy one takes over, if there is one");
            episode.impairment = Some(cause);
            history.begin_probation(now);
        }
    }

    /// Advances time to `now`: ends the episodes without recent symptoms, and counts down the
    /// probations. `status_of` tells who serves each shard.
    pub(crate) fn advance(&mut self, now: Duration, status_of: impl Fn(ShardId) -> ShardStatus) {
        let elapsed = now.saturating_sub(self.advanced_at);
        self.advanced_at = now;
        for (scope, history) in &mut self.histories {
            if history.episode.is_some() {
                history.end_episode_if_quiet(now);
                continue;
            }

            let status = match scope {
                Scope::Broker => ShardStatus::OwnedHere,
                Scope::Shard(shard) => status_of(*shard),
            };
            let left = history.probation;
            history.probation = match status {
                ShardStatus::OwnedHere => {
                    history.probation_length = history.probation_length.min(OBSERVED_PROBATION_MAX);
                    left.min(OBSERVED_PROBATION_MAX).saturating_sub(elapsed)
                }
                ShardStatus::ServedElsewhere => left.saturating_sub(elapsed),
                ShardStatus::NotServed if left.is_zero() => left,
                // Each new owner takes a while to notice a shared fault. That time is no evidence that the shard
                // works elsewhere, so the probation starts over.
                ShardStatus::NotServed => {
                    history.unserved += elapsed;
                    let has_waited = history.unserved >= SHARED_FAULT_PROBATION;
                    if has_waited { Duration::ZERO } else { history.probation_length }
                }
            };
        }
    }

    /// The cause of a current impairment of the broker or of any of its shards; `None` if there is
    /// none.
    pub(crate) fn impairment(&self) -> Option<Impairment> {
        self.histories.values().find_map(History::impairment)
    }

    /// Whether the broker is unable to serve this shard.
    pub(crate) fn is_impaired(&self, shard: ShardId) -> bool {
        self.affecting(shard).any(|history| history.impairment().is_some())
    }

    /// Whether the broker is unable to serve this shard, or was so recently.
    pub(crate) fn is_on_probation(&self, shard: ShardId) -> bool {
        self.affecting(shard).any(|history| !history.probation.is_zero())
    }

    /// The histories that apply to a shard: the whole broker's, and the shard's own.
    fn affecting(&self, shard: ShardId) -> impl Iterator<Item = &History> {
        [Scope::Broker, Scope::Shard(shard)]
            .into_iter()
            .filter_map(|scope| self.histories.get(&scope))
    }

    /// Whether the broker as a whole has had recent symptoms, or is still on probation for them. A
    /// peer that then misses heartbeats probably has the same problem, and is not dead.
    pub(crate) fn is_unsteady(&self) -> bool {
        let history = self.histories.get(&Scope::Broker);
        history.is_some_and(|history| history.episode.is_some() || !history.probation.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probation_ends_only_once_another_broker_has_served_the_shard_without_a_break() {
        use ShardStatus::{NotServed, ServedElsewhere};
        let shard = ShardId(0);
        let mut health = Health::default();
        let mut now = Duration::ZERO;
        health.record(Scope::Shard(shard), Impairment::OpenFailed, now);
        for (seconds, status, is_on_probation) in [
            (5, NotServed, true),
            (10, ServedElsewhere, true),
            (5, NotServed, true),
            (10, ServedElsewhere, true),
            (5, ServedElsewhere, false),
            (5, NotServed, false),
        ] {
            now += Duration::from_secs(seconds);
            health.advance(now, |_| status);
            assert_eq!(health.is_on_probation(shard), is_on_probation, "at {now:?}");
        }
    }

    #[test]
    fn a_shard_that_works_nowhere_is_tried_again_after_ten_minutes_however_often_it_has_failed() {
        const SECOND: Duration = Duration::from_secs(1);
        let shard = ShardId(0);
        let mut health = Health::default();
        let mut now = Duration::ZERO;
        for failure in 1..=8 {
            health.record(Scope::Shard(shard), Impairment::OpenFailed, now);
            let failed_at = now;
            while health.is_on_probation(shard) && now < failed_at + FORGET_AFTER {
                now += SECOND;
                // After every other failure, the broker keeps the shard for a moment.
                let is_kept = failure % 2 == 0 && now <= failed_at + RECOVERED_AFTER + SECOND;
                let status = if is_kept { ShardStatus::OwnedHere } else { ShardStatus::NotServed };
                health.advance(now, |_| status);
            }
            let seconds = (now - failed_at).as_secs();
            assert!((590..=610).contains(&seconds), "{seconds} s after failure {failure}");
        }
    }
}
