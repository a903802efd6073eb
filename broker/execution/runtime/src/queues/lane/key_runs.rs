//! Leases consecutive records of a key together, as an SQS FIFO queue does.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_model::{Offset, Timestamp};
use logmill_state::delivery::NextOfKey;

use super::QueueLane;
use super::lease::is_full;
use crate::limits::{QUEUE_PASSED_OVER_MAX, QUEUE_RUNS_BEFORE_RETRY_MAX, QUEUE_SCAN_MAX};
use crate::queues::{Leased, QueuedRecord, Receive};

/// The progress of one receive.
struct Filling {
    lease: u64,
    now: Timestamp,
    /// How many records were read.
    scanned: usize,
}

impl QueueLane {
    /// Adds as many records of one key as possible to a lease, and then those of the next key.
    pub(super) async fn fill_key_runs(
        &mut self,
        wanted: &Receive,
        leased: &mut Leased,
        now: Timestamp,
    ) {
        let mut filling = Filling { lease: leased.id, now, scanned: 0 };
        let mut bytes = 0;
        // The first record of the current run.
        let mut run = None;
        while !is_full(wanted, leased, bytes) && filling.scanned < QUEUE_SCAN_MAX {
            let next = match run {
                Some(first) => self.continue_run(&mut filling, first).await,
                None => self.begin_run(&mut filling).await,
            };
            match next {
                Continue(Some(record)) => {
                    run = run.or(Some(record.offset));
                    if !self.add_to_lease(wanted, leased, &mut bytes, record) {
                        return;
                    }
                }
                Continue(None) => run = None,
                Break(()) => return,
            }
        }
    }

    /// The first record of a key that is not blocked: the longest due, or a new one. `None` if
    /// the caller should try again. Breaks if there is none.
    async fn begin_run(&mut self, filling: &mut Filling) -> ControlFlow<(), Option<QueuedRecord>> {
        filling.scanned += 1;
        let Some(due) = self.due_records(false, filling.now, 1).pop_front() else {
            return self.admit_new(filling.now).await;
        };
        if self.yields_to_new(due, filling).await
            && let Continue(new) = self.admit_new(filling.now).await
        {
            self.runs_before_retry += u32::from(new.is_some());
            return Continue(new);
        }
        self.runs_before_retry = 0;
        self.read_parked(due).await
    }

    /// Whether a due record is a retry that lets the next new record go first, because that has waited longer.
    /// A record that keeps failing would otherwise starve all other keys. The limits keep a backlog from
    /// starving the retry in turn.
    async fn yields_to_new(&mut self, due: Offset, filling: &Filling) -> bool {
        let Some(failed_ts) = self.driver.delivery.tried_ts(due) else { return false };
        self.runs_before_retry < QUEUE_RUNS_BEFORE_RETRY_MAX
            && filling.scanned < QUEUE_SCAN_MAX / 2
            && self.next_new(filling.now).await.is_some_and(|new| new.append_ts <= failed_ts)
    }

    /// The next record with the key of `first`; `None` if its run ends. Breaks if a read fails.
    async fn continue_run(
        &mut self,
        filling: &mut Filling,
        first: Offset,
    ) -> ControlFlow<(), Option<QueuedRecord>> {
        let Filling { lease, now, .. } = *filling;
        while filling.scanned < QUEUE_SCAN_MAX {
            filling.scanned += 1;
            match self.driver.delivery.next_of_key(lease, first, now) {
                NextOfKey::Parked(offset) => return self.read_parked(offset).await,
                NextOfKey::Unavailable => break,
                NextOfKey::New => {}
            }
            let Some(record) = self.next_new(now).await else { break };
            let info = self.info(&record);
            let delivery = &mut self.driver.delivery;
            if delivery.has_key_of(lease, first, record.offset, info) {
                return Continue(Some(record));
            }
            if delivery.open_records() >= QUEUE_PASSED_OVER_MAX
                || !delivery.pass_over(record.offset, info, now, now)
            {
                break;
            }
        }
        Continue(None)
    }

    /// Reads a parked record; `None` if it no longer exists. Breaks if the read fails.
    pub(super) async fn read_parked(
        &mut self,
        offset: Offset,
    ) -> ControlFlow<(), Option<QueuedRecord>> {
        match self.parked_record(offset).await {
            Ok(record) => Continue(record),
            Err(error) => {
                self.read_failed(offset, &error);
                Break(())
            }
        }
    }
}
