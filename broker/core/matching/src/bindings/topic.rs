//! The bindings of one topic, indexed so that neither a record nor a change visits all of them.

use std::sync::Arc;

use itertools::Itertools as _;
use logmill_model::{DeploymentName, TopicName, Unrouted};

use super::{Binding, NamedBinding};
use crate::MatchInput;
use crate::key_index::KeyIndex;
use crate::shared_map::{Counts, SharedMap};

/// The bindings of one topic. Cheap to clone. All methods return them in name order.
#[derive(Debug, Clone, Default)]
pub struct TopicBindings {
    all: SharedMap<DeploymentName, Arc<Binding>>,
    by_key: KeyIndex<DeploymentName, Arc<Binding>>,
    with_unrouted_policy: SharedMap<DeploymentName, Arc<Binding>>,
    /// The destinations of the records that match.
    pub outputs: Counts<TopicName>,
    /// The number of destinations of each binding.
    widths: Counts<usize>,
    /// The same for the marked bindings, whose copies no other binding shares.
    marked_widths: Counts<usize>,
    /// The bytes that each binding adds to a copy.
    header_bytes: Counts<usize>,
}

impl TopicBindings {
    /// Adds a binding with a new name, or removes one that was added.
    pub fn set(&mut self, name: &DeploymentName, binding: &Arc<Binding>, is_added: bool) {
        let entry = || is_added.then(|| Arc::clone(binding));
        self.all.set(name, entry());
        if binding.unrouted != Unrouted::Keep {
            self.with_unrouted_policy.set(name, entry());
        }
        let Some(slot) = &binding.slot else { return };
        self.by_key.set(slot, name, entry());
        for to in &binding.to {
            self.outputs.count(to, is_added);
        }
        self.widths.count(&binding.to.len(), is_added);
        if binding.is_marked {
            self.marked_widths.count(&binding.to.len(), is_added);
        }
        self.header_bytes.count(&binding.headers.bytes(), is_added);
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = NamedBinding<'_>> {
        self.all.iter()
    }

    /// Those that may match a record.
    pub(super) fn candidates(&self, input: &MatchInput<'_>) -> Vec<NamedBinding<'_>> {
        let by_key =
            input.routing_keys().map(|key| self.by_key.candidates(key.unwrap_or_default()));
        let union = by_key.reduce(|all, more| {
            let merged = all.into_iter().merge_by(more, |left, right| left.0 < right.0);
            merged.dedup_by(|left, right| left.0 == right.0).collect()
        });
        union.unwrap_or_default()
    }

    /// Those that reject unrouted records, or have an alternate for them.
    pub(super) fn with_unrouted_policy(&self) -> impl Iterator<Item = NamedBinding<'_>> {
        self.with_unrouted_policy.iter()
    }

    /// Their alternate topics.
    pub fn alternates(&self) -> impl Iterator<Item = &TopicName> {
        self.with_unrouted_policy().filter_map(|(_, binding)| binding.unrouted.alternate())
    }

    /// An upper bound for the copies that they make of a record with one routing key.
    pub fn copies_max(&self) -> usize {
        let by_key = self.by_key.matches_max() * self.widths.largest();
        by_key.min(self.outputs.size() + self.marked_widths.total())
    }

    /// The most bytes that the headers and the mark of one of them add to a copy.
    pub fn header_bytes_max(&self) -> usize {
        self.header_bytes.largest()
    }
}
