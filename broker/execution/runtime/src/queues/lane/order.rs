//! Decides in which order a queue's lane leases its records.
//!
//! A *new* record is one at or after the cursor. A parked record is *due* once its backoff or delay
//! has passed and no earlier record of its key blocks it. Due records normally go before new ones.
//! Three features change that:
//!
//! - **Delays.** A new record is not leased until its delay has passed. If a later record may be
//!   due earlier, the delayed one is parked.
//! - **Priorities.** The lane parks each new record with its priority, and leases the parked ones
//!   in that order. So the memory budget for parked records limits how far a record can overtake
//!   others.
//! - **Key runs.** A *key run* is a sequence of consecutive records of one key that are leased
//!   together, as in an SQS FIFO queue. Records of other keys that lie in between are parked.

use std::collections::VecDeque;
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use logmill_model::{Offset, Order, Timestamp};
use logmill_state::clock::Clock;
use logmill_state::delivery::{Admission, Delivery, NextOfKey, RecordInfo};

use super::attempts::AttemptLog;
use super::reader::{NextRecord, RecordReader};
use crate::lanes::driver::LaneDriver;
use crate::lanes::run::record_info;
use crate::limits::{
    QUEUE_PASSED_OVER_MAX, QUEUE_RECORDS_BEFORE_RETRY_MAX, QUEUE_RUNS_BEFORE_RETRY_MAX,
    QUEUE_SCAN_MAX,
};
use crate::queues::{Leasing, QueuedRecord, RetryPosition, takes_default_delay};

/// Chooses the record that a queue's lane leases next.
pub(super) struct LeaseOrder {
    /// Whether the queue delivers the records of a key, or of the whole partition, in order.
    is_ordered: bool,
    /// The highest priority of a record; 0 if the queue has no priorities.
    max_priority: u8,
    /// The delay of every record, in milliseconds after its append; 0 for none.
    delay_ms: u64,
    /// The delay in milliseconds of the messages of SNS and AMQP, which [take the default
    /// delay](takes_default_delay). It applies only if the queue does not delay every record.
    default_delay_ms: u64,
    /// When the delay of the next new record ends, as of the last time that the lane read it;
    /// `None` if it was not delayed.
    delayed_until: Option<Timestamp>,
    /// How many key runs of new records were leased ahead of a due retry since a parked record last
    /// began a key run.
    runs_before_retry: u32,
}

/// The progress of filling one lease with key runs.
pub(super) struct KeyRunScan {
    lease: u64,
    now: Timestamp,
    /// The number of records examined so far.
    scanned: usize,
    /// The first record of the current key run; `None` between two key runs.
    first: Option<Offset>,
}

impl KeyRunScan {
    pub(super) fn new(lease: u64, now: Timestamp) -> Self {
        Self { lease, now, scanned: 0, first: None }
    }

    /// Whether the scan has examined as many records as one receive may.
    pub(super) fn is_exhausted(&self) -> bool {
        self.scanned >= QUEUE_SCAN_MAX
    }
}

impl LeaseOrder {
    pub(super) fn new(driver: &LaneDriver, leasing: &Leasing) -> Self {
        Self {
            is_ordered: driver.spec.policy.order != Order::None,
            max_priority: leasing.settings.max_priority,
            delay_ms: leasing.settings.delay_ms,
            default_delay_ms: leasing.settings.default_delay_ms,
            delayed_until: None,
            runs_before_retry: 0,
        }
    }

    /// Whether the queue delivers the records of a key, or of the whole partition, in order.
    pub(super) fn is_ordered(&self) -> bool {
        self.is_ordered
    }

    pub(super) fn has_priorities(&self) -> bool {
        self.max_priority > 0
    }

    /// Returns the key and the priority with which a record is parked or leased.
    pub(super) fn info(&self, queued: &QueuedRecord) -> RecordInfo {
        let mut info = if self.is_ordered {
            record_info(queued.offset, &queued.record)
        } else {
            // The key is irrelevant without ordering.
            RecordInfo::new(1)
        };
        if self.has_priorities() {
            info.priority = queued.record.priority().min(self.max_priority);
        }
        info
    }

