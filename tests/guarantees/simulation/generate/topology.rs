//! The mechanisms with which the clients of other protocols build their topology.
//!
//! Only the odd seeds above 1,000 enable them. A disabled feature draws no random number, so the other seeds
//! keep their operations.

use logmill_model::ForeignName;
use logmill_tests::Rng;

use super::Generator;
use crate::feature::Feature;
use crate::operation::{Kind, Lifetime, NAMESPACE, Operation, Policy, Spec, TOPICS};

const FIRST_SEED: u64 = 1001;

/// The topology seed with this number, from 0.
pub(crate) fn seed(number: u64) -> u64 {
    FIRST_SEED + 2 * number
}

/// Adds the features of a topology seed. Few such seeds run, so each has most features of all kinds.
pub(super) fn add_features(seed: u64, available: &[Feature], features: &mut Vec<Feature>) {
    let has_topology = available.iter().any(|feature| feature.is_topology());
    if seed < FIRST_SEED || seed.is_multiple_of(2) || !has_topology {
        return;
    }
    let mut rng = Rng::from_seed(seed.rotate_left(16) ^ 2);
    for feature in available {
        let is_added = match feature {
            Feature::Bindings | Feature::Queues => true,
            Feature::Streams => false,
            // It keeps routers from the topic that most operations concern.
            Feature::RouteOnly => rng.once_in(2),
            _ if feature.is_topology() => !rng.once_in(4),
            _ => rng.once_in(2),
        };
        if is_added && !features.contains(feature) {
            features.push(*feature);
        }
    }
}

impl Generator {
    /// The first operation, unless the topics are the usual ones.
    pub(super) fn choose_layout(&mut self) -> Vec<Operation> {
        let usual = self.layout;
        self.layout.foreign_names = self.has(Feature::Names);
        if self.has(Feature::RouteOnly) {
            // Clients write to the first of them, and deployments to the second.
            self.layout.route_only = [true, false, self.rng.once_in(2), false];
            self.focus = 1;
        }
        (self.layout != usual).then_some(Operation::Shards(self.layout)).into_iter().collect()
    }

    pub(super) fn new_name(&self, kind: Kind) -> String {
        let name = format!("{kind:?}{}", self.deployments.len()).to_lowercase();
        match kind {
            Kind::Queue if self.has(Feature::Names) => {
                ForeignName::Queue(&format!("{name}@host.pidbox")).deployment(NAMESPACE).to_string()
            }
            Kind::Binding if self.has(Feature::Names) => {
                ForeignName::Binding(&[name.as_bytes()]).deployment(NAMESPACE).to_string()
            }
            _ => name,
        }
    }

    /// Creates the deployments that only these features need.
    pub(super) fn set_up_topology(&mut self) -> Vec<Operation> {
        let mut specs = Vec::new();
        let route_only = self.layout.route_only;
        for on in (0..TOPICS).filter(|topic| route_only[*topic]) {
            let sets_header = self.mostly_uses(Feature::Headers);
            specs.push(Spec {
                to: on + 1,
                selects: false,
                sets_header,
                ..self.new_spec(Kind::Binding, on)
            });
        }
        if self.has(Feature::Lifetimes) {
            let lifetime = if self.uses(Feature::Sessions, 2) {
                Lifetime::AutoDelete
            } else {
                Lifetime::Expires
            };
            let spec = self.new_spec(Kind::Queue, self.focus);
            specs.push(Spec { lifetime: Some(lifetime), ..self.vary(spec) });
        }
        if self.has(Feature::RoutedFailures) {
            // The second one gets the failed records of the first. A route may lead to a route-only topic.
            let first = Spec { routes: true, ttl: true, ..self.new_spec(Kind::Queue, self.focus) };
            specs.push(first);
            if first.dlq < TOPICS - 1 && !route_only[first.dlq] && self.rng.once_in(2) {
                let ttl = self.rng.once_in(2);
                specs.push(Spec { routes: true, ttl, ..self.new_spec(Kind::Queue, first.dlq) });
            }
        }
        specs.into_iter().map(|spec| self.add_deployment(spec)).collect()
    }

    /// Removes processed records before there is a deployment, so that those begin at a later offset.
    pub(super) fn move_start(&mut self) -> Vec<Operation> {
        if !self.has(Feature::Processed) {
            return Vec::new();
        }
        let topic = self.focus;
        vec![
            Operation::Alter { topic, policy: Policy { processed: true, ..Policy::default() } },
            Operation::Produce { topic, records: vec![self.input(), self.input()] },
            Operation::CatchUp { topic },
        ]
    }

