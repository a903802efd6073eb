//! Sends the records of a queue's lane that have failed for the last time to their destination.
//!
//! The destination is the dead-letter topic, unless the queue has a [`Route`]. A dead letter is
//! written in two steps, so that a record is settled only if its dead letter can be committed with
//! it. [`FailureRouter::prepare`] checks the destination before the lane settles the record, and
//! [`FailureRouter::write`] then adds the dead letter to the next commit.
//!
//! While a destination accepts no records, dead letters are *blocked*: the lane stops trying for a
//! short time, and the failed records keep their leases. A single record that its route cannot take
//! is *unroutable*. It returns to the queue, and blocks no other record.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{
    DeadLetterRoute, DeathReason, FailureReason, LogLevel, Offset, PartitionId, Record, Timestamp,
};
use logmill_state::Append;
use logmill_state::database::Database;
use logmill_state::delivery::FailedRecord;
use logmill_state::internal::{FailedAttempts, ParkedRecord, RecordWrite};
use logmill_state::views::Views;
use logmill_wasm::Failure;
use tokio::time::Instant;

use super::batches::StoredRecord;
use super::route::{Route, Routing};
use super::subscriber::check_redrive_queue;
use super::writable::check_writable;
use crate::lanes::driver::LaneDriver;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_WRITES_BYTES};
use crate::modules::outputs::BatchAccumulator;
use crate::rules::wait::WaitReason;
use crate::rules::{FanOut, Rules};

/// Checks the destinations of a lane's failed records, and collects their dead letters for the next
/// commit.
pub(super) struct FailureRouter {
    rules: Arc<Rules>,
    /// `None` if failed records go to the dead-letter topic.
    route: Option<Route>,
    /// The dead letters and routed records for the next commit.
    writes: BatchAccumulator,
    /// The number of failed records that the next commit drops because their route has no
    /// destination.
    unrouted: usize,
    /// Set when dead letters become blocked, and kept after that block has lapsed until the lane
    /// tries again.
    block: Option<Block>,
    /// The offset of the last unroutable record and the reason, until that record has an outcome.
    unroutable: Option<(Offset, WaitReason)>,
}

/// A period in which a lane does not try to write dead letters, because their destination accepts
/// no records.
struct Block {
    until: Instant,
    why: WaitReason,
}

/// The fate of a record that has failed for the last time, as decided before the record is settled.
pub(super) enum Disposal {
    /// The record becomes this dead letter.
    Write(PreparedLetter),
    /// The record is dropped, because it is the message of an SNS subscription, and the access
    /// policy or the size limit of that subscription's dead-letter queue rejects it.
    Drop,
    /// The record stays in the queue, because it is unroutable for this reason.
    Keep(WaitReason),
}

/// A failed record whose destination has been checked.
pub(super) enum PreparedLetter {
    /// A record for the dead-letter topic.
    Stored(StoredRecord),
    /// A record for the queue's route; `None` if the route has no destination for it.
    Routed(Option<RecordWrite>),
}

/// The failed records that one commit disposes of.
pub(super) struct DeadLetters {
    /// The appends of dead letters and routed records.
    pub(super) appends: Vec<Append>,
    /// The number of failed records that are dropped because their route has no destination.
    pub(super) unrouted: usize,
}

impl FailureRouter {
    pub(super) fn new(rules: Arc<Rules>, route: Option<Arc<DeadLetterRoute>>) -> Self {
        Self {
            route: route.map(|route| Route::new(route, Arc::clone(&rules))),
            rules,
            writes: BatchAccumulator::default(),
            unrouted: 0,
            block: None,
            unroutable: None,
        }
    }

    /// Whether the next commit has dead letters or routed records.
    pub(super) fn has_writes(&self) -> bool {
        self.writes.batches() > 0
    }

    /// Whether the collected dead letters fill a commit, counting the copies that bindings may add.
    pub(super) fn fills_commit(&self, fan_out: FanOut) -> bool {
        fan_out.fills(&self.writes, QUEUE_WRITES_BYTES)
    }

