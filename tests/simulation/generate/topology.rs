//! The mechanisms with which the clients of other protocols build their topology.
//!
//! Only the odd seeds above 1,000 enable them. A disabled feature draws no random number, so the other seeds
//! keep their operations.

use logmill_model::ForeignName;
use logmill_tests::Rng;

use super::Generator;
use crate::feature::Feature;
use crate::operation::{Kind, NAMESPACE, Operation};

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
}
