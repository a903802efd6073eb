//! Seeds of modules. They are keyed with the secret of the deployment, so that an attempt can be
//! repeated but not predicted.

use logmill_model::Timestamp;
use logmill_state::internal::DeploymentRecord;
use logmill_wasm::Seed;
use sha2::{Digest, Sha256};

/// The key of a deployment's random numbers.
#[derive(Clone, Copy)]
pub struct SeedKey([u8; 32]);

impl From<&DeploymentRecord> for SeedKey {
    fn from(record: &DeploymentRecord) -> Self {
        Self(Sha256::digest(record.secret.expose()).into())
    }
}

impl SeedKey {
    /// For calls whose results are never stored: module tests, and the trial `init` of a deploy.
    pub const FIXED: Self = Self([0; 32]);

    /// The seed of an attempt, from 1, at a record. `lane` is the `seed` of its partition.
    pub fn for_call(self, lane: u64, offset: u64, appended: Timestamp, attempt: u32) -> Seed {
        Seed { key: self.0, nonce: [lane, offset, appended.0, attempt.into()] }
    }

    /// The seed of `init`, which is given this time.
    pub(crate) fn for_init(self, now: Timestamp) -> Seed {
        self.for_call(0, 0, now, 0)
    }
}
