//! The bindings of one topic, indexed so that neither routing a record nor changing a binding
//! visits all of them.
//!
//! A record is *unrouted* if no binding matches it, and may then go to an *alternate* topic. A
//! record's *routing keys* are its key, and any additional ones that an AMQP publisher has given
//! it. A *subscription* is a binding that stands for one subscriber of a fan-out topic.

use std::sync::Arc;

use itertools::Itertools as _;
use logmill_model::{DeploymentName, TopicName, Unrouted};

use super::{Binding, NamedBinding};
use crate::MatchInput;
use crate::key_index::KeyIndex;
use crate::shared_map::{Counts, SharedMap};

/// The bindings whose source is one topic. Cheap to clone. All methods return bindings in the order
/// of their names.
#[derive(Debug, Clone, Default)]
pub struct TopicBindings {
    all: SharedMap<DeploymentName, Arc<Binding>>,
    /// The bindings that can match a record, by their condition on its key.
    by_key: KeyIndex<DeploymentName, Arc<Binding>>,
    /// The bindings that reject unrouted records, or have an alternate for them.
    with_unrouted_policy: SharedMap<DeploymentName, Arc<Binding>>,
    /// How many bindings have each topic as a destination or as their dead-letter topic.
    pub outputs: Counts<TopicName>,
    /// How many bindings have each number of destinations.
    widths: Counts<usize>,
    /// How many subscriptions have each number of destinations. They are also counted separately,
    /// because a subscription shares its copies with no other binding.
    subscription_widths: Counts<usize>,
    /// How many bindings add each number of bytes to a copy.
    header_bytes: Counts<usize>,
}

impl TopicBindings {
    /// Adds `binding` under a new `name` if `is_added` is set, and otherwise removes that binding,
    /// which must have been added.
    pub fn set(&mut self, name: &DeploymentName, binding: &Arc<Binding>, is_added: bool) {
        let entry = || is_added.then(|| Arc::clone(binding));
        self.all.set(name, entry());
        if binding.unrouted != Unrouted::Keep {
            self.with_unrouted_policy.set(name, entry());
        }

        let Some(slot) = &binding.slot else { return };
        self.by_key.set(slot, name, entry());
        for to in binding.to.iter().chain(&binding.dlq) {
            self.outputs.count(to, is_added);
        }
        self.widths.count(&binding.to.len(), is_added);
        if binding.is_subscription {
            self.subscription_widths.count(&binding.to.len(), is_added);
        }
        self.header_bytes.count(&binding.headers.bytes(), is_added);
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = NamedBinding<'_>> {
        self.all.iter()
    }

    /// Returns the bindings whose condition on the key may match any routing key of a record. Their
    /// conditions must still be evaluated.
    pub(super) fn candidates(&self, input: &MatchInput<'_>) -> Vec<NamedBinding<'_>> {
        let by_key =
            input.routing_keys().map(|key| self.by_key.candidates(key.unwrap_or_default()));
        let union = by_key.reduce(|all, more| {
            let merged = all.into_iter().merge_by(more, |(left, _), (right, _)| left < right);
            merged.dedup_by(|(left, _), (right, _)| left == right).collect()
        });
        union.unwrap_or_default()
    }

    /// Returns the bindings that reject unrouted records, or have an alternate for them.
    pub(super) fn with_unrouted_policy(&self) -> impl Iterator<Item = NamedBinding<'_>> {
        self.with_unrouted_policy.iter()
    }

    /// Returns the topics to which the bindings send unrouted records.
    pub fn alternates(&self) -> impl Iterator<Item = &TopicName> {
        self.with_unrouted_policy().filter_map(|(_, binding)| binding.unrouted.alternate())
    }

    /// Returns an upper bound for the number of copies that the bindings make of a record with one
    /// routing key.
    pub fn copies_max(&self) -> usize {
        let by_key = self.by_key.matches_max() * self.widths.largest();
        by_key.min(self.outputs.size() + self.subscription_widths.total())
    }

    /// Returns the most bytes that the headers of any one binding add to a copy.
    pub fn header_bytes_max(&self) -> usize {
        self.header_bytes.largest()
    }
}
