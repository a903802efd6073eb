//! Creates, lists, changes and deletes SNS subscriptions.
//!
//! A subscription is a *binding*, which copies the topic's records. An HTTP subscription also has a
//! *webhook*, which sends the copies. Each request is one commit, which covers both and their
//! topics.
//!
//! The password in a subscribed URL is stored encrypted. It is *lost* if the broker cannot decrypt
//! it, such as after a restore without the secrets key. A *native change* is one that an operator
//! has made to the webhook without the SNS API.

use std::collections::BTreeMap;

use logmill_model::{
    DeploymentName, DeploymentSpec, Right, Secret, SecretHeader, SubscriberEndpoint,
    SubscriberProtocol, SubscriptionState, TopicName,
};
use logmill_service::{Binding, BindingEnds, Command, Endpoints, Permission, random_token};
use logmill_sqs::{ACCOUNT, is_fifo, without_prompt};

use super::queues::{dead_letter_topic, declared_topics, queue_topic};
use super::{Context, Page, confirmations, new_id, rebind};
use crate::arn::{SubscriptionArn, parse_queue};
use crate::endpoint::{
    authorization, has_unescaped_password, is_loopback, masked, without_credentials,
};
use crate::form::{Form, excerpt, parse_bool};
use crate::subscription::{Attributes, REDRIVE, Subscription};
use crate::topic::Topic;
use crate::xml::Xml;
use crate::{Error, Kind};

/// The attribute of `Subscribe` that lets the URL have a private address, like `--allow-private` of
/// a webhook. AWS has no such attribute.
pub(super) const ALLOW_PRIVATE: &str = "AllowPrivateEndpoint";

/// Handles `Subscribe`. Creates a subscription, or [refreshes](refresh) and returns the endpoint's
/// existing one if that has the requested attributes. Sends a confirmation request unless the
/// subscription is confirmed.
pub(crate) async fn subscribe(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    let protocol = form.require("Protocol")?;
    let endpoint = form.require("Endpoint")?;
    let mut requested = form.attributes()?;
    let private = requested
        .remove(ALLOW_PRIVATE)
        .map(|value| parse_bool(ALLOW_PRIVATE, &value))
        .transpose()?;
    let returns_arn = form.flag("ReturnSubscriptionArn")?;
    form.finish()?;

    let needed =
        if protocol == SubscriberProtocol::Queue.as_str() { Right::Consume } else { Right::Deploy };
    let topic = cx.topic_for(&arn, needed).await?;
    let mut attributes = Attributes::default();
    attributes.set(&requested)?;
    let protocol: SubscriberProtocol = protocol.parse().map_err(|_| {
        let reason = format!("{:?} is not supported; use sqs, http or https", excerpt(&protocol));
        Error::parameter("Protocol", reason)
    })?;
    let queue = check_endpoint(&topic, protocol, &endpoint)?;
    if queue.is_some() && private.is_some() {
        return Err(Error::parameter(
            ALLOW_PRIVATE,
            "it applies only to HTTP and HTTPS subscriptions",
        ));
    }

    let existing = Box::pin(find_existing(cx, &topic, queue.as_ref(), &endpoint)).await?;
    let subscription = match existing {
        Some(mut existing) => {
            if private.is_some_and(|wanted| wanted != existing.endpoint.allow_private)
                || !Box::pin(has_attributes(cx, &topic, &existing, &requested)).await?
            {
                let reason = "the subscription already exists with different attributes; change them with SetSubscriptionAttributes";
                return Err(Error::parameter("Attributes", reason));
            }
            Box::pin(refresh(cx, &topic, &mut existing, &endpoint, &requested)).await?;
            existing
        }
        None => {
            Box::pin(create(cx, &topic, protocol, endpoint, queue, attributes, private)).await?
        }
    };

    let is_confirmed = subscription.endpoint.state == SubscriptionState::Confirmed;
    if !is_confirmed {
        confirmations::request(cx, &topic, &subscription).await?;
    }
    let returned_arn = if is_confirmed || returns_arn {
        subscription.arn.to_string()
    } else {
        "pending confirmation".to_owned()
    };
    Ok(Xml::default().text("SubscriptionArn", &returned_arn))
}

