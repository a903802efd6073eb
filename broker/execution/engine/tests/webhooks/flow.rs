//! Tests the rate, concurrency and timeout of webhooks. A test checks only that requests are not sent too fast.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use logmill_model::Update;

use super::*;
use crate::harness::until;

const PARTITIONS: u32 = 4;

/// Counts its requests, and how many of them overlap.
#[derive(Default)]
struct Api {
    /// It responds with 429 to this many requests, before it accepts any.
    rejected: usize,
    requests: AtomicUsize,
    in_flight: AtomicUsize,
    peak_in_flight: AtomicUsize,
}

impl HttpClient for Api {
    fn send(&self, _: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>> {
        Box::pin(async {
            let earlier = self.requests.fetch_add(1, Ordering::SeqCst);
            let in_flight = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
            self.peak_in_flight.fetch_max(in_flight, Ordering::SeqCst);
            // Other requests can start meanwhile, so they overlap with this one.
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            self.in_flight.fetch_sub(1, Ordering::SeqCst);
            let status = if earlier < self.rejected { 429 } else { 200 };
            Ok(HttpResponse { status, ..HttpResponse::default() })
        })
    }

    fn check(&self, _: &url::Url, _: bool) -> Result<(), BoxError> {
        Ok(())
    }

    fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
        Err(format!("{source} is missing").into())
    }
}

/// Starts a webhook on a backlog of this many records in each partition.
async fn start(request: CreateWebhook, api: &Arc<Api>, records: usize) -> Bench {
    let storage = FaultyStorage::default();
    let modules = tempfile::tempdir().unwrap();
    let options = Options {
        create_topics: true,
        secrets_key: Some(Arc::new(SecretsKey::new(&[7; 32]))),
        http_client: Some(Arc::clone(api) as Arc<dyn HttpClient>),
        ..options(&storage, modules.path())
    };
    let engine = Engine::open(options).await.unwrap();
    engine.topics().create(&topic(), PARTITIONS, TopicPolicy::default()).await.unwrap();
    for partition in 0..PARTITIONS {
        let batch = RecordBatch::from_records(&vec![Record::default(); records]).unwrap();
        engine.topics().produce(&topic(), partition, batch).await.unwrap().await.unwrap();
    }
    engine.change(ops::WebhookCreate(request.into())).await.unwrap();
    Bench { storage, modules, engine, sent: watch::channel(Vec::new()).1 }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_throttled_backlog_stays_in_the_log_until_the_rate_is_removed() {
    let api = Arc::default();
    let hourly = CreateWebhook { rate: Some("1/h".parse().unwrap()), ..request() };
    let bench = start(hourly, &api, 50).await;

    let is_throttled = |description: DeploymentDescription| {
        let mut reasons = description.lanes.iter().map(|lane| lane.waiting.as_deref());
        reasons.all(|why| why == Some("throttled to 1/h")).then_some(description.lanes)
    };
    let lanes = bench.described(is_throttled).await;
    assert!(lanes.iter().all(|lane| (lane.lag, lane.parked, lane.in_flight) == (50, 0, 0)));
    assert_eq!(api.requests.load(Ordering::SeqCst), 0, "the bucket starts empty");

    let unlimited = AlterWebhook { rate: Some(Update::Clear), ..AlterWebhook::new(hook()) };
    bench.engine.change(ops::WebhookAlter(unlimited.into())).await.unwrap();
    assert_eq!(bench.outcomes(200).await, (200, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lanes_of_a_webhook_share_its_rate() {
    let started = Instant::now();
    let limited = CreateWebhook { rate: Some("100/s".parse().unwrap()), ..request() };
    let bench = start(limited, &Arc::default(), 15).await;

    assert_eq!(bench.outcomes(60).await, (60, 0));
    assert!(started.elapsed() >= Duration::from_millis(600));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lanes_of_a_webhook_share_its_concurrency() {
    let api = Arc::default();
    let bench = start(CreateWebhook { concurrency: Some(3), ..request() }, &api, 20).await;

    assert_eq!(bench.outcomes(80).await, (80, 0));
    assert!(api.peak_in_flight.load(Ordering::SeqCst) <= 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_429_slows_the_other_requests_to_the_host() {
    let api = Arc::new(Api { rejected: 1, ..Api::default() });
    let bench = start(CreateWebhook { concurrency: Some(1), ..request() }, &api, 1000).await;

    let is_slowed = || {
        let lanes = bench.engine.reports().describe(&hook()).unwrap().lanes;
        let mut reasons = lanes.iter().filter_map(|lane| lane.waiting.as_deref());
        reasons.any(|why| why.ends_with("because example.com has responded with 429"))
    };
    until("a lane is throttled", is_slowed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_gets_the_timeout_of_its_webhook() {
    let patient = CreateWebhook { timeout_ms: Some(120_000), ..request() };
    let mut bench = Bench::with(patient, |_, _| Some(200)).await;
    bench.produce(&[("k", "v")]).await;
    assert_eq!(bench.sent(1).await[0].timeout, Duration::from_secs(120));
}
