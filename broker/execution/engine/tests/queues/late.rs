//! Settling a lease after it has ended.

use logmill_engine::ScanQuota;
use logmill_model::{DeploymentPatch, Offset, StartPosition};
use logmill_wire::SettleOutcome::{Done, LeaseLost};
use logmill_wire::{
    DeployRequest, Disposition, LeaseId, Mode, QueuePoll, ResetRequest, TracedVerdict,
};

use super::{Bench, LEASE_MS, ordered, queue, retry, settings};
use crate::harness::changes::Changes;
use crate::harness::topic;

/// Leases the next record, and lets the lease expire.
async fn expired_lease(bench: &Bench) -> LeaseId {
    let (id, ..) = bench.receive(1).await.pop().expect("one record is due");
    bench.mock_clock.advance(LEASE_MS);
    id
}

async fn allow_attempts(bench: &Bench, max_attempts: u32) {
    let patch = DeploymentPatch { max_attempts: Some(max_attempts), ..DeploymentPatch::default() };
    let request = DeployRequest::queue(queue(), None, patch);
    bench.engine.deploy(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_ack_counts_while_the_record_waits_and_after_a_restart() {
    for request in [settings(), ordered()] {
        let mut bench = Bench::new(request).await;
        bench.produce(&["a", "a"]).await;
        let late = expired_lease(&bench).await;
        assert_eq!(bench.answer(late, retry()).await, LeaseLost);
        bench.restart().await;
        assert_eq!(bench.answer(late, Disposition::Ack).await, Done);
        assert_eq!(bench.answer(late, Disposition::Ack).await, LeaseLost, "it has an outcome");
        assert_eq!(bench.receive(1).await[0].1, 1);
        assert_eq!(bench.engine.reports().describe(&queue()).unwrap().counts.done, 1);
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_ack_counts_after_newer_leases_only_without_an_order() {
    for (request, expected) in [(settings(), [Done, LeaseLost]), (ordered(), [LeaseLost, Done])] {
        let bench = Bench::new(request).await;
        allow_attempts(&bench, 5).await;
        bench.produce(&["a"]).await;
        let oldest = expired_lease(&bench).await;
        expired_lease(&bench).await;
        let newest = bench.receive(1).await[0].0;
        let acks = vec![(oldest, Disposition::Ack), (newest, Disposition::Ack)];
        assert_eq!(bench.poll(0, acks).await.outcomes, expected);
        let described = bench.engine.reports().describe(&queue()).unwrap();
        assert_eq!((described.counts.done, described.lag()), (1, 0));
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_retry_reject_release_or_extend_does_not_affect_a_newer_lease() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let late = expired_lease(&bench).await;
    let newer = bench.receive(1).await[0].0;
    let reject = Disposition::Reject { reason: String::new() };
    for answer in [retry(), reject, Disposition::Release, Disposition::Extend { lease_ms: 0 }] {
        assert_eq!(bench.answer(late, answer).await, LeaseLost);
    }
    assert_eq!((bench.receive(1).await, bench.dead_letters()), (Vec::new(), 0));
    assert_eq!(bench.answer(newer, Disposition::Extend { lease_ms: LEASE_MS }).await, Done);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_lease_is_resumed_on_request_until_another_worker_has_its_record() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let late = expired_lease(&bench).await;
    let extend = Disposition::Extend { lease_ms: LEASE_MS };
    assert_eq!(bench.answer(late, extend.clone()).await, LeaseLost);

    let answers = vec![(late, extend)];
    let resume = QueuePoll { answers, max: 0, resumes_expired: true, ..QueuePoll::new(queue()) };
    assert_eq!(bench.send(resume.clone()).await.unwrap().outcomes, [Done]);
    assert_eq!(bench.receive(1).await, []);

    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(bench.receive(1).await[0].0.attempt, 2, "both expiries ended one attempt");
    assert_eq!(bench.send(resume).await.unwrap().outcomes, [LeaseLost]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_from_before_a_reset_or_a_redrive_settles_nothing() {
    for is_reset in [true, false] {
        let mut bench = Bench::new(settings()).await;
        bench.produce(&[""]).await;
        let old = [expired_lease(&bench).await, bench.receive(1).await[0].0];
        if is_reset {
            let reset = ResetRequest {
                name: queue(),
                to: StartPosition::Earliest,
                topic: None,
                partition: None,
                forget_claims: None,
                forget_state: None,
                mode: Mode::Force,
            };
            bench.engine.cursors().reset(reset).await.unwrap();
        } else {
            assert_eq!(bench.answer(old[1], retry()).await, Done);
            bench
                .engine
                .dead_letters()
                .redrive(&queue(), 0, &[Offset(0)], &Default::default())
                .await
                .unwrap();
        }
        let acks = || old.map(|id| (id, Disposition::Ack)).to_vec();
        assert_eq!(bench.poll(0, acks()).await.outcomes, [LeaseLost, LeaseLost], "waiting");
        let new = bench.receive(1).await[0].0;
        assert_eq!(bench.poll(0, acks()).await.outcomes, [LeaseLost, LeaseLost], "leased");
        assert_eq!(bench.answer(new, Disposition::Release).await, Done);
        bench.restart().await;
        assert_eq!(bench.poll(0, acks()).await.outcomes, [LeaseLost, LeaseLost], "parked");
        assert_eq!(bench.answer(new, Disposition::Ack).await, Done);
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_shows_a_lease_and_then_a_late_ack() {
    let bench = Bench::new(settings()).await;
    bench.produce(&["a"]).await;
    let (id, ..) = bench.receive(1).await.pop().expect("one record is due");
    let quota = ScanQuota::unlimited();
    let trace =
        bench.engine.traces().trace(&topic(), 0, Offset(0), |_| true, &quota).await.unwrap();
    let leased = &trace.waiting[0];
    assert_eq!((leased.attempts, leased.retry_at, leased.leased_until.is_some()), (0, None, true));
    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(bench.answer(id, Disposition::Ack).await, Done);
    let trace =
        bench.engine.traces().trace(&topic(), 0, Offset(0), |_| true, &quota).await.unwrap();
    let attempts: Vec<_> =
        trace.attempts.iter().map(|found| (found.verdict, found.is_late_ack())).collect();
    assert_eq!(attempts, [(TracedVerdict::Retry, false), (TracedVerdict::Done, true)]);
    bench.engine.shutdown().await.unwrap();
}
