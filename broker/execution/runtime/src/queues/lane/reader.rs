//! Reads the records that a queue's lane delivers, and skips those that it never will.
//!
//! A *new* record is one at or after the cursor. The reader moves the cursor past transaction
//! markers, aborted and discarded records, records that retention or compaction has removed, and
//! records that the queue's expression or filter does not select. If a read fails, the reader
//! pauses the lane.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_model::{DeadLetter, LogLevel, Offset};
use logmill_state::delivery::AttemptResult;

use super::attempts::AttemptLog;
use super::batches::{BatchCache, DecodedBatch, StoredRecord};
use super::pause::ErrorPause;
use super::selector::{NewRecordAction, Selector};
use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::lanes::run::record_info;
use crate::limits::QUEUE_STEP_MAX;
use crate::queues::selection::Selection;
use crate::queues::{Leasing, QueuedRecord};

/// The result of looking for the next record to lease.
///
/// - `Continue(Some(record))`: this record is next.
/// - `Continue(None)`: the candidate was parked or no longer exists, so look again.
/// - `Break(())`: no record is available, or a read has failed.
pub(super) type NextRecord = ControlFlow<(), Option<QueuedRecord>>;

/// Reads the new and parked records of a queue's lane.
pub(super) struct RecordReader {
    pub(super) batches: BatchCache,
    /// `None` if the queue delivers all records.
    pub(super) selector: Option<Selector>,
    pub(super) pause: ErrorPause,
    /// Whether the queue skips discarded records.
    skips_discarded: bool,
    /// Whether the queue's leases never expire by default.
    has_unlimited_leases: bool,
    /// Whether offsets were skipped since the lane last considered a commit.
    has_skipped: bool,
    /// The last cursor position at which [`skip_empty`](Self::skip_empty) found a batch with
    /// records.
    records_at: Option<Offset>,
    /// The source's start offset when [`follow_retention`](Self::follow_retention) last ran.
    known_start: Offset,
}

impl RecordReader {
    pub(super) fn new(leasing: &Leasing, selection: Option<Selection>) -> Self {
        Self {
            batches: BatchCache::default(),
            selector: selection.map(Selector::from),
            pause: ErrorPause::default(),
            skips_discarded: leasing.settings.skip_discarded,
            has_unlimited_leases: leasing.settings.unlimited_leases,
            has_skipped: false,
            records_at: None,
            known_start: Offset::ZERO,
        }
    }

    /// Forgets the position in the source, after the lane has reloaded its durable cursor.
    pub(super) fn reset(&mut self) {
        self.batches.set_new_batch(None);
        self.known_start = Offset::ZERO;
    }

    /// Returns whether offsets were skipped since the last call. The lane commits a skip although
    /// no worker waits for it.
    pub(super) fn take_has_skipped(&mut self) -> bool {
        std::mem::take(&mut self.has_skipped)
    }

    /// Reads the next selected new record, whether or not its delay has passed. Returns `None` if
    /// there is none for now, if the next commit is full, or if the read fails.
    pub(super) async fn read_new(
        &mut self,
        driver: &mut LaneDriver,
        attempts: &mut AttemptLog,
    ) -> Option<QueuedRecord> {
        if driver.delivery.is_commit_full() {
            return None;
        }
        match self.next_selected(driver, attempts).await {
            Ok(record) => record,
            Err(error) => {
                self.pause.begin_after_read(driver, driver.delivery.cursor().next, &error);
                None
            }
        }
    }

    /// Reads the parked record at `offset`. If the record no longer exists, skips it and continues
    /// with `None`. Breaks if the read fails.
    pub(super) async fn read_parked(
        &mut self,
        driver: &mut LaneDriver,
        attempts: &mut AttemptLog,
        offset: Offset,
    ) -> NextRecord {
        let dead_letter = driver.dead_letter_of(offset);
        match self.batches.stored_record(driver, offset, dead_letter).await {
            Ok(Some(stored)) => Continue(Some(to_queued(driver, offset, stored))),
            Ok(None) => {
                self.skip_missing(driver, attempts, offset);
                Continue(None)
            }
            Err(error) => {
                self.pause.begin_after_read(driver, offset, &error);
                Break(())
            }
        }
    }

