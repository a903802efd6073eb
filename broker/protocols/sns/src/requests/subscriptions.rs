//! Creates, lists, changes and deletes subscriptions.
//! Each request is one commit, which covers the binding, the webhook of an HTTP subscription, and their topics.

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

/// The attribute of `Subscribe` that corresponds to `--allow-private` of a webhook. AWS has none.
pub(super) const ALLOW_PRIVATE: &str = "AllowPrivateEndpoint";

/// Creates a subscription, or returns the existing one if the endpoint has one with these attributes.
///
/// For an existing HTTP subscription, this updates its links to the address at which the client has reached the
/// API, replaces a password that cannot be decrypted, and sends the confirmation request again if it is not confirmed.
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
            let needs_repair = has_lost_password(cx, &existing, &endpoint)
                && readable_credentials(cx, &existing).is_none();
            if needs_repair {
                existing.endpoint.address.clone_from(&endpoint);
                seal_password(cx, &mut existing)?;
            }
            // Deploying the stored settings must not revert a native change that the request has named.
            let may_deploy = !existing.is_queue()
                && has_url(cx, &existing, &endpoint)
                && existing.attributes.is_unchanged_by(&requested)?;
            if needs_repair && !may_deploy {
                return Err(lost_password(&existing));
            }
            let has_moved = may_deploy && existing.endpoint.api_url != cx.client.url;
            if needs_repair || has_moved || existing.endpoint.state != SubscriptionState::Confirmed
            {
                let mut commands = Vec::new();
                if may_deploy {
                    existing.endpoint.api_url.clone_from(&cx.client.url);
                    commands.extend(deploy_webhook(cx, &topic, &existing).await?);
                }
                existing.endpoint.confirmation_requested_ts = Some(cx.now());
                commands.push(rebind(&existing));
                cx.apply(commands).await?;
            }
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
    let returned_arn = match is_confirmed || returns_arn {
        true => subscription.arn.to_string(),
        false => "pending confirmation".to_owned(),
    };
    Ok(Xml::default().text("SubscriptionArn", &returned_arn))
}

/// Finds the subscription that delivers to `queue`, or to the URL `endpoint` if that is None. A password that
/// cannot be decrypted matches any other, since a second subscription would duplicate every message. If an operator has
/// replaced it, another password is rejected instead, so that it does not overwrite a working header.
async fn find_existing(
    cx: &Context<'_>,
    topic: &Topic,
    queue: Option<&DeploymentName>,
    endpoint: &str,
) -> Result<Option<Subscription>, Error> {
    let url = || Endpoints::Url(without_credentials(endpoint));
    let endpoints = queue.cloned().map_or_else(url, Endpoints::Queue);
    cx.topology.observe_subscriptions(&topic.arn.topic(), endpoints);
    let all = cx.subscriptions(Some(&topic.arn.topic())).await?;
    if queue.is_some() {
        let mut all = all.into_iter();
        return Ok(all.find(|other| other.queue().is_ok_and(|name| name.as_ref() == queue)));
    }
    let mut lost = Vec::new();
    let mut replaced = None;
    for other in all {
        let webhook = Box::pin(webhook_settings(cx, &other)).await?;
        let (is_same, is_lost) = match other.changed_url(webhook.as_ref()) {
            Some(url) => (url == endpoint, false),
            None => (has_url(cx, &other, endpoint), has_lost_password(cx, &other, endpoint)),
        };
        if is_same {
            return Ok(Some(other));
        }
        if is_lost && readable_credentials(cx, &other).is_some() {
            replaced = Some(other.subscriber().webhook());
        } else if is_lost {
            lost.push(other);
        }
    }
    if lost.len() > 1 {
        let reason = "several subscriptions have this URL and a password that cannot be decrypted; set the authorization header of each with `logmill webhook rotate`, or unsubscribe all but one";
        return Err(Error::parameter("Endpoint", reason));
    }
    if let Some(webhook) = replaced.filter(|_| lost.is_empty()) {
        let reason = format!(
            "a subscription has this URL and another password, which an operator has set; use that password, change it with `logmill webhook rotate {webhook} --header`, or unsubscribe first"
        );
        return Err(Error::parameter("Endpoint", reason));
    }
    Ok(lost.pop())
}

/// Whether the attributes that are in effect for a subscription include the `requested` ones.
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

/// Whether a subscription was created with this URL. As in AWS, one with another password is another endpoint.
fn has_url(cx: &Context<'_>, subscription: &Subscription, url: &str) -> bool {
    let SubscriberEndpoint { address: endpoint, credentials, .. } = &subscription.endpoint;
    if credentials.is_none() {
        return endpoint == url;
    }
    if *endpoint != masked(url) {
        return false;
    }
    readable_credentials(cx, subscription).zip(authorization(url)).is_some_and(|(sealed, value)| {
        let webhook = subscription.subscriber().webhook();
        let shard = cx.client.caller.home();
        shard.credentials_equal(&webhook, &without_credentials(url), &sealed, &Secret::new(value))
    })
}

/// The credentials that the webhook of a subscription can use. None if its URL has no encrypted password, or if that
/// cannot be decrypted and the webhook has no replacement.
fn readable_credentials(cx: &Context<'_>, subscription: &Subscription) -> Option<SecretHeader> {
    let stored = subscription.endpoint.credentials.as_ref()?;
    let webhook = subscription.subscriber().webhook();
    let url = without_credentials(&subscription.endpoint.address);
    cx.topology.readable_credentials(&webhook, &url, stored)
}

