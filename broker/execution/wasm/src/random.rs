//! The random numbers of a call. A seed must give the same numbers in every later version of the
//! broker, because replays depend on them.

use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{RngCore as _, SeedableRng as _};
use sha2::{Digest as _, Sha256};

use crate::splitmix::SplitMix64;

/// Determines the random numbers of a call.
#[derive(Clone, Copy)]
pub enum Seed {
    /// The ChaCha20 keystream under the key `SHA-256(key ‖ nonce)`, with the nonce in little-endian.
    Keyed {
        /// A secret.
        key: [u8; 32],
        /// Identifies the call.
        nonce: [u64; 4],
    },
    /// SplitMix64, which is **predictable**. For replays of records that older brokers handled.
    Insecure(u64),
}

/// A generator. Most calls never use it, so it is set up on first use.
pub(crate) enum Random {
    Unused(Seed),
    ChaCha(Box<ChaCha20Rng>),
    SplitMix(SplitMix64),
}

impl Random {
    pub(crate) fn bytes(&mut self, count: usize) -> Vec<u8> {
        *self = match self {
            Self::ChaCha(generator) => {
                let mut bytes = vec![0; count];
                generator.fill_bytes(&mut bytes);
                return bytes;
            }
            Self::SplitMix(generator) => return generator.bytes(count),
            Self::Unused(Seed::Insecure(seed)) => Self::SplitMix(SplitMix64::new(*seed)),
            Self::Unused(Seed::Keyed { key, nonce }) => {
                let hash = Sha256::new_with_prefix(key)
                    .chain_update(nonce.map(u64::to_le_bytes).as_flattened());
                Self::ChaCha(Box::new(ChaCha20Rng::from_seed(hash.finalize().into())))
            }
        };
        self.bytes(count)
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
        let mut random = Random::Unused(Seed::Keyed { key: [7; 32], nonce: [1, 2, 3, 4] });
        assert_eq!(random.next(), 0x10de_a89e_08b9_dd73);
    }
}
