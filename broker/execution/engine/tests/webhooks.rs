//! Tests that webhooks resend each record, with the same key, until the receiver responds.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::clock::Clock;
use logmill_engine::{
    BoxError, Budgets, Engine, HttpClient, HttpError, HttpRequest, HttpResponse, Options,
    Principal, SecretsKey, Token,
};
use logmill_log::TaskFuture;
use logmill_log::faulty::FaultyStorage;
use logmill_model::{
    Backoff, Counts, DeploymentName, Order, PolicyChange, Record, RecordBatch, RetentionLimit,
    Right, Rights, Secret, StartPosition, TopicName, TopicPolicy,
};
use logmill_state::limits::OPEN_RECORD_BYTES;
use logmill_state::testing::MockClock;
use logmill_wire::{
    AlterWebhook, Change, CreateWebhook, DeploymentDescription, DeploymentStatus, Mode,
    WebhookHeader, ops,
};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::harness::changes::Changes;
use crate::harness::{options, topic};
use crate::plans::{changed, owner};

mod flow;
mod subscriptions;

/// A request that the receiver got.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sent {
    body: String,
    key: String,
    signatures: usize,
    /// The header `x-tenant`.
    tenant: Option<String>,
    timeout: Duration,
}

/// Responds with the status that `respond` returns for a body and its earlier request count; `None`
/// hangs. [`REFUSED`], [`RESET`] and [`TIMED_OUT`] fail without a response.
struct Receiver {
    respond: fn(&str, usize) -> Option<u16>,
    sent: watch::Sender<Vec<Sent>>,
}

/// The parked records that the memory budget allows a webhook, which may use four fifths of it.
const PARKED_MAX: u64 = 10_000;

const REFUSED: u16 = 0;
const RESET: u16 = 1;
const TIMED_OUT: u16 = 2;

impl HttpClient for Receiver {
    fn send(&self, request: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>> {
        let header = |name| request.headers.get(name).unwrap().to_str().unwrap().to_owned();
        let key = header("idempotency-key");
        let is_for_subscriber = request.headers.contains_key(subscriptions::FORMAT_HEADER);
        let signatures = if is_for_subscriber {
            0
        } else {
            assert_eq!(key, header("webhook-id"));
            header("webhook-signature").split(' ').count()
        };
        let body = String::from_utf8(request.body.to_vec()).unwrap();
        let before = self.sent.borrow().iter().filter(|request| request.body == body).count();
        let status = (self.respond)(&body, before);
        let tenant = request.headers.contains_key("x-tenant").then(|| header("x-tenant"));
        let timeout = request.time_max;
        self.sent.send_modify(|sent| sent.push(Sent { body, key, signatures, tenant, timeout }));
        Box::pin(async move {
            match status {
                Some(REFUSED) => Err(HttpError::Unreachable("connection refused".to_owned())),
                Some(RESET) => Err(HttpError::Failed("connection reset".to_owned())),
                Some(TIMED_OUT) => Err(HttpError::TimedOut),
                Some(status) => Ok(HttpResponse { status, ..HttpResponse::default() }),
                None => std::future::pending().await,
            }
        })
    }

    fn check(&self, _: &url::Url, _: bool) -> Result<(), BoxError> {
        Ok(())
    }

    fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
        Err(format!("{source} is missing").into())
    }
}

struct Bench {
    storage: FaultyStorage,
    modules: TempDir,
    engine: Engine,
    sent: watch::Receiver<Vec<Sent>>,
}

fn hook() -> DeploymentName {
    "hook".parse().unwrap()
}

pub(crate) fn silent_receiver() -> Arc<dyn HttpClient> {
    Arc::new(Receiver { respond: |_, _| None, sent: watch::Sender::default() })
}

pub(crate) fn request() -> CreateWebhook {
    CreateWebhook {
        shard_offset: None,
        name: hook(),
        on: vec![topic()],
        url: "https://example.com/hook".to_owned(),
        filter: None,
        expression: None,
        allow_private: false,
        from: Some(StartPosition::Earliest),
        max_attempts: Some(3),
        backoff: Some(Backoff::Fixed(10)),
        order: None,
        rate: None,
        concurrency: None,
        timeout_ms: None,
        headers: Vec::new(),
        owner: None,
        paused: false,
    }
}