    /// Drops the new records that are not selected, and returns the first one that is. Returns
    /// `None` at the end of the source, or if the selector cannot decide now.
    async fn next_selected(
        &mut self,
        driver: &mut LaneDriver,
        attempts: &mut AttemptLog,
    ) -> Result<Option<QueuedRecord>, Error> {
        if let Some(selector) = &mut self.selector {
            selector.follow_filter();
        }
        loop {
            let Some(queued) = self.record_at_cursor(driver).await? else { return Ok(None) };
            let Some(selector) = &mut self.selector else { return Ok(Some(queued)) };
            let offset = queued.offset;
            match selector.check_new(driver, &self.batches, offset).await {
                NewRecordAction::Lease => return Ok(Some(queued)),
                NewRecordAction::Defer => return Ok(None),
                NewRecordAction::Pause(why) => {
                    self.pause.begin(&driver.status, why.into());
                    return Ok(None);
                }
                NewRecordAction::Drop => {
                    let info = || record_info(offset, &queued.record);
                    driver.delivery.settle(offset, AttemptResult::Dropped, info);
                    driver.delivery.note_skipped(offset);
                    attempts.report_unselected(driver, &queued);
                }
            }
        }
    }

    /// Returns the first record at or after the cursor, selected or not, or `None` at the end of
    /// the source.
    async fn record_at_cursor(
        &mut self,
        driver: &mut LaneDriver,
    ) -> Result<Option<QueuedRecord>, Error> {
        loop {
            self.skip_discarded(driver);
            let next = driver.delivery.cursor().next;
            let position = driver.source.position(next);
            if let Some(batch) = self.batches.new_batch_at(position) {
                if let Some(record) = batch.new_records(next).next() {
                    return Ok(Some(record));
                }
                // The batch is a transaction marker or aborted, or compaction has removed its last
                // records.
                driver.delivery.skip_to(batch.envelope.end_offset());
                self.has_skipped = true;
                continue;
            }

            if next >= driver.source.end() {
                return Ok(None);
            }
            if let Some(lost) = driver.source.accepted_loss(next) {
                driver.delivery.skip_lost(lost);
                continue;
            }

            self.batches.release(&driver.delivery);
            let Some(batch) = DecodedBatch::read(&driver.source, position).await? else {
                return Ok(None);
            };
            driver.delivery.skip_to(batch.envelope.base_offset);
            self.batches.set_new_batch(Some(batch));
        }
    }

    /// Whether the queue has an expression or a filter that may drop the record at the cursor now,
    /// without a worker.
    pub(super) fn may_drop_unselected(&self, driver: &LaneDriver) -> bool {
        let Some(selector) = &self.selector else { return false };
        selector.stopped_at != Some(driver.delivery.cursor().next)
            && !self.pause.is_active()
            && driver.delivery.has_room()
    }

    /// Drops a bounded number of the new records that are not selected. Returns the record at which
    /// that stops, if there is one.
    pub(super) async fn drop_unselected(
        &mut self,
        driver: &mut LaneDriver,
        attempts: &mut AttemptLog,
    ) -> Option<QueuedRecord> {
        let before = driver.delivery.cursor().next;
        let found = self.next_selected(driver, attempts).await;
        let next = driver.delivery.cursor().next;
        let is_stopped = match &found {
            Ok(Some(_)) => true,
            Ok(None) => next == before && !self.pause.is_active(),
            Err(error) => {
                self.pause.begin_after_read(driver, next, error);
                false
            }
        };

        if let Some(selector) = &mut self.selector {
            selector.stopped_at = is_stopped.then_some(next);
            selector.begin_step();
        }
        found.ok().flatten()
    }

    /// Moves the cursor past the discarded records at it, if the queue skips those.
    fn skip_discarded(&mut self, driver: &mut LaneDriver) {
        if self.skips_discarded {
            let next = driver.delivery.cursor().next;
            let kept = driver.db.views.discards().of(driver.id.source).skip(next);
            driver.delivery.skip_to(kept);
            self.has_skipped |= kept > next;
        }
    }

    /// Whether [`skip_empty`](Self::skip_empty) has nothing to skip: the cursor is at the end of
    /// the source, or at a batch that is known to have records.
    pub(super) fn is_at_record_or_end(&self, driver: &LaneDriver) -> bool {
        self.records_at == Some(driver.delivery.cursor().next) || !driver.has_unread()
    }