/// Updates an `existing` subscription that a client has subscribed again, with this `endpoint` and
/// these `requested` attributes.
///
/// This replaces a password that cannot be decrypted, points the links in messages to the address
/// at which the client has reached the API, and restarts the time limit of a pending confirmation.
/// A queue subscription needs none of that.
async fn refresh(
    cx: &Context<'_>,
    topic: &Topic,
    existing: &mut Subscription,
    endpoint: &str,
    requested: &BTreeMap<String, String>,
) -> Result<(), Error> {
    let needs_password =
        has_lost_password(cx, existing, endpoint) && readable_credentials(cx, existing).is_none();
    if needs_password {
        endpoint.clone_into(&mut existing.endpoint.address);
        seal_password(cx, existing)?;
    }

    // Deploying the stored settings must not revert a native change that the request has named.
    let may_deploy = !existing.is_queue()
        && has_url(cx, existing, endpoint)
        && existing.attributes.is_unchanged_by(requested)?;
    if needs_password && !may_deploy {
        return Err(lost_password(existing));
    }

    let api_has_moved = may_deploy && existing.endpoint.api_url != cx.client.url;
    let is_confirmed = existing.endpoint.state == SubscriptionState::Confirmed;
    if !needs_password && !api_has_moved && is_confirmed {
        return Ok(());
    }

    let mut commands = Vec::new();
    if may_deploy {
        existing.endpoint.api_url.clone_from(&cx.client.url);
        commands.extend(deploy_webhook(cx, topic, existing).await?);
    }
    existing.endpoint.confirmation_requested_ts = Some(cx.now());
    commands.push(rebind(existing));
    cx.apply(commands).await
}

/// Finds the subscription of `topic` that delivers to `queue`, or to the URL `endpoint` if `queue`
/// is `None`.
///
/// A lost password matches any password, since a second subscription would duplicate every message.
/// But if an operator has replaced the lost password, a different one is rejected, so that it does
/// not overwrite the working `Authorization` header of the webhook.
async fn find_existing(
    cx: &Context<'_>,
    topic: &Topic,
    queue: Option<&DeploymentName>,
    endpoint: &str,
) -> Result<Option<Subscription>, Error> {
    // This makes the request conflict with a concurrent one that subscribes the same endpoint.
    let endpoints = match queue {
        Some(queue) => Endpoints::Queue(queue.clone()),
        None => Endpoints::Url(without_credentials(endpoint)),
    };
    cx.topology.observe_subscriptions(&topic.arn.topic(), endpoints);
    let all = cx.subscriptions(Some(&topic.arn.topic())).await?;
    if queue.is_some() {
        let mut all = all.into_iter();
        return Ok(all.find(|other| other.queue().is_ok_and(|name| name.as_ref() == queue)));
    }

    // The subscriptions of this URL with a lost password, and the webhook of one whose lost
    // password was replaced.
    let mut lost = Vec::new();
    let mut replaced = None;
    for other in all {
        let webhook = Box::pin(webhook_settings(cx, &other)).await?;
        if let Some(url) = other.changed_url(webhook.as_ref()) {
            if url == endpoint {
                return Ok(Some(other));
            }
        } else if has_url(cx, &other, endpoint) {
            return Ok(Some(other));
        } else if has_lost_password(cx, &other, endpoint) {
            if readable_credentials(cx, &other).is_some() {
                replaced = Some(other.subscriber().webhook());
            } else {
                lost.push(other);
            }
        }
    }

    if lost.len() > 1 {
        let reason = "several subscriptions have this URL and a password that cannot be decrypted; set the authorization header of each with `logmill webhook rotate`, or unsubscribe all but one";
        return Err(Error::parameter("Endpoint", reason));
    }
    if let Some(webhook) = replaced
        && lost.is_empty()
    {
        let reason = format!(
            "a subscription has this URL and another password, which an operator has set; use that password, change it with `logmill webhook rotate {webhook} --header`, or unsubscribe first"
        );
        return Err(Error::parameter("Endpoint", reason));
    }
    Ok(lost.pop())
}

