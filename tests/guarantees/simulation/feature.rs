//! The features that seeds combine, and which pairs of them have met.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::operation::TOPICS;

macro_rules! features {
    ($($name:ident)*) => {
        /// Something that a seed may enable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Feature { $($name),* }

        impl Feature {
            pub(crate) const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

features! {
    Dedupe Ttl Delay Cron Retention Compaction Full Bindings Routers Modules State Claims Http Queues
    LateSettle KeyRuns Release Selection Webhooks Breaker Groups Redrive Edit Replay Deploy Rollback
    Pause Seek Partitions Recreate Restore Crash Apply Repair
    Names RouteOnly Filters Alternates Headers Processed Sessions Lifetimes RoutedFailures
    Streams
}

/// The pairs that cannot meet, and why.
const EXCLUSIVE: [(Feature, Feature, &str); 4] = [
    (Feature::Dedupe, Feature::Compaction, "a compacted topic cannot have a dedupe window"),
    (Feature::Compaction, Feature::Full, "a compacted topic cannot reject records when it is full"),
    (Feature::Dedupe, Feature::Processed, "a dedupe window needs the processed records"),
    (Feature::Compaction, Feature::Processed, "a compacted topic keeps the last record of a key"),
];

/// The features that can act on the stream module, which has topics of its own.
const ON_STREAMS: [Feature; 8] = [
    Feature::Redrive,
    Feature::Replay,
    Feature::Deploy,
    Feature::Pause,
    Feature::Partitions,
    Feature::Restore,
    Feature::Crash,
    Feature::Repair,
];

impl Feature {
    /// Whether only the [topology seeds](crate::generate::topology) enable it.
    pub(crate) fn is_topology(self) -> bool {
        (Self::Names..Self::Streams).contains(&self)
    }

    /// The features that `LOGMILL_WITHOUT` does not name.
    pub(crate) fn available() -> Vec<Self> {
        let names = std::env::var("LOGMILL_WITHOUT").unwrap_or_default();
        let mut features = Self::ALL.to_vec();
        for name in names.split(',').filter(|name| !name.is_empty()) {
            let is_named = |feature: &Self| format!("{feature:?}").eq_ignore_ascii_case(name);
            assert!(Self::ALL.iter().any(is_named), "{name} is none of {:?}", Self::ALL);
            features.retain(|feature| !is_named(feature));
        }
        features
    }
}

/// The features that acted on the records of each topic in one run. Being enabled is not enough.
#[derive(Debug, Clone, Default)]
pub(crate) struct Exercised {
    features: BTreeMap<usize, BTreeSet<Feature>>,
    /// The number of records that have passed a forwarding queue.
    pub(crate) forwarded: u64,
}

impl Exercised {
    pub(crate) fn mark(&mut self, topic: usize, feature: Feature) {
        self.features.entry(topic).or_default().insert(feature);
    }

    /// Each feature counts as a topic of its own, so that it meets no other one there.
    pub(crate) fn mark_stream(&mut self, feature: Feature) {
        self.features.insert(TOPICS + feature as usize, [feature, Feature::Streams].into());
    }
}

/// For each pair that can meet, the number of topics on which it did.
pub(crate) struct Coverage(BTreeMap<(Feature, Feature), u32>);

impl Coverage {
    pub(crate) fn new(features: &[Feature]) -> Self {
        let mut counts: BTreeMap<_, _> = pairs(features).map(|pair| (pair, 0)).collect();
        for (first, second, _) in EXCLUSIVE {
            counts.remove(&(first, second));
        }
        counts
            .retain(|(first, second), _| *second != Feature::Streams || ON_STREAMS.contains(first));
        Self(counts)
    }

    pub(crate) fn add(&mut self, exercised: &Exercised) {
        for features in exercised.features.values() {
            for pair in pairs(&Vec::from_iter(features.iter().copied())) {
                self.0.entry(pair).and_modify(|count| *count += 1);
            }
        }
    }

    pub(crate) fn missing(&self) -> Vec<(Feature, Feature)> {
        self.0.iter().filter(|(_, count)| **count == 0).map(|(pair, _)| *pair).collect()
    }
}

fn pairs(sorted: &[Feature]) -> impl Iterator<Item = (Feature, Feature)> {
    let firsts = sorted.iter().enumerate();
    firsts.flat_map(|(at, first)| sorted[at + 1..].iter().map(|second| (*first, *second)))
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing = self.missing();
        let all = self.0.len();
        writeln!(f, "{} of {all} feature pairs met on a topic", all - missing.len())?;
        let mut met: Vec<_> = self.0.iter().filter(|(_, count)| **count > 0).collect();
        met.sort_by_key(|(_, count)| **count);
        for ((first, second), count) in met.iter().take(5) {
            writeln!(f, "  rarest: {first:?} and {second:?}, on {count} topics")?;
        }
        for (first, second, why) in EXCLUSIVE {
            writeln!(f, "  cannot meet: {first:?} and {second:?}: {why}")?;
        }
        writeln!(f, "  Streams can meet only {ON_STREAMS:?}")?;
        if !missing.is_empty() {
            writeln!(f, "  not exercised: {missing:?}")?;
        }
        Ok(())
    }
}