    /// Moves the cursor past discarded records and a bounded number of batches without records,
    /// such as transaction markers and aborted batches. They would otherwise count as lag until a
    /// worker polls. Returns whether the cursor has moved.
    pub(super) async fn skip_empty(&mut self, driver: &mut LaneDriver) -> bool {
        let before = driver.delivery.cursor().next;
        for _ in 0..QUEUE_STEP_MAX {
            self.skip_discarded(driver);
            if self.is_at_record_or_end(driver) {
                break;
            }

            let next = driver.delivery.cursor().next;
            let source = &driver.source;
            // The lane reports an error when it needs the record.
            let Ok(Some(stored)) = source.batch_at(source.position(next)).await else { break };
            if stored.envelope.records > 0 {
                self.records_at = Some(next);
                break;
            }
            driver.delivery.skip_to(stored.envelope.end_offset());
            self.has_skipped = true;
        }
        driver.delivery.cursor().next > before
    }

    /// Skips the records that retention has removed, if the start of the source has moved since the
    /// last call.
    pub(super) fn follow_retention(&mut self, driver: &mut LaneDriver, attempts: &mut AttemptLog) {
        let start = driver.source.start();
        if start != self.known_start {
            self.known_start = start;
            self.skip_removed(driver, attempts);
        }
    }

    /// Skips records that retention has removed, as many as fit in one commit. Returns their
    /// number.
    pub(super) fn skip_removed(
        &mut self,
        driver: &mut LaneDriver,
        attempts: &mut AttemptLog,
    ) -> u64 {
        let start = driver.source.start();
        let now = driver.db.clock.now();
        let mut removed = driver.delivery.skip_removed(start, QUEUE_STEP_MAX, now);
        // An unlimited lease would otherwise outlast its record forever.
        if self.has_unlimited_leases {
            removed += driver.delivery.skip_removed_leases(start, QUEUE_STEP_MAX, now);
        }

        if removed > 0 {
            attempts.forget_settled_spans(&driver.delivery);
            self.has_skipped = true;
            log_removed(driver, removed, start);
        }
        removed
    }

    /// Skips a parked record that could not be read because retention or compaction has removed it
    /// or its dead letter.
    pub(super) fn skip_missing(
        &mut self,
        driver: &mut LaneDriver,
        attempts: &mut AttemptLog,
        offset: Offset,
    ) {
        if driver.dead_letter_of(offset).is_none() && offset < driver.source.start() {
            driver.delivery.skip_removed_record(offset, driver.db.clock.now());
            attempts.forget_span(offset);
            self.has_skipped = true;
            log_removed(driver, 1, offset.next());
        } else if let Some(dead_letter) = driver.delivery.remove_missing(offset) {
            driver.spec.report_lost(offset, dead_letter, driver.db.clock.now());
        }
    }
}

/// Prepares the parked record at `offset` for delivery. Leasing it sets its attempt number.
fn to_queued(driver: &LaneDriver, offset: Offset, stored: StoredRecord) -> QueuedRecord {
    let parked = driver.delivery.parked_record(offset);
    let first_failed_ts = match parked.and_then(|parked| parked.failed.as_deref()) {
        Some(failed) if failed.attempts > 0 => Some(failed.first_failed_ts),
        _ => None,
    };

    let StoredRecord { record, append_ts, hops, lineage, is_redriven } = stored;
    let redriven_from = is_redriven.then(|| Box::new(record.clone()));
    let record = if is_redriven { DeadLetter::original(&record) } else { record };
    QueuedRecord {
        offset,
        append_ts: append_ts.unwrap_or(record.create_ts),
        attempt: 1,
        first_failed_ts,
        tried_ts: driver.delivery.tried_ts(offset),
        edited_ts: redriven_from.as_deref().and_then(DeadLetter::edited_ts),
        redriven_from,
        hops,
        lineage,
        record,
    }
}

/// Warns that retention has removed a number of unprocessed `records` before offset `before`.
fn log_removed(driver: &LaneDriver, records: u64, before: Offset) {
    let spec = &driver.spec;
    let text = format!(
        "retention removed unprocessed records ({records}) before offset {before} of {}/{}",
        spec.topic, spec.source.index
    );
    spec.log.write(driver.db.clock.now(), LogLevel::Warn, None, &text);
    tracing::warn!(records, %before, "retention removed unprocessed records; the lane continues");
}
