//! The webhooks and topics of SNS subscriptions are deleted with their bindings, and their dead letters obey
//! the policies of queues.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use logmill_engine::{
    Binding, BindingEnds, BoxError, CatalogError, Command, DeclaredTopics, Error, QueueDeclaration,
    RemoveIf, WebhookDelivery, WebhookFormat, WebhookFormatFactory,
};
use logmill_log::TaskFuture;
use logmill_model::{
    DeploymentName, DeploymentPatch, DeploymentSpec, FailureAction, FanOutSubscriber,
    FanOutSubscription, PolicyChange, QueuePolicy, QueuePolicyParser, Record, RecordBatch,
    SubscriberWebhook, SubscriptionState, Timestamp, TopicLifetime, TopicName, TopicPolicy, Update,
    WebhookSettings,
};
use logmill_wire::{DeployRequest, Mode, ops};

use super::Bench;
use crate::harness::changes::Changes;
use crate::harness::until;

/// The header by which the receiver recognizes the requests of [`PlainFormat`].
pub(super) const FORMAT_HEADER: &str = "x-subscriber";

/// Reads a queue's policy as the name of the only topic that it allows.
pub(super) const ALLOW_ONE_TOPIC: QueuePolicyParser =
    |topic, _| Ok(QueuePolicy { topic_patterns: vec![topic.to_owned()] });

/// A format for the webhooks of subscribers that sends the value of each record unchanged.
pub(super) struct PlainFormat;

impl WebhookFormatFactory for PlainFormat {
    fn name(&self) -> &'static str {
        SubscriberWebhook::FORMAT
    }

    fn create(
        &self,
        _: &DeploymentName,
        _: &DeploymentSpec,
    ) -> Result<Box<dyn WebhookFormat>, BoxError> {
        Ok(Box::new(Self))
    }
}

impl WebhookFormat for PlainFormat {
    fn render<'a>(
        &'a self,
        delivery: WebhookDelivery<'a>,
        headers: &'a mut HeaderMap,
    ) -> TaskFuture<'a, Result<Bytes, BoxError>> {
        headers.insert(FORMAT_HEADER, HeaderValue::from_static("true"));
        let body = delivery.queued.record.value.clone().unwrap_or_default();
        Box::pin(std::future::ready(Ok(body)))
    }
}

fn orders() -> TopicName {
    "topic..orders".parse().unwrap()
}

struct Subscription {
    binding: Binding,
    webhook: DeploymentName,
    /// Deploys its webhook.
    request: DeployRequest,
}

impl Subscription {
    /// Whether its binding, webhook, topic and dead-letter topic exist.
    fn parts(&self, bench: &Bench) -> [bool; 4] {
        [
            bench.engine.reports().binding(&self.binding.name).is_some(),
            bench.engine.reports().describe(&self.webhook).is_ok(),
            bench.engine.topics().record(&self.binding.destination).is_ok(),
            bench.engine.topics().record(&self.webhook.dead_letter_topic()).is_ok(),
        ]
    }
}

async fn create_topic(bench: &Bench, name: &TopicName) {
    bench.engine.topics().create(name, 1, TopicPolicy::default()).await.unwrap();
}

async fn with_orders() -> Bench {
    let bench = Bench::new(|_, _| Some(200)).await;
    create_topic(&bench, &orders()).await;
    bench
}

async fn deploy(bench: &Bench, request: DeployRequest) {
    bench.engine.deploy(request).await.unwrap();
}

async fn bind(bench: &Bench, binding: Binding) {
    let declared = [(binding.destination.clone(), Default::default())].into();
    let ends = BindingEnds { declared, ..BindingEnds::default() };
    bench.engine.bind(binding, ends).await.unwrap();
}

async fn unbind(bench: &Bench, binding: &Binding) {
    let name = binding.name.clone();
    bench.engine.change(Command::Unbind(name, None)).await.unwrap();
}

async fn subscribe(bench: &Bench, id: &str) -> Subscription {
    let mark = format!("sns https raw arn:aws:sns:us-east-1:000000000000:orders:{id}");
    let subscriber = FanOutSubscriber::parse(&mark).unwrap();
    let destination = subscriber.webhook_topic();
    let webhook = subscriber.webhook();
    let sns = SubscriberWebhook {
        subscriber: subscriber.clone(),
        api_url: "http://localhost/sns".to_owned(),
    };
    let patch = DeploymentPatch {
        on: Some(vec![destination.clone()]),
        dlq: Some(webhook.dead_letter_topic()),
        ..DeploymentPatch::default()
    };
    let target = WebhookSettings {
        url: "https://example.com/".to_owned(),
        subscriber: Some(sns.into()),
        ..WebhookSettings::default()
    };
    let request = DeployRequest::webhook(webhook.clone(), target, patch);
    let binding = Binding::for_subscription(
        FanOutSubscription::new(subscriber, String::new(), Vec::new()),
        destination,
    );
    bind(bench, binding.clone()).await;
    deploy(bench, request.clone()).await;
    Subscription { binding, webhook, request }
}

