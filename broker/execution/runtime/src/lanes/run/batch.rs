//! Passes several new records to a module in one call.
//!
//! The records are only a guess at what is next. The module reports each verdict as it goes, and the run
//! settles it and begins the next attempt as it would after a single call. If that attempt is not at the
//! next record passed, as for a timer, a duplicate or a parked key, the call ends.

use std::any::Any;

use logmill_model::{LogLevel, Offset, Record, Verdict};
use logmill_state::delivery::InputOffset;
use logmill_wasm::{BatchCall, BatchDriver, BatchInput, Failure};

use super::{Attempt, Run};
use crate::lanes::call::{Call, Consumer};
use crate::limits::{BATCH_CALL_BYTES, BATCH_CALL_RECORDS_MAX};

/// A run during a batch call.
struct BatchRun {
    run: Run,
    /// The module's current record, or the last one that it has settled.
    current: Attempt,
    /// The offsets of the records after it, in reverse order.
    following: Vec<Offset>,
    /// The attempt that has begun after the call's last record.
    next: Option<Attempt>,
    settled: usize,
}

impl Run {
    /// Whether a call is on a new record that others follow in its batch, and the instance takes batches.
    pub(super) fn can_batch(&mut self, call: &Call) -> bool {
        let open = self.order.open.as_ref();
        open.is_some_and(|(input, open)| *input == call.at.input && open.has_rest())
            && self.handler.as_mut().is_some_and(|handler| handler.as_batched().is_some())
    }

    /// Calls the module with the record of an attempt and the following ones. Returns the next attempt.
    pub(super) fn call_batch(mut self, current: Attempt) -> (Self, Option<Attempt>) {
        let mut handler = self.handler.take();
        let instance = handler.as_mut().and_then(|handler| handler.as_batched());
        let instance = instance.expect("`can_batch` has found the instance");
        let mut input = std::mem::take(&mut self.order.batch_input);
        let following = self.encode(&current.call, &mut input);
        let first = self.batch_call(&current.call);
        let state = self.store.shared();
        let driver = Box::new(BatchRun { run: self, current, following, next: None, settled: 0 });
        let (driver, unsettled) = instance.handle_batch(&input, first, state, driver);
        if instance.needs_replacement() {
            handler = None;
        }
        let driver = (driver as Box<dyn Any>).downcast().expect("the driver is returned as it was");
        let BatchRun { mut run, current, next, settled, .. } = *driver;
        run.order.batch_records = 2 * settled;
        run.order.batch_input = input;
        run.handler = handler;
        match unsettled.map(|called| Consumer::returned(&mut run.handler, &run.store, called)) {
            Some(Ok(result)) => run.conclude(&current, result),
            Some(Err(blocker)) => run.end_before(blocker),
            None => {}
        }
        let next = next.or_else(|| run.begin_next());
        (run, next)
    }

    /// Encodes the record of a call and those after it, whose offsets it returns in reverse order.
    fn encode(&self, call: &Call, input: &mut BatchInput) -> Vec<Offset> {
        let mut following = Vec::new();
        if let Some((_, open)) = &self.order.open {
            input.begin(&call.message.topic, call.message.partition, open.envelope.append_ts);
            let records_max = self.order.batch_records.clamp(2, BATCH_CALL_RECORDS_MAX);
            for (offset, record) in open.last_and_rest().take(records_max) {
                if input.bytes() >= BATCH_CALL_BYTES {
                    break;
                }
                input.push(offset, &record);
                following.push(offset);
            }
        }
        following.reverse();
        following.pop();
        following
    }

    fn batch_call(&self, call: &Call) -> BatchCall {
        BatchCall { now: call.now, seed: self.context.call_seed(call) }
    }
}

impl BatchDriver for BatchRun {
    fn record(&self) -> &Record {
        &self.current.call.message.record
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        self.run.context.log(&self.current.call, level, text);
    }

    fn settle(&mut self, result: Result<Verdict, Failure>, must_end: bool) -> Option<BatchCall> {
        self.run.conclude(&self.current, result);
        self.settled += 1;
        let offset = self.following.pop().filter(|_| !must_end)?;
        let next = self.run.begin_next()?;
        if next.call.at != (InputOffset { offset, ..self.current.call.at }) {
            self.next = Some(next);
            return None;
        }
        self.current = next;
        Some(self.run.batch_call(&self.current.call))
    }
}
