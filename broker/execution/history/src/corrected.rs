//! The *corrected view* of a partition: its records as they would be without the bugs that repairs
//! have fixed.
//!
//! **Problem.** The log is never rewritten, so a repair writes
//! [corrections](logmill_model::Correction) to the same partition of `TOPIC.corrections`. They come
//! in the order of the repairs, not of the records, and a later one may supersede an earlier one.
//!
//! **Approach.** The corrections are first gathered in an *index*, which has the latest correction
//! of each record, and the order of the records that were added or moved. Two kinds of readers use
//! that index:
//!
//! - A [`CorrectedReader`] merges it with the log, for clients.
//! - The replay of a later stage merges it with that stage's recorded attempts.
//!
//! **Invariant.** An index covers a fixed range of corrections, and never changes once it is built.
//! So all readers of that range can share it.

mod index;
mod reader;

use std::collections::VecDeque;
use std::sync::Arc;

use logmill_model::{Offset, PartitionId};
use logmill_state::database::{Database, Reader};
use logmill_state::views::erasures::ShowErased;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use crate::Error;
use crate::limits::{CORRECTION_INDEX_BUILDS_MAX, CORRECTION_INDEXES_KEPT};

pub(crate) use index::{CorrectedRecord, CorrectionIndex, InsertionKey, for_each_correction};
pub use reader::{CorrectedPosition, CorrectedReader};

/// The corrections that an index covers, which identify the index in the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Coverage {
    /// A partition of `TOPIC.corrections`.
    corrections: PartitionId,
    start: Offset,
    /// The offset after the last covered correction.
    end: Offset,
    /// The erased corrections that the index has too.
    shown: ShowErased,
    /// The number of erasures that had begun when the index was built. It may have the keys of later ones.
    hidings: u64,
}

/// The cache entry of one index. The first reader builds the index, while the others wait.
type Slot = Arc<OnceCell<Arc<CorrectionIndex>>>;

/// A cache of the most recently used correction indexes, so that successive reads of a partition
/// build only one.
pub struct CorrectionIndexes {
    /// The cached indexes, from the least to the most recently used.
    recent: Mutex<VecDeque<(Coverage, Slot)>>,
    /// Limits how many indexes are built at once, since any client can request another one.
    builds: Semaphore,
}

impl Default for CorrectionIndexes {
    fn default() -> Self {
        Self { recent: Mutex::default(), builds: Semaphore::new(CORRECTION_INDEX_BUILDS_MAX) }
    }
}

impl CorrectionIndexes {
    /// Returns the index of a local partition's retained corrections before the offset `end` of
    /// `TOPIC.corrections`. Builds it unless it is cached.
    pub(crate) async fn get(
        &self,
        db: &Database,
        partition: PartitionId,
        end: Offset,
        shown: ShowErased,
    ) -> Result<Arc<CorrectionIndex>, Error> {
        let Some(corrections) = db.views.catalog().corrections_partition(partition) else {
            return Ok(Arc::default());
        };
        let start = db.log.start_offset(corrections);
        if start >= end {
            return Ok(Arc::default());
        }

        let hidings = db.views.lock_erasures().hidings();
        let slot = self.slot(Coverage { corrections, start, end, shown, hidings });
        let build = async || {
            let _permit = self.builds.acquire().await.expect("the semaphore is never closed");
            CorrectionIndex::build(db, corrections, start..end, shown).await.map(Arc::new)
        };
        Ok(Arc::clone(slot.get_or_try_init(build).await?))
    }

    /// Returns the cache entry for these corrections, and makes it the most recently used. Creates
    /// it if necessary, which may evict the least recently used one.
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

    /// Drops all cached indexes. Their temporary files are removed once no reader uses them.
    pub fn clear(&self) {
        self.recent.lock().clear();
    }

    /// Evicts the indexes that include corrections which retention has removed, or whose topic was
    /// deleted.
    pub fn forget_removed(&self, reader: &Reader) {
        let catalog = reader.views.catalog();
        self.recent.lock().retain(|(Coverage { corrections, start, .. }, _)| {
            catalog.topic_name(corrections.topic).is_some()
                && reader.log.start_offset(*corrections) == *start
        });
    }
}
