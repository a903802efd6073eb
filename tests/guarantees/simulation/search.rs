//! Runs seeds until the budget is used, and reports coverage and shrunk failures.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use logmill_tests::{DEADLINE, soak, soaks};

use crate::feature::{Coverage, Exercised, Feature};
use crate::generate::{cluster, topology};
use crate::operation::{Operation, print};
use crate::shrink::shrink;
use crate::violation::Violation;
use crate::{driver, generate};

/// The seeds from 0 that always run.
const SEEDS: u64 = 40;
/// The number of topology seeds that always follow them.
const TOPOLOGY_SEEDS: u64 = 20;
/// More seeds run, up to this number, while a pair of features has not met.
const SEEDS_MAX: u64 = 400;
/// The seeds from 0 that run on several shards.
const CLUSTER_SEEDS: u64 = 20;
const THREADS: usize = 2;
/// The patience with a candidate while shrinking. The result is confirmed with the full patience.
const SHRINK_PATIENCE: Duration = Duration::from_millis(150);
const SHRINK_TIME_MAX: Duration = Duration::from_secs(120);

/// How long the broker may make no progress while work is due: `LOGMILL_PATIENCE_MS`, or else `default`.
pub(crate) fn patience(default: Duration) -> Duration {
    let ms = std::env::var("LOGMILL_PATIENCE_MS");
    ms.map_or(default, |ms| {
        Duration::from_millis(ms.parse().expect("LOGMILL_PATIENCE_MS is a number"))
    })
}

/// The seed of `LOGMILL_SEED`, which runs alone.
pub(crate) fn only_seed() -> Option<u64> {
    let seed = std::env::var("LOGMILL_SEED").ok();
    seed.map(|seed| seed.parse().expect("LOGMILL_SEED is a number"))
}

/// How many shards the broker has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shards {
    One,
    Several,
}

struct Failure {
    seed: u64,
    found_after: Duration,
    violation: Violation,
    operations: Vec<Operation>,
}

pub(crate) struct Report {
    shards: Shards,
    began: Instant,
    /// The seed of `LOGMILL_SEED`, which runs alone.
    only: Option<u64>,
    first_seed: u64,
    seeds: u64,
    /// How many of them were the fixed topology seeds.
    topology_seeds: u64,
    coverage: Coverage,
    forwarded: u64,
    /// The first failure of each rule.
    failures: Vec<Failure>,
}

pub(crate) fn run(shards: Shards) -> Report {
    let mut features = Feature::available();
    features.retain(|feature| shards == Shards::One || cluster::is_available(*feature));
    let only = only_seed();
    let fresh = || if soaks() { RandomState::new().hash_one(()) / 2 } else { 0 };
    driver::prepare();
    let report = Mutex::new(Report {
        shards,
        began: Instant::now(),
        only,
        first_seed: only.unwrap_or_else(fresh),
        seeds: 0,
        topology_seeds: 0,
        coverage: Coverage::new(&features),
        forwarded: 0,
        failures: Vec::new(),
    });
    let next_seed = || report.lock().unwrap().next_seed();
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let mut operations = generate::operations(seed, &features);
                    if shards == Shards::Several {
                        operations = cluster::adapt(seed, operations);
                    }
                    match driver::run(&operations, patience(DEADLINE)) {
                        Ok(exercised) => report.lock().unwrap().count(&exercised),
                        Err(violation) => report.lock().unwrap().add(seed, violation, operations),
                    }
                }
            });
        }
    });
    let mut report = report.into_inner().unwrap();
    report.failures.iter_mut().for_each(Failure::shrink);
    report
}

impl Report {
    /// A soak continues after a failure, to find those of other rules.
    fn next_seed(&mut self) -> Option<u64> {
        let (least, most) = match self.shards {
            Shards::One => (SEEDS + TOPOLOGY_SEEDS, SEEDS_MAX),
            Shards::Several => (CLUSTER_SEEDS, CLUSTER_SEEDS),
        };
        let wants_more = self.seeds < most && !self.is_covered();
        let continues = match self.only {
            Some(_) => self.seeds == 0,
            None if self.began.elapsed() < soak() => true,
            None => self.failures.is_empty() && (self.seeds < least || wants_more),
        };
        if !continues {
            return None;
        }
        let is_topology = self.needs_topology_seed();
        let seed = match is_topology {
            true => topology::seed(self.topology_seeds),
            false => self.first_seed + self.seeds - self.topology_seeds,
        };
        self.seeds += 1;
        self.topology_seeds += u64::from(is_topology);
        Some(seed)
    }

    /// Half of the fresh seeds are topology seeds anyway.
    fn needs_topology_seed(&self) -> bool {
        let is_missing = self.coverage.missing().iter().any(|(_, second)| second.is_topology());
        self.shards == Shards::One
            && self.first_seed == 0
            && self.seeds >= SEEDS
            && (self.topology_seeds < TOPOLOGY_SEEDS || is_missing)
    }

    fn count(&mut self, exercised: &Exercised) {
        self.coverage.add(exercised);
        self.forwarded += exercised.forwarded;
    }

    /// The few seeds on several shards cannot make all pairs of features meet.
    fn is_covered(&self) -> bool {
        match self.shards {
            Shards::One => self.coverage.missing().is_empty(),
            Shards::Several => self.forwarded > 0,
        }
    }

    fn add(&mut self, seed: u64, violation: Violation, mut operations: Vec<Operation>) {
        operations.truncate(violation.operation.map_or(usize::MAX, |index| index + 1));
        if self.failures.iter().all(|known| known.violation.rule != violation.rule) {
            let found_after = self.began.elapsed();
            eprintln!("seed {seed}, after {found_after:.1?}: {violation}");
            self.failures.push(Failure { seed, found_after, violation, operations });
        }
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.failures.is_empty() && (self.only.is_some() || self.is_covered())
    }
}

impl Failure {
    fn shrink(&mut self) {
        let rerun = |operations: &[Operation], patience| {
            let violation = driver::run(operations, patience).err();
            violation.filter(|violation| violation.rule == self.violation.rule)
        };
        let began = Instant::now();
        let shrunk = shrink(self.operations.clone(), |candidate| {
            began.elapsed() < SHRINK_TIME_MAX && rerun(candidate, SHRINK_PATIENCE).is_some()
        });
        if let Some(violation) = rerun(&shrunk, patience(DEADLINE)) {
            self.violation = violation;
            self.operations = shrunk;
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} seeds from {} and {} fixed topology seeds in {:.0?}",
            self.seeds - self.topology_seeds,
            self.first_seed,
            self.topology_seeds,
            self.began.elapsed()
        )?;
        if self.shards == Shards::Several {
            let (forwarded, unmet) = (self.forwarded, self.coverage.missing().len());
            writeln!(f, "{forwarded} records were forwarded; {unmet} feature pairs did not meet")?;
        } else if self.failures.is_empty() && self.only.is_none() {
            write!(f, "{}", self.coverage)?;
        }
        for Failure { seed, found_after, violation, operations } in &self.failures {
            writeln!(f, "\nLOGMILL_SEED={seed}, found after {found_after:.1?}: {violation}")?;
            writeln!(
                f,
                "# Save these lines, and run `LOGMILL_OPERATIONS=FILE cargo simulate saved`."
            )?;
            write!(f, "{}", print(operations))?;
        }
        Ok(())
    }
}
