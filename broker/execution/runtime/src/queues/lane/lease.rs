//! Chooses the records of a lease: those that are due again, and new ones.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use logmill_model::{BatchBuilder, CommitClass, Offset, Order, Timestamp};
use logmill_state::delivery::Admission;
use logmill_state::internal::{Lease, Lessee};
use tokio::time::Instant;

use super::QueueLane;
use super::rate::Allowance;
use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::lanes::source::corruption;
use crate::lanes::traced::TracedAttempt;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_SCAN_MAX, QUEUE_SPANS_MAX};
use crate::queues::{
    Leased, Leasing, LesseeKind, QueuedRecord, Receive, ReceiveMode, takes_default_delay,
};

/// Whether a lease with records of this many `bytes` can take no other, so that none must be read.
pub(super) fn is_full(wanted: &Receive, leased: &Leased, bytes: usize) -> bool {
    leased.records.len() >= wanted.records_max || bytes > wanted.bytes_max
}

impl QueueLane {
    /// Skips the records that were removed. Returns `false` if nothing may be leased now.
    pub(super) fn prepare_lease(&mut self) -> bool {
        if self.leasing.is_paused || self.paused_until.is_some() {
            return false;
        }
        // The records of the previous consumer must return before its successor gets later ones.
        if self.leasing.is_single_active && self.sessions.has_changed().unwrap_or(false) {
            return false;
        }
        if !self.driver.db.space_level().admits(CommitClass::Progress) {
            self.pause_for("disk full".to_owned().into());
            return false;
        }
        let start = self.driver.source.start();
        if std::mem::replace(&mut self.start, start) != start {
            self.skip_removed();
        }
        true
    }

    /// Allows up to `max` records within the queue's rate. Returns `None` if none may be leased now.
    pub(super) fn allowance(&mut self, max: usize) -> Option<Allowance> {
        let Some((rate, _)) = self.leasing.rate else { return self.rate.allow(max) };
        // A lane without records must not take a turn.
        if max == 0 || !self.has_available() {
            self.driver.status.set_throttled(None);
            return None;
        }
        let allowance = self.rate.allow(max);
        let is_throttled = allowance.as_ref().is_none_or(|allowance| allowance.records < max);
        if is_throttled {
            self.driver.status.set_throttled(Some(format!("throttled to {rate}")));
        }
        allowance
    }

    /// The parked records to lease next: by their positions for a session or with priorities, and otherwise those
    /// that have been due the longest.
    pub(super) fn due_records(
        &mut self,
        is_session: bool,
        now: Timestamp,
        max: usize,
    ) -> VecDeque<Offset> {
        match is_session || self.leasing.max_priority > 0 {
            true => self.driver.delivery.oldest_due_records(now, max),
            false => self.driver.delivery.due_records(now, max).into_iter().collect(),
        }
    }

    /// Leases records to a worker: due retries first, then new records.
    pub(super) async fn receive(&mut self, wanted: &Receive) -> Leased {
        if !self.prepare_lease() {
            return Leased::default();
        }
        let now = self.driver.db.clock.now();
        let lease_ms =
            wanted.lease_ms.or(self.leasing.lease_ms).filter(|_| wanted.session().is_none());
        let until = lease_ms.map_or(Lessee::NO_DEADLINE, |ms| now.plus_ms(ms));
        let Some(id) = self.driver.delivery.new_lease(now) else {
            self.must_commit = true;
            return Leased::default();
        };
        let mut leased = Leased { id, since: now, until, records: Vec::new() };
        match wanted.mode {
            ReceiveMode::Default => {
                let due = self.due_records(wanted.session().is_some(), now, wanted.records_max);
                self.fill(wanted, due, &mut leased, now).await;
            }
            ReceiveMode::KeyRuns => self.fill_key_runs(wanted, &mut leased, now).await,
            ReceiveMode::Probe | ReceiveMode::UntriedProbe => {
                self.fill_probe(wanted, &mut leased, now).await;
            }
        }
        if let Some(lease_ms) = lease_ms {
            self.restart_if_delayed(&mut leased, lease_ms);
        }
        self.note_leased();
        leased
    }

    /// Gives a new lease its whole duration if reading its records has taken a tenth of that.
    fn restart_if_delayed(&mut self, leased: &mut Leased, lease_ms: u64) {
        let now = self.driver.db.clock.now();
        if lease_ms > 0 && leased.since.ms_until(now) > lease_ms / 10 {
            leased.until = now.plus_ms(lease_ms);
            for record in &leased.records {
                self.driver.delivery.extend(leased.id, record.offset, leased.until);
            }
        }
    }

    /// Clears a report of corruption, unless a read has just failed again.
    pub(super) fn note_leased(&mut self) {
        if self.paused_until.is_none() && std::mem::take(&mut self.is_corrupt) {
            self.driver.status.report(None);
        }
    }

    /// Leases a record that was never tried, parked or new, or else the one that was tried least recently.
    async fn fill_probe(&mut self, wanted: &Receive, leased: &mut Leased, now: Timestamp) {
        let best = self.driver.delivery.least_recently_tried(now);
        let untried = best.filter(|offset| self.driver.delivery.tried_ts(*offset).is_none());
        self.fill(wanted, untried.into_iter().collect(), leased, now).await;
        if wanted.mode == ReceiveMode::UntriedProbe {
            return;
        }
        // If the scan ended early, the sender's next request continues it.
        if leased.records.is_empty() && self.paused_until.is_none() && !self.driver.has_new() {
            self.fill(wanted, best.into_iter().collect(), leased, now).await;
        }
    }

