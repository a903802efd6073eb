//! The batched baseline of `logmill bench module`: a consumer module handles a whole batch per
//! call, without a broker.

use std::any::Any;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use logmill_model::{EncodedRecord, Failure, LogLevel, PlainBatch, TopicName, Verdict, VerdictRef};
use logmill_wasm::{Attempt, BatchDriver, Instance, Seed, StateBackend};

use crate::Result;

/// Has `instance` handle `batch` repeatedly for `duration`, and returns the records per second.
pub(super) fn measure(
    instance: &mut Instance,
    topic: &TopicName,
    batch: &PlainBatch,
    duration: Duration,
) -> Result<f64> {
    let started = Instant::now();
    let mut handled = 0_u64;
    while started.elapsed() < duration {
        let records = batch.iter().map(|record| batch.share(&record)).collect();
        let driver =
            Box::new(Records { topic: topic.clone(), records, current: 0, unexpected: None });
        let (driver, stopped) = instance.handle_batch(driver);
        if let Some(stopped) = stopped {
            anyhow::bail!("the module stopped with {stopped:?}");
        }
        anyhow::ensure!(!instance.needs_replacement(), "the module is running out of memory");
        let driver: Box<dyn Any> = driver;
        let driver = driver.downcast_ref::<Records>().context("the driver was replaced")?;
        if let Some(result) = &driver.unexpected {
            anyhow::bail!("the module returned {result}");
        }
        handled += u64::from(batch.record_count());
    }
    Ok(handled as f64 / started.elapsed().as_secs_f64())
}

/// Feeds the records of one batch to a module. It ends the batch after the last record, or at the
/// first whose verdict is not `Done`.
struct Records {
    topic: TopicName,
    records: Vec<EncodedRecord>,
    /// The index of the record that the module is handling.
    current: usize,
    /// The result that ended the batch early, as text for the error.
    unexpected: Option<String>,
}

impl BatchDriver for Records {
    fn attempt(&self) -> Attempt<'_> {
        Attempt::new(&self.topic, &self.records[self.current])
    }

    fn seed(&self) -> Seed {
        Seed::fixed(0)
    }

    fn state(&mut self) -> Option<&mut dyn StateBackend> {
        None
    }

    fn log(&mut self, _: LogLevel, _: &str) {}

    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool {
        if must_end || !matches!(result, Ok(Verdict::Done(_))) {
            self.unexpected = Some(format!("{result:?}"));
            return false;
        }
        self.current += 1;
        self.current < self.records.len()
    }
}
