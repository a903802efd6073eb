//! Two SNS topics with the same queue and dead-letter queue, whose policies and size limits change.

pub(crate) mod redrive;

use logmill_engine::BindingEnds;
use logmill_model::{
    DeploymentPatch, FailureAction, ForeignName, Header, Record, RecordBatch, ShardId, TopicName,
    TopicPolicy,
};
use logmill_wire::DeployRequest;

use crate::changes::Changes;
use crate::shards::events::Events;
use crate::shards::{Driver, deployment, read, topic};
use crate::violation::{Checked, ensure};

/// What each queue does with a message, and the changes after which a message was published.
pub(super) const EVENTS: [&str; 12] = [
    "target accepts",
    "target is missing",
    "target denies",
    "target is too small",
    "fallback accepts",
    "fallback is missing",
    "fallback denies",
    "fallback is too small",
    "fits exactly",
    "policy changes",
    "limit changes",
    "restriction after a crash",
];
const STEPS: u64 = 16;
/// The queue of the subscriptions, and their dead-letter queue. Each is also the name of a topic.
const QUEUES: [&str; 2] = ["target", "fallback"];
const SNS_TOPICS: [&str; 2] = ["orders", "offers"];
/// What a policy allows: one topic, both, or neither.
const ALLOWED: [Option<&str>; 5] = [None, Some("orders"), Some("offers"), Some("o*"), Some("x")];
const LIMITS: [Option<usize>; 3] = [None, Some(1024), Some(1100)];
const SIZES: [usize; 4] = [1024, 1025, 1100, 1101];
/// The name, data type and value of an attribute count for the size of a message.
const ATTRIBUTE: [&str; 3] = ["color", "String", "red"];

#[derive(Debug, Clone, Copy)]
struct Attributes {
    /// The name of the SNS topic in its policy, which may end with `*`.
    allowed: Option<&'static str>,
    bytes_max: Option<usize>,
}

impl Attributes {
    fn allows(self, sns_topic: &str) -> bool {
        self.allowed.is_none_or(|allowed| match allowed.strip_suffix('*') {
            Some(prefix) => sns_topic.starts_with(prefix),
            None => sns_topic == allowed,
        })
    }

    fn to_patch(self) -> DeploymentPatch {
        let policy = self.allowed.map(|name| {
            let statement = serde_json::json!({
                "Effect": "Allow",
                "Principal": {"Service": "sns.amazonaws.com"},
                "Action": "sqs:SendMessage",
                "Condition": {"ArnLike": {"aws:SourceArn": arn(name)}},
            });
            serde_json::json!({"Statement": [statement]}).to_string()
        });
        DeploymentPatch {
            policy: Some(policy.into()),
            max_message_bytes: Some(self.bytes_max.map_or(1 << 20, |max| max as u64)),
            ..DeploymentPatch::default()
        }
    }
}

#[derive(Default)]
struct Queue {
    /// None while it is missing.
    attributes: Option<Attributes>,
    /// The IDs of the messages in its topic.
    copies: Vec<String>,
}

fn arn(sns_topic: &str) -> String {
    format!("arn:aws:sns:us-east-1:000000000000:{sns_topic}")
}

fn source(sns_topic: &str) -> TopicName {
    ForeignName::Topic(sns_topic).topic("")
}

pub(super) async fn run(driver: &mut Driver, events: &mut Events) -> Checked {
    driver.response(Box::pin(subscribe(driver))).await??;
    let mut queues: [Queue; 2] = Default::default();
    for number in 0..STEPS {
        let changed = usize::from(driver.rng.once_in(2));
        Box::pin(change(driver, QUEUES[changed], &mut queues[changed], events)).await?;
        if driver.rng.once_in(4) {
            Box::pin(driver.restart()).await?;
            let first = queues[0].attributes;
            if first.is_some_and(|first| first.allowed.is_some() && first.bytes_max.is_some()) {
                events.count("restriction after a crash");
            }
        }
        for sns_topic in SNS_TOPICS {
            Box::pin(publish(driver, sns_topic, number, &mut queues, events)).await?;
        }
    }
    Ok(())
}