    /// Adds the `due` records and new ones to a lease. If a read fails, the lane pauses, and
    /// those added before stay leased.
    async fn fill(
        &mut self,
        wanted: &Receive,
        mut due: VecDeque<Offset>,
        leased: &mut Leased,
        now: Timestamp,
    ) {
        let mut bytes = 0;
        for _ in 0..due.len() + QUEUE_SCAN_MAX {
            if is_full(wanted, leased, bytes) {
                break;
            }
            let Continue(next) = self.next_to_lease(&mut due, now).await else { break };
            let Some(record) = next else { continue };
            let is_passive =
                wanted.session().is_some_and(|id| !self.sessions.borrow().is_consumer(id));
            if is_passive && self.is_kept_for_consumer(&record, now) {
                break;
            }
            if !self.add_to_lease(wanted, leased, &mut bytes, record) {
                break;
            }
        }
    }

    /// The first of the `due` records that still is due, or a new one if that comes first. `None` if the caller
    /// should try again. Breaks if there is none.
    pub(super) async fn next_to_lease(
        &mut self,
        due: &mut VecDeque<Offset>,
        now: Timestamp,
    ) -> ControlFlow<(), Option<QueuedRecord>> {
        while due.front().is_some_and(|offset| !self.driver.delivery.is_due(*offset, now)) {
            due.pop_front();
        }
        let Some(&offset) = due.front() else { return self.admit_new(now).await };
        if self.driver.delivery.is_behind_new(offset)
            && let Continue(new) = self.admit_new(now).await
        {
            return Continue(new);
        }
        self.read_parked(offset).await
    }

    /// The next new record; `None` if it was parked behind its key. Breaks if there is none.
    pub(super) async fn admit_new(
        &mut self,
        now: Timestamp,
    ) -> ControlFlow<(), Option<QueuedRecord>> {
        let Some(record) = self.next_new(now).await else { return Break(()) };
        let info = self.info(&record);
        match self.driver.delivery.admit(record.offset, || info) {
            Admission::Now => Continue(Some(record)),
            Admission::Later => Continue(None),
            Admission::Full => Break(()),
        }
    }

    /// The next new record whose delay has passed. If the read fails, the lane pauses.
    pub(super) async fn next_new(&mut self, now: Timestamp) -> Option<QueuedRecord> {
        // Unless all records have the same delay, a later one may be due earlier.
        let may_pass = self.leasing.delay_ms == 0 && self.driver.spec.policy.order == Order::None;
        for _ in 0..QUEUE_SCAN_MAX {
            let record = self.read_new().await?;
            self.delayed_until = Some(self.due_at(&record)).filter(|due| *due > now);
            let Some(due) = self.delayed_until else { return Some(record) };
            let info = self.info(&record);
            if !(may_pass && self.driver.delivery.pass_over(record.offset, info, now, due)) {
                break;
            }
            self.delayed_until = None;
        }
        None
    }

    /// The next new record, even if it is delayed; `None` if the commit is full. If the read fails, the lane pauses.
    pub(super) async fn read_new(&mut self) -> Option<QueuedRecord> {
        if self.driver.delivery.is_commit_full() {
            return None;
        }
        self.new_record().await.unwrap_or_else(|error| {
            let next = self.driver.delivery.cursor().next;
            self.read_failed(next, &error);
            None
        })
    }

    /// When a new record may be delivered.
    pub(super) fn due_at(&self, record: &QueuedRecord) -> Timestamp {
        let Leasing { delay_ms, default_delay_ms, .. } = self.leasing;
        if delay_ms > 0 {
            record.append_ts.plus_ms(delay_ms)
        } else if default_delay_ms > 0 && takes_default_delay(&record.record) {
            record.append_ts.plus_ms(default_delay_ms)
        } else {
            Timestamp::ZERO
        }
    }

    /// The remaining delay of the next new record, as of the last attempt to lease it.
    pub(super) fn remaining_delay(&self) -> Option<Duration> {
        let ms = self.driver.db.clock.now().ms_until(self.delayed_until?);
        (ms > 0).then(|| Duration::from_millis(ms))
    }

    /// Pauses the lane, and reports it as halted if the record is corrupt.
    pub(super) fn read_failed(&mut self, offset: Offset, error: &Error) {
        let is_redriven = self.driver.dead_letter_of(offset).is_some();
        let Some((why, lost)) = corruption(error, offset, is_redriven) else {
            return self.pause_for(error.into());
        };
        self.paused_until = Some(Instant::now() + LANE_RETRY_WAIT);
        self.is_corrupt = true;
        self.driver.status.report_corrupt(why, Some(lost));
    }

    /// Leases a record. Returns `false` if it would exceed the worker's byte limit.
    pub(super) fn add_to_lease(
        &mut self,
        wanted: &Receive,
        leased: &mut Leased,
        bytes: &mut usize,
        mut record: QueuedRecord,
    ) -> bool {
        let info = self.info(&record);
        let size = BatchBuilder::encoded_bytes(&record.record);
        if !leased.records.is_empty() && *bytes + size > wanted.bytes_max {
            return false;
        }
        *bytes += size;
        let Leased { id, since, until, .. } = *leased;
        let lease = Lease { id, since, until, lessee: wanted.lessee.clone() };
        let attempts = self.driver.delivery.lease(lease, record.offset, || info);
        record.attempt = attempts.saturating_add(1);
        let LaneDriver { spec, db, .. } = &self.driver;
        let span =
            TracedAttempt::begin(spec, &db.clock, &record.record, record.offset, record.attempt);
        if let Some(span) = span {
            if self.leasing.lessee == LesseeKind::Sender {
                span.propagate(&mut record.record.headers);
            }
            if self.spans.len() >= QUEUE_SPANS_MAX {
                self.spans.pop_first();
            }
            self.spans.insert(record.offset, span);
        }
        leased.records.push(record);
        true
    }
}
