//! Waits for a record that is blocked on a claim, and expires old claims.

use std::time::Duration;

use logmill_state::database::Database;
use logmill_state::seed::mix;

use super::Lane;
use super::store::ClaimWait;
use crate::lanes::claims::{Claims, Fingerprint};
use crate::limits::{CLAIMS_MAX, EXPIRE_EVERY};
use crate::rules::wait::WaitReason;

/// Caps the random backoff at 2^n milliseconds.
const BACKOFF_BITS_MAX: u32 = 6;

impl Lane {
    /// Waits until a blocked claim can be retried. The lane must have no pending commits.
    pub(super) async fn wait_for_claim(&mut self, wait: ClaimWait) {
        let why = match wait {
            ClaimWait::Key(key) => return self.wait_for_key(key).await,
            ClaimWait::Read { record, position } => {
                let read = self.store.read_claim(record, position);
                let Some(Err(error)) = self.drivers[0].stop.run_until_cancelled(read).await else {
                    return;
                };
                WaitReason::from(error).context("failed to read the claim of a key")
            }
            ClaimWait::Room => WaitReason::from(format!(
                "claim limit reached: {CLAIMS_MAX} keys within the idempotency-window; wait for claims to expire, or shorten the window"
            )),
        };
        self.home().status.report(Some(why));
        self.home().wait_to_retry().await;
    }

    /// Waits until no other lane holds a key. This lane holds none meanwhile, so there is no deadlock.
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

/// Expires an idle deployment's claims after a delay. Busy ones expire them while claiming.
pub(super) async fn expire_later(claims: &Claims, db: &Database) {
    // A lane that claims a key later expires it too.
    if claims.is_empty() {
        return std::future::pending().await;
    }
    tokio::time::sleep(EXPIRE_EVERY).await;
    while claims.expire(db.entry_time()) {
        tokio::task::yield_now().await;
    }
}
