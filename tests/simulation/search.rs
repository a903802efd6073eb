//! Runs seeds until the budget is used, and reports coverage and shrunk failures.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use logmill_tests::{DEADLINE, soak, soaks};

use crate::feature::{Coverage, Feature};
use crate::operation::{Operation, print};
use crate::shrink::shrink;
use crate::violation::Violation;
use crate::{driver, generate};

/// The seeds from 0 that always run.
const SEEDS: u64 = 80;
/// More seeds run, up to this one, while a pair of features has not met.
const SEEDS_MAX: u64 = 400;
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

struct Failure {
    seed: u64,
    found_after: Duration,
    violation: Violation,
    operations: Vec<Operation>,
}

pub(crate) struct Report {
    began: Instant,
    /// The seed of `LOGMILL_SEED`, which runs alone.
    only: Option<u64>,
    first_seed: u64,
    seeds: u64,
    coverage: Coverage,
    /// The first failure of each rule.
    failures: Vec<Failure>,
}

pub(crate) fn run() -> Report {
    let features = Feature::available();
    let only = std::env::var("LOGMILL_SEED").ok();
    let only = only.map(|seed| seed.parse().expect("LOGMILL_SEED is a number"));
    let fresh = || if soaks() { RandomState::new().hash_one(()) / 2 } else { 0 };
    driver::prepare();
    let report = Mutex::new(Report {
        began: Instant::now(),
        only,
        first_seed: only.unwrap_or_else(fresh),
        seeds: 0,
        coverage: Coverage::new(&features),
        failures: Vec::new(),
    });
    let next_seed = || report.lock().unwrap().next_seed();
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let operations = generate::operations(seed, &features);
                    match driver::run(&operations, patience(DEADLINE)) {
                        Ok(exercised) => report.lock().unwrap().coverage.add(&exercised),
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
        let is_incomplete = self.seeds < SEEDS_MAX && !self.coverage.missing().is_empty();
        let continues = match self.only {
            Some(_) => self.seeds == 0,
            None if self.began.elapsed() < soak() => true,
            None => self.failures.is_empty() && (self.seeds < SEEDS || is_incomplete),
        };
        self.seeds += u64::from(continues);
        continues.then(|| self.first_seed + self.seeds - 1)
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
        self.failures.is_empty() && (self.only.is_some() || self.coverage.missing().is_empty())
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
            "{} seeds from {} in {:.0?}",
            self.seeds,
            self.first_seed,
            self.began.elapsed()
        )?;
        if self.failures.is_empty() && self.only.is_none() {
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
