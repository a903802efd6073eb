//! Packs internal records into batches.

use std::borrow::Borrow;

use logmill_model::{BatchBuilder, Error, Record, RecordBatch};

/// Packs records into as few batches as possible, in order.
///
/// # Errors
/// If a record does not fit in a batch of its own.
pub fn batches(
    records: impl IntoIterator<Item = impl Borrow<Record>>,
) -> Result<Vec<RecordBatch>, Error> {
    let mut batches = Vec::new();
    let mut builder = BatchBuilder::default();
    for record in records {
        let record = record.borrow();
        if builder.push(record).is_err() {
            batches.push(std::mem::take(&mut builder).seal());
            builder.push(record)?;
        }
    }
    if !builder.is_empty() {
        batches.push(builder.seal());
    }
    Ok(batches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_too_large_for_one_batch_go_to_several_in_order() {
        let record = |byte| Record { value: Some(vec![byte; 900_000].into()), ..Record::default() };
        let batches = batches((0..5).map(record)).unwrap();
        let counts: Vec<u32> = batches.iter().map(RecordBatch::record_count).collect();
        assert_eq!(counts, [2, 2, 1]);
        let mut first = Vec::new();
        for batch in &batches {
            let records = batch.plain().unwrap();
            first.extend(records.iter().map(|record| record.value.unwrap()[0]));
        }
        assert_eq!(first, [0, 1, 2, 3, 4]);
    }
}
