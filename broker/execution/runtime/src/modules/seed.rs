//! Derives the seeds of a module's random numbers. They depend on the secret of the deployment, so
//! that an attempt can be repeated but not predicted.

use logmill_model::{Lineage, Timestamp};
use logmill_state::internal::DeploymentRecord;
use logmill_wasm::Seed;
use sha2::{Digest, Sha256};

/// The secret key from which the random seeds of a deployment's module are derived.
#[derive(Clone, Copy)]
pub struct SeedKey([u8; 32]);

impl From<&DeploymentRecord> for SeedKey {
    fn from(record: &DeploymentRecord) -> Self {
        Self(Sha256::digest(record.secret.expose()).into())
    }
}

impl SeedKey {
    /// A key of zeros, for invocations whose results are never stored: module tests, and the trial
    /// `init` of a deploy.
    pub const FIXED: Self = Self([0; 32]);

    /// Returns the seed for invoking a module on a record. All attempts and redrives of the record
    /// share it, so they draw the same IDs. `lane` is the seed of the record's partition, and
    /// `appended` is the record's append time.
    pub fn for_call(self, lane: u64, offset: u64, appended: Timestamp) -> Seed {
        Seed { key: self.0, nonce: [lane, offset, appended.0, 1] }
    }

    /// Extends a lineage by this deployment, which no later one of the same name equals.
    pub(crate) fn extend(self, lineage: Lineage) -> Lineage {
        lineage.step(&[b"deployment", &self.0])
    }

    /// Returns the seed for a module's `init` that sees the time `now`.
    pub(crate) fn for_init(self, now: Timestamp) -> Seed {
        Seed { key: self.0, nonce: [0, 0, now.0, 0] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Part of the stored format: a replay must draw the same numbers.
    #[test]
    fn the_parts_of_a_nonce_keep_their_places() {
        assert_eq!(SeedKey::FIXED.for_call(7, 8, Timestamp(9)).nonce, [7, 8, 9, 1]);
        assert_eq!(SeedKey::FIXED.for_init(Timestamp(9)).nonce, [0, 0, 9, 0]);
    }
}