/// Whether the attributes that are in effect for a subscription, including native changes, already
/// have the `requested` values.
async fn has_attributes(
    cx: &Context<'_>,
    topic: &Topic,
    subscription: &Subscription,
    requested: &BTreeMap<String, String>,
) -> Result<bool, Error> {
    let mut subscription = subscription.clone();
    let webhook = Box::pin(webhook_settings(cx, &subscription)).await?;
    Box::pin(resolve_redrive_policy(cx, &mut subscription, webhook.as_ref())).await?;
    let (attributes, _) = subscription.settings_in_effect(&topic.delivery()?, webhook.as_ref());
    attributes.is_unchanged_by(requested)
}

/// Whether a subscription was created with `url`, including its password. As in AWS, the same URL
/// with another password is another endpoint.
fn has_url(cx: &Context<'_>, subscription: &Subscription, url: &str) -> bool {
    let SubscriberEndpoint { address: endpoint, credentials, .. } = &subscription.endpoint;
    if credentials.is_none() {
        return endpoint == url;
    }
    if *endpoint != masked(url) {
        return false;
    }

    let Some(sealed) = readable_credentials(cx, subscription) else { return false };
    let Some(value) = authorization(url) else { return false };
    let webhook = subscription.subscriber().webhook();
    let shard = cx.client.caller.identity().home();
    shard.credentials_equal(&webhook, &without_credentials(url), &sealed, &Secret::new(value))
}

/// Returns the encrypted `Authorization` header that the webhook of a subscription can use. `None`
/// if its URL has no password, or if that is lost and the webhook has no replacement.
fn readable_credentials(cx: &Context<'_>, subscription: &Subscription) -> Option<SecretHeader> {
    let stored = subscription.endpoint.credentials.as_ref()?;
    let webhook = subscription.subscriber().webhook();
    let url = without_credentials(&subscription.endpoint.address);
    cx.topology.readable_credentials(&webhook, &url, stored)
}

/// Whether a subscription has `url` apart from the password, and the password that it has stored is
/// lost.
fn has_lost_password(cx: &Context<'_>, subscription: &Subscription, url: &str) -> bool {
    subscription.endpoint.address == masked(url)
        && readable_credentials(cx, subscription) != subscription.endpoint.credentials
}

/// Returns the error for a change that needs the lost password of `subscription`.
fn lost_password(subscription: &Subscription) -> Error {
    let text = format!(
        "cannot decrypt the password of {}; repeat Subscribe with the password in the URL and without attributes",
        subscription.endpoint.address
    );
    Error::new(Kind::BadParameter, text)
}

/// If the URL of a subscription has a password, stores it as an encrypted `Authorization` header,
/// and masks it in the URL.
fn seal_password(cx: &Context<'_>, subscription: &mut Subscription) -> Result<(), Error> {
    let url = subscription.endpoint.address.clone();
    let shown = masked(&url);
    let has_password = shown != url;
    if !has_password {
        return Ok(());
    }

    let Some(value) = authorization(&url) else { return Ok(()) };
    let webhook = subscription.subscriber().webhook();
    let shard = cx.client.caller.identity().home();
    let sealed =
        shard.seal_credentials(&webhook, &without_credentials(&url), &Secret::new(value))?;
    subscription.endpoint.credentials = Some(sealed);
    subscription.endpoint.address = shown;
    Ok(())
}

