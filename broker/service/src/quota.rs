//! Throttles tokens to their byte rate. As in Kafka, a request above the quota is delayed, not rejected.

use std::num::{NonZeroU64, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::Principal;
use logmill_model::TokenBucket;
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

/// A token bucket of bytes. It may go into debt, since the size of a read is only known afterwards.
pub(crate) struct RateLimit(Mutex<TokenBucket>);

impl RateLimit {
    fn new(bytes_per_second: NonZeroU64) -> Self {
        let now = Instant::now().into_std();
        Self(Mutex::new(TokenBucket::full(bytes_per_second.get() as f64, BURST, now)))
    }

    /// When the debt is paid; None without debt.
    pub(crate) fn blocked_until(&self) -> Option<Instant> {
        let now = Instant::now();
        let wait = self.0.lock().wait_for(0, now.into_std());
        (!wait.is_zero()).then(|| now + wait)
    }

    pub(crate) async fn ready(&self) {
        while let Some(until) = self.blocked_until() {
            sleep_until(until).await;
        }
    }

    /// Whether a charge of `bytes` would leave no debt.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        self.0.lock().wait_for(bytes as u64, Instant::now().into_std()).is_zero()
    }

    pub(crate) fn charge(&self, bytes: usize) {
        self.0.lock().take(bytes as u64, Instant::now().into_std());
    }
}
