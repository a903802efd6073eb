//! The random numbers of a *call*, which is one invocation of a module. A seed must give the same
//! numbers in every later version of the broker, because replays depend on them.

use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{RngCore as _, SeedableRng as _};
use sha2::{Digest as _, Sha256};

/// The seed of a call's random numbers. They are the ChaCha20 keystream under the key
/// `SHA-256(key ‖ nonce)`, with the nonce in little-endian.
#[derive(Clone, Copy)]
pub struct Seed {
    /// A secret key, which makes the numbers unpredictable.
    pub key: [u8; 32],
    /// The values that distinguish this call from all others with the same key.
    pub nonce: [u64; 4],
}

impl Seed {
    /// A **predictable** seed, for calls whose results are never stored.
    pub const fn fixed(number: u64) -> Self {
        Self { key: [0; 32], nonce: [number, 0, 0, 0] }
    }
}

/// The deterministic random number generator of one call.
pub(crate) struct Random(Box<ChaCha20Rng>);

impl Random {
    pub(crate) fn new(Seed { key, nonce }: Seed) -> Self {
        let hash =
            Sha256::new_with_prefix(key).chain_update(nonce.map(u64::to_le_bytes).as_flattened());
        Self(Box::new(ChaCha20Rng::from_seed(hash.finalize().into())))
    }

    pub(crate) fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    pub(crate) fn next(&mut self) -> u64 {
        u64::from_le_bytes(self.bytes(8).try_into().expect("eight bytes were requested"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is from `openssl enc -chacha20`.
    #[test]
    fn a_keyed_seed_has_golden_numbers() {
        let mut random = Random::new(Seed { key: [7; 32], nonce: [1, 2, 3, 4] });
        assert_eq!(random.next(), 0x10de_a89e_08b9_dd73);
    }
}
