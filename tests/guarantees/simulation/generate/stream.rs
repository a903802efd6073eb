//! Generates the operations of the stream module, which go between the other steps of a seed.
//!
//! They have their own random numbers, so the other operations are the same with and without them.

use logmill_tests::Rng;

use crate::feature::Feature;
use crate::operation::{Operation, StreamInput, StreamOperation, StreamSpec};

const KEYS: &[&str] = &["a", "b", "c", "d"];
const OUTCOMES: &[&str] = &["pass", "pass", "pass", "pass", "pass", "flaky", "fail", "reject"];
const ACTIONS: &[&str] =
    &["timeout", "timeout", "window", "window", "move", "cancel", "note", "event-note"];

pub(super) struct StreamGenerator {
    rng: Rng,
    features: Vec<Feature>,
    spills: bool,
    is_paused: bool,
}

impl StreamGenerator {
    /// `None` for the seeds that have no stream module. `features` are the others of the seed.
    pub(super) fn new(seed: u64, features: &[Feature]) -> Option<Self> {
        let mut rng = Rng::from_seed(!seed);
        let spills = rng.once_in(3);
        rng.once_in(4).then(|| Self { rng, features: features.to_vec(), spills, is_paused: false })
    }

    pub(super) fn set_up(&mut self) -> Vec<Operation> {
        let event_time = !self.rng.once_in(3);
        let spec = StreamSpec {
            lanes: self.pick(&[1, 2]),
            by_key: !self.rng.once_in(4),
            event_time,
            idle: event_time && self.rng.once_in(2),
            follower: event_time && self.rng.once_in(2),
        };
        let create = Operation::Stream(StreamOperation::Create(spec));
        self.spills.then_some(Operation::Spill).into_iter().chain([create]).collect()
    }

    pub(super) fn step(&mut self) -> Vec<Operation> {
        let has = |feature| self.features.contains(&feature);
        let operation = match self.rng.between(1, 40) {
            1..=10 => self.produce(),
            11 => StreamOperation::Row { key: self.pick(KEYS).to_owned() },
            12 | 13 if has(Feature::Redrive) => {
                StreamOperation::Redrive { letter: self.pick(&[0, 1, 2]) }
            }
            14 if has(Feature::Deploy) => StreamOperation::Deploy,
            15 if has(Feature::Replay) => StreamOperation::Replay,
            16 if has(Feature::Partitions) => StreamOperation::Grow { side: self.pick(&[0, 1]) },
            17 if has(Feature::Pause) => {
                self.is_paused = true;
                StreamOperation::Pause
            }
            18 | 19 if has(Feature::Crash) => return self.crash(),
            20..=30 if std::mem::take(&mut self.is_paused) => StreamOperation::Resume,
            31 | 32 if has(Feature::Repair) => StreamOperation::Repair,
            _ => return Vec::new(),
        };
        vec![Operation::Stream(operation)]
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.between(0, all.len() as u64 - 1) as usize]
    }

    fn produce(&mut self) -> StreamOperation {
        let records = (0..self.rng.between(1, 5)).map(|_| self.input()).collect();
        StreamOperation::Produce { side: self.pick(&[0, 1]), records }
    }

    /// A record, which may begin a chain of timers.
    fn input(&mut self) -> StreamInput {
        let mut words = vec![self.pick(OUTCOMES)];
        for _ in 0..self.pick(&[0, 1, 1, 1, 2]) {
            words.extend([self.pick(ACTIONS), self.pick(OUTCOMES)]);
        }
        let age_ms = self.pick(&[0, 0, 0, 500, 5000]);
        StreamInput { key: self.pick(KEYS).to_owned(), script: words.join(" "), age_ms }
    }

    fn crash(&mut self) -> Vec<Operation> {
        let deletes_cache = self.spills && self.rng.once_in(2);
        let crash = Operation::Crash {
            at: self.rng.between(1, 8),
            power_cut: !self.rng.once_in(3),
            shard: 0,
        };
        let victim = Operation::Stream(self.produce());
        deletes_cache.then_some(Operation::DeleteCache).into_iter().chain([crash, victim]).collect()
    }
}
