//! Deterministic seeds and hashes, which are the same when an attempt is replayed, and random bytes
//! for secrets.

use logmill_model::{DeploymentName, Offset, TopicName};
use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest, Sha256};

use crate::Error;

/// Returns random bytes from the operating system's secure generator.
///
/// # Errors
/// [`Error::Io`] if the generator fails.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::Io {
        what: "failed to generate a secret".to_owned(),
        source: std::io::Error::last_os_error(),
    })?;
    Ok(bytes)
}

/// Derives the seed for the pseudorandom numbers of a deployment on one partition of a topic, from
/// their names.
pub fn seed(deployment: &DeploymentName, topic: &TopicName, partition: u32) -> u64 {
    let digest = Sha256::new()
        .chain_update(deployment.as_str())
        .chain_update([0])
        .chain_update(topic.as_str())
        .chain_update([0])
        .chain_update(partition.to_le_bytes())
        .finalize();
    u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

/// Derives the seed for one attempt at one record from a lane's `seed`. `record` is the record's
/// offset. The function is the finalizer of SplitMix64 (Steele, Lea, Flood 2014).
pub fn mix(seed: u64, record: u64, attempt: u32) -> u64 {
    let mut z = seed
        .wrapping_add(record.wrapping_mul(0x9e37_79b9_7f4a_7c15))
        .wrapping_add(u64::from(attempt).wrapping_mul(0xd1b5_4a32_d192_ed03));
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Hashes a record's key, for ordering records by key. The result is never 0. For a record without
/// a key, hashes its offset instead, so that it is ordered independently of the others.
pub fn key_hash(key: Option<&[u8]>, offset: Offset) -> u64 {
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

    /// Part of the stored format: never change these values. They were computed with Python's `hashlib`.
    #[test]
    fn seeds_and_hashes_match_their_test_vectors() {
        assert_eq!(seed(&"d".parse().unwrap(), &"t".parse().unwrap(), 3), 0xc297_b1c3_b0aa_5dcc);
        assert_eq!(mix(1, 2, 3), 0xb346_a278_ef57_ab8d);
        assert_eq!(key_hash(Some(b"k"), Offset(5)), 0x0a9a_cd50_b802_89b7);
        assert_eq!(key_hash(None, Offset(5)), 0x7d8b_b5cc_55a4_c1c8);
    }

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
