//! The order in which routers and bindings handle the records of a commit. Pure.

use logmill_model::{PlainBatch, RecordIndex, RecordRef};

use crate::Error;

/// A batch of produced records, or of a router's outputs for them.
pub trait InputBatch {
    fn records(&self) -> &PlainBatch;

    /// The produced record that the one at this index is, or stems from.
    fn produced(&self, index: u32) -> RecordIndex;
}

/// For each produced batch of a commit, the indexes of its records in the list that their producer gave. Empty if
/// the producer gave batches.
#[derive(Debug, Clone, Default)]
pub struct InputOrder(pub Vec<Vec<usize>>);

impl InputOrder {
    pub(super) fn is_list(&self) -> bool {
        !self.0.is_empty()
    }

    fn position(&self, record: RecordIndex) -> usize {
        let indexes = self.0.get(record.append);
        let position = indexes.and_then(|indexes| indexes.get(record.index as usize));
        position.copied().unwrap_or(usize::MAX)
    }

    /// Visits all records in the order of the list, with outputs after their source. Without a list, visits one
    /// batch after the other, so that only one is decompressed at a time.
    pub fn visit<B: InputBatch>(
        &self,
        batches: impl Iterator<Item = Result<B, Error>>,
        mut visit: impl FnMut(&B, RecordRef<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.is_list() {
            for batch in batches {
                let batch = batch?;
                for record in batch.records() {
                    visit(&batch, record)?;
                }
            }
            return Ok(());
        }
        let batches = batches.collect::<Result<Vec<B>, Error>>()?;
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
