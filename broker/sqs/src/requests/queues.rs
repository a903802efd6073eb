//! Creates, lists, changes, empties and deletes queues.
//!
//! A queue is a deployment without a module on a topic of the same name. Queues of `logmill queue create` are served too.

use std::collections::{BTreeMap, BTreeSet};

use logmill_engine::{Engine, Error as EngineError, Principal};
use logmill_model::{
    Backoff, BuiltIn, DeployRequest, DeploymentDescription, DeploymentName, ModuleDigest,
    PolicyChange, ResetRequest, Right, StartPosition, TopicName, TopicPolicy, World,
};
use serde::{Deserialize, Serialize};

use super::{OfQueue, delay};
use crate::api::Caller;
use crate::settings::{Attributes, Queue, REDRIVE, RETENTION, arn, is_fifo, name_of, order_of};
use crate::{Error, Kind};

const LISTED_MAX: usize = 1000;
/// The attributes that can only be read.
const READ_ONLY: [&str; 6] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
    "CreatedTimestamp",
    "LastModifiedTimestamp",
    "QueueArn",
];

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Named {
    queue_name: String,
    attributes: BTreeMap<String, String>,
    #[serde(rename = "tags")]
    tags: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Address {
    queue_url: String,
}

/// Creates a queue. One that exists stays as it is, if it has these attributes.
pub(crate) async fn create(caller: &Caller, request: Named) -> Result<Address, Error> {
    let Named { queue_name, attributes: asked, tags } = request;
    let name = parse_name(&queue_name)?;
    let topic: TopicName = queue_name.parse()?;
    caller.require(Right::Admin, [&topic])?;
    let address = Address { queue_url: caller.url_of(&name) };
    match caller.find(name.clone()) {
        Ok((_, queue)) => return check_same(&queue, &asked).map(|()| address),
        Err(Error { kind: Kind::NoQueue, .. }) => {}
        Err(error) => return Err(error),
    }
    if is_fifo(&name) && asked.get("FifoQueue").is_none_or(|it| it != "true") {
        let text = format!("the name {name} is for FIFO queues; add the attribute FifoQueue=true");
        return Err(Error::new(Kind::BadParameter, text));
    }
    let mut attributes = Attributes::default();
    for (attribute, value) in &asked {
        attributes.set(&name, attribute, value)?;
    }
    attributes.set_tags(tags)?;
    // Bad attributes are refused before there is a topic.
    caller.require(Right::Produce, &request_of(caller, &name, &attributes)?.dlq)?;
    let engine = caller.engine_for(&topic)?;
    match engine.create_topic(&topic, 1, attributes.policy(&name)).await {
        Ok(_) => attributes.own_topic(),
        // Its records are the first messages.
        Err(EngineError::TopicExists(_)) => {
            let policy = engine.topic(&topic)?.policy;
            if asked.contains_key(RETENTION) {
                check_retention(&topic, &policy, &attributes.policy(&name))?;
            }
            if is_fifo(&name) && policy.dedupe_window_ms.is_none() {
                let text = format!(
                    "topic {topic} exists and does not deduplicate; run `logmill topic alter {topic} --dedupe-window 5m`"
                );
                return Err(Error::new(Kind::BadParameter, text));
            }
        }
        Err(error) => return Err(error.into()),
    }
    let on = Some(vec![topic.clone()]);
    let request = DeployRequest { on, ..request_of(caller, &name, &attributes)? };
    if let Err(error) = engine.deploy(&Principal::Operator, request).await {
        if attributes.has_own_topic() {
            // Else, a later queue of this name would begin with what is left in it.
            let _ = engine.delete_topic(&topic).await;
        }
        return Err(error.into());
    }
    Ok(address)
}

/// A queue does not change the retention of a topic that it did not create.
fn check_retention(
    topic: &TopicName,
    actual: &TopicPolicy,
    wanted: &TopicPolicy,
) -> Result<(), Error> {
    if actual.retention_time_ms == wanted.retention_time_ms {
        return Ok(());
    }
    let text = format!(
        "{RETENTION} does not apply to the existing topic {topic}; use `logmill topic alter {topic} --retention-time`"
    );
    Err(Error::new(Kind::BadParameter, text))
}

fn parse_name(name: &str) -> Result<DeploymentName, Error> {
    match name.contains(['/', ':']) {
        false => name_of(name),
        true => Err(Error::parameter("queue name", format!("{name:?}"), "use A-Z a-z 0-9 . _ -")),
    }
}

/// Whether an existing queue has the attributes that a client wants to create it with.
fn check_same(queue: &Queue, asked: &BTreeMap<String, String>) -> Result<(), Error> {
    let shown = queue.attributes.shown(&queue.name);
    match asked.iter().find(|(name, value)| shown.get(*name).is_none_or(|it| it != *value)) {
        Some((name, value)) => {
            let text = format!(
                "queue {} already exists, and its {name} is not {value}; SetQueueAttributes changes it",
                queue.name
            );
            Err(Error::new(Kind::QueueExists, text))
        }
        None => Ok(()),
    }
}

/// The deployment of a queue with these attributes.
fn request_of(
    caller: &Caller,
    name: &DeploymentName,
    attributes: &Attributes,
) -> Result<DeployRequest, Error> {
    let dlq = match attributes.redrive_policy() {
        Some(policy) => dead_letter_topic(caller, name, &policy.target)?,
        None => name.dead_letter_topic(),
    };
    Ok(DeployRequest {
        world: Some(World::Queue),
        max_attempts: Some(attributes.attempts_max()),
        backoff: Some(Backoff::Fixed(0)),
        order: Some(order_of(name)),
        dlq: Some(dlq),
        built_in: Some(BuiltIn::Queue { lease_ms: attributes.lease_ms() }),
        config: Some(attributes.to_config()),
        ..DeployRequest::new(name.clone(), ModuleDigest::NONE)
    })
}

/// The topic of the queue that gets the dead letters of another.
fn dead_letter_topic(
    caller: &Caller,
    source: &DeploymentName,
    target: &str,
) -> Result<TopicName, Error> {
    let bad = |why: &str| {
        Error::new(Kind::BadParameter, format!("bad deadLetterTargetArn {target}: {why}"))
    };
    let (_, queue) = caller
        .find(name_of(target)?)
        .map_err(|_| bad("there is no such queue; create it first"))?;
    if queue.name == *source {
        return Err(bad("a queue can't get its own dead letters"));
    }
    if queue.is_fifo() != is_fifo(source) {
        return Err(bad(
            "the dead letters of a FIFO queue go to a FIFO queue, and others to others",
        ));
    }
    if !queue.attributes.allows_dead_letters_of(source) {
        return Err(bad("its RedriveAllowPolicy does not allow this queue"));
    }
    let topic = queue.topic()?;
    caller.require(Right::Produce, [topic])?;
    Ok(topic.clone())
}

/// Applies the attributes of an existing queue. Settings from `logmill queue create` stay, unless the
/// request `sets_redrive` policy.
pub(super) async fn deploy(
    caller: &Caller,
    engine: &Engine,
    queue: Queue,
    sets_redrive: bool,
) -> Result<(), Error> {
    let mut request = request_of(caller, &queue.name, &queue.attributes)?;
    (request.backoff, request.order) = (None, None);
    if !sets_redrive {
        (request.max_attempts, request.dlq) = (None, None);
    }
    caller.require(Right::Produce, request.dlq.iter().filter(|dlq| **dlq != queue.settings.dlq))?;
    engine.deploy(&Principal::Operator, request).await?;
    Ok(())
}

pub(crate) async fn set_attributes(caller: &Caller, request: OfQueue) -> Result<(), Error> {
    let (engine, mut queue) = caller.queue(&request.queue_url, Right::Admin)?;
    for (name, value) in &request.attributes {
        if name == "FifoQueue" {
            let text = "a queue can't become a FIFO queue, or stop to be one; create another";
            return Err(Error::new(Kind::BadAttributeName, text));
        }
        queue.attributes.set(&queue.name, name, value)?;
    }
    let (topic, policy) = (queue.topic()?.clone(), queue.attributes.policy(&queue.name));
    let sets_retention = request.attributes.contains_key(RETENTION);
    if sets_retention && !queue.attributes.has_own_topic() {
        check_retention(&topic, &engine.topic(&topic)?.policy, &policy)?;
    }
    // First, since it may be refused.
    deploy(caller, engine, queue, request.attributes.contains_key(REDRIVE)).await?;
    if sets_retention {
        let retention_time_ms = policy.as_change().retention_time_ms;
        engine
            .alter_topic(&topic, &PolicyChange { retention_time_ms, ..PolicyChange::default() })
            .await?;
    }
    Ok(())
}

/// Deletes a queue, and the topics that were created with it unless others use them.
pub(crate) async fn delete(caller: &Caller, request: OfQueue) -> Result<(), Error> {
    let (engine, queue) = caller.queue(&request.queue_url, Right::Admin)?;
    engine.delete_deployment(&queue.name).await?;
    if !queue.attributes.has_own_topic() {
        return Ok(());
    }
    let dlq = queue.name.dead_letter_topic();
    let is_empty = |topic: &TopicName| {
        engine.topic(topic).is_ok_and(|it| it.partitions.iter().all(|it| it.end.0 == 0))
    };
    let is_own = queue.settings.dlq == dlq && (caller.allows)(Right::Admin, &dlq);
    let own_dlq = (is_own && is_empty(&dlq)).then_some(&dlq);
    for topic in own_dlq.into_iter().chain([queue.topic()?]) {
        match engine.delete_topic(topic).await {
            Ok(()) | Err(EngineError::TopicInUse { .. } | EngineError::UnknownTopic(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Skips all messages, also those that clients have.
pub(crate) async fn purge(caller: &Caller, request: OfQueue) -> Result<(), Error> {
    let (engine, queue) = caller.queue(&request.queue_url, Right::Admin)?;
    // Delayed records belong to the topic, so other readers would lose them too.
    let topic = queue.topic()?;
    let deployments = engine.describe_deployments();
    if !deployments.iter().any(|other| other.name != queue.name && other.sources.contains(topic)) {
        delay::cancel_all(engine, topic).await?;
    }
    let (topic, partition, forget_claims, forget_state, confirmed) = Default::default();
    let (name, to) = (queue.name, StartPosition::Latest);
    engine
        .reset(ResetRequest { name, to, topic, partition, forget_claims, forget_state, confirmed })
        .await?;
    Ok(())
}

pub(crate) fn url(caller: &Caller, request: Named) -> Result<Address, Error> {
    let (_, queue) = caller.find(parse_name(&request.queue_name)?)?;
    Ok(Address { queue_url: caller.url_of(&queue.name) })
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct List {
    queue_name_prefix: String,
    queue_url: String,
    max_results: Option<usize>,
    next_token: Option<String>,
}

impl List {
    /// The names of a page, and the last of them if there are more.
    fn page(
        &self,
        caller: &Caller,
        wants: impl Fn(&Queue) -> bool,
    ) -> (Vec<String>, Option<String>) {
        let sees = |queue: &Queue| {
            let mut topics = queue.settings.on.iter();
            topics.any(|topic| Right::ALL.into_iter().any(|right| (caller.allows)(right, topic)))
        };
        let queues = caller.queues().into_iter().map(|(_, queue)| queue);
        let mut found: Vec<DeploymentName> = queues
            .filter(|it| {
                self.next_token.as_ref().is_none_or(|last| it.name.as_str() > last.as_str())
            })
            .filter(|it| sees(it) && wants(it))
            .map(|it| it.name)
            .collect();
        let max = self.max_results.unwrap_or(LISTED_MAX).clamp(1, LISTED_MAX);
        let has_more = found.len() > max;
        found.truncate(max);
        let next = found.last().filter(|_| has_more && self.max_results.is_some());
        (found.iter().map(|name| caller.url_of(name)).collect(), next.map(ToString::to_string))
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Listed {
    queue_urls: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

pub(crate) fn list(caller: &Caller, request: List) -> Result<Listed, Error> {
    let prefix = &request.queue_name_prefix;
    let (queue_urls, next_token) =
        request.page(caller, |it| it.name.as_str().starts_with(prefix.as_str()));
    Ok(Listed { queue_urls, next_token })
}

/// The same, as AWS names it here.
#[derive(Debug, Serialize)]
pub(crate) struct Sources {
    #[serde(rename = "queueUrls")]
    queue_urls: Vec<String>,
    #[serde(rename = "NextToken", skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

/// The queues whose dead letters a queue gets.
pub(crate) fn list_sources(caller: &Caller, request: List) -> Result<Sources, Error> {
    let (_, target) = caller.queue(&request.queue_url, Right::Consume)?;
    let topic = target.topic()?;
    let (queue_urls, next_token) = request.page(caller, |it| it.settings.dlq == *topic);
    Ok(Sources { queue_urls, next_token })
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Shown {
    attributes: BTreeMap<String, String>,
}

pub(crate) fn attributes(caller: &Caller, request: OfQueue) -> Result<Shown, Error> {
    let (engine, queue) = caller.queue(&request.queue_url, Right::Consume)?;
    let wanted: BTreeSet<&str> = request.attribute_names.iter().map(String::as_str).collect();
    let mut attributes = queue.attributes.shown(&queue.name);
    if wanted.contains("All") || READ_ONLY.iter().any(|name| wanted.contains(name)) {
        let counts = Counts::of(&engine.describe_deployment(&queue.name)?);
        let created_ts = engine.topic(queue.topic()?)?.created_ts;
        let changed_ts =
            engine.versions(&queue.name)?.first().map_or(created_ts, |it| it.created_ts);
        let values = [
            counts.visible.to_string(),
            counts.leased.to_string(),
            delay::count(engine, queue.topic()?).to_string(),
            (created_ts.0 / 1000).to_string(),
            (changed_ts.0 / 1000).to_string(),
            arn(&caller.region, queue.name.as_str()),
        ];
        attributes.extend(READ_ONLY.map(str::to_owned).into_iter().zip(values));
    }
    if !wanted.contains("All") {
        attributes.retain(|name, _| wanted.contains(name.as_str()));
    }
    Ok(Shown { attributes })
}

/// How many messages a queue has.
pub(super) struct Counts {
    pub(super) visible: u64,
    /// Those that clients have.
    leased: u64,
}

impl Counts {
    pub(super) fn of(queue: &DeploymentDescription) -> Self {
        let leased = queue.lanes.iter().map(|it| it.in_flight).sum();
        let all: u64 = queue.lanes.iter().map(|it| it.lag).sum();
        Self { visible: all.saturating_sub(leased), leased }
    }
}