    /// Lets a topic remove processed records, and its group and most of its queues process some.
    pub(super) fn process(&mut self) -> Option<Vec<Operation>> {
        let topic = self.topic();
        let policy =
            Policy { processed: true, dedupe: false, compact: false, ..self.policies[topic] };
        self.policies[topic] = policy;
        let mut operations = vec![Operation::Alter { topic, policy }, Operation::CatchUp { topic }];
        for (name, spec) in self.deployments.clone() {
            if spec.kind == Kind::Queue && spec.on == topic && !self.rng.once_in(6) {
                operations.extend([self.receive(&name, 100), Operation::AckAll { name }]);
            }
        }
        Some(operations)
    }

    /// A topic that a client writes to.
    pub(super) fn inlet(&mut self) -> usize {
        let topic = self.topic();
        if topic == self.focus && self.uses(Feature::RouteOnly, 2) { 0 } else { topic }
    }

    /// Adapts the settings of any new deployment to these features.
    pub(super) fn vary(&mut self, mut spec: Spec) -> Spec {
        let route_only = self.layout.route_only;
        // A binding writes to the next topic, so that cannot have a router.
        if spec.kind == Kind::Router && spec.on > 0 && route_only[spec.on - 1] {
            spec.on -= 1;
        }
        if spec.kind == Kind::Binding {
            spec.sets_header = self.mostly_uses(Feature::Headers);
            spec.filters = self.mostly_uses(Feature::Filters);
            spec.alternate = self.mostly_uses(Feature::Alternates);
            // Otherwise its first revision would match every record.
            spec.selects |= spec.alternate && !spec.filters;
        }
        spec.ttl = spec.kind == Kind::Queue && self.uses(Feature::RoutedFailures, 5);
        // A few keep the topics that the broker must reject.
        if spec.kind.has_lanes() && !self.uses(Feature::RouteOnly, 12) {
            let stored = |topic: usize| topic + usize::from(route_only[topic]);
            if route_only[spec.on] {
                spec = Spec { on: 1, to: spec.to.max(2), dlq: spec.dlq.max(2), ..spec };
            }
            spec.dlq = stored(spec.dlq);
            spec.to = if spec.http { stored(spec.to) } else { spec.to };
        }
        spec
    }

    /// True three times in four, if the feature is enabled.
    fn mostly_uses(&mut self, feature: Feature) -> bool {
        self.has(feature) && !self.rng.once_in(4)
    }

    /// Leaves leases in a session. It ends at once, after a few other steps, or with the next crash.
    pub(super) fn work_in_session(&mut self) -> Option<Vec<Operation>> {
        let (name, spec) = self.deployment(|spec| spec.kind == Kind::Queue)?;
        let mut operations = vec![
            Operation::Produce { topic: spec.on, records: vec![self.input(), self.input()] },
            Operation::Deliver { name: name.clone(), credit: 1 + self.below(5) as u32 },
        ];
        if self.rng.once_in(2) {
            operations.push(self.settle(&name, false)?);
        }
        match self.below(3) {
            0 => operations
                .extend([Operation::CloseSession { name: name.clone() }, self.receive(&name, 4)]),
            1 => self.postponed.push(Operation::CloseSession { name }),
            _ => {}
        }
        Some(operations)
    }

    /// Lets a queue end, perhaps with leases or during a crash. It is created again a few steps later.
    pub(super) fn end_queue(&mut self) -> Option<Vec<Operation>> {
        let (name, spec) = self.deployment(|spec| spec.lifetime.is_some())?;
        let mut operations = Vec::new();
        let end = if spec.lifetime == Some(Lifetime::AutoDelete) {
            operations.push(Operation::Deliver { name: name.clone(), credit: 2 });
            Operation::CloseSession { name: name.clone() }
        } else {
            Operation::Advance { ms: 13_000 }
        };
        if self.uses(Feature::Crash, 3) {
            operations.push(Operation::Crash {
                at: self.rng.between(1, 4),
                power_cut: true,
                shard: 0,
            });
        }
        operations.push(end);
        self.postponed.push(Operation::Create { name, spec });
        Some(operations)
    }
}
