//! Settles expired records instead of delivering them, unless a consumer had [credit](super::credit) for them.

use logmill_model::{BatchBuilder, ChunkSet, Failure, FailureReason, Offset, Timestamp, as_ms};
use logmill_state::delivery::{AttemptResult, Delivery, ExpiryPolicy};
use logmill_state::internal::Lease;

use super::QueueLane;
use crate::limits::{
    LANE_RETRY_WAIT, QUEUE_SCAN_MAX, QUEUE_STEP_MAX, QUEUE_SWEEP_BYTES, QUEUE_SWEEP_MS,
};
use crate::queues::{Leased, QueuedRecord, SettleOutcome};

/// When the records without an outcome expire: the parked and leased ones, and the next
/// [`QUEUE_SCAN_MAX`] new ones. It is built from the source, a bounded part in each sweep.
#[derive(Default)]
pub(super) struct ExpiryIndex {
    /// The policy that the times are based on.
    policy: ExpiryPolicy,
    /// The records that have yet to expire. Each record is in one of the three sets, also for a while after its
    /// outcome.
    pending: ChunkSet<(Timestamp, Offset)>,
    /// The records that have expired.
    due: ChunkSet<Offset>,
    /// The records that have expired, but cannot be settled unless they are parked again.
    held: ChunkSet<Offset>,
    /// The records before this offset are indexed.
    end: Offset,
    /// Whether the last sweep has left records to index.
    is_partial: bool,
}

impl ExpiryIndex {
    /// Keeps sweeps from settling an expired record before `until`.
    pub(super) fn postpone(&mut self, offset: Offset, until: Timestamp) {
        if self.due.remove(&offset).or_else(|| self.held.remove(&offset)).is_some() {
            self.pending.insert((until, offset), ());
        }
    }

    /// Notes that a record was parked, for example because its lease has ended.
    pub(super) fn note_parked(&mut self, offset: Offset) {
        if self.held.remove(&offset).is_some() {
            self.due.insert(offset, ());
        }
    }

    /// Whether it is complete, and has no record that a sweep should have settled by `now`.
    pub(super) fn is_settled(&self, now: Timestamp) -> bool {
        !self.is_partial
            && self.due.is_empty()
            && self.pending.first_key().is_none_or(|(time, _)| *time > now)
    }

    /// The first expiry after `now`.
    pub(super) fn next_after(&self, now: Timestamp) -> Option<Timestamp> {
        self.pending.keys((now.plus_ms(1), Offset::ZERO)..).next().map(|(time, _)| time)
    }

    /// The first records that have expired by `now` and can be settled, as many as fit one commit.
    fn first_due(&mut self, delivery: &Delivery, now: Timestamp) -> Vec<Offset> {
        while let Some(&(time, offset)) = self.pending.first_key()
            && (time <= now || !is_unsettled(delivery, offset))
        {
            self.pending.remove(&(time, offset));
            self.due.insert(offset, ());
        }
        let mut due = Vec::new();
        let mut from = Offset::ZERO;
        while due.len() < QUEUE_STEP_MAX {
            let Some(offset) = self.due.keys(from..).next() else { break };
            from = offset.next();
            if can_expire(delivery, offset) {
                due.push(offset);
                continue;
            }
            self.due.remove(&offset);
            if is_unsettled(delivery, offset) {
                self.held.insert(offset, ());
            }
        }
        due
    }

    /// Removes the records that have an outcome, once they are the majority.
    fn prune(&mut self, delivery: &Delivery) {
        let unsettled_max = delivery.open_records() + QUEUE_SCAN_MAX as u64;
        if (self.pending.len() + self.held.len()) as u64 > 2 * unsettled_max {
            self.pending =
                self.pending.keys(..).filter(|(_, at)| is_unsettled(delivery, *at)).collect();
            self.held = self.held.keys(..).filter(|at| is_unsettled(delivery, *at)).collect();
        }
    }
}

