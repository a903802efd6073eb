//! Creates, describes, changes, seeks and deletes subscriptions.

use logmill_model::{DeploymentName, DeploymentSpec, Right, StartPosition, Timestamp};
use logmill_service::{Caller, Permission, Queue, Topology, ops};
use logmill_wire::{Mode, ResetRequest};

use crate::api::seek_request::Target;
use crate::error::{Error, Result};
use crate::message::to_ms;
use crate::names::{DeliveryType, Name, page, parse_project};
use crate::topic::Topic;
use crate::{api, settings};

/// A Pub/Sub subscription on which the caller has a right. To the caller, any other subscription
/// appears to be missing.
pub(crate) struct Subscription {
    pub(crate) name: Name,
    pub(crate) topic: Name,
    /// The queue or webhook that implements the subscription.
    deployment: DeploymentName,
    pub(crate) settings: api::Subscription,
}

impl Subscription {
    /// Reads the subscription that a deployment implements, or returns `None` if it implements
    /// none.
    fn new(deployment: DeploymentName, spec: &DeploymentSpec) -> Option<Self> {
        let settings = settings::from_spec(spec)?;
        let name = Name::subscription(&settings.name).ok()?;
        let topic = Name::topic(&settings.topic).ok()?;
        let delivery =
            if spec.webhook().is_some() { DeliveryType::Push } else { DeliveryType::Pull };
        // Anyone who may deploy can write the annotation, so it counts only if it matches the name
        // and the source.
        let is_genuine =
            deployment == name.to_deployment(delivery) && spec.on == [topic.to_topic()];
        is_genuine.then_some(Self { name, topic, deployment, settings })
    }

    /// Looks up the pull or push subscription `name`. Fails with `NOT_FOUND` unless the caller may
    /// see it.
    pub(crate) async fn open(topology: &Topology, name: &Name) -> Result<Self> {
        for deployment in DeliveryType::ALL.map(|delivery| name.to_deployment(delivery)) {
            let spec = topology.subscriber(&deployment).await?;
            if let Some(found) = spec.and_then(|spec| Self::new(deployment, &spec)) {
                return Ok(found);
            }
        }
        Err(name.not_found())
    }

    /// Opens a pull subscription with its queue, in order to pull or settle messages. Fails for a
    /// push subscription.
    pub(crate) async fn open_queue(caller: &Caller, name: &Name) -> Result<(Self, Queue)> {
        let subscription = Self::open(&caller.topology()?, name).await?;
        if settings::push_config(&subscription.settings).is_some() {
            return Err(Error::precondition(format!("{name} is a push subscription")));
        }
        let mut queue =
            caller.queues().open(subscription.deployment.clone(), Some(Right::Consume))?;
        queue.key_runs = subscription.settings.enable_message_ordering;
        // Without a retry policy, a message that is nacked repeatedly would starve the others.
        queue.retries_last = subscription.settings.retry_policy.is_none();
        Ok((subscription, queue))
    }

    /// Returns the subscription as clients see it, including what it shows about its topic.
    async fn describe(self, topology: &Topology) -> Result<api::Subscription> {
        let topic = Topic::find(topology, &self.topic, Right::Consume).await?;
        Ok(with_topic(self.settings, topic.as_ref()))
    }
}

/// Adds the retention of `topic` to a subscription's `settings`, or names the topic
/// `_deleted-topic_`, as Pub/Sub does, if that topic was deleted.
fn with_topic(mut settings: api::Subscription, topic: Option<&Topic>) -> api::Subscription {
    match topic.filter(|topic| !topic.is_hidden()) {
        Some(topic) => {
            // If the topic's settings are invalid, `GetTopic` reports that. The subscription works.
            let described = topic.describe().unwrap_or_default();
            settings.topic_message_retention_duration = described.message_retention_duration;
        }
        None => "_deleted-topic_".clone_into(&mut settings.topic),
    }
    settings
}

/// Returns the subscriptions of `topic` that the caller may see, or those of all topics for `None`.
pub(crate) async fn of_topic(
    topology: &Topology,
    topic: Option<&Name>,
) -> Result<Vec<Subscription>> {
    let all = topology.subscribers(topic.map(Name::to_topic).as_ref()).await?;
    Ok(all.into_iter().filter_map(|(name, spec)| Subscription::new(name, &spec)).collect())
}

/// Validates the `settings` of a subscription to `topic`, and creates or updates its deployment.
/// Returns the subscription with its defaults filled in.
async fn deploy(
    caller: &Caller,
    topic: &Topic,
    mut settings: api::Subscription,
) -> Result<api::Subscription> {
    let request = settings::to_deploy(&mut settings)?;
    settings::check_retention(&settings, topic.record.policy.retention_time_ms)?;
    if let Some(policy) = &settings.dead_letter_policy {
        let target = Name::topic(&policy.dead_letter_topic)?;
        Topic::open(&caller.topology()?, &target, Right::Deploy).await?;
    }
    caller.metadata().change(ops::ModuleDeploy(Box::new(request)).into(), Mode::Force).await?;
    Ok(with_topic(settings, Some(topic)))
}

