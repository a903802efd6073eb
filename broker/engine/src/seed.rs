//! Seeds. Those of modules are keyed with the secret of their deployment, so that an attempt can be
//! repeated but not predicted. Those for jitter depend only on names and offsets.

use logmill_model::internal::DeploymentRecord;
use logmill_model::{DeploymentName, Offset, Secret, Timestamp, TopicName};
use logmill_wasm::Seed;
use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest, Sha256};

use crate::Error;

/// The key of a deployment's random numbers.
#[derive(Clone, Copy)]
pub(crate) struct SeedKey([u8; 32]);

impl From<&DeploymentRecord> for SeedKey {
    fn from(record: &DeploymentRecord) -> Self {
        // Only a quarantined catalog lacks secrets, and then no module runs.
        Self(Sha256::digest(record.secret.as_ref().map_or(&[][..], Secret::expose)).into())
    }
}

impl SeedKey {
    /// For calls whose results are never stored: module tests, and the trial `init` of a deploy.
    pub(crate) const FIXED: Self = Self([0; 32]);

    /// The seed of an attempt, from 1, at a record. `lane` is the [`seed`] of its partition.
    pub(crate) fn for_call(
        self,
        lane: u64,
        offset: u64,
        appended: Timestamp,
        attempt: u32,
    ) -> Seed {
        Seed::Keyed { key: self.0, nonce: [lane, offset, appended.0, attempt.into()] }
    }

    /// The seed of `init`, which is given this time.
    pub(crate) fn for_init(self, now: Timestamp) -> Seed {
        self.for_call(0, 0, now, 0)
    }
}

/// Bytes from the operating system's generator.
pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::Io {
        what: "failed to generate a secret".to_owned(),
        source: std::io::Error::last_os_error(),
    })?;
    Ok(bytes)
}

/// A secret for a deployment.
pub(crate) fn new_secret() -> Result<Secret, Error> {
    Ok(Secret::new(random_bytes::<32>()?.to_vec()))
}

/// The seed of a deployment on a partition.
pub(crate) fn seed(deployment: &DeploymentName, topic: &TopicName, partition: u32) -> u64 {
    let digest = Sha256::new()
        .chain_update(deployment.as_str())
        .chain_update([0])
        .chain_update(topic.as_str())
        .chain_update([0])
        .chain_update(partition.to_le_bytes())
        .finalize();
    u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

/// The seed of one attempt at one record: SplitMix64's finalizer (Steele, Lea, Flood 2014) over the
/// arguments. `record` is the record's offset.
pub(crate) fn mix(seed: u64, record: u64, attempt: u32) -> u64 {
    let mut z = seed
        .wrapping_add(record.wrapping_mul(0x9e37_79b9_7f4a_7c15))
        .wrapping_add(u64::from(attempt).wrapping_mul(0xd1b5_4a32_d192_ed03));
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Hashes a record's key; never 0. A record without a key gets a hash of its own.
pub(crate) fn key_hash(key: Option<&[u8]>, offset: Offset) -> u64 {
    let digest = match key {
        Some(key) => Sha256::new().chain_update([1]).chain_update(key).finalize(),
        None => Sha256::new().chain_update([0]).chain_update(offset.0.to_le_bytes()).finalize(),
    };
    u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes")).max(1)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_attempt_at_every_record_has_its_own_seed() {
        let name = "d".parse().unwrap();
        let topic = "t".parse().unwrap();
        let mut seeds = HashSet::new();
        for partition in 0..3 {
            let lane = seed(&name, &topic, partition);
            assert_eq!(lane, seed(&name, &topic, partition));
            for offset in 0..100 {
                seeds.extend((1..=5).map(|attempt| mix(lane, offset, attempt)));
            }
        }
        assert_eq!(seeds.len(), 3 * 100 * 5);
    }

    #[test]
    fn records_have_the_same_hash_only_if_they_have_the_same_key() {
        let [a, b] = [Offset(0), Offset(1)];
        assert_eq!(key_hash(Some(b"k"), a), key_hash(Some(b"k"), b));
        assert_ne!(key_hash(Some(b"k"), a), key_hash(Some(b"l"), a));
        assert_ne!(key_hash(None, a), key_hash(None, b));
        assert_ne!(key_hash(Some(&0_u64.to_le_bytes()), a), key_hash(None, a));
    }
}