    /// Takes the collected dead letters for a commit.
    pub(super) fn take_dead_letters(&mut self, db: &Database) -> DeadLetters {
        let appends = std::mem::take(&mut self.writes).into_appends(&db.schedule_ids);
        let appends = match &self.route {
            Some(route) => {
                appends.map(|append| route.tie_to_destination(&db.views, append)).collect()
            }
            None => appends.collect(),
        };
        DeadLetters { appends, unrouted: std::mem::take(&mut self.unrouted) }
    }

    /// Discards the collected dead letters, after the lane has reloaded its durable cursor.
    pub(super) fn reset(&mut self) {
        self.writes = BatchAccumulator::default();
        self.unrouted = 0;
    }

    /// Blocks dead letters for [`LANE_RETRY_WAIT`], and reports the reason in the lane's status.
    pub(super) fn block(&mut self, driver: &LaneDriver, why: WaitReason) {
        driver.status.report(Some(why.clone()));
        self.block = Some(Block { until: Instant::now() + LANE_RETRY_WAIT, why });
    }

    /// Returns why dead letters are blocked now; `None` if they are not.
    pub(super) fn blocked_reason(&self) -> Option<&WaitReason> {
        let block = self.block.as_ref()?;
        (block.until > Instant::now()).then_some(&block.why)
    }

    /// Returns how much longer dead letters are blocked; zero if they are not.
    pub(super) fn blocked_for(&self) -> Duration {
        match &self.block {
            Some(block) => block.until.saturating_duration_since(Instant::now()),
            None => Duration::ZERO,
        }
    }

    /// Forgets the last block of dead letters. Returns whether there was one.
    pub(super) fn clear_block(&mut self) -> bool {
        self.block.take().is_some()
    }

    /// Whether the lane may now fail a record without a worker, as for an expiry or an eviction. It
    /// may if the queue drops failed records, or if their destination accepts records. Begins or
    /// ends a block accordingly, and updates the lane's status.
    pub(super) fn check_ready(&mut self, driver: &LaneDriver) -> bool {
        if driver.spec.policy.drops_failed() {
            return true;
        }
        if self.blocked_reason().is_some() {
            return false;
        }

        let checked = match &self.route {
            Some(route) => route.check_shared_destination(&driver.db),
            None => self.check_dead_letter_topic(driver),
        };
        if let Err(why) = checked {
            self.block(driver, why.context("cannot write dead letters"));
            return false;
        }

        if self.clear_block() {
            driver.status.report(None);
        }
        true
    }

    fn check_dead_letter_topic(&self, driver: &LaneDriver) -> Result<(), WaitReason> {
        check_writable(&driver.db, &self.rules.table(), &driver.spec.dlq)
    }

    /// Decides the fate of the record at `offset`, whose last attempt under `lease` has failed for
    /// `reason`. Changes nothing in the next commit.
    ///
    /// # Errors
    /// Fails if the destination accepts no records now.
    pub(super) async fn prepare(
        &self,
        driver: &LaneDriver,
        lease: u64,
        offset: Offset,
        stored: StoredRecord,
        reason: FailureReason,
    ) -> Result<Disposal, WaitReason> {
        let Some(route) = &self.route else {
            if !check_redrive_queue(driver, &self.rules, offset, &stored.record)? {
                return Ok(Disposal::Drop);
            }
            self.check_dead_letter_topic(driver)?;
            return Ok(Disposal::Write(PreparedLetter::Stored(stored)));
        };

        let leased = driver.delivery.leased_record(lease, offset);
        let current_attempt = leased.map_or(1, ParkedRecord::next_attempt);
        // An expiry or an eviction is not an attempt.
        let attempts = current_attempt - u32::from(reason.is_undelivered());
        Ok(match Box::pin(route.route(driver, &stored, reason.into(), attempts)).await? {
            Routing::Write(write) => Disposal::Write(PreparedLetter::Routed(Some(write))),
            Routing::Drop => Disposal::Write(PreparedLetter::Routed(None)),
            Routing::Keep(why) => Disposal::Keep(why),
        })
    }