    /// Returns when the delay of a new record ends; [`Timestamp::ZERO`] if it has no delay.
    fn due_at(&self, queued: &QueuedRecord) -> Timestamp {
        if self.delay_ms > 0 {
            queued.append_ts.plus_ms(self.delay_ms)
        } else if self.default_delay_ms > 0 && takes_default_delay(&queued.record) {
            queued.append_ts.plus_ms(self.default_delay_ms)
        } else {
            Timestamp::ZERO
        }
    }

    /// Returns the remaining delay of the next new record, as of the last time that the lane read
    /// it; `None` if there is none.
    pub(super) fn remaining_delay(&self, clock: &Clock) -> Option<Duration> {
        let due = self.delayed_until?;
        let ms = clock.now().ms_until(due);
        (ms > 0).then(|| Duration::from_millis(ms))
    }

    /// Forgets the delay of the next new record, because the cursor has moved to another record.
    pub(super) fn forget_delay(&mut self) {
        self.delayed_until = None;
    }

    /// Whether a record may be available: a parked one is due, or there is a new one that is not
    /// known to be delayed.
    pub(super) fn has_available(&self, driver: &LaneDriver) -> bool {
        let is_delayed = self.remaining_delay(&driver.db.clock).is_some();
        (!is_delayed && driver.has_new()) || driver.next_due() == Some(Duration::ZERO)
    }

    /// Parks the next new record with its priority, until its delay ends. Returns `false` if there
    /// is no room.
    pub(super) fn park_new(
        &self,
        delivery: &mut Delivery,
        queued: &QueuedRecord,
        now: Timestamp,
    ) -> bool {
        delivery.pass_over(queued.offset, self.info(queued), now, self.due_at(queued))
    }

    /// Moves a record that was just parked for a retry to the `position` that its worker chose. Has
    /// no effect in a queue with priorities.
    pub(super) fn place_retry(
        &self,
        driver: &mut LaneDriver,
        offset: Offset,
        position: RetryPosition,
    ) {
        if self.has_priorities() {
            return;
        }
        let behind = match position {
            RetryPosition::Front => return,
            RetryPosition::Back => driver.source.end(),
            RetryPosition::BehindNext => {
                let next = driver.delivery.cursor().next;
                driver.source.end().min(Offset(next.0 + QUEUE_RECORDS_BEFORE_RETRY_MAX))
            }
        };
        driver.delivery.move_to_back(offset, behind);
    }

    /// Returns up to `max` due records for a worker without a session: by priority if the queue has
    /// priorities, and otherwise those that have been due the longest.
    pub(super) fn due_for_poll(
        &self,
        delivery: &mut Delivery,
        now: Timestamp,
        max: usize,
    ) -> VecDeque<Offset> {
        if self.has_priorities() {
            delivery.oldest_due_records(now, max)
        } else {
            delivery.due_records(now, max).into_iter().collect()
        }
    }

    /// Reads the first of the `due` records that is still due, or a new record if there is none or
    /// the new one precedes it.
    pub(super) async fn next_to_lease(
        &mut self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        due: &mut VecDeque<Offset>,
        now: Timestamp,
    ) -> NextRecord {
        while due.front().is_some_and(|offset| !driver.delivery.is_due(*offset, now)) {
            due.pop_front();
        }
        let Some(&offset) = due.front() else {
            return self.admit_new(driver, reader, attempts, now).await;
        };

        if driver.delivery.is_behind_new(offset)
            && let Continue(new) = self.admit_new(driver, reader, attempts, now).await
        {
            return Continue(new);
        }
        reader.read_parked(driver, attempts, offset).await
    }

    /// Reads the next new record whose delay has passed. If an earlier record of its key blocks it,
    /// parks it and continues with `None`. Breaks if there is no such record, or no room for it.
    async fn admit_new(
        &mut self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        now: Timestamp,
    ) -> NextRecord {
        let Some(record) = self.next_undelayed(driver, reader, attempts, now).await else {
            return Break(());
        };
        let info = self.info(&record);
        match driver.delivery.admit(record.offset, || info) {
            Admission::Now => Continue(Some(record)),
            Admission::Later => Continue(None),
            Admission::Full => Break(()),
        }
    }

