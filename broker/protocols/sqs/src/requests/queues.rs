//! Creates, lists, updates, purges and deletes queues.
//!
//! A queue is a deployment without a module on a topic of the same name. Queues from
//! `logmill queue create` are served too.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{
    Backoff, DeploymentName, DeploymentPatch, DeploymentSpec, FailureAction, Right, TopicName,
};
use logmill_service::{Command, Fault, Permission, Queue as Handle, ops, unless_missing};
use logmill_wire::{DeployRequest, ImpactKind, Mode};
use serde::{Deserialize, Serialize};

use super::QueueRequest;
use crate::client::Client;
use crate::settings::{
    Attributes, Queue, REDRIVE, RETENTION, arn, canonical, delivery_order, is_fifo,
    parse_queue_name,
};
use crate::{Error, Kind};

/// The maximum number of queues in one page of a list, as in SQS.
const LISTED_MAX: usize = 1000;
/// The name of an annotation that only the queues that an AMQP client has declared have.
const AMQP_NAME: &str = "amqp.name";
/// The queue attributes that the broker computes, and that clients cannot set.
const READ_ONLY: [&str; 6] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
    "CreatedTimestamp",
    "LastModifiedTimestamp",
    "QueueArn",
];

/// The parameters of `CreateQueue`. `GetQueueUrl` uses only the name.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Named {
    queue_name: String,
    attributes: BTreeMap<String, String>,
    #[serde(rename = "tags")]
    tags: BTreeMap<String, String>,
}

/// The response to `CreateQueue` and `GetQueueUrl`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Address {
    queue_url: String,
}

/// Handles `CreateQueue`. Succeeds without changes if the queue exists with the requested
/// attributes.
pub(crate) async fn create(client: Client, request: Named) -> Result<Address, Error> {
    let Named { queue_name, attributes: requested, tags } = request;
    let name = parse_name(&queue_name)?;
    let topic: TopicName = queue_name.parse()?;
    let address = Address { queue_url: client.queue_url(&name) };

    match client.find(name.clone(), None) {
        Ok((handle, mut queue)) => {
            resolve(&client, &handle, &mut queue, |name| requested.contains_key(name))?;
            return check_same(&queue, &requested).map(|()| address);
        }
        Err(Error { kind: Kind::NoQueue, .. }) => {}
        // Any right suffices for the lookup, but not to create the queue.
        Err(Error { kind: Kind::Denied, .. }) => {
            let denial =
                client.caller.identity().principal().denial(Right::Admin, &format!("queue {name}"));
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
    let mut patch = attributes.patch(&name, attributes.names());
    patch.backoff = Some(Backoff::Fixed(0));
    patch.order = Some(delivery_order(&name));
    set_redrive(&client, &name, &attributes, &mut patch)?;
    let policy = attributes.policy(&name);

    client.caller.authorize("topic.create", &Permission::Topic(Right::Admin, &topic))?;
    let request = DeployRequest {
        queue_topic: Some(policy.into()),
        ..DeployRequest::queue(name.clone(), None, patch)
    };
    let mut commands = vec![ops::ModuleDeploy(request.into()).into()];

    if let Some(found) = unless_missing(client.caller.metadata().topic(&topic))? {
        if policy.dedupe_window_ms.is_some() && !found.policy.dedupes_topic_wide() {
            let text = format!(
                "topic {topic} exists and does not deduplicate across keys; run `logmill topic alter {topic} --dedupe-window 5m --dedupe-scope topic`"
            );
            return Err(Error::new(Kind::BadParameter, text));
        }
        if requested.contains_key(RETENTION) {
            commands.push(Command::RetainForQueue {
                queue: name,
                topic,
                time_ms: policy.retention_time_ms,
            });
        }
    }
    client.caller.topology()?.apply(commands, Mode::default()).await?;
    Ok(address)
}

/// Updates the attributes of `queue` to the values in effect, since the CLI or another protocol may
/// have changed the queue or its topics. `RedrivePolicy` and `MessageRetentionPeriod` need lookups,
/// so each is updated only if `is_wanted` returns true for its name.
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
            let kept = client.caller.metadata().topic(topic)?.policy.retention_time_ms;
            shortest = shortest.min(kept.unwrap_or(u64::MAX));
        }
        // The topic of a FIFO queue may keep messages longer than was set, for its dedupe window.
        if queue.attributes.policy(&queue.name).retention_time_ms != Some(shortest) {
            queue.attributes.set_retention_ms(shortest);
        }
    }
    Ok(())
}

