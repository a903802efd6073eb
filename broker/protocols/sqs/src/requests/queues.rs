//! Creates, lists, updates, purges and deletes queues.
//!
//! A queue is a deployment without a module on a topic of the same name. Queues from `logmill queue create` are served too.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{
    Backoff, DeploymentName, DeploymentPatch, DeploymentSpec, FailureAction, PolicyChange, Right,
    StartPosition, TopicName, TopicPolicy,
};
use logmill_service::{Caller, ErrorCode, Fault, Handler, Queue as Handle, TopicPlacement, ops};
use logmill_wire::DeployRequest;
use serde::{Deserialize, Serialize};

use super::QueueRequest;
use crate::api::Client;
use crate::settings::{
    Attributes, Queue, REDRIVE, RETENTION, arn, canonical, delivery_order, is_fifo,
    parse_queue_name,
};
use crate::{Error, Kind};

const LISTED_MAX: usize = 1000;
/// How often `CreateQueue` starts if the existing topic of its name is deleted meanwhile.
const CREATE_TRIES_MAX: u32 = 5;
/// Read-only attributes.
const READ_ONLY: [&str; 6] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
    "CreatedTimestamp",
    "LastModifiedTimestamp",
    "QueueArn",
];

#[derive(Debug, Clone, Default, Deserialize)]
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

/// Creates a queue. Succeeds without changes if the queue exists with these attributes.
pub(crate) async fn create(client: &Client, request: Named) -> Result<Address, Error> {
    let mut tries = 1;
    loop {
        match Box::pin(try_create(client, request.clone())).await {
            // SNS deletes the topic of a missing queue when no subscription names it any longer.
            Err(error) if error.kind == Kind::NoQueue && tries < CREATE_TRIES_MAX => tries += 1,
            created => return created,
        }
    }
}

async fn try_create(client: &Client, request: Named) -> Result<Address, Error> {
    let Named { queue_name, attributes: requested, tags } = request;
    let name = parse_name(&queue_name)?;
    let topic: TopicName = queue_name.parse()?;
    let address = Address { queue_url: client.queue_url(&name) };
    match client.find(name.clone(), None) {
        Ok((handle, mut queue)) => {
            resolve(client, &handle, &mut queue, |name| requested.contains_key(name))?;
            return check_same(&queue, &requested).map(|()| address);
        }
        Err(Error { kind: Kind::NoQueue, .. }) => {}
        // Any right suffices for the lookup, but not to create the queue.
        Err(Error { kind: Kind::Denied, .. }) => {
            let denial = client.caller.principal().denial(Right::Admin, &format!("queue {name}"));
            return Err(Error::new(Kind::Denied, denial.to_string()));
        }
        Err(error) => return Err(error),
    }
    let fifo = requested.get("FifoQueue").map(|value| canonical("FifoQueue", value));
    if is_fifo(&name) && fifo.as_deref() != Some("true") {
        let text = format!(
            "the name {name} is reserved for FIFO queues; add the attribute FifoQueue=true"
        );
        return Err(Error::new(Kind::BadParameter, text));
    }
    let mut attributes = Attributes::default();
    for (attribute, value) in &requested {
        attributes.set(&name, attribute, value)?;
    }
    attributes.set_tags(tags)?;
    // Reject invalid attributes before creating the topic.
    deploy_request(client, &name, &attributes, true)?;
    let caller = &client.caller;
    let policy = attributes.policy(&name);
    let create = ops::TopicCreate {
        topic: topic.clone(),
        partitions: 1,
        policy,
        placement: Default::default(),
        owner: None,

        kafka_settings: Default::default(),
        labels: Default::default(),
    };
    let created = caller.call(create).await;
    let is_created = created.is_ok();
    let mut from = None;
    match created {
        Ok(_) => attributes.set_own_topic(caller.topic(&topic)?.id),
        Err(fault) if fault.code == ErrorCode::TopicExists => {
            let sets_retention = requested.contains_key(RETENTION);
            from = Box::pin(adopt(client, &name, &topic, &mut attributes, sets_retention)).await?;
        }
        Err(error) => return Err(error.into()),
    }
    let mut request = deploy_request(client, &name, &attributes, true)?;
    request.patch.on = Some(vec![topic.clone()]);
    request.patch.from = from;
    let deployed = client.caller.call(ops::ModuleDeploy(request.into())).await;
    // Otherwise a later queue of this name would not own the topic.
    if deployed.is_err() && is_created {
        let delete = ops::TopicDelete { topic: topic.clone(), owner: None, created_ts: None };
        if let Err(fault) = caller.call(delete).await {
            tracing::warn!(%name, error = fault.text, "failed to delete the topic of a rejected queue");
        }
    }
    let is_recreated = deployed?.created.contains(&topic);
    if is_recreated {
        Box::pin(own_recreated(client, &name, topic, attributes)).await?;
    }
    Ok(address)
}

