//! The order in which routers and bindings handle the records of a commit. Performs no IO.
//!
//! A producer sends either ready-made batches, or a *list* of records that the broker splits into
//! one batch per partition. The records of a list are handled in the producer's order, across those
//! batches.

use logmill_model::{PlainBatch, RecordIndex, RecordRef};

/// A batch of produced records, or of a router's outputs for them.
pub trait InputBatch {
    fn records(&self) -> &PlainBatch;

    /// Returns the position of the produced record from which the record at `index` stems. A
    /// produced record stems from itself.
    fn produced(&self, index: u32) -> RecordIndex;
}

/// For each produced batch of a commit, the positions of its records in the list that their
/// producer sent. Empty if the producer sent batches.
#[derive(Debug, Clone, Default)]
pub struct InputOrder(pub Vec<Vec<usize>>);

impl InputOrder {
    pub(super) fn is_list(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the position of a produced record in the producer's list; `usize::MAX` if it is not
    /// in the list.
    fn position(&self, record: RecordIndex) -> usize {
        let indexes = self.0.get(record.append);
        let position = indexes.and_then(|indexes| indexes.get(record.index as usize));
        position.copied().unwrap_or(usize::MAX)
    }

    /// Visits all records in the order of the producer's list, with a router's outputs after the
    /// record from which they stem. Without a list, visits one batch after the other, so that only
    /// one is decompressed at a time.
    ///
    /// # Errors
    /// Returns the first error of `batches` or of `visit`.
    pub fn visit<B: InputBatch, E>(
        &self,
        batches: impl Iterator<Item = Result<B, E>>,
        mut visit: impl FnMut(&B, RecordRef<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if !self.is_list() {
            for batch in batches {
                let batch = batch?;
                for record in batch.records() {
                    visit(&batch, record)?;
                }
            }
            return Ok(());
        }

        let batches = batches.collect::<Result<Vec<B>, E>>()?;
        let mut records = Vec::new();
        for batch in &batches {
            for record in batch.records() {
                records.push((self.position(batch.produced(record.offset_delta)), batch, record));
            }
        }

        records.sort_by_key(|(position, ..)| *position);
        for (_, batch, record) in records {
            visit(batch, record)?;
        }
        Ok(())
    }
}