/// Checks that `endpoint` fits `protocol` and may subscribe to `topic`. Returns the queue that it
/// names, or `None` for a URL.
fn check_endpoint(
    topic: &Topic,
    protocol: SubscriberProtocol,
    endpoint: &str,
) -> Result<Option<DeploymentName>, Error> {
    let bad = |reason: &str| Err(Error::parameter("Endpoint", reason));
    if protocol == SubscriberProtocol::Queue {
        let queue = parse_queue("Endpoint", endpoint)?;
        if is_fifo(&queue) && !topic.arn.is_fifo() {
            return bad("a FIFO queue cannot subscribe to a standard SNS topic");
        }
        return Ok(Some(queue));
    }
    if topic.arn.is_fifo() {
        return bad("only queues can subscribe to a FIFO topic");
    }
    if !endpoint.starts_with(&format!("{protocol}://")) {
        return bad("it must be a URL whose scheme is the protocol");
    }
    if has_unescaped_password(endpoint) {
        return bad(
            "its port is invalid; percent-encode each /, \\, ? and # in a password, such as %2F for /",
        );
    }
    Ok(None)
}

/// Creates a subscription of `endpoint`, which names `queue` if that is set. A queue subscription
/// is confirmed at once, and an HTTP subscription is pending.
///
/// If `allow_private` is `None`, a private address is allowed only when an administrator subscribes
/// a loopback URL through the loopback interface of a [development broker](is_development).
async fn create(
    cx: &Context<'_>,
    topic: &Topic,
    protocol: SubscriberProtocol,
    endpoint: String,
    queue: Option<DeploymentName>,
    attributes: Attributes,
    allow_private: Option<bool>,
) -> Result<Subscription, Error> {
    let caller = &cx.client.caller;
    let source = topic.arn.topic();
    attributes.check_endpoint(queue.as_ref())?;
    caller.authorize("binding.declare", &permission(&source, queue.is_some()))?;
    // Generating the signing key takes a second, which should not pass while a receiver holds
    // leases.
    cx.client.renderer.certificate().await?;

    let mut subscription = Subscription {
        arn: SubscriptionArn { topic: topic.arn.clone(), id: new_id()? },
        region: topic.arn.region.clone(),
        protocol,
        destination: source,
        dead_letters: None,
        attributes,
        endpoint: SubscriberEndpoint { address: endpoint, ..SubscriberEndpoint::default() },
        principal: caller.identity().principal().name().to_owned(),
    };
    subscription.dead_letters = dead_letter_topic(cx, &subscription).await?;
    if let Some(queue) = &queue {
        subscription.endpoint.is_authenticated = true;
        subscription.destination = Box::pin(queue_topic(cx, queue)).await?;
    } else {
        subscription.destination = subscription.subscriber().webhook_topic();
        let endpoint = &mut subscription.endpoint;
        endpoint.state = SubscriptionState::Pending;
        endpoint.confirmation_requested_ts = Some(cx.now());
        endpoint.secret = random_token()?;
        endpoint.api_url.clone_from(&cx.client.url);
        endpoint.allow_private = allow_private.unwrap_or_else(|| {
            caller.identity().principal().is_administrator()
                && is_development(cx)
                && is_loopback(&cx.client.url)
                && is_loopback(&without_credentials(&endpoint.address))
        });
        seal_password(cx, &mut subscription)?;
    }

    let mut commands =
        vec![Command::Bind(subscription.to_binding().into(), ends(&subscription)?, None)];
    commands.extend(Box::pin(deploy_webhook(cx, topic, &subscription)).await?);
    cx.apply(commands).await?;
    Ok(subscription)
}

/// Whether clients without a token are administrators, as with `logmill dev`. On any other broker,
/// an application may subscribe the URLs of strangers, which must not reach local services.
fn is_development(cx: &Context<'_>) -> bool {
    let identity = cx.client.caller.identity();
    let anyone = identity.peer().anonymous(identity.home());
    anyone.is_some_and(|anyone| anyone.identity().principal().is_administrator())
}

