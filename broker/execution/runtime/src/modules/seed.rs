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

    /// The seed of a record. All its attempts and redrives share it, so they draw the same IDs. `lane` is the `seed`
    /// of its partition.
    pub fn for_call(self, lane: u64, offset: u64, appended: Timestamp) -> Seed {
        Seed { key: self.0, nonce: [lane, offset, appended.0, 1] }
    }

    /// The seed of `init`, which is given this time.
    pub(crate) fn for_init(self, now: Timestamp) -> Seed {
        Seed { key: self.0, nonce: [0, 0, now.0, 0] }
    }
}
