//! Limits the time, records, bytes and batches of one run of a module, so that its result fits in
//! one commit and other lanes get their turn.
//!
//! *Due* records are parked records that are ready for a retry. They come first in a run, but get
//! only a share of its budget while new records wait.

use std::time::{Duration, Instant};

use logmill_log::StoredBatch;
use logmill_model::Compression;

use super::RunResult;
use super::records::OpenBatch;
use crate::lanes::blocker::Blocker;
use crate::limits::{RUN_BYTES_MAX, RUN_DETAILS_MAX, RUN_TIME_MAX, SHARED_RUN_TIME_MAX};
use crate::modules::pool::{Payer, Pool};
use crate::rules::FanOut;

/// How many checks of a run's budget pass between two readings of the clock, unless the timer that
/// interrupts a running module every millisecond fires first. A reading would be a noticeable part
/// of a fast attempt.
const UNTIMED_STEPS: u32 = 32;

/// A run's limits and its usage so far.
pub(crate) struct RunBudget {
    /// The thread pool that executes the run. The run ends earlier while others wait for this pool.
    pool: Pool,
    /// The deployment to which the pool charges the run's time.
    payer: Payer,
    pub(super) started: Instant,
    /// The time that the run spent on due records before they gave way to new ones. It does not
    /// count toward the run's time limit, so that the new records get the full time.
    due_time: Duration,
    records_max: usize,
    /// The number of checks that remain until the clock is read again.
    untimed_steps: u32,
    /// The most that one output can grow to when bindings copy it.
    fan_out: FanOut,
    /// The bytes of module state, claims and timer records that the run has added to its commit.
    pub(super) bytes: usize,
    /// The bytes of the batches that the run has decompressed, which stay in memory until it ends.
    pub(super) decompressed: usize,
}

impl RunBudget {
    pub(crate) fn new(records_max: usize, fan_out: FanOut, pool: Pool, payer: Payer) -> Self {
        Self {
            pool,
            payer,
            started: Instant::now(),
            due_time: Duration::ZERO,
            records_max,
            untimed_steps: 0,
            fan_out,
            bytes: 0,
            decompressed: 0,
        }
    }

    /// Decompresses a batch, and counts its memory.
    pub(super) fn open(&mut self, stored: &StoredBatch) -> Result<OpenBatch, Blocker> {
        let open = OpenBatch::new(stored)?;
        if stored.batch.compression() != Compression::None {
            self.decompressed += open.bytes();
        }
        Ok(open)
    }

    /// Makes the next check read the clock, because a millisecond or more may have passed.
    pub(super) fn tick(&mut self) {
        self.untimed_steps = 0;
    }

    /// Whether the run has used up its time, which is shorter while others wait for a thread. Reads
    /// the clock only now and then.
    fn is_out_of_time(&mut self) -> bool {
        if self.untimed_steps > 0 {
            self.untimed_steps -= 1;
            return false;
        }
        let time = self.started.elapsed().saturating_sub(self.due_time);
        let is_out = time >= RUN_TIME_MAX
            || time >= SHARED_RUN_TIME_MAX && self.pool.is_contended(&self.payer);
        self.untimed_steps = if is_out { 0 } else { UNTIMED_STEPS };
        is_out
    }

    /// Whether the due records have had their share of the run: half of its records or bytes, or
    /// all of its time. If so, the time starts over, so that even a slow module reaches a new
    /// record.
    pub(super) fn ends_due_share(&mut self, result: &RunResult) -> bool {
        let is_used = result.records >= self.records_max / 2
            || result.outputs.bytes() + self.bytes >= RUN_BYTES_MAX / 2
            || self.is_out_of_time();
        if is_used {
            self.due_time = self.started.elapsed();
        }
        is_used
    }

    /// Whether the run must end because it has reached a limit. The run checks this after each
    /// record or entry.
    #[inline]
    pub(super) fn is_exhausted(&mut self, result: &RunResult) -> bool {
        result.records >= self.records_max
            || self.fan_out.fills(&result.outputs, RUN_BYTES_MAX.saturating_sub(self.bytes))
            || result.decisions.as_ref().is_some_and(|all| all.details() >= RUN_DETAILS_MAX)
            || self.is_out_of_time()
    }
}
