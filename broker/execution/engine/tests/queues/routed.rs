//! Queues that route their failed records, and the TTL of a queue.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use logmill_engine::{
    CatalogError, Credit, Error, Principal, ScanQuota, Session, SessionRole, Token, WaitReason,
};
use logmill_model::limits::METADATA_BYTES_MAX;
use logmill_model::{
    DeadLetterRoute, DeathHistory, DeathReason, DeploymentPatch, ExchangeRef, FailureAction,
    Header, Idempotency, Offset, OnFull, OutputGrant, PolicyChange, Record, RecordBatch,
    RecordConditions, RetentionLimit, Right, Rights, RouteTarget, TopicName, TopicPolicy, Update,
};
use logmill_wire::{DeployRequest, Disposition, LeaseId, Mode, QueuePoll, SettleOutcome, ops};

use super::sweep::described;
use super::{Bench, queue, retry, settings};
use crate::harness::changes::Changes;

const FIVE_YEARS_MS: u64 = 5 * 365 * 24 * 3600 * 1000;

fn name(text: &str) -> TopicName {
    text.parse().unwrap()
}

fn to_topic(topic: &str) -> DeadLetterRoute {
    DeadLetterRoute::new(RouteTarget::Topic(name(topic)))
}

fn routed(route: &DeadLetterRoute, ttl_ms: Option<u64>) -> DeploymentPatch {
    DeploymentPatch {
        route: Some(Update::Set(route.clone().into())),
        ttl_ms: Some(ttl_ms.into()),
        ..DeploymentPatch::default()
    }
}

/// The queue `q` on the topic `t`.
fn routing(route: &DeadLetterRoute, ttl_ms: Option<u64>) -> DeployRequest {
    let patch = routed(route, ttl_ms).or(settings().patch);
    DeployRequest { patch, ..settings() }
}

async fn deploy(bench: &Bench, request: DeployRequest) -> Result<(), Error> {
    bench.engine.deploy(request).await.map(drop)
}

/// Creates a topic, in place of the empty one that a route to it may have created.
async fn add_topic(bench: &Bench, text: &str, policy: TopicPolicy) {
    if bench.engine.topics().list().iter().any(|found| found.name.as_str() == text) {
        bench.engine.delete_topic(&name(text)).await.unwrap();
    }
    bench.engine.topics().create(&name(text), 1, policy).await.unwrap();
}

/// Creates a topic, and a queue of the same name.
async fn add_queue(bench: &Bench, text: &str, patch: Option<DeploymentPatch>) {
    add_topic(bench, text, TopicPolicy::default()).await;
    let patch = DeploymentPatch { on: Some(vec![name(text)]), ..patch.unwrap_or_default() };
    deploy(bench, DeployRequest::queue(text.parse().unwrap(), None, patch)).await.unwrap();
}

/// Creates the route-only topic `x`, and binds it to these topics.
async fn add_exchange(bench: &Bench, topics: &[&str]) {
    add_exchange_with(bench, topics, Vec::new()).await;
}

fn large_header() -> Vec<(String, String)> {
    vec![("large".to_owned(), "h".repeat(4000))]
}

/// Like [`add_exchange`], with a binding that sets these headers.
async fn add_exchange_with(bench: &Bench, topics: &[&str], set_headers: Vec<(String, String)>) {
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    add_topic(bench, "x", policy).await;
    let out = topics.iter().map(|to| OutputGrant { alias: None, topic: name(to) }).collect();
    let patch = DeploymentPatch { on: Some(vec![name("x")]), out: Some(out), ..Default::default() };
    let conditions =
        RecordConditions { pattern: Some("#".to_owned()), set_headers, ..Default::default() };
    deploy(bench, DeployRequest::binding("b".parse().unwrap(), conditions, patch)).await.unwrap();
}

async fn next(bench: &Bench, queue: &str) -> (LeaseId, Record) {
    let poll = QueuePoll { max: 1, wait_ms: 30_000, ..QueuePoll::new(queue.parse().unwrap()) };
    let (id, queued) = bench.send(poll).await.unwrap().records.remove(0);
    (id, queued.record)
}