impl QueueLane {
    /// Removes expired records from a lease. If a dead letter cannot be written
    /// now, its record waits without spending an attempt.
    pub(super) async fn without_expired(&mut self, mut leased: Leased) -> Leased {
        let Some(policy) = self.expiry_policy() else { return leased };
        let now = self.driver.db.clock.now();
        let records = std::mem::take(&mut leased.records);
        for record in records {
            let QueuedRecord { offset, append_ts, hops, record: content, .. } = &record;
            let is_redriven = || {
                self.driver
                    .delivery
                    .leased_record(leased.id, *offset)
                    .is_some_and(|parked| parked.place.is_some())
            };
            // The earlier records of this lease have not been charged yet.
            let had_credit =
                || record.attempt == 1 && self.credit_on_arrival(*offset) > leased.records.len();
            let failure = policy
                .check(*append_ts, *hops, content, now)
                .filter(|_| !is_redriven() && !had_credit());
            let Some(failure) = failure else {
                leased.records.push(record);
                continue;
            };
            if self.settle_expired(policy, leased.id, *offset, failure).await != SettleOutcome::Done
            {
                // If it were only released, the next receive would lease it again at once.
                let after_ms = as_ms(LANE_RETRY_WAIT);
                let result = AttemptResult::Postponed { at: now, after_ms };
                self.driver.delivery.settle_leased(leased.id, *offset, result);
            }
        }
        leased
    }

    /// Settles expired records that are not leased, as many as fit one commit. Returns their number.
    pub(super) async fn expire_waiting(&mut self) -> usize {
        let Some(policy) = self.expiry_policy() else { return 0 };
        self.index_expiries(policy).await;
        let now = self.driver.db.clock.confirmed_now();
        let due = self.expiries.first_due(&self.driver.delivery, now);
        let mut lease = None;
        let mut expired = 0;
        for offset in due {
            let is_new = offset >= self.driver.delivery.cursor().next;
            if !can_expire(&self.driver.delivery, offset) {
                continue;
            }
            // The consumer is about to receive it. The later records arrived with at least as much credit.
            if is_new && self.driver.delivery.has_room() && self.credit_on_arrival(offset) > 0 {
                self.expiries.postpone(offset, now.plus_ms(QUEUE_SWEEP_MS.0));
                break;
            }
            if self.driver.delivery.is_commit_full() || !(policy.drops() || self.may_dead_letter())
            {
                break;
            }
            let Some(record) = self.fetch_waiting(offset, now).await else {
                if is_unsettled(&self.driver.delivery, offset) {
                    break;
                }
                continue;
            };
            // After a compaction, this may be a later record.
            let failure = policy.check(record.append_ts, record.hops, &record.record, now);
            let Some(failure) = failure else { continue };
            lease = lease.or_else(|| self.driver.delivery.new_lease(now));
            let Some(id) = lease else { break };
            let info = self.info(&record);
            self.driver.delivery.lease(Lease::own(id, now), record.offset, || info);
            self.must_commit = true;
            let outcome = self.settle_expired(policy, id, record.offset, failure).await;
            if outcome != SettleOutcome::Done {
                self.driver.delivery.settle_leased(id, record.offset, AttemptResult::Released);
                break;
            }
            expired += 1;
        }
        expired
    }

    /// Reads a parked or new record, and parks the new ones before it. `None` if that is not
    /// possible now.
    async fn fetch_waiting(&mut self, offset: Offset, now: Timestamp) -> Option<QueuedRecord> {
        if offset < self.driver.delivery.cursor().next {
            return self.read_parked(offset).await.continue_value().flatten();
        }
        loop {
            let record = self.read_new().await?;
            if record.offset >= offset {
                return Some(record);
            }
            let info = self.info(&record);
            let due = self.due_at(&record);
            if !self.driver.delivery.pass_over(record.offset, info, now, due) {
                return None;
            }
        }
    }

