//! Validates the batches of clients before they reach the engine.
//!
//! A compressed batch is decompressed once to be checked, and stored as it was sent. The memory for
//! that is limited for each batch, and reserved from a budget for all clients.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::RecordBatch;
use logmill_task::{Canceled, blocking_if};
use logmill_wire::Fault;
use tokio::sync::Semaphore;

use crate::limits;

/// Validates the batches of all clients.
#[derive(Debug)]
pub(crate) struct BatchValidator {
    /// The budget for decompressing batches, with one permit per decompressed byte. A holder of
    /// permits never waits for anything else.
    memory: Arc<Semaphore>,
}

impl Default for BatchValidator {
    fn default() -> Self {
        Self { memory: Arc::new(Semaphore::new(limits::DECOMPRESSED_BYTES_MAX)) }
    }
}

impl BatchValidator {
    /// Checks a batch's checksum and layout, and the limits on produced records. Returns the batch,
    /// and whether it has idempotency keys.
    pub(crate) async fn check(&self, bytes: Bytes, crc: u32) -> Result<(RecordBatch, bool), Fault> {
        let batch = RecordBatch::check(bytes, crc)?;
        let has_keys = match batch.plain() {
            Some(records) => records.check_produced()?,
            None => self.check_compressed(&batch).await?,
        };
        Ok((batch, has_keys))
    }

    /// Decompresses a batch to check its records, and returns whether any has an idempotency key. A
    /// large batch is checked on a blocking thread.
    async fn check_compressed(&self, batch: &RecordBatch) -> Result<bool, Fault> {
        let bytes = batch.records_bytes();
        let permits = u32::try_from(bytes).expect("bounded by BATCH_BYTES_MAX");
        let memory = Arc::clone(&self.memory).acquire_many_owned(permits).await;
        let memory = memory.expect("this semaphore is never closed");
        let batch = batch.clone();
        let check = move || {
            let checked = batch.decompressed().and_then(|records| records.check_produced());
            drop(memory);
            checked
        };

        let is_large = bytes > limits::DECOMPRESS_INLINE_BYTES_MAX;
        Ok(blocking_if(is_large, check).await.map_err(|Canceled| Fault::shutting_down())??)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Compression, Record};

    use super::*;

    fn batch(key: usize, value: usize) -> RecordBatch {
        let [key, value] = [key, value].map(|bytes| Some(vec![7; bytes].into()));
        let record = Record { key, value, ..Record::default() };
        let batch = RecordBatch::from_records([&record]).unwrap().compress(Compression::Zstd);
        assert_eq!(batch.compression(), Compression::Zstd);
        batch
    }

    #[tokio::test]
    async fn a_compressed_batch_waits_for_memory_and_frees_it() {
        let validator = BatchValidator::default();
        for (key, value, is_good) in
            [(0, 1000, true), (1_000_000, 16 << 20, true), (1_100_000, 0, false)]
        {
            let batch = batch(key, value);
            let all = u32::try_from(limits::DECOMPRESSED_BYTES_MAX).unwrap();
            let taken = validator.memory.acquire_many(all).await.unwrap();
            let mut check = std::pin::pin!(validator.check(batch.bytes().clone(), batch.crc()));
            tokio::select! {
                biased;
                _ = &mut check => panic!("no memory was free"),
                () = tokio::task::yield_now() => {}
            }
            drop(taken);
            assert_eq!(check.await.is_ok(), is_good);
            assert_eq!(validator.memory.available_permits(), limits::DECOMPRESSED_BYTES_MAX);
        }
    }
}
