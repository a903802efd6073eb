//! Fingerprints of the idempotency keys of records.

use logmill_model::{BatchKeys, DeadLetter, DeathHistory, Error, Idempotency, PlainBatch};
use sha2::{Digest as _, Sha256};

/// Adds the fingerprints of its records' idempotency keys to a batch.
///
/// It depends only on the stored bytes, so recovery finds the keys that the sequencer was given. An empty
/// key is none, and dead letters, routed or not, have none, because each must be stored.
pub fn from_batch(records: PlainBatch) -> BatchKeys {
    let keys = keys(&records).filter(|(_, key)| Idempotency::is_key(key));
    let keys = keys.map(|(index, key)| (index, from_key(key))).collect();
    BatchKeys { records, keys }
}

/// Rejects a batch that has an empty idempotency key.
pub fn check(records: &PlainBatch) -> Result<(), Error> {
    match keys(records).find(|(_, key)| !Idempotency::is_key(key)) {
        Some((index, _)) => Err(Error::EmptyIdempotencyKey { index }),
        None => Ok(()),
    }
}

fn keys(records: &PlainBatch) -> impl Iterator<Item = (u32, &[u8])> {
    records.iter().filter_map(|record| {
        let key = record.control(Idempotency::HEADER)?;
        let has_failed = record.control(DeadLetter::MARKER).is_some()
            || record.control(DeathHistory::HEADER).is_some();
        (!has_failed).then_some((record.offset_delta, key))
    })
}

/// The first 128 bits of the key's SHA-256, which identify the key.
pub fn from_key(key: &[u8]) -> u128 {
    let digest: [u8; 32] = Sha256::digest(key).into();
    let (half, _) = digest.split_at(16);
    u128::from_le_bytes(half.try_into().expect("the slice has 16 bytes"))
}
