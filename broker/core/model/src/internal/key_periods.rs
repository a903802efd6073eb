//! How long a topic remembers idempotency keys.
//!
//! A key is *explicit* if a producer has sent it straight to the topic, over the native protocol or
//! HTTP. Every topic honors those. Only a dedupe window compares the keys of other writes, such as
//! copies, outputs and the records of gateways.

use super::TopicRecord;

impl TopicRecord {
    /// How long a topic without a dedupe window honors an explicit key, in milliseconds: 24 hours.
    pub const EXPLICIT_KEY_MS: u64 = 24 * 3_600_000;

    /// Returns for how long after a record another with the same explicit key is a duplicate, in
    /// milliseconds. `is_webhook` says whether the key is the ID of a signed incoming webhook, which
    /// is honored for as long as its provider may resend it, even beyond the dedupe window.
    pub fn explicit_key_ms(&self, is_webhook: bool) -> u64 {
        let own_ms = self.policy.dedupe_window_ms.unwrap_or(Self::EXPLICIT_KEY_MS);
        match &self.webhook {
            Some(webhook) if is_webhook => own_ms.max(webhook.scheme.resend_ms()),
            _ => own_ms,
        }
    }

    /// Returns how long the topic keeps its keys, in milliseconds: the longest time for which any
    /// write is compared with them.
    pub fn keys_kept_ms(&self) -> u64 {
        self.explicit_key_ms(true)
    }
}