async fn subscribe_with_redrive(bench: &Bench, id: &str, dead_letters: &TopicName) -> Subscription {
    let mut subscription = subscribe(bench, id).await;
    subscription.request.patch.dlq = Some(dead_letters.clone());
    subscription.request.mode = Mode::Force;
    deploy(bench, subscription.request.clone()).await;
    subscription
}

/// Creates the empty topic of a missing queue. By its name, it instead is independent (`plain`), or has a reader
/// (`read`), an operator's retention (`retained`) or a record (`filled`).
async fn create_queue_topic(bench: &Bench, name: &str) -> TopicName {
    let topics = bench.engine.topics();
    let topic: TopicName = name.parse().unwrap();
    if name == "plain" {
        create_topic(bench, &topic).await;
    }
    let queue = DeployRequest::queue(name.parse().unwrap(), None, DeploymentPatch::default());
    deploy(bench, DeployRequest { queue_topic: Some(Box::default()), ..queue.clone() }).await;
    bench.engine.delete(&queue.name).await.unwrap();
    if name == "read" {
        add_reader(bench, topic.clone()).await;
    } else if name == "retained" {
        let policy = TopicPolicy { retention_time_ms: Some(3_600_000), ..TopicPolicy::default() };
        let retention_time_ms = policy.as_change().retention_time_ms;
        let change = PolicyChange { retention_time_ms, ..PolicyChange::default() };
        bench.engine.alter_topic(&topic, &change).await.unwrap();
    } else if name == "filled" {
        let records = [Record { value: Some("a".to_owned().into()), ..Record::default() }];
        let batch = RecordBatch::from_records(&records).unwrap();
        topics.produce(&topic, 0, batch).await.unwrap().await.unwrap();
    }
    topic
}