async fn open(
    storage: &FaultyStorage,
    modules: &TempDir,
    clock: Clock,
    respond: fn(&str, usize) -> Option<u16>,
) -> (Engine, watch::Receiver<Vec<Sent>>) {
    let (log, sent) = watch::channel(Vec::new());
    let options = Options {
        clock,
        create_topics: true,
        budgets: Budgets::new(|_| PARKED_MAX * OPEN_RECORD_BYTES / 4 * 5),
        secrets_key: Some(Arc::new(SecretsKey::new(&[7; 32]))),
        http_client: Some(Arc::new(Receiver { respond, sent: log })),
        webhook_formats: vec![Arc::new(subscriptions::PlainFormat)],
        queue_policy_parser: Some(subscriptions::ALLOW_ONE_TOPIC),
        ..options(storage, modules.path())
    };
    (Engine::open(options).await.unwrap(), sent)
}

impl Bench {
    async fn new(respond: fn(&str, usize) -> Option<u16>) -> Self {
        Self::with(request(), respond).await
    }

    async fn with(request: CreateWebhook, respond: fn(&str, usize) -> Option<u16>) -> Self {
        Self::with_clock(request, Clock::machine(), respond).await
    }

    async fn with_clock(
        request: CreateWebhook,
        clock: Clock,
        respond: fn(&str, usize) -> Option<u16>,
    ) -> Self {
        let storage = FaultyStorage::default();
        let modules = tempfile::tempdir().unwrap();
        let (engine, sent) = open(&storage, &modules, clock, respond).await;
        engine.topics().create(&topic(), 1, TopicPolicy::default()).await.unwrap();
        engine.change(ops::WebhookCreate(request.into())).await.unwrap();
        Self { storage, modules, engine, sent }
    }

    async fn restart(&mut self, respond: fn(&str, usize) -> Option<u16>) {
        self.engine.shutdown().await.unwrap();
        (self.engine, self.sent) =
            open(&self.storage, &self.modules, Clock::machine(), respond).await;
    }

    async fn produce(&self, values: &[(&str, &str)]) {
        let record = |(key, value): &(&str, &str)| Record {
            key: Some(key.to_string().into()),
            value: Some(value.to_string().into()),
            ..Record::default()
        };
        let records: Vec<Record> = values.iter().map(record).collect();
        let batch = RecordBatch::from_records(&records).unwrap();
        self.engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap();
    }

    /// Waits for `count` requests and returns them.
    async fn sent(&mut self, count: usize) -> Vec<Sent> {
        let sent = timeout(
            Duration::from_secs(30),
            self.sent.wait_for(|requests| requests.len() >= count),
        );
        sent.await.expect("the requests are sent").unwrap().clone()
    }

    /// Waits until `count` records are settled. Returns the done and dead-lettered counts.
    async fn outcomes(&self, count: u64) -> (u64, u64) {
        self.described(|description| {
            let Counts { done, dead_lettered, .. } = description.counts;
            (done + dead_lettered >= count).then_some((done, dead_lettered))
        })
        .await
    }

    /// Polls the webhook's description until `find` returns a value.
    async fn described<T>(&self, find: impl Fn(DeploymentDescription) -> Option<T>) -> T {
        let describe = || self.engine.reports().describe(&hook()).unwrap();
        let found = timeout(Duration::from_secs(30), async {
            loop {
                match find(describe()) {
                    Some(found) => return found,
                    None => tokio::task::yield_now().await,
                }
            }
        });
        found.await.unwrap_or_else(|_| unreachable!("{:?}", describe()))
    }
}