    /// Reads the next new record whose delay has passed. Parks the delayed records before it, if
    /// they may be overtaken.
    async fn next_undelayed(
        &mut self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        now: Timestamp,
    ) -> Option<QueuedRecord> {
        // Unless all records have the same delay, a later one may be due earlier.
        let may_overtake = self.delay_ms == 0 && !self.is_ordered;
        for _ in 0..QUEUE_SCAN_MAX {
            let record = reader.read_new(driver, attempts).await?;
            self.delayed_until = None;
            let due = self.due_at(&record);
            if due <= now {
                return Some(record);
            }

            let is_parked = may_overtake && self.park_new(&mut driver.delivery, &record, now);
            if !is_parked {
                self.delayed_until = Some(due);
                break;
            }
        }
        None
    }

    /// Reads the next record of the current key run, or the first record of another key if there is
    /// no current run.
    pub(super) async fn next_in_key_runs(
        &mut self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        scan: &mut KeyRunScan,
    ) -> NextRecord {
        let next = match scan.first {
            Some(first) => self.continue_key_run(driver, reader, attempts, scan, first).await?,
            None => self.begin_key_run(driver, reader, attempts, scan).await?,
        };
        match &next {
            Some(record) => scan.first = scan.first.or(Some(record.offset)),
            None => scan.first = None,
        }
        Continue(next)
    }

    /// Reads the first record of a key that is not blocked: the parked record that has been due the
    /// longest, or a new one.
    async fn begin_key_run(
        &mut self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        scan: &mut KeyRunScan,
    ) -> NextRecord {
        let now = scan.now;
        scan.scanned += 1;
        let Some(due) = self.due_for_poll(&mut driver.delivery, now, 1).pop_front() else {
            return self.admit_new(driver, reader, attempts, now).await;
        };

        // A retry lets a new record go first if that has waited longer. A record that keeps failing
        // would otherwise starve all other keys. The two limits keep a backlog from starving the
        // retry in turn.
        if let Some(failed_ts) = driver.delivery.tried_ts(due)
            && self.runs_before_retry < QUEUE_RUNS_BEFORE_RETRY_MAX
            && scan.scanned < QUEUE_SCAN_MAX / 2
        {
            let new = self.next_undelayed(driver, reader, attempts, now).await;
            if new.is_some_and(|new| new.append_ts <= failed_ts)
                && let Continue(new) = self.admit_new(driver, reader, attempts, now).await
            {
                self.runs_before_retry += u32::from(new.is_some());
                return Continue(new);
            }
        }

        self.runs_before_retry = 0;
        reader.read_parked(driver, attempts, due).await
    }

    /// Reads the next record with the key of the leased record `first`. Continues with `None` if
    /// the key run ends.
    async fn continue_key_run(
        &mut self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        scan: &mut KeyRunScan,
        first: Offset,
    ) -> NextRecord {
        let KeyRunScan { lease, now, .. } = *scan;
        while !scan.is_exhausted() {
            scan.scanned += 1;
            match driver.delivery.next_of_key(lease, first, now) {
                NextOfKey::Parked(offset) => {
                    return reader.read_parked(driver, attempts, offset).await;
                }
                NextOfKey::Unavailable => break,
                NextOfKey::New => {}
            }

            let Some(record) = self.next_undelayed(driver, reader, attempts, now).await else {
                break;
            };
            let info = self.info(&record);
            let delivery = &mut driver.delivery;
            if delivery.has_key_of(lease, first, record.offset, info) {
                return Continue(Some(record));
            }

            // The record has another key. Park it to reach the later ones.
            if delivery.open_records() >= QUEUE_PASSED_OVER_MAX
                || !delivery.pass_over(record.offset, info, now, now)
            {
                break;
            }
        }
        Continue(None)
    }

    /// Reads a record out of turn: the parked record at `offset`, or else the first new record at
    /// or after `offset`. Parks the new records before that one. Returns `None` if the record is
    /// gone, or cannot be reached now.
    pub(super) async fn read_out_of_turn(
        &self,
        driver: &mut LaneDriver,
        reader: &mut RecordReader,
        attempts: &mut AttemptLog,
        offset: Offset,
        now: Timestamp,
    ) -> Option<QueuedRecord> {
        if offset < driver.delivery.cursor().next {
            return reader.read_parked(driver, attempts, offset).await.continue_value().flatten();
        }
        loop {
            let record = reader.read_new(driver, attempts).await?;
            if record.offset >= offset {
                return Some(record);
            }
            if !self.park_new(&mut driver.delivery, &record, now) {
                return None;
            }
        }
    }
}
