//! Enforces the rate and the concurrency of a deployment's HTTP requests, over all its lanes in a
//! shard.
//!
//! A sender acquires its [`Permits`] before it leases records, and leases no more records than it
//! has permits. So a limit never parks a record, and uses none of its attempts.
//!
//! A request needs one *token* for the deployment's configured rate. It needs another while its
//! host's *gate* limits the rate because of 429 responses.

use std::sync::Arc;

use logmill_model::{HttpLimits, Rate, ShardId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::gate::Gate;
use crate::lanes::status::SharedStatus;
use crate::limits::{HOST_REQUESTS_MAX, SENDS_MAX};
use crate::throttle::{Throttle, Tokens};

/// One shard's part of a deployment's limits. The shards do not coordinate, so each gets an equal
/// part.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardShare {
    /// The position of this shard among those of the deployment.
    index: usize,
    shards: usize,
}

impl ShardShare {
    /// Returns the share of `shard`, which is one of the deployment's `shards`.
    pub(crate) fn new(shard: ShardId, shards: &[ShardId]) -> Self {
        let index = shards.iter().position(|other| *other == shard).unwrap_or(0);
        Self { index, shards: shards.len().max(1) }
    }

    /// Returns this shard's part of a rate, per second.
    pub(crate) fn part_of_rate(self, rate: Rate) -> f64 {
        rate.per_second() / self.shards as f64
    }

    /// Returns this shard's part of a concurrency limit. The first shards get the remainder, and
    /// each gets at least 1.
    fn part_of_concurrency(self, concurrency: u32) -> usize {
        let concurrency = concurrency as usize;
        let extra = usize::from(self.index < concurrency % self.shards);
        (concurrency / self.shards + extra).max(1)
    }
}

/// The limits on rate and concurrency that the senders of a deployment share.
pub(super) struct Flow {
    /// One permit for each request that may await its response.
    concurrency: Arc<Semaphore>,
    /// The total number of permits in `concurrency`.
    pub(super) concurrency_max: usize,
    /// The configured rate, and the throttle that enforces this shard's part of it; `None` if there
    /// is no limit.
    rate: Option<(Rate, Arc<Throttle>)>,
}

/// The permission to send a number of requests. The unused part returns when it is dropped.
pub(super) struct Permits {
    count: usize,
    concurrency: OwnedSemaphorePermit,
    /// The tokens for the configured rate, if there is one.
    tokens: Option<Tokens>,
    /// The tokens for the rate that was learned from the host's 429 responses, if there is one.
    host_tokens: Option<Tokens>,
}

/// The permission to send one request. It is held until the response arrives.
pub(super) struct Permit {
    _concurrency: Option<OwnedSemaphorePermit>,
    token: Option<Tokens>,
    host_token: Option<Tokens>,
}

impl Flow {
    /// Creates this shard's `share` of a deployment's `limits`. `has_one_host` is whether all its
    /// requests go to the same host.
    pub(super) fn new(limits: HttpLimits, share: ShardShare, has_one_host: bool) -> Self {
        let permits = match limits.effective_concurrency() {
            Some(concurrency) => share.part_of_concurrency(concurrency),
            None if has_one_host => HOST_REQUESTS_MAX,
            // Each host's gate keeps it from taking more than half of these.
            None => SENDS_MAX,
        };
        Self {
            concurrency: Arc::new(Semaphore::new(permits)),
            concurrency_max: permits,
            rate: limits.rate.map(|rate| (rate, Throttle::new(share.part_of_rate(rate)))),
        }
    }

    /// Waits until at least one request may start, and allows up to `max`. `gate` is the host's
    /// gate, if all requests go to one host. A wait for a token is shown in the lane's `status`.
    pub(super) async fn acquire(
        &self,
        max: usize,
        gate: Option<&Gate>,
        status: &SharedStatus,
    ) -> Permits {
        let first = Arc::clone(&self.concurrency).acquire_owned().await;
        let mut concurrency = first.expect("the semaphore is never closed");

        let mut host_tokens = None;
        if let Some(gate) = gate
            && let Some(throttle) = gate.throttle()
        {
            host_tokens = Some(acquire_tokens(throttle, status, || gate.describe_rate()).await);
        }
        let mut tokens = None;
        if let Some((rate, throttle)) = &self.rate {
            let reason = || Some(format!("throttled to {rate}"));
            tokens = Some(acquire_tokens(throttle, status, reason).await);
        }

        // Further permits are only taken now, so that other lanes could use them during the wait.
        let mut count = max.min(1 + self.concurrency.available_permits());
        for tokens in [&mut host_tokens, &mut tokens].into_iter().flatten() {
            tokens.top_up(count);
            count = tokens.count();
        }
        let more = u32::try_from(count - 1).unwrap_or(0);
        if let Ok(more) = Arc::clone(&self.concurrency).try_acquire_many_owned(more) {
            concurrency.merge(more);
        }
        Permits { count: concurrency.num_permits(), concurrency, tokens, host_tokens }
    }
}

/// Takes one token. If that requires waiting, shows the `reason` in a lane's status.
async fn acquire_tokens(
    throttle: &Arc<Throttle>,
    status: &SharedStatus,
    reason: impl FnOnce() -> Option<String>,
) -> Tokens {
    if let Some(tokens) = throttle.try_acquire(1) {
        return tokens;
    }
    status.set_throttled(reason());
    Arc::clone(throttle).acquire(1).await
}

impl Permits {
    /// Returns the number of requests that these permits allowed when they were acquired.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Takes the permit for one request. It may be called [`count`](Self::count) times.
    pub(super) fn split_one(&mut self) -> Permit {
        Permit {
            _concurrency: self.concurrency.split(1),
            token: self.tokens.as_mut().and_then(Tokens::split_one),
            host_token: self.host_tokens.as_mut().and_then(Tokens::split_one),
        }
    }
}

impl Permit {
    /// Takes a token of the host's rate if the request needs one and has none, because its host was
    /// unknown or had not yet responded with 429. If no token is available, fails with the time
    /// that the request must wait, in milliseconds.
    pub(super) fn add_host_token(&mut self, gate: &Gate) -> Result<(), u64> {
        if self.host_token.is_none() {
            self.host_token = gate.try_token()?;
        }
        Ok(())
    }

    /// Counts the request toward the rates. Without this, the tokens return to their throttles when
    /// the permit is dropped.
    pub(super) fn spend_tokens(&mut self) {
        for token in [self.token.take(), self.host_token.take()].into_iter().flatten() {
            token.spend(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_all_shards_add_up_to_the_limit() {
        let shards = [2, 0, 1].map(ShardId);
        let shares = shards.map(|shard| ShardShare::new(shard, &shards));
        assert_eq!(shares.map(|share| share.part_of_concurrency(4)), [2, 1, 1]);
        assert_eq!(shares.map(|share| share.part_of_concurrency(64)), [22, 21, 21]);
        let rate = "90/s".parse().unwrap();
        assert!(shares.iter().all(|share| (share.part_of_rate(rate) - 30.0).abs() < 1e-9));
    }
}