fn bodies(sent: &[Sent]) -> Vec<&str> {
    sent.iter().map(|request| request.body.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_is_sent_again_with_the_same_key_until_it_is_accepted() {
    let mut bench =
        Bench::new(|body, before| Some(if body == "a" && before < 2 { 500 } else { 200 })).await;
    bench.produce(&[("k", "a"), ("k", "b"), ("l", "c")]).await;
    let sent = bench.sent(5).await;
    let of_k: Vec<&Sent> = sent.iter().filter(|request| request.body != "c").collect();
    let order: Vec<&str> = of_k.iter().map(|request| request.body.as_str()).collect();
    assert_eq!(order, ["a", "a", "a", "b"], "b is of the same key and waits");
    assert!(of_k[0].key == of_k[1].key && of_k[0].key == of_k[2].key && of_k[0].key != of_k[3].key);
    assert_eq!(bench.outcomes(3).await, (3, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_record_gets_the_time_to_pass_a_slow_link() {
    let mut bench = Bench::new(|_, _| Some(200)).await;
    bench.produce(&[("k", "small"), ("k", &"x".repeat(1_000_000))]).await;
    let timeouts: Vec<_> = bench.sent(2).await.iter().map(|sent| sent.timeout.as_secs()).collect();
    assert_eq!(timeouts, [30, 37]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_is_rejected_or_fails_too_often_is_a_dead_letter_and_can_be_redriven() {
    let mut bench = Bench::new(|body, before| {
        Some(match body {
            "gone" if before == 0 => 410,
            "bad" if before < 3 => 500,
            _ => 200,
        })
    })
    .await;
    bench.produce(&[("a", "gone"), ("b", "bad"), ("c", "good")]).await;
    assert_eq!(bench.outcomes(3).await, (1, 2));
    let first = bench.sent(5).await;
    let offsets = [0, 1].map(logmill_model::Offset);
    let marked = bench
        .engine
        .dead_letters()
        .redrive(&hook(), 0, &offsets, &Default::default())
        .await
        .unwrap();
    assert_eq!(marked.marked, 2, "{marked:?}");
    assert_eq!(bench.outcomes(5).await, (3, 2));
    let again = bench.sent(7).await;
    for sent in &again[5..] {
        assert!(first.contains(sent), "the same request with the same key: {again:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_is_retried_only_if_the_record_may_have_been_sent_before() {
    let mut bench = Bench::new(|body, before| match (body, before) {
        ("slow", 0) => Some(TIMED_OUT),
        ("slow", 1) | ("conflicting", _) => Some(409),
        ("interrupted", _) => None,
        _ => Some(200),
    })
    .await;
    bench.produce(&[("a", "first")]).await;
    bench.sent(1).await;
    bench.produce(&[("a", "slow"), ("b", "conflicting")]).await;
    assert_eq!(bench.outcomes(3).await, (2, 1));
    assert_eq!(bench.sent(5).await.len(), 5);

    bench.produce(&[("c", "interrupted")]).await;
    bench.sent(6).await;
    bench.restart(|_, before| Some(if before == 0 { 409 } else { 200 })).await;
    assert_eq!(bench.outcomes(4).await, (3, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_is_retried_for_a_redriven_record() {
    let bench = Bench::new(|_, before| Some([410, 409, 200][before.min(2)])).await;
    bench.produce(&[("a", "1")]).await;
    assert_eq!(bench.outcomes(1).await, (0, 1));
    let offsets = [logmill_model::Offset(0)];
    bench.engine.dead_letters().redrive(&hook(), 0, &offsets, &Default::default()).await.unwrap();
    assert_eq!(bench.outcomes(2).await, (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_starts_once_the_running_ones_are_being_finished() {
    let mut bench = Bench::new(|_, _| Some(200)).await;
    bench.produce(&[("a", "1")]).await;
    bench.sent(1).await;
    bench.engine.finish_requests().await;
    assert_eq!(bench.engine.reports().describe(&hook()).unwrap().counts.done, 1);

    bench.produce(&[("a", "2")]).await;
    let before = bench.sent.clone();
    bench.restart(|_, _| Some(200)).await;
    assert_eq!(bodies(&bench.sent(1).await), ["2"]);
    assert_eq!(bodies(&before.borrow()), ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_resends_in_flight_records_without_counting_an_attempt() {
    let mut bench = Bench::new(|_, _| None).await;
    bench.produce(&[("a", "1"), ("b", "2")]).await;
    let mut first = bench.sent(2).await;
    first.sort_by(|a, b| a.body.cmp(&b.body));
    for _ in 0..3 {
        bench.restart(|_, _| None).await;
        let mut again = bench.sent(2).await;
        again.sort_by(|a, b| a.body.cmp(&b.body));
        assert_eq!(again, first);
    }
    bench.restart(|_, _| Some(200)).await;
    assert_eq!(bench.outcomes(2).await, (2, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_is_down_gets_a_few_requests_and_costs_the_other_records_no_attempt() {
    let request = CreateWebhook { max_attempts: Some(1000), ..request() };
    let mut bench = Bench::with(request, |_, _| Some(REFUSED)).await;
    let values: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    for value in &values {
        bench.produce(&[(value, value)]).await;
    }
    let is_down = |why: &String| why.contains("example.com is down");
    let why =
        bench.described(|description| description.lanes[0].waiting.clone().filter(is_down)).await;
    assert!(why.contains("connection refused"), "{why}");
    // The requests in flight when the host went down, plus the probes since.
    let sent = bench.sent(5).await.len();
    assert!(sent < 80, "{sent}");
    bench.restart(|_, _| Some(200)).await;
    assert_eq!(bench.outcomes(100).await, (100, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_always_fail_do_not_keep_other_keys_from_being_tried() {
    let request = CreateWebhook { max_attempts: Some(1000), ..request() };
    let respond = |body: &str, _: usize| Some(if body == "bad" { 500 } else { 200 });
    let bench = Bench::with(request, respond).await;
    bench.produce(&["a", "b", "c", "d", "e"].map(|key| (key, "bad"))).await;
    let is_failing = |why: &String| why.contains("is reachable, but several requests");
    bench.described(|description| description.lanes[0].waiting.clone().filter(is_failing)).await;
    bench.produce(&[("a", "blocked"), ("f", "good"), ("g", "good")]).await;
    assert_eq!(bench.outcomes(2).await, (2, 0));
    assert!(!bodies(&bench.sent.borrow()).contains(&"blocked"), "it is not first for its key");
}

/// A webhook whose breaker was opened by five records with the value `bad`, which always gets a 500.
/// A value that is a number gets that status.
async fn poisoned(mock_clock: &MockClock) -> Bench {
    let request = CreateWebhook { max_attempts: Some(1000), ..request() };
    let clock = Clock::new(Box::new(mock_clock.clone()));
    let respond =
        |body: &str, _: usize| Some(if body == "bad" { 500 } else { body.parse().unwrap_or(200) });
    let bench = Bench::with_clock(request, clock, respond).await;
    bench.produce(&["a", "b", "c", "d", "e"].map(|key| (key, "bad"))).await;
    bench.described(|found| (found.counts.retried == 5).then_some(())).await;
    bench
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_reports_its_limit_of_parked_records() {
    let mock_clock = MockClock::new();
    let bench = poisoned(&mock_clock).await;
    bench.produce(&vec![("a", "blocked"); PARKED_MAX as usize]).await;
    mock_clock.advance(1000);
    let is_at_limit =
        |why: &String| why.starts_with("parked and leased records are at their limit");
    bench.described(|found| found.lanes[0].waiting.clone().filter(is_at_limit)).await;
    bench.described(|found| (found.lanes[0].parked == PARKED_MAX).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_untried_poison_record_delays_a_healthy_key_only_briefly() {
    let mock_clock = MockClock::new();
    let mut bench = poisoned(&mock_clock).await;
    bench.produce(&["f", "g", "h", "i", "j", "k"].map(|key| (key, "bad"))).await;
    bench.produce(&[("l", "good")]).await;
    mock_clock.advance(1000);
    for failures in 6..12 {
        bench.described(|found| (found.counts.retried == failures).then_some(())).await;
        mock_clock.advance(250);
    }
    assert_eq!(bench.outcomes(1).await, (1, 0));
    assert_eq!(bench.sent(12).await[11].body, "good");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_errors_resets_and_timeouts_do_not_double_the_wait_of_a_healthy_key() {
    let mock_clock = MockClock::new();
    let mut bench = poisoned(&mock_clock).await;
    let values = [502, 503, 504, RESET, TIMED_OUT].map(|status| status.to_string());
    for value in &values {
        bench.produce(&[(value, value)]).await;
    }
    bench.produce(&[("l", "good")]).await;
    mock_clock.advance(1000);
    for failures in 6..11 {
        bench.described(|found| (found.counts.retried == failures).then_some(())).await;
        mock_clock.advance(250);
    }
    assert_eq!(bench.outcomes(1).await, (1, 0));
    assert_eq!(bench.sent(11).await[10].body, "good");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_retries_of_poison_records_back_off_without_delaying_a_new_record() {
    let mock_clock = MockClock::new();
    let mut bench = poisoned(&mock_clock).await;
    for (wait_ms, failures) in [(1000, 6), (2000, 7)] {
        mock_clock.advance(wait_ms);
        bench.described(|found| (found.counts.retried == failures).then_some(())).await;
    }
    // The next retry must wait for 4 s.
    mock_clock.advance(250);
    let is_failing = |why: &String| why.contains("is reachable, but several requests");
    bench.described(|description| description.lanes[0].waiting.clone().filter(is_failing)).await;
    bench.produce(&[("f", "good")]).await;
    assert_eq!(bench.outcomes(1).await, (1, 0));
    assert_eq!(bench.sent(8).await[7].body, "good");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_secret_signs_for_a_while_and_no_description_has_one() {
    let mut bench = Bench::new(|_, _| Some(200)).await;
    bench.produce(&[("a", "1")]).await;
    // Otherwise it would be sent again.
    assert_eq!(bench.outcomes(1).await, (1, 0));
    let rotated = bench
        .engine
        .change(ops::WebhookRotate { name: hook(), headers: Vec::new() })
        .await
        .unwrap()
        .secret
        .unwrap();
    assert!(rotated.version == 2 && rotated.previous_until.is_some());
    bench.produce(&[("a", "2")]).await;
    let sent = bench.sent(2).await;
    assert_eq!(bodies(&sent), ["1", "2"]);
    assert_eq!([sent[0].signatures, sent[1].signatures], [1, 2]);
    let described = bench.engine.reports().describe(&hook()).unwrap();
    assert_eq!(described.state, DeploymentStatus::Running);
    let text = format!("{described:?} {:?}", bench.engine.reports().versions(&hook()).unwrap());
    assert!(!text.contains("sealed") && !text.contains("whsec"), "{text}");
    assert!(
        bench.engine.change(ops::WebhookCreate(request().into())).await.is_err(),
        "the name is in use"
    );
    let name = "other".parse().unwrap();
    let url = "https://user:pw@example.com/".to_owned();
    let rejected = bench
        .engine
        .change(ops::WebhookCreate(CreateWebhook { name, url, ..request() }.into()))
        .await;
    assert!(rejected.unwrap_err().to_string().contains("belong in a header"));
}

fn set_tenant(value: &'static str) -> Vec<WebhookHeader> {
    let value = Some(Secret::new(value));
    vec![WebhookHeader { name: "x-tenant".to_owned(), value, is_secret: false }]
}

fn alter_tenant(value: &'static str) -> AlterWebhook {
    AlterWebhook { headers: set_tenant(value), ..AlterWebhook::new(hook()) }
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_a_header_keeps_the_signing_secret() {
    let request = CreateWebhook { headers: set_tenant("us"), ..request() };
    let mut bench = Bench::with(request, |_, _| Some(200)).await;
    let altered = bench.engine.change(ops::WebhookAlter(alter_tenant("eu").into())).await;
    let changed = altered.unwrap().changed;
    let changed: Vec<_> = changed.iter().map(|change| change.setting.as_str()).collect();
    assert_eq!(changed, ["header.x-tenant"], "a new signing secret is listed as `secret`");
    bench.produce(&[("a", "1")]).await;
    let sent = bench.sent(1).await;
    assert_eq!((sent[0].tenant.as_deref(), sent[0].signatures), (Some("eu"), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_a_webhook_changes_only_what_differs_and_keeps_its_secret() {
    let secret = |value: &'static str| {
        let value = Some(Secret::new(value));
        let headers = vec![WebhookHeader { name: "X-Tenant".to_owned(), value, is_secret: true }];
        CreateWebhook { headers, owner: Some(owner("prod")), ..request() }
    };
    let bench = Bench::with(secret("us"), |_, _| Some(200)).await;
    bench.engine.change(ops::WebhookRotate { name: hook(), headers: Vec::new() }).await.unwrap();
    assert!(
        bench
            .engine
            .dry_run(Change::WebhookDefine(secret("us").into()))
            .await
            .unwrap()
            .is_unchanged()
    );
    assert_eq!(
        bench
            .engine
            .change(Change::WebhookDefine(secret("us").into()))
            .await
            .unwrap()
            .deployed
            .unwrap()
            .version,
        2
    );
    let plan = bench.engine.dry_run(Change::WebhookDefine(secret("eu").into())).await.unwrap();
    assert_eq!(changed(&plan), ["secret_header.x-tenant"]);

    let rights = Rights::new([Right::Deploy], "*".parse().unwrap());
    let guesser = Principal::Token(Token::transient("guesser".parse().unwrap(), rights));
    for guess in ["us", "eu"] {
        assert!(
            bench
                .engine
                .executor()
                .apply_one(&guesser, Change::WebhookDefine(secret(guess).into()), Mode::DryRun)
                .await
                .is_err(),
            "{guess}"
        );
    }

    let on = vec![topic(), "other".parse().unwrap()];
    let desired =
        CreateWebhook { on, order: Some(Order::Partition), max_attempts: None, ..request() };
    let plan = bench.engine.dry_run(Change::WebhookDefine(desired.clone().into())).await.unwrap();
    assert_eq!(changed(&plan), ["max_attempts", "on", "order", "secret_header.x-tenant"]);
    let replaced = bench.engine.force(Change::WebhookDefine(desired.into())).await.unwrap().report;
    assert_eq!(replaced.changed, plan.changed);
    assert_eq!(bench.engine.reports().describe(&hook()).unwrap().owner, Some(owner("prod")));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_secrets_are_distinct() {
    let bench = Bench::new(|_, _| Some(200)).await;
    let rotate = async || {
        bench
            .engine
            .change(ops::WebhookRotate { name: hook(), headers: Vec::new() })
            .await
            .unwrap()
            .secret
            .unwrap()
            .secret
    };
    assert_ne!(rotate().await, rotate().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_header_change_and_a_concurrent_rotation_both_take_effect() {
    let mut bench = Bench::new(|_, _| Some(200)).await;
    let (rotated, altered) = tokio::join!(
        Box::pin(bench.engine.change(ops::WebhookRotate { name: hook(), headers: Vec::new() })),
        Box::pin(bench.engine.change(ops::WebhookAlter(alter_tenant("eu").into()))),
    );
    assert_ne!(
        rotated.unwrap().secret.unwrap().version,
        altered.unwrap().deployed.unwrap().version
    );
    bench.produce(&[("a", "1")]).await;
    let sent = bench.sent(1).await;
    assert_eq!((sent[0].tenant.as_deref(), sent[0].signatures), (Some("eu"), 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_receiver_of_large_records_leaves_memory_to_others() {
    let mut bench = Bench::new(|body, _| (!body.starts_with("slow")).then_some(200)).await;
    let large = format!("slow {}", "x".repeat(1_000_000));
    for key in 0..40 {
        bench.produce(&[(&key.to_string(), &large)]).await;
    }
    // The slow webhook is at its memory limit.
    bench.sent(8).await;
    let other: TopicName = "other".parse().unwrap();
    bench.engine.topics().create(&other, 1, TopicPolicy::default()).await.unwrap();
    let url = "https://other.example/hook".to_owned();
    let name = "other".parse().unwrap();
    let request = CreateWebhook { name, url, on: vec![other.clone()], ..request() };
    bench.engine.change(ops::WebhookCreate(request.into())).await.unwrap();
    let record = Record { value: Some("fast".into()), ..Record::default() };
    let batch = RecordBatch::from_records([&record]).unwrap();
    bench.engine.topics().produce(&other, 0, batch).await.unwrap().await.unwrap();
    let sent = bench.sent(9).await;
    assert_eq!(bodies(&sent).last(), Some(&"fast"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_continues_after_retention_has_removed_its_records() {
    let request = CreateWebhook { backoff: Some(Backoff::Fixed(600_000)), ..request() };
    let bench = Bench::with(request, |body, _| Some(if body == "old" { 500 } else { 200 })).await;
    bench.produce(&[("k", "old"), ("k", "blocked")]).await;
    bench.described(|found| (found.counts.retried == 1).then_some(())).await;
    let keep = |ms| PolicyChange {
        retention_time_ms: Some(RetentionLimit::Of(ms)),
        on_unprocessed: Some(logmill_model::OnUnprocessed::Drop),
        ..PolicyChange::default()
    };
    bench.engine.alter_topic(&topic(), &keep(1)).await.unwrap();
    bench.described(|found| (found.counts.lost == 2).then_some(())).await;
    bench.engine.alter_topic(&topic(), &keep(3_600_000)).await.unwrap();
    bench.produce(&[("k", "new")]).await;
    assert_eq!(bench.outcomes(1).await, (1, 0));
    bench.engine.shutdown().await.unwrap();
}
