//! The *corrected view* of a partition: its records as they would be without the bugs that repairs have fixed.
//!
//! The log is never rewritten, so a repair writes [corrections](logmill_model::Correction) to the same partition of
//! `TOPIC.corrections`. They come in the order of the repairs, not of the records, and a later one may supersede an earlier
//! one. So they are first gathered in an index, which has the latest correction of each record, and the
//! order of the records that were added or moved. Two kinds of readers use that index:
//!
//! - A [`CorrectedReader`] merges it with the log, for clients.
//! - The replay of a later stage merges it with that stage's recorded attempts.

mod index;
mod reader;

use std::collections::VecDeque;
use std::sync::Arc;

use logmill_model::{Offset, PartitionId};
use logmill_state::database::Database;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use crate::Error;
use crate::limits::{CORRECTION_INDEX_BUILDS_MAX, CORRECTION_INDEXES_KEPT};

pub(crate) use index::{CorrectedRecord, CorrectionIndex, InsertionKey, for_each_correction};
pub use reader::{CorrectedPosition, CorrectedReader};

/// The offsets of a partition's corrections that an index covers.
type Coverage = (PartitionId, Offset, Offset);

/// An index that the first of its readers builds, while the others wait.
type Slot = Arc<OnceCell<Arc<CorrectionIndex>>>;

/// Keeps the indexes that were used last, so that successive reads of a partition build only one.
pub struct CorrectionIndexes {
    /// The most recently used one is last.
    recent: Mutex<VecDeque<(Coverage, Slot)>>,
    /// Limits the indexes that are built at once, since any reader can ask for another one.
    builds: Semaphore,
}

impl Default for CorrectionIndexes {
    fn default() -> Self {
        Self { recent: Mutex::default(), builds: Semaphore::new(CORRECTION_INDEX_BUILDS_MAX) }
    }
}

impl CorrectionIndexes {
    /// The index of a local partition's retained corrections before the offset `end`.
    pub(crate) async fn get(
        &self,
        db: &Database,
        partition: PartitionId,
        end: Offset,
    ) -> Result<Arc<CorrectionIndex>, Error> {
        let Some(corrections) = db.views.catalog().corrections_partition(partition) else {
            return Ok(Arc::default());
        };
        let start = db.log.start_offset(corrections);
        if start >= end {
            return Ok(Arc::default());
        }

        let slot = self.slot((corrections, start, end));
        let build = async || {
            let _permit = self.builds.acquire().await.expect("the semaphore is never closed");
            CorrectionIndex::build(db, corrections, start..end).await.map(Arc::new)
        };
        Ok(Arc::clone(slot.get_or_try_init(build).await?))
    }

    fn slot(&self, coverage: Coverage) -> Slot {
        let mut recent = self.recent.lock();
        let known = recent.iter().position(|(other, _)| *other == coverage);
        let (_, slot) = known
            .and_then(|index| recent.remove(index))
            .unwrap_or_else(|| (coverage, Slot::default()));
        if recent.len() == CORRECTION_INDEXES_KEPT {
            recent.pop_front();
        }
        recent.push_back((coverage, Arc::clone(&slot)));
        slot
    }

    /// Forgets the indexes that have corrections which retention has removed, or whose topic was deleted.
    pub fn forget_removed(&self, db: &Database) {
        let catalog = db.views.catalog();
        self.recent.lock().retain(|((corrections, start, _), _)| {
            catalog.topic_name(corrections.topic).is_some()
                && db.log.start_offset(*corrections) == *start
        });
    }
}
