//! The HTTP subscriptions of both SNS topics, with one dead-letter queue whose policy and size limit change.

use logmill_engine::{Binding, BindingEnds};
use logmill_model::{
    DeploymentName, DeploymentPatch, FanOutSubscriber, FanOutSubscription, RecordBatch, ShardId,
    SubscriberWebhook, TopicPolicy, WebhookSettings,
};
use logmill_wire::{DeployRequest, Mode};

use super::{Queue, SIZES, SNS_TOPICS, arn, change, decide, message, source};
use crate::broker::receiver::host;
use crate::changes::Changes;
use crate::shards::events::{Events, cover};
use crate::shards::{Driver, drive, read, topic};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: u64 = 8;
/// What the queue does with a failed message, its changes, and the decisions that a crash has overlapped.
const EVENTS: [&str; 9] = [
    "accepts",
    "is missing",
    "denies",
    "is too small",
    "fits exactly",
    "policy changes",
    "limit changes",
    "crash before a drop",
    "crash before a dead letter",
];
/// The dead-letter queue, and its topic.
const QUEUE: &str = "failed";

pub(crate) fn run() -> Result<(), String> {
    cover("redrive policies", SEEDS, &EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| Box::pin(scenario(driver, events)).await)
    })
}

fn subscriber(sns_topic: &str) -> FanOutSubscriber {
    FanOutSubscriber::parse(&format!("sns https raw {}:id", arn(sns_topic))).unwrap()
}

fn webhook(sns_topic: &str) -> DeploymentName {
    let subscriber = subscriber(sns_topic);
    subscriber.webhook()
}

/// The numbers of a webhook's messages that are done, dropped and dead-lettered.
fn counts(driver: &Driver, sns_topic: &str) -> Checked<[u64; 3]> {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let counts = engine.reports().describe(&webhook(sns_topic))?.counts;
    Ok([counts.done, counts.dropped, counts.dead_lettered])
}

async fn scenario(driver: &mut Driver, events: &mut Events) -> Checked {
    driver.start_all().await?;
    driver.response(Box::pin(subscribe(driver))).await??;
    let mut queue = Queue::default();
    let mut expected = [[0_u64; 3]; 2];
    for number in 0..STEPS {
        for (sns_topic, expected) in SNS_TOPICS.into_iter().zip(&mut expected) {
            // The endpoint accepts this one, so no limit applies to it.
            let mut records = vec![message(&format!("{number} pass"), SIZES[3])];
            expected[0] += 1;
            for bytes in SIZES {
                let id = format!("{number}-{sns_topic}-{bytes} reject");
                records.push(message(&id, bytes));
                let decision = decide(&queue, sns_topic, bytes, events);
                events.count(decision);
                // The topic of a missing queue keeps the messages.
                let is_kept = matches!(decision, "accepts" | "is missing");
                expected[1 + usize::from(is_kept)] += 1;
                queue.copies.extend(is_kept.then_some(id));
            }
            let engine = driver.engine(ShardId::CONTROLLER).unwrap();
            let source = source(sns_topic);
            let batch = RecordBatch::from_records(&records).unwrap();
            let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
            driver.response(Box::pin(produce)).await??;
        }
        if driver.rng.once_in(2) {
            let found = counts(driver, SNS_TOPICS[1])?;
            for (at, event) in [(1, "crash before a drop"), (2, "crash before a dead letter")] {
                if found[at] < expected[1][at] {
                    events.count(event);
                }
            }
            Box::pin(driver.restart()).await?;
        }
        queue.copies.sort();
        driver.eventually(async || Box::pin(check(driver, &queue, expected)).await).await?;
        Box::pin(change(driver, QUEUE, &mut queue, events)).await?;
    }
    Ok(())
}

async fn subscribe(driver: &Driver) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let topics = engine.topics();
    Box::pin(topics.create(&topic(QUEUE), 1, TopicPolicy::default())).await?;
    for sns_topic in SNS_TOPICS {
        let subscriber = subscriber(sns_topic);
        let destination = subscriber.webhook_topic();
        let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
        Box::pin(topics.create(&source(sns_topic), 1, policy)).await?;
        Box::pin(topics.create(&destination, 1, TopicPolicy::default())).await?;
        let sns = Some(
            SubscriberWebhook {
                subscriber: subscriber.clone(),
                api_url: "http://localhost/sns".to_owned(),
            }
            .into(),
        );
        let patch = DeploymentPatch {
            on: Some(vec![destination.clone()]),
            dlq: Some(topic(QUEUE)),
            ..DeploymentPatch::default()
        };
        let binding = Binding::for_subscription(
            FanOutSubscription::new(subscriber.clone(), String::new(), Vec::new()),
            destination,
        );
        let ends = BindingEnds::default();
        engine.bind(binding, ends).await?;
        let url = format!("https://{}/", host(sns_topic));
        let target = WebhookSettings { url, subscriber: sns, ..WebhookSettings::default() };
        let request = DeployRequest::webhook(webhook(sns_topic), target, patch);
        let request = DeployRequest { mode: Mode::Force, ..request };
        engine.deploy(request).await?;
    }
    Ok(())
}

async fn check(driver: &Driver, queue: &Queue, expected: [[u64; 3]; 2]) -> Checked {
    for (sns_topic, expected) in SNS_TOPICS.into_iter().zip(expected) {
        let found = counts(driver, sns_topic)?;
        let rule = "a failed message that its queue rejects counts as dropped";
        ensure!(found == expected, rule, "{sns_topic} has {found:?} instead of {expected:?}");
    }
    let found =
        Box::pin(read(&driver.engine(ShardId::CONTROLLER).unwrap(), QUEUE, 0)).await?.records;
    let mut found: Vec<_> = found.iter().map(|content| content.value.trim_end()).collect();
    found.sort_unstable();
    let rule = "a failed message that its queue accepts arrives once";
    ensure!(found == queue.copies, rule, "{found:?} instead of {:?}", queue.copies);
    Ok(())
}
