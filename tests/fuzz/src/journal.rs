//! The target for entries of journal files and segments.

use crate::model::read_records;

/// An entry, given matching checksums of its header and table.
pub fn journal_entry(input: &[u8]) -> bool {
    let batches = logmill_log::fuzzing::decode_entry(input);
    batches.is_some_and(|batches| batches.iter().all(|stored| read_records(&stored.batch)))
}