    /// Adds the dead letter of the record at `offset` to the next commit. Returns the partition
    /// that receives it, or `None` if it has no destination.
    pub(super) fn write(
        &mut self,
        driver: &LaneDriver,
        offset: Offset,
        letter: PreparedLetter,
        failure: &Failure,
        failed: &FailedAttempts,
    ) -> Option<PartitionId> {
        match letter {
            PreparedLetter::Stored(stored) => {
                let StoredRecord { ref record, append_ts, hops, lineage, is_redriven } = stored;
                let record = FailedRecord { offset, append_ts, hops, lineage, record, is_redriven };
                let origin = driver.spec.dead_letter_origin(driver.delivery.cursor().reset_ts);
                let write = origin.dead_letter(record, failure, failed);
                let added = self.writes.add(&driver.db.views.catalog(), &write, offset.0);
                Some(added.expect("the topic existed just before, or the commit is rejected"))
            }
            PreparedLetter::Routed(Some(write)) => {
                self.write_routed(&driver.db.views, &write, offset)
            }
            PreparedLetter::Routed(None) => {
                self.unrouted += 1;
                None
            }
        }
    }

    /// Adds a routed record to the next commit, and returns its partition. If the record has no
    /// key, `offset` chooses the partition. Counts the record as unrouted and returns `None` if its
    /// topic was deleted since it was checked.
    fn write_routed(
        &mut self,
        views: &Views,
        write: &RecordWrite,
        offset: Offset,
    ) -> Option<PartitionId> {
        let partition = self.writes.add(&views.catalog(), write, offset.0).ok();
        self.unrouted += usize::from(partition.is_none());
        partition
    }

    /// Routes a record that the sequencer rejected because the queue was full. Its producer already
    /// knows that it is not stored, so a failure is only logged. If the record has no key, `offset`
    /// chooses its partition. Returns whether the route had a destination that accepts the record.
    pub(super) async fn route_overflowed(
        &mut self,
        driver: &LaneDriver,
        record: Record,
        offset: Offset,
    ) -> bool {
        let Some(route) = &self.route else { return false };
        let stored =
            StoredRecord { record, append_ts: None, hops: 0, lineage: None, is_redriven: false };
        match route.route(driver, &stored, DeathReason::Maxlen, 0).await {
            Ok(Routing::Write(write)) => {
                self.write_routed(&driver.db.views, &write, offset);
                true
            }
            Ok(Routing::Drop) => false,
            Ok(Routing::Keep(why)) | Err(why) => {
                let text = format!("a rejected record is not routed: {}", why.redacted());
                driver.spec.log.write(driver.db.clock.now(), LogLevel::Warn, None, &text);
                false
            }
        }
    }

    /// Reports in the deployment's log and the lane's status that the record at `offset` is
    /// unroutable.
    pub(super) fn report_unroutable(
        &mut self,
        driver: &LaneDriver,
        offset: Offset,
        why: WaitReason,
        now: Timestamp,
    ) {
        let text = format!(
            "the failed record at offset {offset} of {} stays, because it cannot be routed",
            driver.spec.topic
        );
        driver.spec.log.write(now, LogLevel::Warn, None, &text);

        let why = why.context("cannot route a failed record");
        driver.status.report(Some(why.clone()));
        self.unroutable = Some((offset, why));
    }

    /// Shows the reason for the last unroutable record in the lane's status whenever that has no
    /// other reason. Removes it once the record has an outcome.
    pub(super) fn refresh_status(&mut self, driver: &LaneDriver) {
        let Some((offset, why)) = &self.unroutable else { return };
        let LaneDriver { delivery, status, .. } = driver;
        let shown = status.get().waiting;
        let has_outcome = delivery.first_unsettled(*offset) != *offset;
        if has_outcome {
            if shown.as_ref() == Some(why) {
                status.set_waiting(None);
            }
            self.unroutable = None;
        } else if shown.is_none() {
            status.set_waiting(Some(why.clone()));
        }
    }
}
