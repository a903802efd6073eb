//! An erasure of one record key, and strings whose bytes a test looks for in storage.

use std::sync::Arc;

use logmill_log::{ErasedRecords, PurgeScope, StoredBatch};
use logmill_model::{Csn, PartitionId};

/// The key whose records [`everything`] erases.
pub(crate) const ERASED_KEY: &str = "erased";

/// Erases the records with [`ERASED_KEY`] from all partitions of users.
#[derive(Debug)]
struct ErasedKey;

impl ErasedRecords for ErasedKey {
    fn may_be_in(&self, partition: PartitionId, _: Csn) -> bool {
        !partition.topic.is_internal()
    }

    fn remove_from(
        &self,
        stored: &StoredBatch,
    ) -> Result<Option<StoredBatch>, logmill_model::Error> {
        let records = stored.batch.decompressed()?;
        let kept = records.retain(|record| record.key != Some(ERASED_KEY.as_bytes()));
        let has_erased = kept.record_count() < stored.envelope.records;
        Ok(has_erased.then(|| stored.with_records(kept)))
    }
}

/// Returns the scope of a purge that removes all deleted data, and the records of [`ERASED_KEY`].
pub(crate) fn everything() -> PurgeScope {
    PurgeScope::Everything(Arc::new(ErasedKey))
}

/// Returns 256 reproducible bytes for a name. They are random, so that compression leaves them as
/// they are.
pub(crate) fn secret(name: &str) -> Vec<u8> {
    let seed = name.bytes().fold(0_u64, |hash, byte| hash.rotate_left(7) ^ u64::from(byte));
    let mut state = seed;
    let mut next_byte = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        state.to_be_bytes()[0]
    };
    Vec::from_iter((0..256).map(|_| next_byte()))
}

/// Returns those of `names` whose [`secret`] is in any of `files`.
pub(crate) fn secrets_in<'a>(files: &[Vec<u8>], names: &[&'a str]) -> Vec<&'a str> {
    let is_stored = |name: &&str| {
        // Compression may replace the first and last bytes with a reference to earlier ones.
        let middle = &secret(name)[24..40];
        files.iter().any(|file| memchr::memmem::find(file, middle).is_some())
    };
    names.iter().copied().filter(is_stored).collect()
}