/// Makes a new queue own the plain topic that its deploy has created, because the adopted one had been deleted.
async fn own_recreated(
    client: &Client,
    name: &DeploymentName,
    topic: TopicName,
    mut attributes: Attributes,
) -> Result<(), Error> {
    attributes.set_own_topic(client.caller.topic(&topic)?.id);
    let request = deploy_request(client, name, &attributes, true)?;
    client.caller.call(ops::ModuleDeploy(request.into())).await?;
    alter_topic(client, topic, attributes.policy(name).as_change()).await
}

/// Prepares the existing topic of a new queue, and returns where the queue starts.
async fn adopt(
    client: &Client,
    name: &DeploymentName,
    topic: &TopicName,
    attributes: &mut Attributes,
    sets_retention: bool,
) -> Result<Option<StartPosition>, Error> {
    let TopicPlacement { id, policy, queue_deleted_ts, .. } = client.caller.topic(topic)?;
    if is_fifo(name) && policy.dedupe_window_ms.is_none() {
        let text = format!(
            "topic {topic} exists and does not deduplicate; run `logmill topic alter {topic} --dedupe-window 5m`"
        );
        return Err(Error::new(Kind::BadParameter, text));
    }
    let wanted = attributes.policy(name);
    if Box::pin(client.caller.may_take_over(topic)).await? {
        attributes.set_own_topic(id);
        if policy.retention_time_ms != wanted.retention_time_ms || policy.remove_processed {
            let change = PolicyChange { remove_processed: Some(false), ..retention_of(wanted) };
            alter_topic(client, topic.clone(), change).await?;
        }
    } else if sets_retention {
        // A topic that was deleted meanwhile cannot be taken over either, but is no reason to reject the request.
        client.caller.topic(topic)?;
        check_retention(topic, &policy, &wanted)?;
    }
    if let Some(time) = queue_deleted_ts {
        attributes.set_predecessor_deleted_ts(time);
    }
    // The topic's records become the first messages, except those of a deleted queue.
    Ok(queue_deleted_ts.map(StartPosition::after))
}

/// The change that gives a topic the retention time of a policy.
fn retention_of(policy: TopicPolicy) -> PolicyChange {
    PolicyChange {
        retention_time_ms: policy.as_change().retention_time_ms,
        ..PolicyChange::default()
    }
}

