//! Reproducible random numbers.

use std::time::{Duration, Instant};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// A pseudorandom generator. Its seed is `LOGMILL_SEED`, or a new one in each run.
#[derive(Debug, Clone)]
pub struct Rng(SplitMix64);

impl Rng {
    /// Creates the generator of this run. Prints its seed, which is shown if the test fails.
    #[must_use]
    pub fn new() -> Self {
        let seed = match std::env::var("LOGMILL_SEED") {
            Ok(seed) => seed.parse().expect("LOGMILL_SEED is a number"),
            Err(_) => fresh_seed(),
        };
        eprintln!("to reproduce this run: LOGMILL_SEED={seed}");
        Self::from_seed(seed)
    }

    /// Creates a generator with this seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// Creates an independent generator.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::from_seed(self.number())
    }

    /// The next number.
    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.number() % (high - low + 1)
    }

    /// True once in `n`.
    pub fn once_in(&mut self, n: u64) -> bool {
        self.number().is_multiple_of(n)
    }

    /// A random duration up to `max`, in microseconds.
    pub fn time_up_to(&mut self, max: Duration) -> Duration {
        let micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.between(0, micros))
    }
}

impl Default for Rng {
    fn default() -> Self {
        Self::new()
    }
}

fn fresh_seed() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(Instant::now())
}

/// How long a test should run in addition: `LOGMILL_SOAK` seconds; none by default.
#[must_use]
pub fn soak() -> Duration {
    let seconds = std::env::var("LOGMILL_SOAK")
        .map_or(0, |seconds| seconds.parse().expect("LOGMILL_SOAK is a number of seconds"));
    Duration::from_secs(seconds)
}

/// Whether `LOGMILL_SOAK` is set.
#[must_use]
pub fn soaks() -> bool {
    !soak().is_zero()
}

/// The numbers of the rounds to run: at least `least`, and as many as fit in `LOGMILL_SOAK`
/// seconds.
pub fn rounds(least: u64) -> impl Iterator<Item = u64> {
    let end = Instant::now() + soak();
    (0..).take_while(move |round| *round < least || Instant::now() < end)
}
