//! Fingerprints of the idempotency keys of records.

use logmill_model::internal::TopicRecord;
use logmill_model::{
    BatchKeys, DeadLetter, DeathHistory, Error, Idempotency, IdempotencyScope, PlainBatch,
    RecordRef, partition_of_key,
};
use sha2::{Digest, Sha256};

/// The 96 bits of a key's SHA-256 that stand for the key, which is not kept.
///
/// A new key is mistaken for one of 100 million others with a chance of 1 in 8 × 10²⁰. An attacker can find two
/// keys with the same fingerprint, with 2⁴⁸ hashes, but harms only the second one, which is their own.
#[serde_with::serde_as]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Fingerprint(#[serde_as(as = "serde_with::Bytes")] pub [u8; 12]);

impl Fingerprint {
    pub fn from_key(key: &[u8]) -> Self {
        from_key(key).into()
    }

    /// 64 of its bits. `_decisions` stores them, so they must not change.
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

/// Adds the fingerprints of its records' idempotency keys to a batch.
///
/// It depends only on the stored bytes, so recovery finds the keys that the sequencer was given. An empty
/// key is none, and dead letters, routed or not, have none, because each must be stored.
pub fn from_batch(records: PlainBatch, scope: IdempotencyScope) -> BatchKeys {
    let keys = keys(&records).filter(|(_, key)| Idempotency::is_key(key));
    let keys =
        keys.map(|(record, key)| (record.offset_delta, in_scope(scope, record.key, key))).collect();
    BatchKeys { records, keys }
}

/// Rejects a client's batch for a partition if the topic could not detect the duplicates of one of its records.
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

fn keys(records: &PlainBatch) -> impl Iterator<Item = (RecordRef<'_>, &[u8])> {
    records.iter().filter_map(|record| {
        let key = record.control(Idempotency::HEADER)?;
        let has_failed = record.control(DeadLetter::MARKER).is_some()
            || record.control(DeathHistory::HEADER).is_some();
        (!has_failed).then_some((record, key))
    })
}

/// The fingerprint of the idempotency key of a record. A missing record key counts as the empty one.
pub fn in_scope(scope: IdempotencyScope, record_key: Option<&[u8]>, key: &[u8]) -> u128 {
    match scope {
        IdempotencyScope::Topic => from_key(key),
        IdempotencyScope::Key => from_key(&scoped(from_key(record_key.unwrap_or_default()), key)),
    }
}

/// Joins the fingerprint of a record key and an idempotency key. The result is 16 bytes longer than `key`.
pub fn scoped(record_key: u128, key: &[u8]) -> Vec<u8> {
    [&record_key.to_le_bytes(), key].concat()
}

/// The first 128 bits of the key's SHA-256, which identify the key.
pub fn from_key(key: &[u8]) -> u128 {
    let digest: [u8; 32] = Sha256::digest(key).into();
    let (half, _) = digest.split_at(16);
    u128::from_le_bytes(half.try_into().expect("the slice has 16 bytes"))
}
