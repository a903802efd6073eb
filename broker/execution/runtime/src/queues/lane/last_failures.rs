//! Remembers why waiting records last failed, for their dead letters if they expire. The cursor
//! stores only the number of attempts, so this is lost when the lane restarts.

use std::collections::BTreeMap;

use logmill_model::Offset;

/// Maximum number of records per lane; those with the lowest offsets are forgotten first.
const RECORDS_MAX: usize = 1024;
/// Maximum length of a failure, in bytes.
const TEXT_BYTES_MAX: usize = 512;

/// The last failure of each record that waits for a retry.
#[derive(Default)]
pub(super) struct LastFailures(BTreeMap<Offset, String>);

impl LastFailures {
    pub(super) fn insert(&mut self, offset: Offset, text: &str) {
        self.0.insert(offset, text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned());
        if self.0.len() > RECORDS_MAX {
            self.0.pop_first();
        }
    }

    pub(super) fn take(&mut self, offset: Offset) -> Option<String> {
        self.0.remove(&offset)
    }
}