async fn subscribe(driver: &Driver) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    for name in QUEUES {
        Box::pin(engine.topics().create(&topic(name), 1, TopicPolicy::default())).await?;
    }
    for sns_topic in SNS_TOPICS {
        let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
        Box::pin(engine.topics().create(&source(sns_topic), 1, policy)).await?;
        let binding = super::subscription(sns_topic, "id", &QUEUES);
        let ends = BindingEnds::default();
        engine.bind(binding, ends).await?;
    }
    Ok(())
}

/// Creates, changes or deletes a queue. Its topic stays.
async fn change(
    driver: &mut Driver,
    name: &str,
    queue: &mut Queue,
    events: &mut Events,
) -> Checked {
    let new = Attributes { allowed: driver.pick(&ALLOWED), bytes_max: driver.pick(&LIMITS) };
    let deletes = queue.attributes.is_some() && driver.rng.once_in(4);
    let old = std::mem::replace(&mut queue.attributes, (!deletes).then_some(new));
    driver.history.push(format!("set {name} to {:?}", queue.attributes));
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    if deletes {
        driver.response(Box::pin(engine.delete(&deployment(name)))).await??;
        return Ok(());
    }
    let patch = DeploymentPatch {
        on: Some(vec![topic(name)]),
        on_failure: Some(FailureAction::Drop),
        ..new.to_patch()
    };
    let request = DeployRequest::queue(deployment(name), None, patch);
    driver.response(Box::pin(engine.deploy(request))).await??;
    let Some(old) = old else { return Ok(()) };
    if old.allowed.and(new.allowed).is_some() && old.allows("orders") != new.allows("orders") {
        events.count("policy changes");
    }
    if old.bytes_max != new.bytes_max {
        events.count("limit changes");
    }
    Ok(())
}

/// What a queue does with a message.
fn decide(queue: &Queue, sns_topic: &str, bytes: usize, events: &mut Events) -> &'static str {
    match queue.attributes {
        None => "is missing",
        Some(attributes) if !attributes.allows(sns_topic) => "denies",
        Some(Attributes { bytes_max: Some(max), .. }) if bytes > max => "is too small",
        Some(Attributes { bytes_max, .. }) => {
            if bytes_max == Some(bytes) {
                events.count("fits exactly");
            }
            "accepts"
        }
    }
}

/// A message of this size, whose text is padded with spaces.
fn message(text: &str, bytes: usize) -> Record {
    let width = bytes - ATTRIBUTE.concat().len();
    Record {
        value: Some(format!("{text:width$}").into()),
        headers: vec![Header::new(ATTRIBUTE[0], ATTRIBUTE[2])],
        ..Record::default()
    }
}

/// The queue that gets a message, if any does.
fn route(queues: &[Queue], sns_topic: &str, bytes: usize, events: &mut Events) -> Option<usize> {
    queues.iter().zip(QUEUES).position(|(queue, name)| {
        let decision = decide(queue, sns_topic, bytes, events);
        events.count(&format!("{name} {decision}"));
        decision == "accepts"
    })
}

/// Publishes a batch with a message of each size, and checks the ack and the topics of both queues.
async fn publish(
    driver: &Driver,
    sns_topic: &str,
    number: u64,
    queues: &mut [Queue],
    events: &mut Events,
) -> Checked {
    let mut records = Vec::new();
    let mut dropped = Vec::new();
    for (index, bytes) in (0..).zip(SIZES) {
        let id = format!("{number}-{sns_topic}-{bytes}");
        records.push(message(&id, bytes));
        match route(queues, sns_topic, bytes, events) {
            Some(at) => queues[at].copies.push(id),
            None => dropped.push(index),
        }
    }
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let source = source(sns_topic);
    let batch = RecordBatch::from_records(&records).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    let unrouted = driver.response(Box::pin(produce)).await??.unrouted;
    for (name, Queue { copies, .. }) in QUEUES.into_iter().zip(&*queues) {
        let found = Box::pin(read(&engine, name, 0)).await?.records;
        let found: Vec<_> = found.iter().map(|content| content.value.trim_end()).collect();
        let rule = "a message goes to the first queue that allows its topic and its size";
        ensure!(found == *copies, rule, "{name} has {found:?} instead of {copies:?}");
    }
    let rule = "an ack names the messages that no queue accepts";
    ensure!(unrouted == dropped, rule, "{sns_topic}: {unrouted:?} instead of {dropped:?}");
    Ok(())
}
