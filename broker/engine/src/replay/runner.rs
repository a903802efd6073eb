//! Reprocesses the records of one partition sequentially, each until it is settled.
//!
//! The caller supplies the time. In a dry run that is when the record was first handled, or when
//! its retry is due, so **no real time passes** and results are deterministic. Nothing is written;
//! outputs are returned to the caller.

use logmill_model::{Envelope, Offset, Record, Timestamp};
use logmill_state::delivery::{AttemptResult, RecordWrite};
use logmill_state::internal::ParkedRecord;
use logmill_wasm::Failure;
use logmill_wire::Decision;

use super::store::ReplayStore;
use crate::lanes::call::{CallOutcome, Consumer};
use crate::lanes::run::Blocker;
use crate::modules::handler::Handler;

/// One module instance and its accumulated state.
pub(crate) struct Runner {
    pub(crate) consumer: Consumer,
    pub(crate) store: ReplayStore,
    /// None before the first call, and after a call has lost the instance.
    handler: Option<Box<dyn Handler>>,
}

/// The outcome of a record.
#[derive(Debug)]
pub(crate) struct Handled {
    pub(crate) decision: Decision,
    pub(crate) outputs: Vec<RecordWrite>,
    pub(crate) dead_letter: Option<RecordWrite>,
    /// The failed attempts in order, each with its requested retry delay in milliseconds.
    pub(crate) failures: Vec<(Failure, Option<u64>)>,
    /// The module's reason for dropping the record.
    pub(crate) dropped: Option<String>,
}

impl Runner {
    pub(crate) fn new(consumer: Consumer, store: ReplayStore) -> Self {
        Self { consumer, store, handler: None }
    }

    /// Drops the instance but keeps the state.
    pub(crate) fn restart(&mut self) {
        self.handler = None;
    }

    /// Selects the seeds of the next records. A change drops the instance, as the upgrade did.
    pub(super) fn use_legacy_seeds(&mut self, is_legacy: bool) {
        if std::mem::replace(&mut self.consumer.uses_legacy_seeds, is_legacy) != is_legacy {
            self.restart();
        }
    }

    /// The memory of the instance, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.handler.as_ref().map_or(0, |handler| handler.memory_bytes())
    }

    /// Handles a record. `time` maps an attempt's number, from 1, and due time to the time at which
    /// it runs, or to `None` to cancel it.
    ///
    /// # Errors
    /// The record was not handled.
    pub(crate) fn handle(
        &mut self,
        offset: Offset,
        envelope: &Envelope,
        record: Record,
        time: &dyn Fn(u32, Timestamp) -> Option<Timestamp>,
    ) -> Result<Handled, Blocker> {
        let now = time(1, envelope.append_ts).ok_or(Blocker::Canceled)?;
        let mut call = self.consumer.first_attempt(offset, envelope, record, now);
        let mut failures = Vec::new();
        let mut dead_letter = None;
        let mut dropped = None;
        loop {
            let outcome = self.consumer.call(&mut self.handler, &self.store, &call, None)?;
            let (decision, outputs) = match outcome {
                CallOutcome::Done(outputs) => (Decision::Done, outputs),
                CallOutcome::Dropped(why) => {
                    dropped = Some(why);
                    (Decision::Dropped, Vec::new())
                }
                CallOutcome::Duplicate => (Decision::Duplicate, Vec::new()),
                CallOutcome::TooManyHops => (Decision::TooManyHops, Vec::new()),
                CallOutcome::Expired => (Decision::Expired, Vec::new()),
                CallOutcome::Failed(failure, after_ms) => {
                    let reason = failure.reason;
                    let result = AttemptResult::Failed { reason, at: call.now, after_ms };
                    let failed = call.failed.take().map(Box::new);
                    let before = ParkedRecord { failed, ..ParkedRecord::new(0, 0) };
                    let policy = &self.consumer.spec.policy;
                    let (failed, is_last) =
                        policy.fail(offset, Some(&before), result).expect("the attempt failed");
                    if is_last {
                        let letter = self.consumer.dead_letter(&call, &failure, &failed);
                        dead_letter = Some(letter);
                        failures.push((failure, None));
                        (Decision::DeadLettered(reason), Vec::new())
                    } else {
                        self.store.settle(Decision::Retried(reason));
                        failures.push((failure, after_ms));
                        let next = time(failed.attempts.saturating_add(1), failed.retry_at);
                        call.retry(next.ok_or(Blocker::Canceled)?, failed);
                        continue;
                    }
                }
            };
            self.store.settle(decision);
            return Ok(Handled { decision, outputs, dead_letter, failures, dropped });
        }
    }
}