    /// Removes settled records from the index, and adds the next ones.
    async fn index_expiries(&mut self, policy: ExpiryPolicy) {
        if self.expiries.policy != policy {
            self.expiries = ExpiryIndex { policy, ..ExpiryIndex::default() };
        }
        let delivery = &self.driver.delivery;
        self.expiries.prune(delivery);
        let horizon = Offset(delivery.cursor().next.0.saturating_add(QUEUE_SCAN_MAX as u64));
        let horizon = horizon.min(self.driver.source.end());
        let mut bytes = 0;
        for _ in 0..QUEUE_SCAN_MAX {
            let from = self.expiries.end.max(self.driver.source.start());
            let from = self.driver.delivery.first_unsettled(from);
            self.expiries.is_partial = from < horizon;
            if from >= horizon || bytes >= QUEUE_SWEEP_BYTES {
                return;
            }
            if let Some(lost) = self.driver.source.accepted_loss(from) {
                self.expiries.end = lost.to;
                continue;
            }
            let batch = match self.read(self.driver.source.position(from)).await {
                Ok(Some(batch)) => batch,
                Ok(None) => return,
                Err(error) => {
                    // The lane reports it when it needs the record.
                    tracing::debug!(%error, offset = %from, "cannot read when a record expires");
                    return;
                }
            };
            let mut end = batch.envelope.end_offset();
            for (offset, record) in batch.records.iter().filter(|(offset, _)| *offset >= from) {
                if *offset >= horizon {
                    end = *offset;
                    break;
                }
                bytes += BatchBuilder::encoded_bytes(record);
                let envelope = &batch.envelope;
                if let Some(time) = policy.expires_at(envelope.append_ts, envelope.hops, record) {
                    self.expiries.pending.insert((time, *offset), ());
                }
            }
            self.expiries.end = end;
        }
    }

    /// The free credit that the consumers already had when a record became readable. None counts if the lane
    /// could not deliver it then.
    fn credit_on_arrival(&self, offset: Offset) -> usize {
        let is_delayed = self.leasing.delay_ms > 0 || self.leasing.default_delay_ms > 0;
        if is_delayed || offset < self.initial_end {
            return 0;
        }
        self.sessions.borrow().credit_on_arrival(self.driver.spec.source, offset)
    }

    /// Whether only the credit of a consumer keeps a record from expiring.
    pub(super) fn is_kept_for_consumer(&self, queued: &QueuedRecord, now: Timestamp) -> bool {
        let QueuedRecord { offset, append_ts, hops, record, .. } = queued;
        queued.tried_ts.is_none()
            && self.credit_on_arrival(*offset) > 0
            && self
                .expiry_policy()
                .is_some_and(|policy| policy.check(*append_ts, *hops, record, now).is_some())
    }

    async fn settle_expired(
        &mut self,
        policy: ExpiryPolicy,
        lease: u64,
        offset: Offset,
        failure: Failure,
    ) -> SettleOutcome {
        let result = match policy.drops() {
            true => AttemptResult::Expired,
            false => {
                let at = self.driver.db.clock.now();
                AttemptResult::Failed { reason: FailureReason::Expired, at, after_ms: None }
            }
        };
        self.settle(lease, offset, result, failure.detail).await
    }

    /// `None` for the lane of a module's HTTP requests, which do not expire.
    fn expiry_policy(&self) -> Option<ExpiryPolicy> {
        let catalog = self.driver.db.views.catalog();
        let policy = ExpiryPolicy::new(catalog.topic(&self.driver.spec.topic)?);
        Some(policy.for_queue(self.leasing.ttl_ms, self.leasing.routes_expired))
    }
}

fn is_unsettled(delivery: &Delivery, offset: Offset) -> bool {
    delivery.first_unsettled(offset) == offset
}

/// Whether a record is new or parked, and thus not leased, and was not redriven.
fn can_expire(delivery: &Delivery, offset: Offset) -> bool {
    offset >= delivery.cursor().next
        || delivery.parked_record(offset).is_some_and(|parked| parked.place.is_none())
}
