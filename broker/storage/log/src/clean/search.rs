//! The cleaner's *search*, which finds out whether a file has erased records. Most files have
//! none, and a search spares them a rewrite.

use std::sync::Arc;

use super::Throttle;
use super::part::{Part, byte_ranges};
use super::walk::Walk;
use crate::files::LogFile;
use crate::read::VisibleLog;
use crate::{ErasedRecords, Error, StoredBatch};

/// A search that is ready to run.
#[derive(Debug)]
pub(super) struct Search {
    pub(super) visible: Arc<VisibleLog>,
    pub(super) file: Arc<LogFile>,
    /// The partitions that may have erased records in the file, in order.
    pub(super) parts: Vec<Part>,
    pub(super) erased: Arc<dyn ErasedRecords>,
}

impl Search {
    /// Returns whether the file has an erased record.
    pub(super) fn run(self, throttle: &Throttle) -> Result<bool, Error> {
        let Self { visible, file, parts, erased } = &self;
        let files = &visible.files;
        let ranges = byte_ranges(files, file, parts.iter())?;
        let is_wanted = |id| parts.binary_search_by_key(&id, |part| part.partition).is_ok();

        let mut is_found = false;
        Walk { files, file, throttle }.visit(&ranges, &is_wanted, &mut |row, batch| {
            if !is_found {
                let stored =
                    StoredBatch { partition: row.partition, envelope: row.envelope, batch };
                is_found = without_erased(&**erased, &stored)?.is_some();
            }
            Ok(())
        })?;
        Ok(is_found)
    }
}

/// Returns a batch without its erased records, or `None` if it has none. Fails if that is unknown,
/// since the purge must not count as complete then.
pub(super) fn without_erased(
    erased: &dyn ErasedRecords,
    stored: &StoredBatch,
) -> Result<Option<StoredBatch>, Error> {
    erased.remove_from(stored).map_err(|error| Error::undecodable(stored, &error))
}