async fn add_reader(bench: &Bench, topic: TopicName) -> DeploymentName {
    let name: DeploymentName = "reader".parse().unwrap();
    let patch = DeploymentPatch { on: Some(vec![topic]), ..DeploymentPatch::default() };
    deploy(bench, DeployRequest::queue(name.clone(), Some(30_000), patch)).await;
    name
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_removed_with_all_parts_of_its_subscriptions_or_none() {
    let bench = with_orders().await;
    let first = subscribe(&bench, "1").await;
    let second = subscribe(&bench, "2").await;
    let reader = add_reader(&bench, orders()).await;
    let rejected = bench.engine.remove_topic(orders(), false).await;
    assert!(matches!(rejected, Err(Error::Catalog(CatalogError::TopicInUse { .. }))));
    assert_eq!([first.parts(&bench), second.parts(&bench)], [[true; 4]; 2]);

    bench.engine.delete(&reader).await.unwrap();
    bench.engine.remove_topic(orders(), false).await.unwrap();
    assert_eq!([first.parts(&bench), second.parts(&bench)], [[false; 4]; 2]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_is_deleted_with_its_binding_except_for_a_topic_that_is_read() {
    let bench = with_orders().await;
    let first = subscribe(&bench, "1").await;
    let second = subscribe(&bench, "2").await;
    add_reader(&bench, first.webhook.dead_letter_topic()).await;
    unbind(&bench, &first.binding).await;
    assert_eq!(first.parts(&bench), [false, false, false, true]);
    assert_eq!(second.parts(&bench), [true; 4]);

    unbind(&bench, &second.binding).await;
    assert_eq!(second.parts(&bench), [false; 4]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_binding_or_the_webhook_deletes_the_whole_subscription() {
    let bench = with_orders().await;
    let first = subscribe(&bench, "1").await;
    let second = subscribe(&bench, "2").await;
    bench.engine.delete(&first.binding.name).await.unwrap();
    assert_eq!([first.parts(&bench), second.parts(&bench)], [[false; 4], [true; 4]]);

    let removal = bench.engine.delete(&second.webhook).await.unwrap().removal;
    assert_eq!(second.parts(&bench), [false; 4]);
    assert_eq!(Vec::from_iter(removal.deployments), [second.binding.name]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_topic_of_a_deleted_redrive_queue_is_deleted_with_its_last_subscription() {
    let bench = with_orders().await;
    let queue: DeploymentName = "failed".parse().unwrap();
    let topic: TopicName = "failed".parse().unwrap();
    let exists = || bench.engine.topics().record(&topic).is_ok();
    let mut declaration = QueueDeclaration::new(queue.clone());
    declaration.patch.on_failure = Some(FailureAction::Drop);
    bench.engine.declare_queue(declaration, None).await.unwrap();
    let first = subscribe_with_redrive(&bench, "1", &topic).await;
    subscribe_with_redrive(&bench, "2", &topic).await;
    bench.engine.remove_queue(queue, RemoveIf::default()).await.unwrap();
    unbind(&bench, &first.binding).await;
    assert!(exists());

    bench.engine.remove_topic(orders(), false).await.unwrap();
    assert!(!exists());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_topic_outlives_its_subscription_unless_it_is_empty_and_only_for_a_missing_queue()
{
    let bench = with_orders().await;
    let topics = bench.engine.topics();
    for (name, remains) in
        [("missing", false), ("plain", true), ("read", true), ("retained", true), ("filled", true)]
    {
        let topic = create_queue_topic(&bench, name).await;
        let subscription = subscribe_with_redrive(&bench, name, &topic).await;
        unbind(&bench, &subscription.binding).await;
        assert_eq!(topics.record(&topic).is_ok(), remains, "{name}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_topic_of_a_missing_queue_is_abandoned_only_if_it_is_unclaimed_unused_and_empty() {
    let bench = with_orders().await;
    let topics = bench.engine.topics();
    for name in ["abandoned", "plain", "read", "subscribed", "retained", "filled"] {
        let topic = create_queue_topic(&bench, name).await;
        if name == "subscribed" {
            subscribe_with_redrive(&bench, name, &topic).await;
        }
        let is_abandoned = name == "abandoned";
        let mut request =
            subscribe_with_redrive(&bench, &format!("{name}-2"), &topic).await.request;
        request.patch.dlq = Some(request.name.dead_letter_topic());
        let released = bench.engine.force(ops::ModuleDeploy(request.into())).await.unwrap().removal;
        assert_eq!(released.topics.contains(&topic), is_abandoned, "{name}");
        assert_eq!(topics.record(&topic).is_err(), is_abandoned, "{name}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_webhook_of_a_subscription_does_not_create_the_topic_of_a_redrive_queue() {
    let bench = with_orders().await;
    let topic: TopicName = "deleted".parse().unwrap();
    let mut request = subscribe(&bench, "1").await.request;
    request.patch.dlq = Some(topic.clone());
    request.mode = Mode::Force;
    let deployed = bench.engine.deploy(request).await;
    assert!(
        matches!(deployed, Err(Error::Catalog(CatalogError::UnknownTopic(missing))) if missing == topic)
    );
    assert!(bench.engine.topics().record(&topic).is_err());
    bench.engine.shutdown().await.unwrap();
}

/// Declares these as the topics of missing queues.
fn queue_topics(topics: &[&TopicName]) -> DeclaredTopics {
    let policy = TopicPolicy { retention_time_ms: Some(3_600_000), ..TopicPolicy::default() };
    let declared = (policy.or_dropping(), TopicLifetime::Vacant);
    topics.iter().map(|&topic| (topic.clone(), declared)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_topic_is_created_only_with_a_binding_to_it() {
    let bench = with_orders().await;
    let topics = bench.engine.topics();
    let [missing, jobs, unused] =
        ["missing", "jobs", "unused"].map(|name| name.parse::<TopicName>().unwrap());
    let declared = queue_topics(&[&missing, &jobs, &unused]);
    for (source, is_bound) in [(missing.clone(), false), (orders(), true)] {
        let binding = Binding::new("copy".parse().unwrap(), source, jobs.clone());
        let ends = BindingEnds { declared: declared.clone(), ..BindingEnds::default() };
        let bound = bench.engine.bind(binding, ends).await;
        assert_eq!((bound.is_ok(), topics.record(&jobs).is_ok()), (is_bound, is_bound));
    }
    let created = topics.record(&jobs).unwrap();
    assert_eq!((created.policy, created.lifetime), declared[&jobs]);
    assert!(topics.record(&missing).is_err() && topics.record(&unused).is_err());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_redrive_topic_is_created_only_with_its_webhook() {
    let bench = with_orders().await;
    let topics = bench.engine.topics();
    for (id, is_bound) in [("unbound", false), ("bound", true)] {
        let topic: TopicName = id.parse().unwrap();
        let Subscription { binding, mut request, .. } = subscribe(&bench, id).await;
        if !is_bound {
            unbind(&bench, &binding).await;
        }
        request.patch.dlq = Some(topic.clone());
        request.mode = Mode::Force;
        let declared = queue_topics(&[&topic]);
        let deployed = bench
            .engine
            .change(Command::DeployWithTopics(ops::ModuleDeploy(request.into()), declared))
            .await;
        assert_eq!(deployed.is_ok(), is_bound);
        let lifetime = topics.record(&topic).ok().map(|record| record.lifetime);
        assert_eq!(lifetime, is_bound.then_some(TopicLifetime::Vacant));
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_binding_cannot_imitate_a_subscription() {
    let bench = with_orders().await;
    let genuine = subscribe(&bench, "1").await;
    let renamed = Binding { name: "imitation".parse().unwrap(), ..genuine.binding.clone() };

    let source: TopicName = "topic..other".parse().unwrap();
    create_topic(&bench, &source).await;
    let subscriber = FanOutSubscriber::parse("sns https raw arn:aws:sns:r:1:other:1").unwrap();
    let foreign = Binding::for_subscription(
        FanOutSubscription::new(subscriber, String::new(), Vec::new()),
        genuine.binding.destination.clone(),
    );
    for binding in [renamed, foreign] {
        let bound = bench.engine.bind(binding, BindingEnds::default());
        assert!(matches!(
            Box::pin(bound).await,
            Err(Error::Catalog(CatalogError::DeploymentRejected(_)))
        ));
    }
    bench.engine.remove_topic(source, false).await.unwrap();
    assert_eq!(genuine.parts(&bench), [true; 4]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_request_recreates_no_part_of_a_deleted_subscription() {
    let bench = with_orders().await;
    let subscription = subscribe(&bench, "1").await;
    let topics = bench.engine.topics();
    let dead_letters = topics.record(&subscription.webhook.dead_letter_topic()).unwrap();
    assert_eq!(dead_letters.policy.retention_time_ms, Some(14 * 24 * 3_600_000));
    unbind(&bench, &subscription.binding).await;

    let request = subscription.request.clone();
    let late = bench.engine.deploy(request).await;
    assert!(matches!(late, Err(Error::Catalog(CatalogError::UnknownDeployment(_)))));
    assert_eq!(subscription.parts(&bench), [false; 4]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_subscription_is_deleted_with_all_its_parts() {
    let bench = with_orders().await;
    let mut kept = Vec::new();
    for (id, state, asked_ts, expires) in [
        ("1", SubscriptionState::Confirmed, 1_u64, false),
        ("2", SubscriptionState::Pending, 4_000_000_000_000, false),
        ("3", SubscriptionState::Pending, 1, true),
        ("4", SubscriptionState::Deleted, 1, true),
    ] {
        let subscription = subscribe(&bench, id).await;
        let mut binding = subscription.binding.clone();
        let endpoint = &mut binding.subscription.as_mut().unwrap().endpoint;
        endpoint.state = state;
        endpoint.confirmation_requested_ts = Some(Timestamp(asked_ts));
        let ends = BindingEnds::default();
        bench.engine.change(Command::Rebind(binding.into(), ends.into(), None)).await.unwrap();
        if expires {
            until("it is deleted", || subscription.parts(&bench) == [false; 4]).await;
        } else {
            kept.push(subscription);
        }
    }
    assert!(kept.iter().all(|subscription| subscription.parts(&bench) == [true; 4]));
    bench.engine.shutdown().await.unwrap();
}

/// Creates or changes the queue `failed`, which allows one SNS topic, and messages of up to 1,024 bytes.
async fn restrict_queue(bench: &Bench, sns_topic: &str) {
    let policy = Some(Update::Set(sns_topic.to_owned()));
    let on = Some(vec!["failed".parse().unwrap()]);
    let patch =
        DeploymentPatch { on, policy, max_message_bytes: Some(1024), ..DeploymentPatch::default() };
    let request = DeployRequest::queue("failed".parse().unwrap(), Some(30_000), patch);
    deploy(bench, DeployRequest { mode: Mode::Force, ..request }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_message_is_dropped_unless_its_dead_letter_queue_accepts_it() {
    let bench = Bench::new(|_, _| Some(400)).await;
    let failed: TopicName = "failed".parse().unwrap();
    create_topic(&bench, &orders()).await;
    create_topic(&bench, &failed).await;
    let subscription = subscribe_with_redrive(&bench, "1", &failed).await;
    let describe = |name| bench.engine.reports().describe(name).unwrap();
    for (allowed, bytes, dropped, dead_lettered) in
        [("other", 1, 1, 0), ("orders", 1025, 2, 0), ("orders", 1024, 2, 1)]
    {
        restrict_queue(&bench, allowed).await;
        let records = [Record { value: Some("x".repeat(bytes).into()), ..Record::default() }];
        let batch = RecordBatch::from_records(&records).unwrap();
        bench.engine.topics().produce(&orders(), 0, batch).await.unwrap().await.unwrap();
        until("the message has its outcome", || {
            let counts = describe(&subscription.webhook).counts;
            (counts.dropped, counts.dead_lettered) == (dropped, dead_lettered)
        })
        .await;
    }
    let failures = describe(&subscription.binding.name).expression_failures;
    assert_eq!(failures.map(|failures| failures.count), Some(2));
    bench.engine.shutdown().await.unwrap();
}