/// Handles `CreateSubscription`.
pub(crate) async fn create(
    caller: &Caller,
    requested: api::Subscription,
) -> Result<api::Subscription> {
    let name = &Name::subscription(&requested.name)?;
    let requested = &requested;
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        let deployments = DeliveryType::ALL.map(|delivery| name.to_deployment(delivery));
        for deployment in &deployments {
            if topology.subscriber(deployment).await?.is_some() {
                return Err(name.already_exists());
            }
        }
        let topic = Topic::open(&topology, &Name::topic(&requested.topic)?, Right::Deploy).await?;

        // A subscription that the caller cannot see may have the name. A pull and a push
        // subscription are different deployments, but cannot share one either.
        if deployments.iter().any(|deployment| topology.is_taken(deployment)) {
            if name.project != Name::topic(&requested.topic)?.project {
                caller.authorize(
                    "module.deploy",
                    &Permission::Topic(Right::Deploy, &name.to_topic()),
                )?;
            }
            return Err(name.already_exists());
        }
        deploy(&caller, &topic, requested.clone()).await
    };
    caller.retry_on_conflict(attempt).await
}

/// Handles `GetSubscription`.
pub(crate) async fn get(
    caller: &Caller,
    request: api::GetSubscriptionRequest,
) -> Result<api::Subscription> {
    let topology = caller.topology()?;
    let name = Name::subscription(&request.subscription)?;
    Subscription::open(&topology, &name).await?.describe(&topology).await
}

/// Handles `ListSubscriptions`.
pub(crate) async fn list(
    caller: &Caller,
    request: api::ListSubscriptionsRequest,
) -> Result<api::ListSubscriptionsResponse> {
    let topology = caller.topology()?;
    let project = parse_project(&request.project)?;
    let mut all = of_topic(&topology, None).await?;
    all.retain(|subscription| subscription.name.project == project);
    let (found, next_page_token) =
        page(all, |found| &found.settings.name, request.page_size, &request.page_token)?;

    let mut subscriptions = Vec::with_capacity(found.len());
    for subscription in found {
        subscriptions.push(subscription.describe(&topology).await?);
    }
    Ok(api::ListSubscriptionsResponse { subscriptions, next_page_token })
}

/// Handles `ListTopicSubscriptions`.
pub(crate) async fn list_of_topic(
    caller: &Caller,
    request: api::ListTopicSubscriptionsRequest,
) -> Result<api::ListTopicSubscriptionsResponse> {
    let topology = caller.topology()?;
    let topic = Name::topic(&request.topic)?;
    Topic::open(&topology, &topic, Right::Consume).await?;
    let all = of_topic(&topology, Some(&topic)).await?.into_iter().map(|found| found.settings.name);
    let (subscriptions, next_page_token) =
        page(all.collect(), String::as_str, request.page_size, &request.page_token)?;
    Ok(api::ListTopicSubscriptionsResponse { subscriptions, next_page_token })
}

/// Handles `UpdateSubscription`, which changes the fields in the request's `update_mask`.
pub(crate) async fn update(
    caller: &Caller,
    request: api::UpdateSubscriptionRequest,
) -> Result<api::Subscription> {
    let requested = &request.subscription.unwrap_or_default();
    let name = &Name::subscription(&requested.name)?;
    let paths = &settings::paths(request.update_mask)?;
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        let Subscription { topic, mut settings, .. } = Subscription::open(&topology, name).await?;
        for path in paths {
            settings::change(&mut settings, path, requested)?;
        }
        let found = Topic::find(&topology, &topic, Right::Deploy).await?;
        deploy(&caller, &found.ok_or_else(|| topic.not_found())?, settings).await
    };
    caller.retry_on_conflict(attempt).await
}

/// Handles `ModifyPushConfig`, as an update of the field `push_config`.
pub(crate) async fn modify_push_config(
    caller: &Caller,
    request: api::ModifyPushConfigRequest,
) -> Result<()> {
    let api::ModifyPushConfigRequest { subscription: name, push_config } = request;
    let subscription =
        Some(api::Subscription { name, push_config, ..api::Subscription::default() });
    let update_mask = Some(prost_types::FieldMask { paths: vec!["push_config".to_owned()] });
    update(caller, api::UpdateSubscriptionRequest { subscription, update_mask }).await.map(drop)
}

/// Handles `DeleteSubscription`.
pub(crate) async fn delete(caller: &Caller, request: api::DeleteSubscriptionRequest) -> Result<()> {
    let name = Name::subscription(&request.subscription)?;
    let name = Subscription::open(&caller.topology()?, &name).await?.deployment;
    Ok(caller.call(ops::ModuleDelete { name, owner: None, discards_messages: false }).await?)
}

/// Handles `Seek` to a time. The messages before that time count as acknowledged, and all later
/// ones are delivered again.
pub(crate) async fn seek(caller: &Caller, request: api::SeekRequest) -> Result<api::SeekResponse> {
    let name = Name::subscription(&request.subscription)?;
    let since_epoch = match request.target {
        Some(Target::Time(time)) => {
            prost_types::Duration { seconds: time.seconds.max(0), nanos: time.nanos }
        }
        Some(Target::Snapshot(_)) => return Err(Error::unsupported("snapshots; seek to a time")),
        None => return Err(Error::invalid("a seek needs a time")),
    };
    let subscription = Subscription::open(&caller.topology()?, &name).await?;
    let requested = Timestamp(to_ms("time", since_epoch, 0..=u64::MAX)?);

    // A time in the future skips only the messages that exist now.
    let time = requested.min(caller.identity().home().now().plus_ms(1));
    let reset = ResetRequest {
        name: subscription.deployment,
        to: StartPosition::Time(time),
        topic: None,
        partition: None,
        forget_claims: None,
        forget_state: None,
        mode: Mode::Force,
    };
    caller.call(ops::ModuleReset(reset)).await?;
    Ok(api::SeekResponse {})
}
