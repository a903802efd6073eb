//! Applies the rate limit of a queue to one of its lanes.
//!
//! The lanes of a queue share a *throttle*, from which each takes one *token* per record. A lane
//! must keep settling records while it has no token, so it cannot simply wait for one. It joins the
//! throttle's line in the background instead. Once it has a token, it wakes its workers, and keeps
//! the token briefly for their next request.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

use crate::throttle::{Throttle, Tokens};

/// How long a lane keeps a token for a worker. After that, the other lanes may use it.
const TOKEN_KEPT: Duration = Duration::from_millis(50);

/// A lane's access to the throttle of its queue.
pub(super) struct LaneRate {
    /// The throttle that the queue's lanes share; `None` if the queue has no rate limit.
    throttle: Option<Arc<Throttle>>,
    turn: Turn,
}

/// A lane's progress in waiting for a token.
enum Turn {
    /// The lane neither waits for a token nor holds one.
    NotRequested,
    /// The lane has records and a worker, and waits for a token. The mutex only makes the future
    /// `Sync`.
    Waiting(parking_lot::Mutex<BoxFuture<'static, Tokens>>),
    /// The lane holds a token, which it gives up at the time `until` unless a worker uses it.
    Granted { tokens: Tokens, until: Instant },
}

/// The permission to lease a number of records.
pub(super) struct Allowance {
    /// The maximum number of records that may be leased.
    pub(super) records: usize,
    /// The tokens that pay for them; `None` if the queue has no rate limit.
    tokens: Option<Tokens>,
}

impl Allowance {
    /// Spends the tokens for the number of `records` that were actually leased.
    pub(super) fn spend(self, records: usize) {
        if let Some(tokens) = self.tokens {
            tokens.spend(records);
        }
    }
}

impl LaneRate {
    pub(super) fn new(throttle: Option<Arc<Throttle>>) -> Self {
        Self { throttle, turn: Turn::NotRequested }
    }

    /// Whether the lane may lease nothing until [`changed`](Self::changed) returns.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.turn, Turn::Waiting(_))
    }

    /// Allows up to `max` records. Returns `None` if there is no token, and then begins to wait for
    /// one.
    pub(super) fn allow(&mut self, max: usize) -> Option<Allowance> {
        let Some(throttle) = &self.throttle else {
            return Some(Allowance { records: max, tokens: None });
        };
        let tokens = match std::mem::replace(&mut self.turn, Turn::NotRequested) {
            Turn::Granted { mut tokens, .. } => {
                tokens.top_up(max);
                tokens
            }
            Turn::NotRequested if let Some(tokens) = throttle.try_acquire(max) => tokens,
            Turn::NotRequested => {
                self.turn = Turn::Waiting(Arc::clone(throttle).acquire(1).boxed().into());
                return None;
            }
            waiting @ Turn::Waiting(_) => {
                self.turn = waiting;
                return None;
            }
        };
        Some(Allowance { records: tokens.count().min(max), tokens: Some(tokens) })
    }

    /// Returns when the lane has got its token, or has given it up unused. Cancel safe.
    pub(super) async fn changed(&mut self) {
        self.turn = match &mut self.turn {
            Turn::NotRequested => pending().await,
            Turn::Waiting(acquiring) => {
                let tokens = acquiring.get_mut().await;
                Turn::Granted { tokens, until: Instant::now() + TOKEN_KEPT }
            }
            Turn::Granted { until, .. } => {
                sleep_until(*until).await;
                Turn::NotRequested
            }
        };
    }

    /// Leaves the throttle's line, where a lane that no longer runs would block the others.
    pub(super) fn withdraw(&mut self) {
        self.turn = Turn::NotRequested;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_token_that_no_worker_asks_for_goes_to_another_lane() {
        let throttle = Throttle::new(1.0);
        let mut first = LaneRate::new(Some(Arc::clone(&throttle)));
        let mut second = LaneRate::new(Some(throttle));
        assert!(first.allow(10).is_none() && first.is_waiting());

        first.changed().await;
        assert!(!first.is_waiting());
        first.changed().await;

        assert_eq!(second.allow(10).map(|allowance| allowance.records), Some(1));
    }
}
