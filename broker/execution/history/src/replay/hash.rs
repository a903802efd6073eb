//! The 64-bit hashes from which a replay derives identifiers. Repairs store some of these
//! identifiers, so the hash function must never change.

use logmill_model::Offset;
use logmill_state::seed::key_hash;

pub(super) fn hash_bytes(bytes: &[u8]) -> u64 {
    // The offset is used only for a record without a key.
    key_hash(Some(bytes), Offset::ZERO)
}

pub(super) fn hash_numbers<const N: usize>(numbers: [u64; N]) -> u64 {
    hash_bytes(numbers.map(u64::to_be_bytes).as_flattened())
}
