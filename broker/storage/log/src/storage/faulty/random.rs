//! Reproducible random choices.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

#[derive(Debug)]
pub(super) struct Random(SplitMix64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// Creates a generator from `seed` and a file's path, so that the choices for one file do not
    /// depend on other files.
    pub(super) fn for_path(seed: u64, path: &str) -> Self {
        let mut random = Self::new(seed ^ (u64::from(crc32c::crc32c(path.as_bytes())) << 32));
        random.0.next_u64();
        random
    }

    /// A random number below `n`, which must not be 0.
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.0.next_u64() % n
    }

    /// A random index into `length` items. `length` must not be 0.
    pub(super) fn index_below(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("below a usize")
    }

    pub(super) fn coin(&mut self) -> bool {
        self.0.next_u64() & 1 == 1
    }
}
