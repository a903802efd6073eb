//! Counts each client's traffic, and throttles tokens to their quota of bytes per second.
//!
//! As in Kafka, a request above the quota is delayed, not rejected. The size of a read is known only
//! afterward, so a charge always succeeds and may leave the token in *debt*. The token's next
//! request then waits until the debt is paid off. Producing and consuming have separate allowances.

use std::num::{NonZeroU64, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Principal, ScanQuota};
use logmill_model::TokenBucket;
use logmill_wire::Protocol;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::metrics;

/// The period whose quota an idle token may use all at once.
const BURST: Duration = Duration::from_secs(1);
/// The most tokens whose throttles are remembered. The least recently used one is evicted.
const TOKENS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// Counts the records of one client in the metrics, and charges them to its token's quota.
#[derive(Clone)]
pub struct Meter {
    protocol: Protocol,
    /// The rate limits of the client's token, or `None` if it has no quota.
    throttle: Option<Arc<Throttle>>,
}

impl Meter {
    pub(crate) fn new(protocol: Protocol, throttle: Option<Arc<Throttle>>) -> Self {
        Self { protocol, throttle }
    }

    /// The rate limits of the client's token, or `None` if it has no quota.
    pub(crate) fn throttle(&self) -> Option<&Throttle> {
        self.throttle.as_deref()
    }

    /// Counts a batch that the client has produced, in the metrics and against the token's quota.
    pub(crate) fn record_received(&self, records: u32, bytes: usize) {
        metrics::received(self.protocol, records, bytes);
        if let Some(throttle) = &self.throttle {
            throttle.produce.charge(bytes);
        }
    }

    /// Waits until the token's quota allows reading. Call it before reserving memory for a response.
    pub async fn ready_to_read(&self) {
        if let Some(throttle) = &self.throttle {
            throttle.consume.ready().await;
        }
    }

    /// Counts records that were sent to the client, in the metrics and against the token's quota.
    pub fn record_sent(&self, records: usize, bytes: usize) {
        metrics::sent(self.protocol, records, bytes);
        self.charge_read(bytes);
    }

    /// Charges bytes to the token's quota for consuming, without counting them in the metrics.
    pub(crate) fn charge_read(&self, bytes: usize) {
        if let Some(throttle) = &self.throttle {
            throttle.consume.charge(bytes);
        }
    }

    /// The allowance of a request that scans records, such as a search. One page of its results
    /// scans about as many bytes as the token may read in a second, and is charged for them.
    pub(crate) fn scan_quota(&self) -> ScanQuota {
        let page_bytes = match &self.throttle {
            Some(throttle) => throttle.bytes_per_second.get() as usize,
            None => usize::MAX,
        };
        let meter = self.clone();
        ScanQuota::new(page_bytes, move |bytes| meter.charge_read(bytes))
    }
}

/// The throttles of recently used tokens, by token name and quota, so that all connections of a
/// token share one.
pub(crate) struct Throttles(Mutex<LruCache<(String, NonZeroU64), Arc<Throttle>>>);

/// The rate limits of one token.
pub(crate) struct Throttle {
    /// The token's quota, which applies to each of the two directions.
    bytes_per_second: NonZeroU64,
    pub(crate) produce: RateLimit,
    pub(crate) consume: RateLimit,
}

impl Default for Throttles {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(TOKENS_MAX)))
    }
}

impl Throttles {
    /// Finds or creates the throttle of a principal. Returns `None` if it has no quota of bytes.
    pub(crate) fn get(&self, principal: &Principal) -> Option<Arc<Throttle>> {
        let bytes_per_second = principal.quotas.bytes_per_second?;
        let key = (principal.name().to_owned(), bytes_per_second);
        let new_throttle = || {
            Arc::new(Throttle {
                bytes_per_second,
                produce: RateLimit::new(bytes_per_second),
                consume: RateLimit::new(bytes_per_second),
            })
        };
        Some(Arc::clone(self.0.lock().get_or_insert(key, new_throttle)))
    }
}

/// A token bucket of bytes, which may go into debt.
pub(crate) struct RateLimit(Mutex<TokenBucket>);

impl RateLimit {
    fn new(bytes_per_second: NonZeroU64) -> Self {
        let now = Instant::now().into_std();
        Self(Mutex::new(TokenBucket::full(bytes_per_second.get() as f64, BURST, now)))
    }

    /// The time at which the bucket's debt will be paid off, or `None` if it has no debt.
    pub(crate) fn blocked_until(&self) -> Option<Instant> {
        let now = Instant::now();
        let wait = self.0.lock().wait_for(0, now.into_std());
        (!wait.is_zero()).then(|| now + wait)
    }

    /// Waits until the bucket has no debt.
    pub(crate) async fn ready(&self) {
        while let Some(until) = self.blocked_until() {
            sleep_until(until).await;
        }
    }

    /// Whether a charge of `bytes` would leave no debt.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        self.0.lock().wait_for(bytes as u64, Instant::now().into_std()).is_zero()
    }

    /// Takes bytes from the bucket, even if that leaves it in debt.
    pub(crate) fn charge(&self, bytes: usize) {
        self.0.lock().take(bytes as u64, Instant::now().into_std());
    }
}
