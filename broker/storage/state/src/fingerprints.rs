//! Computes the *fingerprints* of idempotency keys: the hashes that the broker keeps instead of the
//! keys.
//!
//! A record's idempotency key is in a header, and differs from its *record key*, which selects its
//! partition. A topic's *scope* determines whether idempotency keys must be unique in the whole
//! topic, or only among the records with the same record key.

use logmill_model::internal::TopicRecord;
use logmill_model::{
    BatchKeys, DeadLetter, DeathHistory, Error, Idempotency, IdempotencyScope, PlainBatch,
    RecordRef, partition_of_key,
};
use sha2::{Digest, Sha256};

/// The first 96 bits of an idempotency key's SHA-256 hash. They stand for the key, which is not
/// kept.
///
/// A new key is mistaken for one of 100 million others with a chance of 1 in 8 × 10²⁰. An attacker
/// can find two keys with the same fingerprint, with 2⁴⁸ hashes, but that harms only the second
/// one, which is their own.
#[serde_with::serde_as]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, serde::Serialize, serde::Deserialize)]
pub struct Fingerprint(#[serde_as(as = "serde_with::Bytes")] pub [u8; 12]);

impl Fingerprint {
    pub fn from_key(key: &[u8]) -> Self {
        from_key(key).into()
    }

    /// Returns the first 64 bits of the fingerprint. `_decisions` stores them, so this function
    /// must not change.
    #[inline]
    pub fn hash(self) -> u64 {
        u64::from_le_bytes(*self.0.first_chunk().expect("it has 12 bytes"))
    }
}

impl From<u128> for Fingerprint {
    #[inline]
    fn from(hash: u128) -> Self {
        Self(*hash.to_le_bytes().first_chunk().expect("it has 16 bytes"))
    }
}

/// Computes the hash of the idempotency key of each record in a batch that has one.
///
/// The result depends only on the stored bytes, so recovery finds the same keys that the sequencer
/// was given. An empty key counts as none. Dead letters, and failed records that a queue has routed
/// to another topic, count as having none too, because each must be stored.
pub fn from_batch(records: PlainBatch, scope: IdempotencyScope) -> BatchKeys {
    let keys = keys(&records).filter(|(_, key)| Idempotency::is_key(key));
    let keys =
        keys.map(|(record, key)| (record.offset_delta, in_scope(scope, record.key, key))).collect();
    BatchKeys { records, keys, explicit_ms: None }
}

/// Checks that a topic can detect the duplicates of every record in a client's batch for
/// `partition`.
///
/// # Errors
/// If an idempotency key is empty. In a topic that deduplicates per record key, also if a record
/// with an idempotency key has no record key, or is not in a partition to which that key belongs.
pub fn check(records: &PlainBatch, topic: &TopicRecord, partition: u32) -> Result<(), Error> {
    for (record, key) in keys(records) {
        let index = record.offset_delta;
        if !Idempotency::is_key(key) {
            return Err(Error::EmptyIdempotencyKey { index });
        }
        if topic.policy.dedupes_per_key() {
            let record_key = record.key.ok_or(Error::MissingRecordKey { index })?;
            let expected = partition_of_key(record_key, topic.partitions);
            // A producer may not know yet that partitions were added.
            if !topic.has_placed(record_key, partition)
                || topic.layout.shard_of(partition) != topic.layout.shard_of(expected)
            {
                return Err(Error::MisplacedRecord { index, expected });
            }
        }
    }
    Ok(())
}

/// Checks that a repetition of each record with an explicit key, in a client's batch for
/// `partition`, would reach the same shard. A record key or its producer's choice determines the
/// partition of a record. Without one, clients take turns, so the idempotency key must decide.
///
/// # Errors
/// If a record without a record key is not in the shard that its idempotency key hashes to.
pub fn check_shard(records: &PlainBatch, topic: &TopicRecord, partition: u32) -> Result<(), Error> {
    if !topic.is_spread() {
        return Ok(());
    }
    for (record, key) in keys(records).filter(|(record, _)| record.key.is_none()) {
        let expected = partition_of_key(key, topic.partitions);
        // A producer may not know yet that partitions were added.
        if topic.layout.shard_of(partition) != topic.layout.shard_of(expected)
            && !topic.has_placed(key, partition)
        {
            return Err(Error::MisplacedKeylessRecord { index: record.offset_delta, expected });
        }
    }
    Ok(())
}

/// Iterates over the records that have an idempotency key, each with that key. Skips dead letters.
fn keys(records: &PlainBatch) -> impl Iterator<Item = (RecordRef<'_>, &[u8])> {
    records.iter().filter_map(|record| {
        let key = record.control(Idempotency::HEADER)?;
        let has_failed = record.control(DeadLetter::MARKER).is_some()
            || record.control(DeathHistory::HEADER).is_some();
        if has_failed { None } else { Some((record, key)) }
    })
}

/// Returns the hash of a record's idempotency `key`. With the scope [`IdempotencyScope::Key`], it
/// also depends on the record key; a missing one counts as empty.
pub fn in_scope(scope: IdempotencyScope, record_key: Option<&[u8]>, key: &[u8]) -> u128 {
    match scope {
        IdempotencyScope::Topic => from_key(key),
        IdempotencyScope::Key => from_key(&scoped(from_key(record_key.unwrap_or_default()), key)),
    }
}

/// Prefixes an idempotency key with the hash of a record key, so that it is unique only within that
/// record key. The result is 16 bytes longer than `key`.
pub fn scoped(record_key: u128, key: &[u8]) -> Vec<u8> {
    [&record_key.to_le_bytes(), key].concat()
}

/// Returns the first 128 bits of a key's SHA-256 hash.
pub fn from_key(key: &[u8]) -> u128 {
    let digest: [u8; 32] = Sha256::digest(key).into();
    let (half, _) = digest.split_at(16);
    u128::from_le_bytes(half.try_into().expect("the slice has 16 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Part of the stored format: never change these values. They were computed with Python's `hashlib`.
    #[test]
    fn fingerprints_match_their_test_vectors() {
        assert_eq!(from_key(b"abc"), 0x2322_ae5d_de40_4141_eacf_018f_bf16_78ba);
        assert_eq!(
            Fingerprint::from_key(b"abc").0,
            0xba78_16bf_8f01_cfea_4141_40de_u128.to_be_bytes()[4..]
        );
        assert_eq!(Fingerprint::from_key(b"abc").hash(), 0xeacf_018f_bf16_78ba);
        assert_eq!(
            in_scope(IdempotencyScope::Key, Some(b"k"), b"abc"),
            0x7f83_3716_1422_c8ee_d624_e2b4_5192_13ee
        );
    }
}
