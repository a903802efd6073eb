//! Reports the attempts of a queue's lane: as decisions, as tracing spans and in the deployment's
//! log.
//!
//! An *attempt* is one delivery of a record, from its lease until it is settled. A *decision* is
//! the stored result of an attempt, from which a record's lineage is traced later.

use std::collections::BTreeMap;

use logmill_model::{FailureReason, LogLevel, Offset, PartitionId};
use logmill_state::delivery::Delivery;
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_wasm::Failure;
use logmill_wire::Decision;

use crate::lanes::driver::LaneDriver;
use crate::lanes::traced::TracedAttempt;
use crate::limits::QUEUE_SPANS_MAX;
use crate::queues::{LesseeKind, QueuedRecord};

/// The maximum number of records whose last failure a lane remembers. The lowest offsets are
/// forgotten first.
const LAST_FAILURES_MAX: usize = 1024;
/// The maximum length of a remembered failure, in bytes.
const LAST_FAILURE_BYTES_MAX: usize = 512;

/// Collects the decisions, spans and failures of a lane's attempts.
#[derive(Default)]
pub(super) struct AttemptLog {
    /// The decisions for the next commit; `None` if there are none.
    decisions: Option<DecisionsRecord>,
    /// The open span of each leased record that belongs to a trace.
    spans: BTreeMap<Offset, TracedAttempt>,
    /// The last failure of each record that waits for a retry, for its dead letter if it expires.
    /// The cursor does not store these texts, so they are lost when the lane restarts.
    last_failures: BTreeMap<Offset, String>,
}

/// An attempt at a leased record that has been settled.
pub(super) struct EndedAttempt {
    pub(super) offset: Offset,
    /// The number of the attempt, from 1, or [`LATE_ACK`](logmill_wire::TracedAttempt::LATE_ACK).
    pub(super) number: u32,
    pub(super) decision: Decision,
    /// Why the attempt failed; `None` if it did not.
    pub(super) failure: Option<Failure>,
    /// The partition that receives the record's dead letter; `None` if no dead letter is written.
    pub(super) dead_letter: Option<PartitionId>,
    pub(super) is_redriven: bool,
}

impl AttemptLog {
    pub(super) fn has_decisions(&self) -> bool {
        self.decisions.is_some()
    }

    pub(super) fn take_decisions(&mut self) -> Option<DecisionsRecord> {
        self.decisions.take()
    }

    /// Discards the uncommitted decisions and the open spans, after the lane has reloaded its
    /// durable cursor.
    pub(super) fn reset(&mut self) {
        self.decisions = None;
        self.spans.clear();
    }

    /// Opens a span for a record that was just leased, if the record belongs to a trace. For the
    /// broker's HTTP sender, also makes that span the parent in the record's trace header.
    pub(super) fn begin(
        &mut self,
        driver: &LaneDriver,
        lessee: LesseeKind,
        queued: &mut QueuedRecord,
    ) {
        let Some(span) = begin_span(driver, queued) else { return };
        if lessee == LesseeKind::Sender {
            span.propagate(&mut queued.record.headers);
        }
        if self.spans.len() >= QUEUE_SPANS_MAX {
            self.spans.pop_first();
        }
        self.spans.insert(queued.offset, span);
    }

    /// Adds the decision of an attempt to the next commit and ends its span. Remembers the failure
    /// if the record will be retried.
    pub(super) fn end(&mut self, driver: &LaneDriver, attempt: EndedAttempt) {
        let EndedAttempt { offset, number, decision, failure, dead_letter, is_redriven } = attempt;
        if let (Decision::Retried(_), Some(failure)) = (decision, &failure) {
            self.remember_failure(offset, failure);
        } else {
            self.last_failures.remove(&offset);
        }

        // A module's decisions are about its source records, not about its HTTP requests.
        if !driver.id.source.topic.is_internal() {
            let decisions = self.decisions(driver);
            decisions.push(offset, number, decision, dead_letter.as_slice(), None);
            decisions.redriven.extend(is_redriven.then_some(offset));
        }

        if let Some(span) = self.spans.remove(&offset) {
            span.end(&driver.spec, failure.as_ref());
        }
    }

    /// Reports a new record that was dropped without a lease, because the queue does not select it.
    pub(super) fn report_unselected(&mut self, driver: &LaneDriver, queued: &QueuedRecord) {
        self.decisions(driver).push(queued.offset, queued.attempt, Decision::Dropped, &[], None);
        if let Some(span) = begin_span(driver, queued) {
            span.end(&driver.spec, None);
        }
    }

    /// Drops the open span of a record without reporting it.
    pub(super) fn forget_span(&mut self, offset: Offset) {
        self.spans.remove(&offset);
    }

    /// Drops the open spans of all records that have an outcome, without reporting them.
    pub(super) fn forget_settled_spans(&mut self, delivery: &Delivery) {
        self.spans.retain(|offset, _| delivery.first_unsettled(*offset) == *offset);
    }

    /// Returns why the last attempt at a record failed, if that is still remembered.
    pub(super) fn last_failure(&self, offset: Offset) -> Option<&str> {
        self.last_failures.get(&offset).map(String::as_str)
    }

    fn remember_failure(&mut self, offset: Offset, failure: &Failure) {
        let text = failure.to_string();
        let end = text.floor_char_boundary(LAST_FAILURE_BYTES_MAX);
        self.last_failures.insert(offset, text[..end].to_owned());
        if self.last_failures.len() > LAST_FAILURES_MAX {
            self.last_failures.pop_first();
        }
    }

    /// Returns the decisions for the next commit, which are created on first use.
    fn decisions(&mut self, driver: &LaneDriver) -> &mut DecisionsRecord {
        let LaneDriver { id, spec, db, .. } = driver;
        self.decisions
            .get_or_insert_with(|| DecisionsRecord::new(id.source, spec.version, db.clock.now()))
    }
}

fn begin_span(driver: &LaneDriver, queued: &QueuedRecord) -> Option<TracedAttempt> {
    let LaneDriver { spec, db, .. } = driver;
    TracedAttempt::begin(spec, &db.clock, &queued.record, queued.offset, queued.attempt)
}

/// Adds a failed attempt to the deployment's log and to its recent failures, and returns the
/// failure.
pub(super) fn log_failure(
    driver: &LaneDriver,
    offset: Offset,
    attempt: u32,
    reason: FailureReason,
    detail: String,
) -> Failure {
    let LaneDriver { id, spec, db, .. } = driver;
    let failure = Failure { reason, detail, instance_lost: false };
    let text = format!("attempt at offset {offset} of {} failed: {failure}", spec.topic);
    spec.log.write(db.clock.now(), LogLevel::Warn, None, &text);
    let position = RecordPosition { partition: id.source, offset };
    spec.log.failures.add(db.clock.now(), position, attempt, &failure);
    failure
}
