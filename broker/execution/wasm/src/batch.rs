//! The batch call: a consumer gets several records in one buffer, and settles each through the import
//! `settlement`.
//!
//! Crossing the component boundary costs per field, hardly per byte, so this takes about a third of the
//! time of `handle`. Each record is still an attempt of its own, with its own limits, random bytes, log
//! and verdict.

mod encoding;

use std::any::Any;

use logmill_model::{LogLevel, Record, Timestamp, Verdict};

use crate::bindings::logmill::module::settlement;
use crate::host::Host;
use crate::{Failure, Limits, Seed, failure};

pub use encoding::BatchInput;

/// The context of the attempt at one record of a batch.
#[derive(Clone, Copy)]
pub struct BatchCall {
    /// The time of the attempt; it does not advance during the attempt.
    pub now: Timestamp,
    /// The same seed gives the same random bytes.
    pub seed: Seed,
}

/// Receives the results of a batch, and decides after each record whether the guest continues. It is
/// called on the guest's thread, while the state of the call is not locked.
pub trait BatchDriver: Any + Send {
    /// The current record. Outputs that copy its headers keep their roles.
    fn record(&self) -> &Record;

    /// Receives a log line of the current record, before its result.
    fn log(&mut self, level: LogLevel, text: &str);

    /// Ends the attempt at the current record. A failure here is one that keeps the instance: the
    /// guest returned an error.
    ///
    /// With Some, the attempt at the next record of the input has begun. None ends the batch, and is
    /// required after its last record. It is also required with `must_end`: the instance
    /// [needs a replacement](crate::Instance::needs_replacement).
    fn settle(&mut self, result: Result<Verdict, Failure>, must_end: bool) -> Option<BatchCall>;
}

/// A running `handle-batch`.
pub(crate) struct Batch {
    pub driver: Box<dyn BatchDriver>,
    /// Whether `settle` has returned false, so that there is no current record.
    pub has_ended: bool,
    limits: Limits,
}

impl Batch {
    pub(crate) fn new(driver: Box<dyn BatchDriver>, limits: Limits) -> Self {
        Self { driver, has_ended: false, limits }
    }

    /// Fails if there is no current record.
    pub(crate) fn check_open(&self) -> Result<(), Failure> {
        if self.has_ended {
            return Err(failure::misuse("continues after `settle` returned false"));
        }
        Ok(())
    }
}

impl settlement::Host for Host {
    /// An error stops the guest and leaves the current record unsettled.
    fn settle(&mut self, verdict: Vec<u8>) -> wasmtime::Result<bool> {
        let Some(batch) = &mut self.batch else {
            return Err(failure::misuse("calls `settle` outside `handle-batch`").into());
        };
        batch.check_open()?;
        let bytes_max = self.requests.bytes_left();
        let result = match encoding::verdict(&verdict.into(), bytes_max, batch.limits.fuel())? {
            Ok(verdict) => Ok(self.requests.complete(verdict, &batch.driver.record().headers)),
            Err(text) => match failure::returned(&text, &self.budget) {
                failure if failure.instance_lost => return Err(failure.into()),
                failure => Err(failure),
            },
        };
        let mut lines = self.lines.lock();
        lines.finish();
        lines.forward(&mut |level, text| batch.driver.log(level, text));
        drop(lines);
        let deadline_ms = batch.limits.deadline_ms;
        self.budget.end();
        let must_end = self.budget.is_running_low();
        let Some(BatchCall { now, seed }) = batch.driver.settle(result, must_end) else {
            batch.has_ended = true;
            self.state = None;
            // The last record may have left no time in which to return.
            self.meter.begin(deadline_ms);
            return Ok(false);
        };
        self.begin(now, seed, deadline_ms);
        Ok(true)
    }
}
