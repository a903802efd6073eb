//! Derives the bytes that a consumer claims for an idempotency key.
//!
//! A deployment has one set of claims. Keys that must not meet in it get prefixes: first the name of
//! their topic if keys are per topic, then the hash of their record key if that is their scope.
//! Stored claims depend on these prefixes, so they must never change.

use std::borrow::Cow;

use bytes::Bytes;
use logmill_model::{
    ConsumerSpec, EncodedRecord, Idempotency, IdempotencyScope, RecordView as _, TopicName,
};
use logmill_state::fingerprints;

/// The byte before and after the name of a topic in a prefix. No text contains it, so no prefixed
/// key equals an unprefixed text.
const TOPIC_DELIMITER: u8 = 0xff;

/// The idempotency settings of one version of a consumer.
#[derive(Debug, Clone, Default)]
pub struct KeyRule {
    /// Where the broker finds the idempotency key of a record.
    pub(crate) idempotency: Idempotency,
    /// Whether idempotency keys are unique across the deployment, or only per record key.
    pub(crate) scope: IdempotencyScope,
    /// The sources whose keys are prefixed with their name. The timers topic is never among them.
    pub(crate) prefixed: Vec<TopicName>,
    /// Whether nobody has chosen yet if the version's several sources share their keys.
    pub(crate) needs_choice: bool,
}

impl KeyRule {
    /// Collects the settings of a version that reads the topics `sources`.
    pub fn new(settings: &ConsumerSpec, sources: &[TopicName]) -> Self {
        let prefixed = sources.iter().filter(|source| settings.prefixes_keys_of(source));
        Self {
            idempotency: settings.idempotency.clone(),
            scope: settings.idempotency_scope,
            prefixed: prefixed.cloned().collect(),
            needs_choice: settings.needs_idempotency_keys,
        }
    }

    /// Returns whether the broker finds an idempotency key in each record.
    pub fn declares_keys(&self) -> bool {
        !self.idempotency.is_none()
    }

    /// Returns the topic with whose name the keys of the records in `source` are prefixed, if any.
    #[inline]
    pub(crate) fn prefix_of(&self, source: &TopicName) -> Option<&TopicName> {
        self.prefixed.iter().find(|prefixed| *prefixed == source)
    }

    /// Returns the bytes that the broker has claimed for a record of `source` that took effect;
    /// `None` if the record has no idempotency key.
    pub fn claimed_key(&self, source: &TopicName, record: &EncodedRecord) -> Option<Bytes> {
        let key = self.idempotency.key_of(record).ok()??;
        Some(Bytes::copy_from_slice(&self.with_prefixes(source, record.key(), &key)?))
    }

    /// Prefixes the idempotency `key` that the broker has found in a record of `source`. Returns
    /// `None` if that needs a record key, and the record has none.
    #[inline]
    pub(crate) fn with_prefixes<'k>(
        &self,
        source: &TopicName,
        record_key: Option<&[u8]>,
        key: &'k [u8],
    ) -> Option<Cow<'k, [u8]>> {
        let scope = if self.scopes_declared_keys() {
            Some(fingerprints::from_key(record_key?))
        } else {
            None
        };
        Some(prefixed(self.prefix_of(source), scope, key))
    }

    /// Whether the broker combines a record's idempotency key with its record key before claiming
    /// it. It does so if idempotency is scoped to the record key, unless the two keys are the same.
    pub(crate) fn scopes_declared_keys(&self) -> bool {
        self.scope == IdempotencyScope::Key && self.idempotency != Idempotency::Key
    }
}

/// Prefixes `key` with the name of a `topic` and the hash of a `record_key`, if there are any.
#[inline]
pub(crate) fn prefixed<'k>(
    topic: Option<&TopicName>,
    record_key: Option<u128>,
    key: &'k [u8],
) -> Cow<'k, [u8]> {
    let key = record_key.map_or(Cow::Borrowed(key), |hash| fingerprints::scoped(hash, key).into());
    let Some(topic) = topic else { return key };
    let delimiter = &[TOPIC_DELIMITER][..];
    [delimiter, topic.as_str().as_bytes(), delimiter, &key[..]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Part of the stored format: never change these values.
    #[test]
    fn prefixes_match_their_test_vectors() {
        let topic: TopicName = "in".parse().unwrap();
        let hash = [&[7][..], &[0; 15][..]].concat();
        for (topic, record_key, expected) in [
            (None, None, b"17".to_vec()),
            (Some(&topic), None, b"\xffin\xff17".to_vec()),
            (None, Some(7), [&hash[..], &b"17"[..]].concat()),
            (Some(&topic), Some(7), [&b"\xffin\xff"[..], &hash[..], &b"17"[..]].concat()),
        ] {
            assert_eq!(prefixed(topic, record_key, b"17").into_owned(), expected);
        }
    }
}