/// Changes the policy of a queue's own topic.
async fn alter_topic(client: &Client, topic: TopicName, change: PolicyChange) -> Result<(), Error> {
    // The protocol has no way to confirm.
    let alter = ops::TopicAlter {
        topic,
        change,
        partitions: None,
        accepts_moved_keys: false,
        confirmed: true,
        for_queue: true,
        owner: None,
        kafka_settings: Default::default(),
        labels: Default::default(),
    };
    client.caller.call(alter).await?;
    Ok(())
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

/// Whether one project has created a queue and a topic, as it does from the export of an SQS queue.
async fn share_project(
    client: &Client,
    name: &DeploymentName,
    topic: &TopicName,
) -> Result<bool, Error> {
    let caller = &client.caller;
    let owner = caller.call(ops::TopicDescribe { topic: topic.clone() }).await?.owner;
    Ok(owner.is_some()
        && caller.call(ops::ModuleDescribe { name: name.clone() }).await?.owner == owner)
}

/// Replaces the wanted attributes with those in effect, since other interfaces may have changed the queue or its topics.
fn resolve(
    client: &Client,
    handle: &Handle,
    queue: &mut Queue,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(), Error> {
    queue.resolve_delay();
    if is_wanted(REDRIVE) {
        queue.resolve_redrive_policy(handle, &client.region);
    }
    if is_wanted(RETENTION) {
        let mut shortest = u64::MAX;
        for topic in &queue.settings.on {
            let kept = client.caller.topic(topic)?.policy.retention_time_ms;
            shortest = shortest.min(kept.unwrap_or(u64::MAX));
        }
        // The topic of a FIFO queue may keep messages longer than was set, for its dedupe window.
        if queue.attributes.policy(&queue.name).retention_time_ms != Some(shortest) {
            queue.attributes.set_retention_ms(shortest);
        }
    }
    Ok(())
}

fn parse_name(name: &str) -> Result<DeploymentName, Error> {
    match name.contains(['/', ':']) {
        false => parse_queue_name(name),
        true => Err(Error::parameter("queue name", format!("{name:?}"), "use A-Z a-z 0-9 . _ -")),
    }
}

/// Checks that an existing queue has the requested attributes.
fn check_same(queue: &Queue, requested: &BTreeMap<String, String>) -> Result<(), Error> {
    for (name, value) in requested {
        if !queue.attributes.has(&queue.name, name, value)? {
            let text = format!(
                "queue {} already exists, and its {name} is not {value}; change it with SetQueueAttributes",
                queue.name
            );
            return Err(Error::new(Kind::QueueExists, text));
        }
    }
    Ok(())
}

/// Builds the deployment for a queue with these attributes.
fn deploy_request(
    client: &Client,
    name: &DeploymentName,
    attributes: &Attributes,
    sets_redrive: bool,
) -> Result<DeployRequest, Error> {
    let dlq = match attributes.redrive_policy() {
        _ if !sets_redrive => None,
        Some(policy) => Some(dead_letter_topic(client, name, &policy.target)?),
        None => Some(name.dead_letter_topic()),
    };
    let patch = DeploymentPatch {
        max_attempts: sets_redrive.then(|| attributes.attempts_max()),
        backoff: Some(Backoff::Fixed(0)),
        order: Some(delivery_order(name)),
        dlq,
        config: Some(attributes.to_config(name)),
        ..DeploymentPatch::default()
    };
    Ok(DeployRequest::queue(name.clone(), Some(attributes.lease_ms()), patch))
}

/// Returns the topic of the dead-letter queue `target`.
fn dead_letter_topic(
    client: &Client,
    source: &DeploymentName,
    target: &str,
) -> Result<TopicName, Error> {
    let bad = |reason: &str| {
        Error::new(Kind::BadParameter, format!("invalid deadLetterTargetArn {target}: {reason}"))
    };
    let queue = client.find_other(target, None).map_err(|error| match error.kind {
        Kind::BadParameter => error,
        _ => bad("the queue does not exist, or the token has no right on it"),
    })?;
    if queue.name == *source {
        return Err(bad("a queue cannot be its own dead-letter queue"));
    }
    if queue.is_fifo() != is_fifo(source) {
        return Err(bad("a queue and its dead-letter queue must both be FIFO or both be standard"));
    }
    if !queue.attributes.allows_dead_letters_from(source) {
        return Err(bad("its RedriveAllowPolicy does not allow this queue"));
    }
    Ok(queue.topic()?.clone())
}

/// Applies the attributes of an existing queue. Settings from `logmill queue create` or an AMQP client are
/// kept, except for what a redrive policy replaces if `sets_redrive` is true.
pub(super) async fn deploy(client: &Client, queue: Queue, sets_redrive: bool) -> Result<(), Error> {
    let mut request = deploy_request(client, &queue.name, &queue.attributes, sets_redrive)?;
    (request.patch.backoff, request.patch.order) = (None, None);
    if sets_redrive && queue.attributes.redrive_policy().is_some() {
        // Its declaration would no longer match its settings.
        if queue.settings.is_declared_queue() {
            let text = format!(
                "queue {} was declared through AMQP, so it cannot have a RedrivePolicy; use x-dead-letter-exchange",
                queue.name
            );
            return Err(Error::new(Kind::BadParameter, text));
        }
        if queue.settings.dead_letter_route().is_some() {
            let text = format!(
                "queue {} has a dead-letter exchange or route, so it cannot have a RedrivePolicy",
                queue.name
            );
            return Err(Error::new(Kind::BadParameter, text));
        }
        request.patch.on_failure = Some(FailureAction::DeadLetter);
    }
    request.config_set.extend(queue.kept_config());
    Ok(deploy_without_prompt(&client.caller, request, Some(&queue.settings), ops::ModuleDeploy)
        .await?)
}

/// Deploys a queue or webhook with the `active` settings, for an API that cannot prompt for a confirmation.
///
/// As in AWS, a dead-letter queue can always be replaced, because its messages stay readable. The deployment's own
/// dead-letter topic can be replaced only while it has no open dead letters, which could then not be listed.
///
/// # Errors
/// As a deploy.
pub async fn deploy_without_prompt<O: Handler>(
    caller: &Caller,
    mut request: DeployRequest,
    active: Option<&DeploymentSpec>,
    to_operation: impl FnOnce(Box<DeployRequest>) -> O,
) -> Result<(), Fault> {
    let name = request.name.clone();
    let own = name.dead_letter_topic();
    let replaces_own = active.and_then(DeploymentSpec::dlq) == Some(&own)
        && request.patch.dlq.as_ref().is_some_and(|dlq| *dlq != own);
    request.confirmed = !replaces_own;
    let deployed = caller.call(to_operation(request.into())).await;
    deployed.map(drop).map_err(|mut fault| {
        if fault.code == ErrorCode::ConfirmationRequired {
            fault.text = format!(
                "this RedrivePolicy would {}; run `logmill dlq redrive {name}` or `logmill dlq purge {name}` first",
                ErrorCode::consequence(&fault.text)
            );
        }
        fault
    })
}

pub(crate) async fn set_attributes(client: &Client, request: QueueRequest) -> Result<(), Error> {
    let (handle, mut queue) = client.queue(&request.queue_url, Right::Admin)?;
    let mut reported = queue.clone();
    resolve(client, &handle, &mut reported, |name| {
        name == REDRIVE && request.attributes.contains_key(name)
    })?;
    let had_redrive = queue.attributes.redrive_policy().is_some()
        || reported.attributes.redrive_policy().is_some();
    for (name, value) in &request.attributes {
        if name == "FifoQueue" {
            let text = "FifoQueue cannot be changed; create a new queue";
            return Err(Error::new(Kind::BadAttributeName, text));
        }
        queue.set_attribute(name, value)?;
    }
    let topic = queue.topic()?.clone();
    let policy = queue.attributes.policy(&queue.name);
    let sets_retention = request.attributes.contains_key(RETENTION);
    if sets_retention && !queue.reads_own_topic(&handle) {
        let is_dedicated = topic.as_str() == queue.name.as_str()
            && queue.settings.on.len() == 1
            && !handle.shares(&topic);
        if !(is_dedicated && Box::pin(share_project(client, &queue.name, &topic)).await?) {
            check_retention(&topic, &client.caller.topic(&topic)?.policy, &policy)?;
        }
    }
    let sets_redrive =
        request.attributes.get(REDRIVE).is_some_and(|value| had_redrive || !value.is_empty());
    // Deploy first, because it may be rejected.
    deploy(client, queue, sets_redrive).await?;
    if sets_retention {
        alter_topic(client, topic, retention_of(policy)).await?;
    }
    Ok(())
}

/// Deletes a queue, and the topics that were created with it unless others use them.
pub(crate) async fn delete(client: &Client, request: QueueRequest) -> Result<(), Error> {
    let (handle, queue) = client.queue(&request.queue_url, Right::Admin)?;
    let caller = &client.caller;
    let may_delete = |topic: &TopicName| caller.principal().allows(Right::Admin, topic);
    // Described first, because SNS may delete the topic as soon as the queue is missing.
    let mut own = None;
    if let Some(topic) = queue.own_topic(&handle).filter(may_delete) {
        let created_ts = caller.call(ops::TopicDescribe { topic: topic.clone() }).await?.created_ts;
        own = Some((topic, created_ts));
    }
    caller
        .call(ops::ModuleDelete { name: queue.name.clone(), owner: None, discards_messages: true })
        .await?;
    let Some((own, created_ts)) = own else { return Ok(()) };
    let dlq = queue.name.dead_letter_topic();
    let is_unused = queue.settings.dlq() == Some(&dlq)
        && may_delete(&dlq)
        && caller.call(ops::TopicDescribe { topic: dlq.clone() }).await.is_ok_and(|topic| {
            topic.created_ts >= created_ts
                && topic.partitions.iter().all(|partition| partition.end.0 == 0)
        });
    for topic in is_unused.then_some(dlq).into_iter().chain([own]) {
        // Consumer groups do not prevent the deletion of a topic.
        if handle.shares(&topic) {
            continue;
        }
        match caller.call(ops::TopicDelete { topic, owner: None, created_ts: None }).await {
            Ok(()) | Err(Fault { code: ErrorCode::TopicInUse | ErrorCode::UnknownTopic, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Skips all messages, including those in flight.
pub(crate) async fn purge(client: &Client, request: QueueRequest) -> Result<(), Error> {
    let (_, queue) = client.queue(&request.queue_url, Right::Admin)?;
    Ok(client.caller.purge_queue(queue.name).await?)
}

pub(crate) fn url(client: &Client, request: Named) -> Result<Address, Error> {
    let (_, queue) = client.find(parse_name(&request.queue_name)?, None)?;
    Ok(Address { queue_url: client.queue_url(&queue.name) })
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
    /// Returns a page of queue URLs, and the next token if there are more.
    fn page(
        &self,
        client: &Client,
        queues: impl Iterator<Item = DeploymentName>,
    ) -> (Vec<String>, Option<String>) {
        let is_new = |name: &DeploymentName| {
            self.next_token.as_ref().is_none_or(|last| name.as_str() > last.as_str())
        };
        let mut found: Vec<DeploymentName> = queues.filter(is_new).collect();
        found.sort();
        let max = self.max_results.unwrap_or(LISTED_MAX).clamp(1, LISTED_MAX);
        let has_more = found.len() > max;
        found.truncate(max);
        let next = found.last().filter(|_| has_more && self.max_results.is_some());
        (found.iter().map(|name| client.queue_url(name)).collect(), next.map(ToString::to_string))
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Listed {
    queue_urls: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

pub(crate) async fn list(client: &Client, request: List) -> Result<Listed, Error> {
    let prefix = &request.queue_name_prefix;
    let queues = client.caller.queues().await?.into_keys();
    let (queue_urls, next_token) =
        request.page(client, queues.filter(|name| name.as_str().starts_with(prefix.as_str())));
    Ok(Listed { queue_urls, next_token })
}

/// Like `Listed`, with the field names that AWS uses for this operation.
#[derive(Debug, Serialize)]
pub(crate) struct Sources {
    #[serde(rename = "queueUrls")]
    queue_urls: Vec<String>,
    #[serde(rename = "NextToken", skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

/// Lists the queues that use this one as their dead-letter queue.
pub(crate) fn list_sources(client: &Client, request: List) -> Result<Sources, Error> {
    let (_, target) = client.queue(&request.queue_url, Right::Consume)?;
    let topic = target.topic()?;
    let queues = client.caller.local_queues().into_iter();
    let sources = queues.filter(|(_, settings)| settings.dlq() == Some(topic));
    let (queue_urls, next_token) = request.page(client, sources.map(|(name, _)| name));
    Ok(Sources { queue_urls, next_token })
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct QueueAttributes {
    attributes: BTreeMap<String, String>,
}

pub(crate) async fn attributes(
    client: &Client,
    request: QueueRequest,
) -> Result<QueueAttributes, Error> {
    let (handle, mut queue) = client.queue(&request.queue_url, Right::Consume)?;
    let wanted: BTreeSet<&str> = request.attribute_names.iter().map(String::as_str).collect();
    resolve(client, &handle, &mut queue, |name| wanted.contains("All") || wanted.contains(name))?;
    let mut attributes = queue.attributes.shown(&queue.name);
    if wanted.contains("All") || READ_ONLY.iter().any(|name| wanted.contains(name)) {
        let stats = handle.stats().await?;
        let topic =
            client.caller.call(ops::TopicDescribe { topic: queue.topic()?.clone() }).await?;
        let values = [
            stats.available.to_string(),
            stats.leased.to_string(),
            stats.delayed.to_string(),
            (topic.created_ts.0 / 1000).to_string(),
            (stats.modified_ts.0 / 1000).to_string(),
            arn(&client.region, queue.name.as_str()),
        ];
        attributes.extend(READ_ONLY.map(str::to_owned).into_iter().zip(values));
    }
    if !wanted.contains("All") {
        attributes.retain(|name, _| wanted.contains(name.as_str()));
    }
    Ok(QueueAttributes { attributes })
}
