//! Makes a lane wait until its next record can claim an idempotency key.

use std::time::Duration;

use logmill_state::fingerprints::Fingerprint;
use logmill_state::seed::mix;

use super::Lane;
use super::store::ClaimWait;

/// The random backoff after a conflict over an idempotency key stays below 2 to the power of this
/// number, in milliseconds.
const BACKOFF_BITS_MAX: u32 = 6;

impl Lane {
    /// Waits until a blocked claim can be retried. The lane must have no pending commits.
    pub(super) async fn wait_for_claim(&mut self, wait: ClaimWait) {
        if let ClaimWait::Key(key) = wait {
            return self.wait_for_key(key).await;
        }
        let why = "no memory for more claims; raise key_memory, shorten the idempotency-window, or wait for claims to expire";
        self.home().status.report(Some(why.to_owned().into()));
        self.home().wait_to_retry().await;
    }

    /// Waits until no other lane holds a key. This lane holds none meanwhile, so there is no
    /// deadlock.
    ///
    /// Two lanes that claim two keys in opposite orders would livelock if both resumed at once, so
    /// each adds an exponential backoff with jitter.
    async fn wait_for_key(&mut self, key: Fingerprint) {
        self.home().status.report(None);
        let next = self.home().delivery.cursor().next;
        let random = mix(self.context.spec().policy.seed, next.0, self.claim_waits);
        let backoff_ms = random % (1 << self.claim_waits.min(BACKOFF_BITS_MAX));
        self.claim_waits += 1;

        let is_free = async {
            self.store.claims.wait_until_free(key, self.home().id.source).await;
            tokio::time::sleep(Duration::from_millis(backoff_ms)).await;
        };
        self.home().stop.run_until_cancelled(is_free).await;
    }
}