/// Parses the `QueueName` of a request, which must not be a URL or an ARN.
fn parse_name(name: &str) -> Result<DeploymentName, Error> {
    if name.contains(['/', ':']) {
        return Err(Error::parameter("queue name", format!("{name:?}"), "use A-Z a-z 0-9 . _ -"));
    }
    parse_queue_name(name)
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

/// Adds to `patch` the settings that implement the redrive policy in the `attributes` of the queue
/// `name`. Without a policy, attempts are unlimited.
fn set_redrive(
    client: &Client,
    name: &DeploymentName,
    attributes: &Attributes,
    patch: &mut DeploymentPatch,
) -> Result<(), Error> {
    let policy = attributes.redrive_policy();
    patch.max_attempts = Some(attributes.attempts_max());
    patch.on_failure = policy.is_some().then_some(FailureAction::DeadLetter);
    patch.dlq = Some(match policy {
        Some(policy) => dead_letter_topic(client, name, &policy.target)?,
        None => name.dead_letter_topic(),
    });
    Ok(())
}

/// Checks that the queue with the ARN `target` may be the dead-letter queue of `source`, and
/// returns its topic.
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

/// Rejects the redrive policy of a queue that was declared through AMQP, or that already routes its
/// failed messages elsewhere.
fn check_redrive(Queue { name, settings, attributes }: &Queue) -> Result<(), Error> {
    let why = if attributes.redrive_policy().is_none() {
        return Ok(());
    } else if settings.annotations.contains_key(AMQP_NAME) {
        // Its declaration would no longer match its settings.
        "was declared through AMQP, so it cannot have a RedrivePolicy; use x-dead-letter-exchange"
    } else if settings.dead_letter_route().is_some() {
        "has a dead-letter exchange or route, so it cannot have a RedrivePolicy"
    } else {
        return Ok(());
    };
    Err(Error::new(Kind::BadParameter, format!("queue {name} {why}")))
}

/// Returns the command that applies `patch` to an existing queue, and keeps its other settings.
pub(super) fn change(queue: &Queue, patch: DeploymentPatch) -> Command {
    without_prompt(DeployRequest::queue(queue.name.clone(), None, patch), Some(&queue.settings))
        .into()
}

/// Converts `request` to a deploy that accepts its impacts, for an API that cannot prompt for a
/// confirmation. `active` is the current settings of the queue or webhook, if it exists.
///
/// As in AWS, a dead-letter queue can always be replaced, because its messages stay readable. The
/// exception is a deploy that replaces the deployment's own dead-letter topic. It accepts no
/// impacts, and so fails while that topic has open dead letters, which could no longer be listed.
#[must_use]
pub fn without_prompt(
    request: DeployRequest,
    active: Option<&DeploymentSpec>,
) -> ops::ModuleDeploy {
    let own = request.name.dead_letter_topic();
    let replaces_own = active.and_then(DeploymentSpec::dlq) == Some(&own)
        && request.patch.dlq.as_ref().is_some_and(|dlq| *dlq != own);
    let mode = if replaces_own { Mode::default() } else { Mode::Force };
    ops::ModuleDeploy(DeployRequest { mode, ..request }.into())
}

/// Applies the `commands` of a request in one commit. If a deploy from [`without_prompt`] is
/// rejected because it would replace a dead-letter topic with open dead letters, the error explains
/// that in terms of the `RedrivePolicy`.
///
/// # Errors
/// The error of the first command that is rejected.
pub async fn apply(client: &Client, commands: Vec<Command>, mode: Mode) -> Result<(), Fault> {
    let Err(mut fault) = client.caller.topology()?.apply(commands, mode).await else {
        return Ok(());
    };
    let deletion =
        fault.impacts.iter().find(|impact| impact.key.kind == ImpactKind::DeletesRecords);
    if let Some(impact) = deletion {
        let text = &impact.text;
        let name = &impact.key.resource;
        fault.text = format!(
            "this RedrivePolicy would {text}; run `logmill dlq redrive {name}` or `logmill dlq purge {name}` first"
        );
    }
    Err(fault)
}

/// Handles `SetQueueAttributes`.
pub(crate) async fn set_attributes(client: Client, request: QueueRequest) -> Result<(), Error> {
    let (handle, mut queue) = client.queue(&request.queue_url, Right::Admin)?;
    // Clients may see a redrive policy that is not stored, if another interface has set the
    // dead-letter topic.
    let mut reported = queue.clone();
    resolve(&client, &handle, &mut reported, |name| {
        name == REDRIVE && request.attributes.contains_key(name)
    })?;
    let had_redrive = queue.attributes.redrive_policy().is_some()
        || reported.attributes.redrive_policy().is_some();

    for (name, value) in &request.attributes {
        if name == "FifoQueue" {
            let text = "FifoQueue cannot be changed; create a new queue";
            return Err(Error::new(Kind::BadAttributeName, text));
        }
        queue.attributes.set(&queue.name, name, value)?;
    }

    // Removing a policy that the queue does not have must not reset the attempts that another
    // interface has set.
    let sets_redrive =
        request.attributes.get(REDRIVE).is_some_and(|value| had_redrive || !value.is_empty());
    let mut patch = queue.attributes.patch(&queue.name, request.attributes.keys());
    if sets_redrive {
        check_redrive(&queue)?;
        set_redrive(&client, &queue.name, &queue.attributes, &mut patch)?;
    }

    let mut commands = vec![change(&queue, patch)];
    if request.attributes.contains_key(RETENTION) {
        let time_ms = queue.attributes.policy(&queue.name).retention_time_ms;
        commands.push(Command::RetainForQueue {
            topic: queue.topic()?.clone(),
            queue: queue.name,
            time_ms,
        });
    }
    Ok(apply(&client, commands, Mode::default()).await?)
}

/// Deletes a queue, and the topics that were created with it unless others use them.
pub(crate) async fn delete(client: Client, request: QueueRequest) -> Result<(), Error> {
    let (_, queue) = client.queue(&request.queue_url, Right::Admin)?;
    let delete = ops::ModuleDelete { name: queue.name, owner: None, discards_messages: true };
    Ok(apply(&client, vec![delete.into()], Mode::Force).await?)
}

/// Handles `PurgeQueue`, which skips all messages, including those in flight. A FIFO queue also
/// forgets its deduplication IDs.
pub(crate) async fn purge(client: &Client, request: QueueRequest) -> Result<(), Error> {
    let (_, queue) = client.queue(&request.queue_url, Right::Admin)?;
    client.caller.queues().purge(queue.name.clone()).await?;
    if queue.is_fifo() {
        client.caller.queues().forget_deduplication_ids(queue.name).await?;
    }
    Ok(())
}

/// Handles `GetQueueUrl`.
pub(crate) fn url(client: &Client, request: Named) -> Result<Address, Error> {
    let (_, queue) = client.find(parse_name(&request.queue_name)?, None)?;
    Ok(Address { queue_url: client.queue_url(&queue.name) })
}

/// The parameters of `ListQueues` and `ListDeadLetterSourceQueues`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct List {
    queue_name_prefix: String,
    queue_url: String,
    max_results: Option<usize>,
    /// The name of the last queue of the previous page.
    next_token: Option<String>,
}

