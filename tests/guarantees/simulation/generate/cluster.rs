//! Adapts the operations of a seed to several shards. It has its own random numbers.

use std::collections::BTreeSet;

use logmill_model::IdempotencyScope;
use logmill_tests::Rng;

use crate::feature::Feature;
use crate::operation::Place::{In, Spread};
use crate::operation::{Layout, Operation, Place, Spec, StreamOperation, TOPICS};

/// A full topic blocks forwarding queues, and a snapshot needs them empty. The backup of a cluster needs an
/// object store. Other protocols create their topology in the controller shard.
pub(crate) fn is_available(feature: Feature) -> bool {
    !matches!(feature, Feature::Full | Feature::Restore) && !feature.is_topology()
}

/// The shard counts and places that seeds take in turn. Most deployments read `t0` or `t1`, and each of
/// those has a later topic in the same place for its dead letters.
const LAYOUTS: [(u16, [Place; TOPICS]); 5] = [
    (2, [Spread(0); TOPICS]),
    (2, [In(0), In(1), In(0), In(1)]),
    (2, [Spread(1), In(1), Spread(1), In(1)]),
    (2, [In(1), Spread(0), In(1), Spread(0)]),
    (3, [In(2), In(1), In(1), In(2)]),
];

struct Adapter {
    rng: Rng,
    layout: Layout,
    /// The names of the bindings and routers.
    routes: BTreeSet<String>,
}

pub(crate) fn adapt(seed: u64, operations: Vec<Operation>) -> Vec<Operation> {
    let mut rng = Rng::from_seed(seed.rotate_left(32) ^ 1);
    let (shards, topics) = LAYOUTS[(seed % LAYOUTS.len() as u64) as usize];
    let streams = if rng.once_in(2) { Spread((seed % 2) as u16) } else { In(shards - 1) };
    let link_faults = (!rng.once_in(4)).then(|| rng.number());
    let scope =
        if seed.is_multiple_of(2) { IdempotencyScope::Key } else { IdempotencyScope::Topic };
    let layout = Layout { shards, topics, streams, link_faults, scope, ..Layout::default() };
    let mut adapter = Adapter { rng, layout, routes: BTreeSet::new() };
    let mut adapted = vec![Operation::Shards(layout)];
    for mut operation in operations {
        let inner = match &mut operation {
            Operation::Apply(inner) => &mut **inner,
            operation => operation,
        };
        if adapter.adapt(inner) {
            adapted.push(operation);
        }
    }
    adapted
}

impl Adapter {
    /// Returns whether the operation is kept.
    fn adapt(&mut self, operation: &mut Operation) -> bool {
        let layout = self.layout;
        match operation {
            Operation::Alter { topic, policy } => {
                policy.dedupe &= layout.is_per_key() || !layout.is_spread(*topic)
            }
            // It would move keys between shards, which forgets them.
            Operation::AddPartition { topic } => {
                return !(layout.is_per_key() && layout.is_spread(*topic));
            }
            Operation::Create { spec, .. } if spec.kind.has_lanes() => self.adapt_lanes(spec),
            Operation::Create { name, .. } => _ = self.routes.insert(name.clone()),
            // It would block forwarding queues, like a full topic.
            Operation::Pause { name } => return !self.routes.contains(name),
            // A group learns the offsets of other shards late.
            Operation::Consume { topic } => return layout.topics[*topic] == Place::FIRST,
            Operation::Crash { shard, .. } => {
                *shard = self.rng.between(0, u64::from(layout.shards) - 1) as u16;
            }
            Operation::Stream(StreamOperation::Create(spec)) if layout.streams.is_spread() => {
                spec.lanes = layout.shards.into();
            }
            _ => {}
        }
        true
    }

    fn adapt_lanes(&mut self, spec: &mut Spec) {
        let is_spread = self.layout.is_spread(spec.on);
        // The model numbers the requests of a module, but each shard has numbers of its own.
        spec.http &= !is_spread;
        // A dead letter from another place may not be in the shard of its key.
        let is_per_key = self.layout.is_per_key();
        spec.claims &=
            !(is_per_key && is_spread) || self.layout.topics == [self.layout.topics[0]; TOPICS];
        // A few keep the settings that the broker must reject.
        if self.rng.once_in(10) {
            return;
        }
        spec.claims &= is_per_key || !is_spread;
        let mut candidates = [spec.dlq].into_iter().chain(spec.on + 1..TOPICS);
        spec.dlq = candidates
            .find(|dlq| self.layout.takes_dead_letters(*dlq, spec.on))
            .unwrap_or(spec.dlq);
    }
}
