//! Creates, describes, changes, seeks and deletes subscriptions.

use logmill_model::{DeploymentName, DeploymentSpec, Right, StartPosition, Timestamp};
use logmill_service::{Caller, Permission, Queue, Topology, ops};
use logmill_wire::{Mode, ResetRequest};

use crate::api::seek_request::Target;
use crate::error::{Error, Result};
use crate::message::to_ms;
use crate::names::{Name, page, parse_project};
use crate::topic::Topic;
use crate::{api, settings};

/// A subscription on which the caller has a right. It cannot tell the others from missing ones.
pub(crate) struct Subscription {
    pub(crate) name: Name,
    pub(crate) topic: Name,
    deployment: DeploymentName,
    pub(crate) settings: api::Subscription,
}

impl Subscription {
    fn new(deployment: DeploymentName, spec: &DeploymentSpec) -> Option<Self> {
        let settings = settings::from_spec(spec)?;
        let name = Name::subscription(&settings.name).ok()?;
        let topic = Name::topic(&settings.topic).ok()?;
        // Anyone who may deploy can write the annotation.
        let is_genuine = deployment == name.to_deployment(spec.webhook().is_some())
            && spec.on == [topic.to_topic()];
        is_genuine.then_some(Self { name, topic, deployment, settings })
    }

    pub(crate) async fn open(topology: &Topology, name: &Name) -> Result<Self> {
        for deployment in [false, true].map(|is_push| name.to_deployment(is_push)) {
            let spec = topology.subscriber(&deployment).await?;
            if let Some(found) = spec.and_then(|spec| Self::new(deployment, &spec)) {
                return Ok(found);
            }
        }
        Err(name.not_found())
    }

    /// Opens a subscription with its queue, in order to pull or settle messages.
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

    async fn describe(self, topology: &Topology) -> Result<api::Subscription> {
        let topic = Topic::find(topology, &self.topic, Right::Consume).await?;
        Ok(with_topic(self.settings, topic.as_ref()))
    }
}

fn with_topic(mut settings: api::Subscription, topic: Option<&Topic>) -> api::Subscription {
    match topic.filter(|topic| !topic.is_hidden()) {
        Some(topic) => {
            settings.topic_message_retention_duration = topic.describe().message_retention_duration
        }
        None => "_deleted-topic_".clone_into(&mut settings.topic),
    }
    settings
}

/// The subscriptions of a topic, or of all.
pub(crate) async fn of_topic(
    topology: &Topology,
    topic: Option<&Name>,
) -> Result<Vec<Subscription>> {
    let all = topology.subscribers(topic.map(Name::to_topic).as_ref()).await?;
    Ok(all.into_iter().filter_map(|(name, spec)| Subscription::new(name, &spec)).collect())
}

/// The change of an attempt that creates or updates a subscription.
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

pub(crate) async fn create(
    caller: &Caller,
    requested: api::Subscription,
) -> Result<api::Subscription> {
    let (name, requested) = (&Name::subscription(&requested.name)?, &requested);
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        for is_push in [false, true] {
            if topology.subscriber(&name.to_deployment(is_push)).await?.is_some() {
                return Err(name.already_exists());
            }
        }
        let topic = Topic::open(&topology, &Name::topic(&requested.topic)?, Right::Deploy).await?;
        // A pull and a push subscription are different deployments, but cannot share a name.
        if [false, true].into_iter().any(|is_push| topology.is_taken(&name.to_deployment(is_push)))
        {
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

pub(crate) async fn get(
    caller: &Caller,
    request: api::GetSubscriptionRequest,
) -> Result<api::Subscription> {
    let (topology, name) = (caller.topology()?, Name::subscription(&request.subscription)?);
    Subscription::open(&topology, &name).await?.describe(&topology).await
}

pub(crate) async fn list(
    caller: &Caller,
    request: api::ListSubscriptionsRequest,
) -> Result<api::ListSubscriptionsResponse> {
    let (topology, project) = (caller.topology()?, parse_project(&request.project)?);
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

pub(crate) async fn list_of_topic(
    caller: &Caller,
    request: api::ListTopicSubscriptionsRequest,
) -> Result<api::ListTopicSubscriptionsResponse> {
    let (topology, topic) = (caller.topology()?, Name::topic(&request.topic)?);
    Topic::open(&topology, &topic, Right::Consume).await?;
    let all = of_topic(&topology, Some(&topic)).await?.into_iter().map(|found| found.settings.name);
    let (subscriptions, next_page_token) =
        page(all.collect(), String::as_str, request.page_size, &request.page_token)?;
    Ok(api::ListTopicSubscriptionsResponse { subscriptions, next_page_token })
}

pub(crate) async fn update(
    caller: &Caller,
    request: api::UpdateSubscriptionRequest,
) -> Result<api::Subscription> {
    let requested = &request.subscription.unwrap_or_default();
    let (name, paths) =
        (&Name::subscription(&requested.name)?, &settings::paths(request.update_mask)?);
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        let Subscription { topic, mut settings, .. } = Subscription::open(&topology, name).await?;
        paths.iter().try_for_each(|path| settings::change(&mut settings, path, requested))?;
        let found = Topic::find(&topology, &topic, Right::Deploy).await?;
        deploy(&caller, &found.ok_or_else(|| topic.not_found())?, settings).await
    };
    caller.retry_on_conflict(attempt).await
}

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

pub(crate) async fn delete(caller: &Caller, request: api::DeleteSubscriptionRequest) -> Result<()> {
    let name = Name::subscription(&request.subscription)?;
    let name = Subscription::open(&caller.topology()?, &name).await?.deployment;
    Ok(caller.call(ops::ModuleDelete { name, owner: None, discards_messages: false }).await?)
}

/// The messages before a time count as acknowledged, and all later ones are delivered again.
pub(crate) async fn seek(caller: &Caller, request: api::SeekRequest) -> Result<api::SeekResponse> {
    let name = Name::subscription(&request.subscription)?;
    let since_epoch = match request.target {
        Some(Target::Time(time)) => {
            prost_types::Duration { seconds: time.seconds.max(0), nanos: time.nanos }
        }
        Some(Target::Snapshot(_)) => return Err(Error::unsupported("snapshots; seek to a time")),
        None => return Err(Error::invalid("a seek needs a time")),
    };
    let reset = ResetRequest {
        name: Subscription::open(&caller.topology()?, &name).await?.deployment,
        to: StartPosition::Time(
            Timestamp(to_ms("time", since_epoch, 0..=u64::MAX)?)
                .min(caller.identity().home().now().plus_ms(1)),
        ),
        topic: None,
        partition: None,
        forget_claims: false,
        forget_state: false,
        mode: Mode::Force,
    };
    caller.call(ops::ModuleReset(reset)).await?;
    Ok(api::SeekResponse {})
}
