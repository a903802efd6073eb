//! Whether the sources of a consumer share their idempotency keys.
//!
//! Order 17 and payment 17 are different events, but an order that arrives through two topics is
//! one. Only the user knows which applies, so there is no default.

use crate::{ConsumerSpec, DeploymentSpec, TopicName, named_enum};

named_enum! {
    /// Whether records from different sources of a consumer can be duplicates of each other.
    IdempotencyKeys as "choice of keys" {
        /// Each source has its own idempotency keys.
        PerTopic = "per-topic",
        /// All sources share their idempotency keys.
        Shared = "shared",
    }
}

impl IdempotencyKeys {
    /// The advice in each error about a consumer that has not made this choice.
    pub const ADVICE: &'static str = "choose --idempotency-keys per-topic if equal keys in different topics are different events, or --idempotency-keys shared if they are the same event (`idempotency_keys` in logmill.toml)";
}

impl ConsumerSpec {
    /// Returns whether the keys of the records in `source` are prefixed with that topic's name
    /// before they are claimed, which keeps them apart from those of other sources.
    pub fn prefixes_keys_of(&self, source: &TopicName) -> bool {
        self.idempotency_keys == Some(IdempotencyKeys::PerTopic)
            && self.unprefixed_source.as_ref() != Some(source)
    }
}

impl DeploymentSpec {
    /// Returns the choice that applies to a consumer's sources, or `None` if none was made. A
    /// version with several sources that was stored before the choice existed shares its keys.
    pub fn idempotency_keys(&self) -> Option<IdempotencyKeys> {
        let consumer = self.consumer()?;
        let predates_choice = self.on.len() > 1 && !consumer.needs_idempotency_keys;
        consumer.idempotency_keys.or_else(|| predates_choice.then_some(IdempotencyKeys::Shared))
    }

    /// Iterates over the sources of this version and of `other` whose keys only one of the two
    /// prefixes. Neither version finds the claims that the other has made for such a source.
    pub fn sources_with_other_keys(&self, other: &Self) -> impl Iterator<Item = &TopicName> {
        let prefixes = |spec: &Self, source: &TopicName| {
            spec.consumer().is_some_and(|consumer| consumer.prefixes_keys_of(source))
        };
        self.on.iter().filter(move |source| {
            other.on.contains(source) && prefixes(self, source) != prefixes(other, source)
        })
    }
}
