//! Derives the identity of everything that one attempt causes: its outputs, timers, dead letter,
//! HTTP requests and calls. Performs no IO.
//!
//! The idempotency key of a request derives from the record's first claim if its host forgets the
//! key before that claim ends. It then also survives a producer that sends the record again.
//! Otherwise it derives from the record's [`Lineage`]. Stored keys depend on these steps, so they
//! must never change.

use logmill_model::{DeadLetter, Lineage, RecordView, RepeatRule, Timestamp, TopicId};
use logmill_state::fingerprints::Fingerprint;

/// What one attempt at a record or timer descends from.
#[derive(Debug, Clone, Copy)]
pub struct Descent {
    /// The lineage of the record as this deployment reads it.
    pub lineage: Lineage,
    /// Whether the record predates lineages, so that its own requests keep the keys that derive from
    /// their [origin](super::origin).
    pub has_old_keys: bool,
    /// When an operator last reset the record's cursor, if ever. A reset changes all keys.
    pub reset_ts: Option<Timestamp>,
    /// The first idempotency key that the attempt has claimed, with its prefixes.
    pub first_claim: Option<Fingerprint>,
}

/// Returns the lineage of a record from the one that is `stored` in its header. The dead letter of a
/// binding has its original's header, so this step tells those of several bindings apart.
pub(crate) fn of_record(stored: Lineage, record: &impl RecordView) -> Lineage {
    DeadLetter::deployment_of(record).map_or(stored, |name| stored.step(&[b"failed in", name]))
}

/// Extends the lineage of a record by its delivery from `topic`, after this many `hops`. A binding
/// copies a lineage unchanged, so this step tells the copies apart.
pub(crate) fn as_read(
    lineage: Lineage,
    topic: TopicId,
    hops: u8,
    reset_ts: Option<Timestamp>,
) -> Lineage {
    let reset_ts = reset_ts.unwrap_or_default();
    let numbers = [topic.0, hops.into(), reset_ts.0].map(u64::to_be_bytes);
    lineage.step(&[b"read", numbers.as_flattened()]).not_before(reset_ts)
}

impl Descent {
    /// Returns the lineage of the attempt's output with this number, which is delayed if it is `due`.
    pub(crate) fn output(&self, number: u64, due: Option<Timestamp>) -> Lineage {
        self.lineage.step(&[b"output", &number.to_be_bytes()]).not_before(due.unwrap_or_default())
    }

    /// Returns the lineage of a timer that the attempt sets.
    pub(crate) fn timer(&self, name: &str, due: Timestamp) -> Lineage {
        self.lineage.step(&[b"timer", name.as_bytes()]).not_before(due)
    }

    /// Returns the lineage of the record's dead letter. `again_ts` is the time of the failure if the
    /// record was redriven.
    pub(crate) fn dead_letter(&self, again_ts: Option<Timestamp>) -> Lineage {
        self.lineage.step(&[b"dead letter", &again_ts.unwrap_or_default().0.to_be_bytes()])
    }

    /// Derives a key from the first claim and the `parts` that identify a request. Returns `None` if
    /// there is no claim, or if a host with this `rule` remembers a key beyond the claim's window.
    pub(crate) fn claimed_key(
        &self,
        rule: Option<&RepeatRule>,
        window_ms: u64,
        parts: &[&[u8]],
    ) -> Option<Fingerprint> {
        let is_usable = !self.has_old_keys && rule?.forgets_within(window_ms);
        let claim = self.first_claim.filter(|_| is_usable)?;
        let reset = self.reset_ts.unwrap_or_default().0.to_be_bytes();
        let lineage = Lineage::root(&[b"claim", &claim.0, &reset], Timestamp::ZERO).step(parts);
        Some(u128::from_le_bytes(lineage.hash).into())
    }

    /// Returns the text from which the key of the attempt's request without a response derives that
    /// has this number; `None` if it keeps an old key.
    pub(crate) fn request_key(
        &self,
        number: u64,
        rule: Option<&RepeatRule>,
        window_ms: u64,
    ) -> Option<String> {
        let parts = [&b"request"[..], &number.to_be_bytes()];
        match self.claimed_key(rule, window_ms, &parts) {
            Some(key) => Some(hex::encode(key.0)),
            None => (!self.has_old_keys).then(|| hex::encode(self.lineage.step(&parts).hash)),
        }
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, PartitionId};

    use super::*;

    const DAY_MS: u64 = 24 * 3_600_000;

    fn descent(offset: u64) -> Descent {
        let root = Lineage::at(PartitionId::new(TopicId(70), 3), Offset(offset), Timestamp(5));
        let lineage = as_read(root, TopicId(70), 0, None);
        let first_claim = Some(Fingerprint::from_key(b"order-17"));
        Descent { lineage, has_old_keys: false, reset_ts: None, first_claim }
    }

    /// Part of the stored format: never change these values. They were computed with Python's `hashlib`.
    #[test]
    fn the_steps_match_their_test_vectors() {
        let descent = descent(4);
        let steps =
            [descent.output(1, None), descent.timer("t", Timestamp(9)), descent.dead_letter(None)];
        assert_eq!(
            steps.map(|step| hex::encode(step.hash)),
            [
                "044efe71b70a1562bc99a5e0d807ec70",
                "c2eb16abefecf9a38f17b6757b7052c0",
                "31a2fe1b73fa02ae8c214a08b08e48ea"
            ]
        );
        let rule = RepeatRule::assumed();
        let keys = [None, Some(&rule)].map(|rule| descent.request_key(0, rule, DAY_MS));
        assert_eq!(
            keys.map(Option::unwrap),
            ["824c91865ac0c3b712228b035440172e", "40792bc41c046b7e5421f2fb"]
        );
    }

    #[test]
    fn a_record_that_is_sent_again_has_the_same_key_only_if_the_host_forgets_it_within_the_window()
    {
        let rule = RepeatRule::assumed();
        let key = |offset, window_ms| descent(offset).request_key(0, Some(&rule), window_ms);
        assert_eq!(key(1, DAY_MS), key(2, DAY_MS));
        assert_ne!(key(1, DAY_MS - 1), key(2, DAY_MS - 1));

        let reset = Descent { reset_ts: Some(Timestamp(7)), ..descent(1) };
        assert_ne!(reset.request_key(0, Some(&rule), DAY_MS), key(1, DAY_MS));
        let old = Descent { has_old_keys: true, ..descent(1) };
        assert_eq!(old.request_key(0, Some(&rule), DAY_MS), None);
    }
}
