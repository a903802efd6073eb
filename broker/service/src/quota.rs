//! Throttles tokens to their byte rate. As in Kafka, a request above the quota is delayed, not rejected.

use std::num::{NonZeroU64, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::Principal;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// An idle token may use the quota of this period at once.
const BURST: Duration = Duration::from_secs(1);
const TOKENS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// The rate limits of tokens, shared by all their connections.
pub(crate) struct Throttles(Mutex<LruCache<(String, NonZeroU64), Arc<Throttle>>>);

pub(crate) struct Throttle {
    pub(crate) produce: RateLimit,
    pub(crate) consume: RateLimit,
}

impl Default for Throttles {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(TOKENS_MAX)))
    }
}

impl Throttles {
    pub(crate) fn get(&self, principal: &Principal) -> Option<Arc<Throttle>> {
        let rate = principal.quotas.bytes_per_second?;
        let new =
            || Arc::new(Throttle { produce: RateLimit::new(rate), consume: RateLimit::new(rate) });
        Some(Arc::clone(self.0.lock().get_or_insert((principal.name().to_owned(), rate), new)))
    }
}

/// A token bucket that may go into debt, since the size of a read is only known afterwards.
pub(crate) struct RateLimit {
    bytes_per_second: NonZeroU64,
    /// When the bucket is full again.
    full_at: Mutex<Instant>,
}

impl RateLimit {
    fn new(bytes_per_second: NonZeroU64) -> Self {
        Self { bytes_per_second, full_at: Mutex::new(Instant::now()) }
    }

    /// When the debt is paid; None without debt.
    pub(crate) fn blocked_until(&self) -> Option<Instant> {
        self.full_at.lock().checked_sub(BURST).filter(|until| *until > Instant::now())
    }

    pub(crate) async fn ready(&self) {
        while let Some(until) = self.blocked_until() {
            sleep_until(until).await;
        }
    }

    /// Whether a charge of `bytes` would leave no debt.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        self.full_at.lock().saturating_duration_since(Instant::now()) + self.cost(bytes) <= BURST
    }

    fn cost(&self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.get() as f64)
    }

    pub(crate) fn charge(&self, bytes: usize) {
        let cost = self.cost(bytes);
        let mut full_at = self.full_at.lock();
        *full_at = Instant::now().max(*full_at) + cost;
    }
}
