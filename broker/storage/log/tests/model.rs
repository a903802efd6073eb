//! Random histories of a log on a failing disk, compared with a simple reference.
//!
//! `LOGMILL_SEED` repeats a run, beginning with the history that failed.

mod operation;
mod reference;
mod subject;

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};

use logmill_log::faulty::FaultyStorage;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};

use crate::harness;
use operation::{Operation, history};
use subject::Subject;

/// How many histories to try; half of them are the same in each run.
const HISTORIES: u64 = 800;

/// How often to try a shrunken history.
const TRIES: u32 = 8;
/// How many shrunken histories to try.
const SHRINKS: u32 = 20_000;

/// A history that failed.
struct Failure {
    why: String,
    seed: u64,
    minimal: Vec<Operation>,
}

fn runner(seed: u64, shrinks: u32) -> TestRunner {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let config = Config {
        cases: 1,
        failure_persistence: None,
        max_shrink_iters: shrinks,
        ..Config::default()
    };
    TestRunner::new_with_rng(config, rng)
}

fn try_history(
    seed: u64,
    shrinks: u32,
    disk: impl Fn() -> FaultyStorage,
) -> Result<(), Box<Failure>> {
    let tries = Cell::new(1);
    let run = |operations: Vec<Operation>| {
        // Threads decide how commits form groups, so a shrunken history gets several attempts.
        let mut tried = (0..tries.get()).map(|_| Subject::run(disk(), &operations));
        let failure = tried.find_map(Result::err);
        failure.map_or(Ok(()), |why| {
            tries.set(TRIES);
            Err(TestCaseError::fail(why))
        })
    };
    let (why, minimal) = match runner(seed, shrinks).run(&history(), run) {
        Ok(()) => return Ok(()),
        Err(TestError::Fail(why, minimal)) => (why, minimal),
        Err(TestError::Abort(why)) => (why, Vec::new()),
    };
    Err(Box::new(Failure { why: why.to_string(), seed, minimal }))
}

#[test]
fn a_log_matches_the_reference_through_crashes_and_failures() {
    let again = std::env::var("LOGMILL_SEED").ok();
    let again: Option<u64> = again.map(|seed| seed.parse().expect("LOGMILL_SEED is a number"));
    let fresh = RandomState::new().hash_one(0);
    for nth in harness::seeds(HISTORIES) {
        let seed = match again {
            Some(seed) => seed.wrapping_add(nth),
            None if nth.is_multiple_of(2) => nth / 2,
            None => fresh.wrapping_add(nth / 2),
        };
        if let Err(failure) = try_history(seed, SHRINKS, FaultyStorage::new) {
            let Failure { why, seed, minimal } = *failure;
            let minimal: Vec<String> =
                minimal.iter().map(|operation| format!("\n{operation:?}")).collect();
            panic!(
                "{why}\nto reproduce: LOGMILL_SEED={seed}\nminimal failing history:{}",
                minimal.concat()
            );
        }
    }
}

#[test]
fn a_disk_without_syncs_is_detected() {
    for lie in [FaultyStorage::switch_off_data_syncs, FaultyStorage::switch_off_dir_syncs] {
        let disk = || {
            let storage = FaultyStorage::new();
            lie(&storage);
            storage
        };
        let found = (0..100).any(|seed| try_history(seed, 0, disk).is_err());
        assert!(found, "no history detects a disk that ignores syncs");
    }
}
