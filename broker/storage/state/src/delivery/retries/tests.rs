//! Follows records through their retries under the default settings, in simulated time.

use logmill_model::{
    DeploymentId, DeploymentPatch, DeploymentSpec, LaneId, ModuleLimits, PartitionId, World,
};

use super::super::{Delivery, RecordInfo, Settlement};
use super::*;
use crate::internal::CursorsRecord;
use crate::views::cursors::LaneCursor;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// The records of one partition, each of which is handled as soon as it is due.
struct Partition {
    delivery: Delivery,
    now: Timestamp,
}

/// How a record has become a dead letter.
#[derive(Debug, Default)]
struct GivenUp {
    attempts: u32,
    after_ms: u64,
    longest_wait_ms: u64,
}

impl Partition {
    fn new(patch: &DeploymentPatch) -> Self {
        let name = "d".parse().unwrap();
        let mut spec = DeploymentSpec::new(&name, World::Consumer);
        patch.apply(&name, &mut spec, &mut ModuleLimits::default()).unwrap();
        let policy = DeliveryPolicy::new(spec.delivery().unwrap(), 1);
        let now = Timestamp(1000 * HOUR_MS);
        Self { delivery: Delivery::load(policy, &LaneCursor::new(1, Offset::ZERO), now), now }
    }

    fn with_defaults() -> Self {
        Self::new(&DeploymentPatch::default())
    }

    /// Continues with only what the cursor stores. No record may be parked.
    fn restart(&mut self) {
        let lane = LaneId { deployment: DeploymentId(1), source: PartitionId::CATALOG };
        let stored = self.delivery.commit().records(lane).next().unwrap().encode();
        let decoded = CursorsRecord::decode(stored.key.as_deref(), stored.value.as_deref());
        let Ok(CursorsRecord::Cursor(_, Some(record))) = decoded else { panic!("{decoded:?}") };
        let cursor = LaneCursor { record, ..LaneCursor::new(1, Offset::ZERO) };
        self.delivery = Delivery::load(self.delivery.policy.clone(), &cursor, self.now);
    }

    fn succeed(&mut self) {
        let offset = self.delivery.cursor().next;
        self.delivery.settle(offset, AttemptResult::Done { outputs: 0 }, || RecordInfo::new(1));
    }

    /// Fails the next record until it is a dead letter. `result` gets the number of each attempt.
    fn fail(&mut self, result: impl Fn(u32, Timestamp) -> AttemptResult) -> GivenUp {
        let offset = self.delivery.cursor().next;
        let start = self.now;
        let mut longest_wait_ms = 0;
        for attempts in 1..=4000 {
            let earlier = self.delivery.parked_record(offset).and_then(|it| it.failed.as_deref());
            let was_told = self.delivery.policy.may_be_last(earlier);
            let settled =
                self.delivery.settle(offset, result(attempts, self.now), || RecordInfo::new(1));
            if settled != Settlement::Retry {
                assert!(was_told, "attempt {attempts} was not announced as the last");
                return GivenUp { attempts, after_ms: start.ms_until(self.now), longest_wait_ms };
            }
            let due = self.delivery.next_due().unwrap();
            longest_wait_ms = longest_wait_ms.max(self.now.ms_until(due));
            self.now = due;
        }
        panic!("the record is retried forever");
    }
}

fn retry(_: u32, at: Timestamp) -> AttemptResult {
    AttemptResult::Failed { reason: FailureReason::Retry, at, after_ms: None }
}

fn retry_after(ms: u64) -> impl Fn(u32, Timestamp) -> AttemptResult {
    move |_, at| AttemptResult::Failed { reason: FailureReason::Retry, at, after_ms: Some(ms) }
}

fn error(_: u32, at: Timestamp) -> AttemptResult {
    AttemptResult::Failed { reason: FailureReason::Error, at, after_ms: None }
}

