//! A run's budget of time, records, bytes and batches.

use std::time::Instant;

use logmill_log::StoredBatch;
use logmill_model::Compression;

use super::RunResult;
use super::blocker::Blocker;
use super::records::OpenBatch;
use crate::limits::{RUN_BYTES_MAX, RUN_DETAILS_MAX, RUN_TIME_MAX, SHARED_RUN_TIME_MAX};
use crate::modules::pool::Pool;
use crate::rules::FanOut;

/// A run's limits and its usage so far.
pub(crate) struct RunBudget {
    pool: Pool,
    pub(super) started: Instant,
    records_max: usize,
    /// The most that one output can become through bindings.
    fan_out: FanOut,
    /// Bytes of module state, claims and timer records.
    pub(super) bytes: usize,
    /// Bytes of decompressed batches, which stay in memory until the run ends.
    pub(super) decompressed: usize,
}

impl RunBudget {
    pub(crate) fn new(records_max: usize, fan_out: FanOut, pool: Pool) -> Self {
        Self { pool, started: Instant::now(), records_max, fan_out, bytes: 0, decompressed: 0 }
    }

    /// Decompresses a batch, and counts its memory.
    pub(super) fn open(&mut self, stored: &StoredBatch) -> Result<OpenBatch, Blocker> {
        let open = OpenBatch::new(stored)?;
        if stored.batch.compression() != Compression::None {
            self.decompressed += open.bytes();
        }
        Ok(open)
    }

    pub(super) fn is_exhausted(&self, result: &RunResult) -> bool {
        let time = self.started.elapsed();
        result.records >= self.records_max
            || self.fan_out.fills(&result.outputs, RUN_BYTES_MAX.saturating_sub(self.bytes))
            || result
                .decisions
                .as_ref()
                .is_some_and(|all| all.claims.len() + all.dead_letters.len() >= RUN_DETAILS_MAX)
            || time >= RUN_TIME_MAX
            || time >= SHARED_RUN_TIME_MAX && self.pool.has_waiting()
    }
}