/// Whether a subscription has this URL apart from the password, and its own password cannot be decrypted.
fn has_lost_password(cx: &Context<'_>, subscription: &Subscription, url: &str) -> bool {
    subscription.endpoint.address == masked(url)
        && readable_credentials(cx, subscription) != subscription.endpoint.credentials
}

fn lost_password(subscription: &Subscription) -> Error {
    let text = format!(
        "cannot decrypt the password of {}; repeat Subscribe with the password in the URL and without attributes",
        subscription.endpoint.address
    );
    Error::new(Kind::BadParameter, text)
}

/// Moves the password in the URL of a subscription to its encrypted credentials.
fn seal_password(cx: &Context<'_>, subscription: &mut Subscription) -> Result<(), Error> {
    let url = subscription.endpoint.address.clone();
    let shown = masked(&url);
    let Some(value) = authorization(&url).filter(|_| shown != url) else { return Ok(()) };
    let webhook = subscription.subscriber().webhook();
    let shard = cx.client.caller.home();
    let sealed =
        shard.seal_credentials(&webhook, &without_credentials(&url), &Secret::new(value))?;
    subscription.endpoint.credentials = Some(sealed);
    subscription.endpoint.address = shown;
    Ok(())
}

/// Returns the queue of an endpoint; None for a URL.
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
    // Generates the signing key now, and not while a receiver holds leases.
    cx.client.renderer.certificate().await?;
    let mut subscription = Subscription {
        arn: SubscriptionArn { topic: topic.arn.clone(), id: new_id()? },
        region: topic.arn.region.clone(),
        protocol,
        destination: source,
        dead_letters: None,
        attributes,
        endpoint: SubscriberEndpoint { address: endpoint, ..SubscriberEndpoint::default() },
        principal: caller.principal().name().to_owned(),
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
            caller.principal().is_administrator()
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

fn ends(subscription: &Subscription) -> Result<Box<BindingEnds>, Error> {
    Ok(Box::new(BindingEnds { declared: declared_topics(subscription)?, ..BindingEnds::default() }))
}

/// The permission on its topic that is required to create or change a subscription.
fn permission(topic: &TopicName, is_queue: bool) -> Permission<'_> {
    if is_queue { Permission::Bind(topic) } else { Permission::Topic(Right::Deploy, topic) }
}

/// The commands that update the webhooks of all subscriptions of a topic.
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

/// The command that creates or updates the webhook of an HTTP subscription. None for a queue subscription.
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

/// Deletes a subscription, if it exists.
pub(crate) async fn unsubscribe(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.subscription_arn(&mut form)?;
    form.finish()?;
    let is_found = cx.find_subscription(&arn).await?.is_some();
    // Without a visible binding, the subscription is missing or hidden. If it is hidden, `unbind` denies the request.
    if is_found || cx.topology.binding(&arn.binding()).await?.is_none() {
        cx.topology.unbind(arn.binding()).await?;
    }
    Ok(())
}

pub(crate) async fn list_all(cx: &Context<'_>, form: Form) -> Result<Xml, Error> {
    list(cx, form, None).await
}

pub(crate) async fn list_by_topic(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    cx.topic(&arn).await?;
    list(cx, form, Some(&arn.topic())).await
}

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

pub(crate) async fn attributes(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = cx.subscription_arn(&mut form)?;
    form.finish()?;
    let (topic, mut subscription) = cx.subscription(&arn).await?;
    let webhook = Box::pin(webhook_settings(cx, &subscription)).await?;
    Box::pin(resolve_redrive_policy(cx, &mut subscription, webhook.as_ref())).await?;
    let attributes = subscription.effective_attributes(&topic.delivery()?, webhook.as_ref());
    Ok(Xml::default().map("Attributes", &attributes))
}

/// The settings of a subscription's webhook, if it has one that the client may describe.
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

/// Makes the redrive policy name the queue that gets the dead letters, if a native change has redirected them.
async fn resolve_redrive_policy(
    cx: &Context<'_>,
    subscription: &mut Subscription,
    webhook: Option<&DeploymentSpec>,
) -> Result<(), Error> {
    let Some(settings) = webhook else { return Ok(()) };
    let own = subscription.subscriber().webhook().dead_letter_topic();
    let actual = settings.dlq().filter(|dlq| **dlq != own).cloned();
    if actual != subscription.dead_letters {
        let queues = cx.client.caller.queues().await?;
        let reader = actual
            .and_then(|topic| queues.iter().find(|(_, settings)| settings.on.contains(&topic)));
        subscription.set_dead_letter_queue(reader.map(|(name, _)| name));
    }
    Ok(())
}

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
    // Only a new redrive policy is resolved. The queue of the stored one may now read another topic than the one
    // that was authorized.
    if changes.contains_key(REDRIVE) {
        subscription.dead_letters = dead_letter_topic(cx, &subscription).await?;
    }
    let mut commands = Vec::from_iter(Box::pin(deploy_webhook(cx, &topic, &subscription)).await?);
    commands.push(Command::Rebind(subscription.to_binding().into(), ends(&subscription)?, None));
    cx.apply(commands).await
}
