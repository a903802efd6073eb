//! Tests all combinations of result, earlier attempts and policy.

use logmill_model::{Backoff, Offset};

use super::super::{DeliveryPolicy, RecordInfo};
use super::*;
use crate::internal::ParkedRecord;

const NOW: Timestamp = Timestamp(1_000);

fn policy(max_attempts: u32) -> DeliveryPolicy {
    DeliveryPolicy { max_attempts, backoff: Backoff::Fixed(50), ..DeliveryPolicy::default() }
}

/// A record with the given number of failed attempts and crashes.
fn record(attempts: u32, crashes: u32) -> ParkedRecord {
    let first_failed_ts = Timestamp(10);
    let last_failed_ts = Timestamp(20);
    let retry_at = Timestamp(30);
    let failed =
        FailedAttempts { attempts, first_failed_ts, last_failed_ts, retry_at, requested: None };
    let failed = (attempts > 0).then_some(failed);
    ParkedRecord { failed: failed.map(Box::new), crashes, ..RecordInfo::new(1).into() }
}

fn failed(reason: FailureReason) -> AttemptResult {
    AttemptResult::Failed { reason, at: NOW, after_ms: None }
}

#[test]
fn only_a_failure_costs_an_attempt() {
    let others = [AttemptResult::Done { outputs: 3 }, AttemptResult::Dropped];
    for result in others.into_iter().chain([AttemptResult::Duplicate, AttemptResult::Released]) {
        for attempts in [0, 1, 4] {
            assert_eq!(policy(1).fail(Offset(0), Some(&record(attempts, 0)), None, result), None);
        }
    }
}

#[test]
fn every_failure_is_retried_until_the_attempts_run_out_unless_it_is_permanent() {
    for reason in FailureReason::ALL {
        let is_expired = matches!(
            reason,
            FailureReason::Expired
                | FailureReason::Overflow
                | FailureReason::Unsent
                | FailureReason::Conflicting
                | FailureReason::Retracted
        );
        let is_permanent = is_expired
            || matches!(
                reason,
                FailureReason::Rejected
                    | FailureReason::InvalidRecord
                    | FailureReason::MissingKey
                    | FailureReason::Crash
                    | FailureReason::Hops
                    | FailureReason::CallChanged
                    | FailureReason::CallUncertain
                    | FailureReason::UnrecordedCall
                    | FailureReason::Undecidable
            );
        for (before, max_attempts, is_last) in
            [(0, 3, false), (1, 3, false), (2, 3, true), (0, 1, true), (4, 3, true)]
        {
            let record = record(before, 0);
            let settled = policy(max_attempts).fail(Offset(0), Some(&record), None, failed(reason));
            let expected = FailedAttempts {
                attempts: if is_expired { before } else { before + 1 },
                first_failed_ts: if before == 0 { NOW } else { Timestamp(10) },
                last_failed_ts: NOW,
                retry_at: Timestamp(1_050),
                requested: None,
            };
            assert_eq!(settled, Some((expected, is_last || is_permanent)), "{reason} {before}");
        }
    }
}

#[test]
fn a_crash_counts_all_crashes_as_attempts() {
    let settled =
        policy(50).fail(Offset(0), Some(&record(2, 3)), None, failed(FailureReason::Crash));
    let (failed, is_last) = settled.unwrap();
    assert_eq!((failed.attempts, is_last), (6, true));
}

#[test]
fn a_consumer_chooses_its_delay() {
    let retry = AttemptResult::Failed { reason: FailureReason::Retry, at: NOW, after_ms: Some(7) };
    let (failed, is_last) = policy(5).fail(Offset(0), None, None, retry).unwrap();
    assert_eq!((failed.retry_at, is_last), (Timestamp(1_007), false));
}

#[test]
fn each_result_is_counted_once() {
    let mut counts = Counts::default();
    AttemptResult::Done { outputs: 3 }.count(&mut counts);
    AttemptResult::Dropped.count(&mut counts);
    AttemptResult::Duplicate.count(&mut counts);
    AttemptResult::Released.count(&mut counts);
    for reason in [FailureReason::Error, FailureReason::Deadline, FailureReason::Trap] {
        failed(reason).count(&mut counts);
    }
    failed(FailureReason::Retry).count(&mut counts);
    let expected = Counts {
        done: 1,
        outputs: 3,
        dropped: 1,
        duplicates: 1,
        errors: 1,
        timed_out: 1,
        trapped: 1,
        ..Counts::default()
    };
    assert_eq!(counts, expected);
}

#[test]
fn a_postponed_record_keeps_its_attempts_and_their_times() {
    let first_failed_ts = Timestamp(3);
    let last_failed_ts = Timestamp(4);
    let failed = FailedAttempts {
        attempts: 2,
        first_failed_ts,
        last_failed_ts,
        retry_at: Timestamp(5),
        requested: None,
    };
    let later = postponed(Some(Box::new(failed.clone())), Timestamp(10), 7);
    assert_eq!(*later, FailedAttempts { retry_at: Timestamp(17), ..failed });
    // One that was never tried has its first failure later.
    let mut record = ParkedRecord::new(1);
    record.failed = Some(postponed(None, Timestamp(10), 7));
    let result =
        AttemptResult::Failed { reason: FailureReason::Retry, at: Timestamp(20), after_ms: None };
    let policy = DeliveryPolicy { max_attempts: 2, ..DeliveryPolicy::default() };
    let (failed, is_last) = policy.fail(Offset(0), Some(&record), None, result).unwrap();
    assert_eq!((failed.attempts, failed.first_failed_ts, is_last), (1, Timestamp(20), false));
}