impl List {
    /// Sorts `queues`, and returns the URLs on the requested page and the `NextToken` for the
    /// following page, if any.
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

        // As in SQS, only a request with `MaxResults` gets a token.
        let mut next_token = None;
        if has_more && self.max_results.is_some() {
            next_token = found.last().map(ToString::to_string);
        }
        (found.iter().map(|name| client.queue_url(name)).collect(), next_token)
    }
}

/// The response to `ListQueues`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Listed {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    queue_urls: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

/// Handles `ListQueues`.
pub(crate) async fn list(client: &Client, request: List) -> Result<Listed, Error> {
    let prefix = &request.queue_name_prefix;
    let queues = client.caller.queues().list().await?.into_keys();
    let (queue_urls, next_token) =
        request.page(client, queues.filter(|name| name.as_str().starts_with(prefix.as_str())));
    Ok(Listed { queue_urls, next_token })
}

/// The response to `ListDeadLetterSourceQueues`, in which AWS spells `queueUrls` differently than
/// in `ListQueues`.
#[derive(Debug, Serialize)]
pub(crate) struct Sources {
    #[serde(rename = "queueUrls", skip_serializing_if = "Vec::is_empty")]
    queue_urls: Vec<String>,
    #[serde(rename = "NextToken", skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

/// Handles `ListDeadLetterSourceQueues`, which lists the queues that use the request's queue for
/// their dead letters.
pub(crate) fn list_sources(client: &Client, request: List) -> Result<Sources, Error> {
    let (_, target) = client.queue(&request.queue_url, Right::Consume)?;
    let topic = target.topic()?;
    let queues = client.caller.queues().list_local().into_iter();
    let sources = queues.filter(|(_, settings)| settings.dlq() == Some(topic));
    let (queue_urls, next_token) = request.page(client, sources.map(|(name, _)| name));
    Ok(Sources { queue_urls, next_token })
}

/// The response to `GetQueueAttributes`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct QueueAttributes {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, String>,
}

/// Handles `GetQueueAttributes`. It fetches the queue's statistics only if a read-only attribute is
/// requested.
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
        // These are in the order of `READ_ONLY`.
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