#[track_caller]
fn assert_an_hour(given_up: &GivenUp) {
    assert!((HOUR_MS..HOUR_MS + 4 * MINUTE_MS).contains(&given_up.after_ms), "{given_up:?}");
}

#[test]
fn a_requested_retry_is_honored_for_an_hour_with_waits_of_minutes() {
    let given_up = Partition::with_defaults().fail(retry);
    assert_an_hour(&given_up);
    assert!((2 * MINUTE_MS..4 * MINUTE_MS).contains(&given_up.longest_wait_ms), "{given_up:?}");
}

#[test]
fn faults_get_five_attempts() {
    for reason in [FailureReason::Error, FailureReason::Trap, FailureReason::Deadline] {
        let fault = |_, at| AttemptResult::Failed { reason, at, after_ms: None };
        assert_eq!(Partition::with_defaults().fail(fault).attempts, 5, "{reason}");
    }
    let abandoned = Partition::with_defaults().fail(|_, at| AttemptResult::Abandoned { at });
    assert_eq!((abandoned.attempts, abandoned.after_ms), (5, 0));
}

#[test]
fn neither_kind_of_failure_uses_up_what_the_other_is_allowed() {
    let retries_first = |attempt, at| if attempt <= 28 { retry(0, at) } else { error(0, at) };
    assert_eq!(Partition::with_defaults().fail(retries_first).attempts, 28 + 5);
    let errors_first = |attempt, at| if attempt <= 4 { error(0, at) } else { retry(0, at) };
    assert_an_hour(&Partition::with_defaults().fail(errors_first));
}

#[test]
fn an_explicit_limit_covers_requested_retries() {
    for limit in [1, 5, 50] {
        let patch = DeploymentPatch { max_attempts: Some(limit), ..DeploymentPatch::default() };
        assert_eq!(Partition::new(&patch).fail(retry).attempts, limit);
    }
}

#[test]
fn a_delay_beyond_the_hour_still_gets_five_attempts_and_a_delay_of_zero_is_paced() {
    assert_eq!(Partition::with_defaults().fail(retry_after(24 * HOUR_MS)).attempts, 5);
    let hurried = Partition::with_defaults().fail(retry_after(0));
    assert_an_hour(&hurried);
    assert_eq!(hurried.longest_wait_ms, 1000);
}

#[test]
fn consecutive_records_of_a_partition_share_the_hour_until_one_succeeds() {
    let mut partition = Partition::with_defaults();
    assert_an_hour(&partition.fail(retry));
    for _ in 0..3 {
        partition.restart();
        let next = partition.fail(retry);
        assert!(next.attempts == 5 && next.after_ms < 2000, "{next:?}");
    }
    partition.succeed();
    partition.restart();
    assert_an_hour(&partition.fail(retry));
}

#[test]
fn a_record_gets_the_rest_of_an_hour_that_another_has_begun() {
    let mut partition = Partition::with_defaults();
    let half_an_hour = retry_after(30 * MINUTE_MS);
    partition.fail(|attempt, at| match attempt {
        1 => half_an_hour(0, at),
        2 => retry(0, at),
        _ => error(0, at),
    });
    let rest = partition.fail(retry);
    assert!((30 * MINUTE_MS..34 * MINUTE_MS).contains(&rest.after_ms), "{rest:?}");
}

#[test]
fn a_failure_after_a_quiet_hour_begins_a_new_outage() {
    let mut partition = Partition::with_defaults();
    partition.fail(retry);
    partition.now = partition.now.plus_ms(HOUR_MS);
    assert_an_hour(&partition.fail(retry));
}

#[test]
fn under_key_order_each_record_has_its_own_hour() {
    let patch = DeploymentPatch { order: Some(Order::Key), ..DeploymentPatch::default() };
    let mut partition = Partition::new(&patch);
    assert_an_hour(&partition.fail(retry));
    assert_an_hour(&partition.fail(retry));
}