fn deaths(record: &Record) -> Vec<String> {
    let deaths = DeathHistory::from_record(record).unwrap().deaths.into_iter();
    deaths.map(|at| format!("{} {} {}", at.queue, at.reason.as_str(), at.count)).collect()
}

fn stored(bench: &Bench, topic: &str) -> u64 {
    let topics = bench.engine.topics().list();
    let found = topics.iter().find(|found| found.name.as_str() == topic).unwrap();
    found.partitions.iter().map(|partition| partition.end.0).sum()
}

fn reject() -> Disposition {
    Disposition::Reject { reason: String::new() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_only_delays_records_needs_no_worker_and_is_not_behind() {
    const HOUR_MS: u64 = 3_600_000;
    for (ttl_ms, had_worker, is_reported) in
        [(Some(HOUR_MS), false, false), (Some(HOUR_MS), true, true), (None, false, true)]
    {
        let bench = Bench::new(routing(&to_topic("later"), ttl_ms)).await;
        if had_worker {
            bench.produce(&["done"]).await;
            let (id, _) = next(&bench, "q").await;
            assert_eq!(bench.answer(id, Disposition::Ack).await, SettleOutcome::Done);
        }
        bench.produce(&["waiting"]).await;
        bench.mock_clock.advance(HOUR_MS / 2);
        assert_backlog(&bench, 1, is_reported).await;
        bench.engine.shutdown().await.unwrap();
    }
}

/// Asserts the lag of the queue, and whether it is reported as lacking a worker and as behind.
async fn assert_backlog(bench: &Bench, records: u64, is_reported: bool) {
    let described = bench.engine.reports().report(&queue(), &WaitReason::to_string).await;
    let problems = described.unwrap().problems();
    assert_eq!(!problems.is_empty(), is_reported, "{problems:?}");
    let lag = bench.engine.reports().lags(logmill_engine::Lookup::Storage).await.remove(0);
    assert_eq!((lag.records, lag.age_ms.unwrap() > 0), (records, is_reported));
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_await_their_own_expiry_need_no_worker() {
    let expiring =
        Record { headers: vec![Header::new(logmill_model::TTL_HEADER, "1h")], ..keyed("v") };
    for (request, second, is_reported) in [
        (routing(&to_topic("later"), None), expiring.clone(), false),
        (routing(&to_topic("later"), None), keyed("v"), true),
        (settings(), expiring.clone(), true),
    ] {
        let bench = Bench::new(request).await;
        let batch = RecordBatch::from_records(&[expiring.clone(), second]).unwrap();
        bench.engine.topics().produce(&name("t"), 0, batch).await.unwrap().await.unwrap();
        bench.mock_clock.advance(120_000);
        assert_backlog(&bench, 2, is_reported).await;
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_loop_outlasts_the_hop_limit() {
    let bench =
        Bench::new(routing(&DeadLetterRoute::for_exchange("", "q", "", Some("wait")), None)).await;
    add_queue(&bench, "wait", Some(routed(&to_topic("x"), Some(0)))).await;
    add_exchange(&bench, &["t"]).await;
    bench.produce(&["k"]).await;
    for _ in 0..20 {
        let (id, _) = next(&bench, "q").await;
        assert_eq!(bench.answer(id, reject()).await, SettleOutcome::Done);
    }
    let (_, record) = next(&bench, "q").await;
    assert_eq!(deaths(&record), ["wait expired 20", "q rejected 20"]);
    assert_eq!(record.key, Some("wait".into()));
    assert!(bench.engine.topics().record(&name("q.dlq")).is_err());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cycle_of_expiries_ends_only_for_the_queue_that_closes_it() {
    let bench = Bench::new(routing(
        &DeadLetterRoute { key: Some("k".to_owned()), ..to_topic("x") },
        Some(100),
    ))
    .await;
    add_queue(&bench, "other", None).await;
    add_exchange(&bench, &["t", "other"]).await;
    bench.produce(&[""]).await;
    bench.mock_clock.advance(100);
    assert_eq!(deaths(&next(&bench, "other").await.1), ["q expired 1"]);
    assert_eq!(stored(&bench, "t"), 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_stays_where_a_chain_of_expiries_outgrows_its_history() {
    // The record starts in `c1`, and `q` is one queue too many.
    let bench = Bench::new(routing(&to_topic("end"), Some(0))).await;
    add_queue(&bench, "end", None).await;
    let mut first = "t".to_owned();
    for number in (1..=DeathHistory::DEATHS_MAX).rev() {
        let text = format!("c{number}");
        add_queue(&bench, &text, Some(routed(&to_topic(&first), Some(0)))).await;
        first = text;
    }
    produce(&bench, &first, &[keyed("v")]).await;
    let found = described(&bench, |found| {
        let reason = found.lanes[0].waiting.as_deref().unwrap_or_default();
        found.counts.dead_lettered > 0 || reason.contains("without a rejection")
    })
    .await;
    assert_eq!((found.counts.dead_lettered, stored(&bench, "end")), (0, 0));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_destination_drops_the_record_until_it_exists() {
    let bench = Bench::new(routing(&to_topic("later"), Some(FIVE_YEARS_MS))).await;
    bench.engine.delete_topic(&name("later")).await.unwrap();
    bench.produce(&["dropped", "exhausted"]).await;
    let (id, _) = next(&bench, "q").await;
    assert_eq!(bench.answer(id, reject()).await, SettleOutcome::Done);
    add_queue(&bench, "later", None).await;
    for _ in 0..2 {
        let (id, _) = next(&bench, "q").await;
        assert_eq!(bench.answer(id, retry()).await, SettleOutcome::Done);
    }
    let (_, record) = next(&bench, "later").await;
    assert_eq!(record.key, Some("exhausted".into()));
    let history = DeathHistory::from_record(&record).unwrap();
    assert_eq!(history.first.reason, DeathReason::DeliveryLimit);
    assert_eq!(history.exchange, "later");
    bench.engine.shutdown().await.unwrap();
}

/// Creates the topic `full`, which has one record and rejects others.
async fn add_full_topic(bench: &Bench) {
    let topics = bench.engine.topics();
    let full = name("full");
    add_topic(bench, "full", TopicPolicy::default()).await;
    let other = RecordBatch::from_records(&[Record::default()]).unwrap();
    topics.produce(&full, 0, other).await.unwrap().await.unwrap();
    set_on_full(bench, OnFull::Reject).await;
}

async fn set_on_full(bench: &Bench, on_full: OnFull) {
    let limit = PolicyChange {
        on_full: Some(on_full),
        retention_bytes: Some(RetentionLimit::Of(1)),
        ..PolicyChange::default()
    };
    bench.engine.alter_topic(&name("full"), &limit).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_whose_reject_fails_returns_when_its_session_ends() {
    let bench = Bench::new(routing(&to_topic("full"), None)).await;
    add_full_topic(&bench).await;
    bench.produce(&[""]).await;
    let queues = bench.engine.queues();
    let queue = queue();
    let credit = Credit { records: 1 };
    for attempt in [1, 2] {
        let session = queues
            .open_session(&queue, "worker".to_owned(), SessionRole::Consumer, None)
            .await
            .unwrap();
        let polled = session.receive(&Principal::Operator, credit, 30_000).await.unwrap();
        let (id, queued) = &polled.records[0];
        assert_eq!(queued.attempt, attempt);
        let outcomes = session.settle(vec![(*id, reject())], &WaitReason::to_string).await.unwrap();
        assert!(matches!(outcomes[0], SettleOutcome::Failed(_)), "{outcomes:?}");
    }
    // That was its last attempt, so it waits for room.
    set_on_full(&bench, OnFull::DropOldest).await;
    described(&bench, |found| found.counts.dead_lettered == 1).await;
    assert_eq!(stored(&bench, "full"), 2);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_destination_delays_a_routed_record() {
    let bench = Bench::new(routing(&to_topic("full"), Some(100))).await;
    add_full_topic(&bench).await;
    bench.produce(&[""]).await;
    let (id, _) = next(&bench, "q").await;
    assert!(matches!(bench.answer(id, reject()).await, SettleOutcome::Failed(_)));
    assert_eq!(bench.answer(id, Disposition::Release).await, SettleOutcome::Done);
    bench.mock_clock.advance(100);
    set_on_full(&bench, OnFull::DropOldest).await;
    described(&bench, |found| found.counts.dead_lettered == 1).await;
    assert_eq!(stored(&bench, "full"), 2);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_ttl_of_zero_only_an_open_session_gets_a_record() {
    let bench = Bench::new(routing(&to_topic("nowhere"), Some(0))).await;
    bench.produce(&["unattended"]).await;
    described(&bench, |found| found.counts.dead_lettered == 1).await;
    let queues = bench.engine.queues();
    let queue = queue();
    let session = queues
        .open_session(&queue, "worker".to_owned(), SessionRole::Consumer, None)
        .await
        .unwrap();
    let credit = || Credit { records: 1 };
    // After this, the lane knows of the session.
    assert!(session.receive(&Principal::Operator, credit(), 0).await.unwrap().records.is_empty());
    bench.produce(&["awaited"]).await;
    let polled = session.receive(&Principal::Operator, credit(), 30_000).await.unwrap();
    assert_eq!(polled.records[0].1.record.key, Some("awaited".into()));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_with_a_ttl_of_zero_does_not_reach_a_later_or_passive_session() {
    let bench = Bench::new(routing(&to_topic("nowhere"), Some(0))).await;
    let queues = bench.engine.queues();
    let queue = queue();
    let open = |role| queues.open_session(&queue, "worker".to_owned(), role, None);
    let credit = Credit { records: 1 };
    // This consumer has no credit.
    let _busy = open(SessionRole::Consumer).await.unwrap();
    let passive = open(SessionRole::Passive).await.unwrap();
    bench.produce(&["first"]).await;
    assert!(passive.receive(&Principal::Operator, credit, 0).await.unwrap().records.is_empty());
    bench.produce(&["second"]).await;
    let later = open(SessionRole::Consumer).await.unwrap();
    later.set_credit(credit);
    bench.produce(&["third"]).await;
    let polled = later.receive(&Principal::Operator, credit, 30_000).await.unwrap();
    assert_eq!(polled.records[0].1.record.key, Some("third".into()));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_gets_the_records_that_it_had_credit_for_however_late() {
    for ttl_ms in [0, 1, 5000] {
        let bench = Bench::new(routing(&to_topic("nowhere"), Some(ttl_ms))).await;
        let queues = bench.engine.queues();
        let queue = queue();
        let open = |role| queues.open_session(&queue, "worker".to_owned(), role, None);
        let consumer = open(SessionRole::Consumer).await.unwrap();
        let passive = open(SessionRole::Passive).await.unwrap();
        let credit = Credit { records: 300 };
        let receive = async |session: &Session| {
            Box::pin(session.receive(&Principal::Operator, credit, 0)).await.unwrap().records
        };
        assert!(receive(&consumer).await.is_empty());
        bench.produce(&[""; 310]).await;
        bench.mock_clock.advance(10_000);
        assert!(receive(&passive).await.is_empty());
        let first = receive(&consumer).await;
        assert_eq!(first.len(), 256);

        // This frees credit too late for the last ten, and a retry expires in any case.
        let answers = vec![(first[0].0, Disposition::Ack), (first[1].0, retry())];
        consumer.settle(answers, &WaitReason::to_string).await.unwrap();
        let rest: Vec<u64> = receive(&consumer).await.iter().map(|(id, _)| id.offset.0).collect();
        assert_eq!(rest, Vec::from_iter(256..300));
        // A sweep before the first delivery may have postponed the expiry of the retry.
        bench.mock_clock.advance(1000);
        described(&bench, |found| found.counts.dead_lettered == 11).await;

        bench.produce(&["withdrawn"]).await;
        consumer.set_credit(Credit::default());
        bench.mock_clock.advance(10_000);
        assert!(receive(&consumer).await.is_empty());
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_excludes_dropping_and_a_dead_letter_topic() {
    let bench = Bench::new(settings()).await;
    let patch = || routing(&to_topic("x"), None).patch;
    for patch in [
        DeploymentPatch { on_failure: Some(FailureAction::Drop), ..patch() },
        DeploymentPatch { dlq: Some(name("dead")), ..patch() },
    ] {
        let result = deploy(&bench, DeployRequest { patch, ..settings() }).await;
        assert!(
            matches!(result, Err(Error::Catalog(CatalogError::DeploymentRejected(_)))),
            "{result:?}"
        );
    }
    bench.engine.shutdown().await.unwrap();
}

async fn produce(bench: &Bench, topic: &str, records: &[Record]) {
    let batch = RecordBatch::from_records(records).unwrap();
    bench.engine.topics().produce(&name(topic), 0, batch).await.unwrap().await.unwrap();
}

fn keyed(value: impl Into<String>) -> Record {
    let value: String = value.into();
    Record { key: Some("k".into()), value: Some(value.into()), ..Record::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_with_large_copies_gets_its_own_commit() {
    let bench = Bench::new(routing(&to_topic("x"), Some(100))).await;
    let queues = ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8"];
    for text in queues {
        add_queue(&bench, text, None).await;
    }
    add_exchange(&bench, &queues).await;
    let large = || keyed("x".repeat(900_000));
    produce(&bench, "x", &[large()]).await;
    produce(&bench, "t", &[keyed("before"), large(), keyed("after")]).await;
    bench.mock_clock.advance(100);
    described(&bench, |found| found.counts.dead_lettered == 3).await;
    for text in queues {
        assert_eq!(stored(&bench, text), 4, "{text}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_record_whose_copies_exceed_a_commit_is_routed_in_order() {
    let bench = Bench::new(routing(&to_topic("x"), Some(100))).await;
    let queues = ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8", "c9", "c10"];
    for text in queues {
        add_queue(&bench, text, None).await;
    }
    add_exchange(&bench, &queues).await;
    produce(&bench, "t", &[keyed("x".repeat(900_000)), keyed("small")]).await;
    bench.mock_clock.advance(100);
    described(&bench, |found| found.counts.dead_lettered == 2).await;
    for text in queues {
        assert_eq!(stored(&bench, text), 2, "{text}");
        assert_eq!(next(&bench, text).await.1.value.unwrap().len(), 900_000, "{text}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_settlement_that_fills_a_commit_is_reported_only_when_it_is_durable() {
    let bench = Bench::new(routing(&to_topic("x"), None)).await;
    let queues = ["c1", "c2", "c3", "c4", "c5"];
    for text in queues {
        add_queue(&bench, text, None).await;
    }
    add_exchange(&bench, &queues).await;
    produce(&bench, "t", &[keyed("small"), keyed("x".repeat(900_000))]).await;
    let (ended, _) = next(&bench, "q").await;
    assert_eq!(bench.answer(ended, Disposition::Ack).await, SettleOutcome::Done);
    let (id, _) = next(&bench, "q").await;

    bench.storage.hold_syncs();
    let mut settled = Box::pin(bench.answer(id, reject()));
    let storage = bench.storage.clone();
    let later_reply = Box::pin(async {
        tokio::task::spawn_blocking(move || storage.wait_for_held_sync()).await.unwrap();
        // This changes nothing, so the lane replies at once.
        bench.answer(ended, Disposition::Extend { lease_ms: 1 }).await
    });
    let first = tokio::select! {
        biased;
        outcome = &mut settled => outcome,
        outcome = later_reply => outcome,
    };
    bench.storage.release_syncs();
    assert_eq!(first, SettleOutcome::LeaseLost, "the rejection was not durable");
    assert_eq!(settled.await, SettleOutcome::Done);
    assert_eq!(stored(&bench, "c5"), 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_without_room_for_the_headers_of_a_binding_stays() {
    let bench = Bench::new(routing(&to_topic("x"), Some(100))).await;
    add_queue(&bench, "other", None).await;
    add_exchange_with(&bench, &["other"], large_header()).await;
    let headers = vec![Header::new("h", "x".repeat(METADATA_BYTES_MAX - 2000))];
    produce(&bench, "t", &[Record { headers, ..keyed("large") }]).await;
    produce(&bench, "t", &[keyed("small")]).await;
    bench.mock_clock.advance(100);
    let found = described(&bench, |found| {
        let reason = found.lanes[0].waiting.as_deref().unwrap_or_default();
        found.counts.dead_lettered > 0 && reason.contains("through binding b")
    })
    .await;
    assert_eq!(found.counts.dead_lettered, 1);
    assert_eq!(next(&bench, "other").await.1.value, Some("small".into()));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_headers_of_a_binding_count_toward_the_size_of_a_commit() {
    let bench = Bench::new(routing(&to_topic("x"), Some(100))).await;
    let queues = ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8"];
    for text in queues {
        add_queue(&bench, text, None).await;
    }
    add_exchange_with(&bench, &queues, large_header()).await;
    // Their copies total about 10 MB.
    bench.produce(&["k"; 300]).await;
    bench.mock_clock.advance(100);
    described(&bench, |found| found.counts.dead_lettered == 300).await;
    for text in queues {
        assert_eq!(stored(&bench, text), 300, "{text}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dedupe_window_does_not_drop_a_routed_record() {
    let bench = Bench::new(routing(&to_topic("once"), None)).await;
    let policy = TopicPolicy { dedupe_window_ms: Some(60_000), ..TopicPolicy::default() };
    add_topic(&bench, "once", policy).await;
    let records = [Record { headers: vec![Header::new(Idempotency::HEADER, "a")], ..keyed("v") }];
    for topic in ["once", "t"] {
        produce(&bench, topic, &records).await;
    }
    let (id, _) = next(&bench, "q").await;
    assert_eq!(bench.answer(id, reject()).await, SettleOutcome::Done);
    assert_eq!(stored(&bench, "once"), 2);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_needs_a_right_on_each_topic_that_it_may_reach() {
    let bench = Bench::new(settings()).await;
    let rights = Rights::new([Right::Deploy], "own*".parse().unwrap());
    let tenant = Principal::Token(Token::transient("tenant".parse().unwrap(), rights));
    bench.engine.topics().create(&name("own"), 1, TopicPolicy::default()).await.unwrap();
    let following = |exchange: &str, only: Option<&str>| {
        DeadLetterRoute::new(
            ExchangeRef { only: only.map(name), ..ExchangeRef::new("", exchange) }.into(),
        )
    };
    for (route, is_allowed) in [
        (to_topic("foreign"), false),
        (DeadLetterRoute::for_exchange("", "own", "", Some("foreign")), false),
        (DeadLetterRoute::for_exchange("", "own", "", None), false),
        (following("own-failed", None), false),
        (following("own-failed", Some("own-failed")), true),
        (to_topic("own-failed"), true),
    ] {
        let on = Some(vec![name("own")]);
        let patch = DeploymentPatch { on, ..routed(&route, None) };
        let request = DeployRequest::queue("own".parse().unwrap(), None, patch);
        let result = bench
            .engine
            .executor()
            .apply_one(&tenant, ops::ModuleDeploy(request.into()), Mode::default())
            .await
            .map(drop);
        let is_forbidden = matches!(result, Err(Error::Catalog(CatalogError::Forbidden { .. })));
        assert_eq!((result.is_ok(), is_forbidden), (is_allowed, !is_allowed), "{result:?}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_links_a_routed_record_to_the_failed_one() {
    for target in ["other", "x"] {
        let bench = Bench::new(routing(&to_topic(target), Some(100))).await;
        add_queue(&bench, "other", None).await;
        add_exchange(&bench, &["other"]).await;
        produce(&bench, "t", &[keyed("first"), keyed("second")]).await;
        bench.mock_clock.advance(100);
        described(&bench, |found| found.counts.dead_lettered == 2).await;
        let other = name("other");
        let quota = ScanQuota::unlimited();
        let trace =
            bench.engine.traces().trace(&other, 0, Offset(1), |_| true, &quota).await.unwrap();
        let sources: Vec<_> =
            trace.sources.into_iter().map(|at| (at.deployment, at.offset)).collect();
        assert_eq!(sources, [(queue(), Offset(1))], "{target}");
        bench.engine.shutdown().await.unwrap();
    }
}