/// Returns the topics to create with the binding of `subscription`, if they are missing.
fn ends(subscription: &Subscription) -> Result<Box<BindingEnds>, Error> {
    Ok(Box::new(BindingEnds { declared: declared_topics(subscription)?, ..BindingEnds::default() }))
}

/// Returns the permission on `topic` that is required to create or change a subscription of a queue
/// (`is_queue`) or of a URL.
fn permission(topic: &TopicName, is_queue: bool) -> Permission<'_> {
    if is_queue { Permission::Bind(topic) } else { Permission::Topic(Right::Deploy, topic) }
}

/// Returns the commands that apply a topic's delivery policy to the webhooks of all its HTTP
/// subscriptions. Fails unless the client may change all of them.
pub(super) async fn deploy_webhooks(
    cx: &Context<'_>,
    topic: &Topic,
) -> Result<Vec<Command>, Error> {
    let source = topic.arn.topic();
    cx.topology.observe_subscriptions(&source, Endpoints::AllUrls);
    let has_webhook = |binding: &Binding| {
        cx.read_subscription(&topic.arn.region, binding).is_some_and(|found| !found.is_queue())
    };
    if cx.topology.hides_binding(&source, has_webhook).await? {
        let text = format!(
            "topic {} has an HTTP subscription that this token cannot access; changing its delivery policy requires the deploy right on each",
            topic.arn.name
        );
        return Err(Error::new(Kind::Denied, text));
    }

    let mut commands = Vec::new();
    for subscription in cx.subscriptions(Some(&source)).await? {
        if !subscription.is_queue() {
            let webhook = subscription.subscriber().webhook();
            cx.client.caller.authorize("module.deploy", &Permission::DeadLetters(&webhook))?;
            commands.extend(Box::pin(deploy_webhook(cx, topic, &subscription)).await?);
        }
    }
    Ok(commands)
}

/// Returns the command that creates or updates the webhook of an HTTP subscription, or `None` for a
/// queue subscription. Fails if the password is lost.
async fn deploy_webhook(
    cx: &Context<'_>,
    topic: &Topic,
    subscription: &Subscription,
) -> Result<Option<Command>, Error> {
    if subscription.is_queue() {
        return Ok(None);
    }
    let credentials = readable_credentials(cx, subscription);
    if credentials.is_none() && subscription.endpoint.credentials.is_some() {
        return Err(lost_password(subscription));
    }
    let active = Box::pin(webhook_settings(cx, subscription)).await?;
    let request = subscription.to_webhook(&topic.delivery()?, credentials)?;
    let deploy = without_prompt(request, active.as_ref());
    Ok(Some(Command::DeployWithTopics(deploy, declared_topics(subscription)?)))
}

/// Handles a signed `Unsubscribe`, which deletes the subscription. Succeeds if it does not exist.
pub(crate) async fn unsubscribe(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.subscription_arn(&mut form)?;
    form.finish()?;
    let is_found = cx.find_subscription(&arn).await?.is_some();
    // Without a visible binding, the subscription is missing or hidden. If it is hidden, `unbind`
    // denies the request.
    if is_found || cx.topology.binding(&arn.binding()).await?.is_none() {
        cx.topology.unbind(arn.binding()).await?;
    }
    Ok(())
}

/// Handles `ListSubscriptions`.
pub(crate) async fn list_all(cx: &Context<'_>, form: Form) -> Result<Xml, Error> {
    list(cx, form, None).await
}

/// Handles `ListSubscriptionsByTopic`.
pub(crate) async fn list_by_topic(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    cx.topic(&arn).await?;
    list(cx, form, Some(&arn.topic())).await
}

