//! Targets for `logmill-model`.

use bytes::Bytes;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{Backoff, RecordBatch};

/// A record batch, given a matching checksum. A valid one has as many records as it declares.
pub fn batch(input: &[u8]) -> bool {
    let checked = RecordBatch::check(Bytes::copy_from_slice(input), crc32c::crc32c(input));
    checked.is_ok_and(|batch| read_records(&batch))
}

pub(crate) fn read_records(batch: &RecordBatch) -> bool {
    let Ok(plain) = batch.decompressed() else { return false };
    assert!(plain.bytes().len() <= BATCH_BYTES_MAX);
    assert_eq!(plain.to_records().count(), batch.record_count() as usize);
    true
}

/// The text of a backoff. A valid one survives a round trip.
pub fn backoff(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    let Ok(backoff) = text.parse::<Backoff>() else { return false };
    assert_eq!(backoff.to_string().parse::<Backoff>().unwrap(), backoff);
    true
}
