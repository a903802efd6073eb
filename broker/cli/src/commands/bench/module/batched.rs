//! The baseline of the batch call: a consumer handles batches without a broker.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use logmill_model::{
    Clocks, Due, Entry, Failure, LogLevel, Offset, PlainBatch, Record, Timestamp, TopicName,
    Verdict,
};
use logmill_wasm::{
    BatchCall, BatchDriver, BatchInput, Claim, Instance, Seed, SharedStateBackend, StateBackend,
    StateError, StateLimitExceeded,
};
use parking_lot::Mutex;

use crate::Result;

const CALL: BatchCall = BatchCall { now: Timestamp::ZERO, seed: Seed::fixed(0) };

/// Encodes and handles `batch` repeatedly for `duration`, and returns the records per second.
pub(super) fn measure(
    instance: &mut Instance,
    topic: &TopicName,
    batch: &PlainBatch,
    duration: Duration,
) -> Result<f64> {
    let state: SharedStateBackend = Arc::new(Mutex::new(NoState));
    let mut input = BatchInput::default();
    let started = Instant::now();
    let mut records = 0_u64;
    while started.elapsed() < duration {
        input.begin(topic, 0, CALL.now);
        for record in batch.iter() {
            input.push(Offset::ZERO, &record);
        }
        let left = batch.record_count();
        let driver = Box::new(Countdown { record: Record::default(), left, unexpected: None });
        let (driver, stopped) = instance.handle_batch(&input, CALL, Arc::clone(&state), driver);
        if let Some(stopped) = stopped {
            anyhow::bail!("the module stopped with {stopped:?}");
        }
        anyhow::ensure!(!instance.needs_replacement(), "the module is running out of memory");
        let driver: Box<dyn Any> = driver;
        let driver = driver.downcast_ref::<Countdown>().context("the driver was replaced")?;
        if let Some(result) = &driver.unexpected {
            anyhow::bail!("the module returned {result:?}");
        }
        records += u64::from(left);
    }
    Ok(records as f64 / started.elapsed().as_secs_f64())
}

/// Ends a batch after its last record, or at the first that is not done.
struct Countdown {
    record: Record,
    left: u32,
    unexpected: Option<Result<Verdict, Failure>>,
}

impl BatchDriver for Countdown {
    fn record(&self) -> &Record {
        &self.record
    }

    fn log(&mut self, _: LogLevel, _: &str) {}

    fn settle(&mut self, result: Result<Verdict, Failure>, must_end: bool) -> Option<BatchCall> {
        if must_end || !matches!(result, Ok(Verdict::Done(_))) {
            self.unexpected = Some(result);
            return None;
        }
        self.left -= 1;
        (self.left > 0).then_some(CALL)
    }
}

/// An empty state that discards changes, like that of the baseline's single calls.
struct NoState;

type StateResult<T> = Result<T, StateError>;

impl StateBackend for NoState {
    fn get(&mut self, _: &str) -> StateResult<Option<Bytes>> {
        Ok(None)
    }

    fn set(&mut self, _: &str, _: Bytes) -> StateResult<()> {
        Ok(())
    }

    fn delete(&mut self, _: &str) -> StateResult<()> {
        Ok(())
    }

    fn claim(&mut self, _: &str) -> Result<Claim, StateLimitExceeded> {
        Ok(Claim::First)
    }

    fn get_entry(&mut self, _: &str) -> StateResult<Option<Bytes>> {
        Ok(None)
    }

    fn set_entry(&mut self, _: &str, _: Bytes, _: Option<Due>) -> StateResult<()> {
        Ok(())
    }

    fn delete_entry(&mut self, _: &str) -> StateResult<()> {
        Ok(())
    }

    fn scan_entries(&mut self, _: &str, _: Option<&str>, _: u32) -> StateResult<Vec<Entry>> {
        Ok(Vec::new())
    }

    fn table_row(&mut self, _: &str, _: &[u8]) -> StateResult<Option<Bytes>> {
        Ok(None)
    }

    fn event_time(&self) -> Timestamp {
        Timestamp::ZERO
    }

    fn clocks(&self) -> Clocks {
        Clocks::default()
    }

    fn disk_time(&self) -> Duration {
        Duration::ZERO
    }
}