/// Returns the requested page of the subscriptions of `topic`, or of all topics for `None`.
async fn list(cx: &Context<'_>, mut form: Form, topic: Option<&TopicName>) -> Result<Xml, Error> {
    let page = Page::take(&mut form)?;
    form.finish()?;
    let all = cx.subscriptions(topic).await?;
    let (found, next) = page.select(all, |found: &Subscription| found.arn.binding().to_string());

    let mut members = Vec::with_capacity(found.len());
    for subscription in &found {
        let webhook = Box::pin(webhook_settings(cx, subscription)).await?;
        let member = Xml::default()
            .text("SubscriptionArn", &subscription.listed_arn())
            .text("Owner", ACCOUNT)
            .text("Protocol", subscription.protocol.as_str())
            .text("Endpoint", &subscription.shown_endpoint(webhook.as_ref()))
            .text("TopicArn", &subscription.arn.topic.to_string());
        members.push(member);
    }
    Ok(Xml::default().list("Subscriptions", members).optional("NextToken", next.as_deref()))
}

/// Handles `GetSubscriptionAttributes`.
pub(crate) async fn attributes(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = cx.subscription_arn(&mut form)?;
    form.finish()?;
    let (topic, mut subscription) = cx.subscription(&arn).await?;
    let webhook = Box::pin(webhook_settings(cx, &subscription)).await?;
    Box::pin(resolve_redrive_policy(cx, &mut subscription, webhook.as_ref())).await?;
    let attributes = subscription.effective_attributes(&topic.delivery()?, webhook.as_ref());
    Ok(Xml::default().map("Attributes", &attributes))
}

/// Returns the settings of a subscription's webhook. `None` for a queue subscription, or if the
/// client may not describe the webhook.
async fn webhook_settings(
    cx: &Context<'_>,
    subscription: &Subscription,
) -> Result<Option<DeploymentSpec>, Error> {
    if subscription.is_queue() {
        return Ok(None);
    }
    let name = subscription.subscriber().webhook();
    Ok(cx.topology.deployment_settings(&name).await?)
}

/// Updates the `RedrivePolicy` of `subscription` to name the queue that actually gets the dead
/// letters of its `webhook`, if a native change has redirected them.
async fn resolve_redrive_policy(
    cx: &Context<'_>,
    subscription: &mut Subscription,
    webhook: Option<&DeploymentSpec>,
) -> Result<(), Error> {
    let Some(settings) = webhook else { return Ok(()) };
    let own = subscription.subscriber().webhook().dead_letter_topic();
    let actual = settings.dlq().filter(|dlq| **dlq != own).cloned();
    if actual != subscription.dead_letters {
        let queues = cx.client.caller.queues().list().await?;
        let reader = actual
            .and_then(|topic| queues.iter().find(|(_, settings)| settings.on.contains(&topic)));
        subscription.set_dead_letter_queue(reader.map(|(name, _)| name));
    }
    Ok(())
}

/// Handles `SetSubscriptionAttributes`.
pub(crate) async fn set_attribute(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.subscription_arn(&mut form)?;
    let change = (form.require("AttributeName")?, form.take("AttributeValue").unwrap_or_default());
    form.finish()?;
    let (topic, mut subscription) = cx.subscription(&arn).await?;

    let changes = BTreeMap::from([change]);
    subscription.attributes.set(&changes)?;
    subscription.attributes.check_endpoint(subscription.queue()?.as_ref())?;
    cx.client
        .caller
        .authorize("binding.declare", &permission(&topic.arn.topic(), subscription.is_queue()))?;

    // Only a new redrive policy is resolved. The queue of the stored one may now read another topic
    // than the one that was authorized.
    if changes.contains_key(REDRIVE) {
        subscription.dead_letters = dead_letter_topic(cx, &subscription).await?;
    }
    let mut commands = Vec::from_iter(Box::pin(deploy_webhook(cx, &topic, &subscription)).await?);
    commands.push(Command::Rebind(subscription.to_binding().into(), ends(&subscription)?, None));
    cx.apply(commands).await
}
