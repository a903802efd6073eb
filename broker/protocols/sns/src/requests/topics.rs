//! Creates, lists, changes and deletes SNS topics, including their tags and permissions.

use std::collections::BTreeMap;

use logmill_model::{Right, SubscriptionState};
use logmill_service::{Command, Permission, ops, unless_missing};
use logmill_wire::Mode;

use super::{Context, Page, subscriptions};
use crate::arn::TopicArn;
use crate::form::{Form, parse_bool};
use crate::topic::{DELIVERY_POLICY, NAME_PREFIX, POLICY, Topic};
use crate::xml::Xml;
use crate::{Error, Kind, access_policy};

/// Handles `CreateTopic`. Succeeds without changes if the topic exists with the requested
/// attributes and tags.
pub(crate) async fn create(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = TopicArn::new(&cx.client.region, &form.require("Name")?)?;
    let mut attributes = form.attributes()?;
    let tags = form.tags()?;
    form.finish()?;

    let is_fifo = match attributes.remove("FifoTopic") {
        Some(text) => parse_bool("FifoTopic", &text)?,
        None => false,
    };
    if is_fifo != arn.is_fifo() {
        let reason = "it must end with .fifo if and only if the attribute FifoTopic is true";
        return Err(Error::parameter("Topic Name", reason));
    }

    let wanted = configure(Topic::new(arn.clone()), &attributes, &tags)?;
    let name = arn.topic();
    let request = ops::TopicCreate {
        gateway: Some(wanted.to_stored()),
        ..ops::TopicCreate::new(name.clone(), 1, wanted.storage())
    };
    let declared = cx.topology.declare_topic(request).await?;
    let response = Xml::default().text("TopicArn", &arn.to_string());
    let Some(declared) = declared else { return Ok(response) };

    let found = Topic::from_record(&arn.region, &name, &declared)?.ok_or_else(|| {
        Error::parameter(
            "Topic Name",
            format!("topic {name} exists, and was not created through SNS"),
        )
    })?;
    if configure(found.clone(), &attributes, &tags)? != found {
        let reason = "the topic already exists with different attributes or tags; change them with SetTopicAttributes or TagResource";
        return Err(Error::parameter("Attributes", reason));
    }
    Ok(response)
}

/// Validates `attributes` and `tags`, and returns `topic` with them set.
fn configure(
    mut topic: Topic,
    attributes: &BTreeMap<String, String>,
    tags: &BTreeMap<String, String>,
) -> Result<Topic, Error> {
    for (name, value) in attributes {
        topic.set(name, value)?;
    }
    topic.add_tags(tags)?;
    Ok(topic)
}

/// Handles `DeleteTopic`, which also deletes the topic's subscriptions. Succeeds if the topic does
/// not exist.
pub(crate) async fn delete(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    form.finish()?;
    if cx.find_topic(&arn, Right::Deploy).await?.is_none() {
        return Ok(());
    }
    unless_missing(cx.topology.remove_topic(arn.topic(), false).await)?;
    Ok(())
}

/// Handles `ListTopics`.
pub(crate) async fn list(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let page = Page::take(&mut form)?;
    form.finish()?;
    let records = cx.topology.topics(NAME_PREFIX).await?;
    let arns = records.iter().filter_map(|(name, record)| {
        Topic::stored_arn(&cx.client.region, name.as_str(), record.gateway.as_ref()?)
    });
    let (arns, next) = page.select(arns.collect(), |arn: &TopicArn| arn.topic().to_string());
    let members = arns.iter().map(|arn| Xml::default().text("TopicArn", &arn.to_string()));
    Ok(Xml::default().list("Topics", members).optional("NextToken", next.as_deref()))
}

/// Handles `GetTopicAttributes`.
pub(crate) async fn attributes(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    form.finish()?;
    let mut attributes = cx.topic(&arn).await?.effective_attributes()?;
    let all = cx.subscriptions(Some(&arn.topic())).await?;
    for (name, state) in [
        ("SubscriptionsConfirmed", SubscriptionState::Confirmed),
        ("SubscriptionsPending", SubscriptionState::Pending),
        ("SubscriptionsDeleted", SubscriptionState::Deleted),
    ] {
        let count = all.iter().filter(|subscription| subscription.endpoint.state == state).count();
        attributes.insert(name.to_owned(), count.to_string());
    }
    Ok(Xml::default().map("Attributes", &attributes))
}

/// Handles `SetTopicAttributes`. A new `DeliveryPolicy` also updates the webhooks of the topic's
/// HTTP subscriptions.
pub(crate) async fn set_attribute(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    let name = form.require("AttributeName")?;
    let value = form.take("AttributeValue").unwrap_or_default();
    form.finish()?;
    let mut topic = cx.topic_for(&arn, Right::Admin).await?;
    topic.set(&name, &value)?;
    let mut commands = vec![store(&topic)];
    if name == DELIVERY_POLICY {
        cx.client
            .caller
            .authorize("topic.alter", &Permission::Topic(Right::Admin, &arn.topic()))?;
        commands.extend(subscriptions::deploy_webhooks(cx, &topic).await?);
    }
    cx.apply(commands).await
}

/// Handles `AddPermission`, which adds a statement to the topic's `Policy`.
pub(crate) async fn add_permission(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    let label = form.require("Label")?;
    let accounts = form.strings("AWSAccountId")?;
    let actions = form.strings("ActionName")?;
    form.finish()?;
    let topic = cx.topic_for(&arn, Right::Admin).await?;
    let policy =
        access_policy::with_permission(&topic.policy(), &arn, &label, &accounts, &actions)?;
    change(cx, topic, |topic| topic.set(POLICY, &policy)).await
}

/// Handles `RemovePermission`, which removes a statement from the topic's `Policy`.
pub(crate) async fn remove_permission(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.topic_arn(&mut form, "TopicArn")?;
    let label = form.require("Label")?;
    form.finish()?;
    let topic = cx.topic_for(&arn, Right::Admin).await?;
    let policy = access_policy::without_permission(&topic.policy(), &label)?;
    change(cx, topic, |topic| topic.set(POLICY, &policy)).await
}

/// Handles `ListTagsForResource`.
pub(crate) async fn list_tags(cx: &Context<'_>, form: Form) -> Result<Xml, Error> {
    let topic = resource_topic(cx, form, Right::Consume).await?;
    let members =
        topic.tags().map(|(key, value)| Xml::default().text("Key", key).text("Value", value));
    Ok(Xml::default().list("Tags", members))
}

/// Handles `TagResource`.
pub(crate) async fn add_tags(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let tags = form.tags()?;
    let topic = resource_topic(cx, form, Right::Admin).await?;
    change(cx, topic, |topic| topic.add_tags(&tags)).await?;
    Ok(Xml::default())
}

/// Handles `UntagResource`.
pub(crate) async fn remove_tags(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let keys = form.strings("TagKeys")?;
    let remove = |topic: &mut Topic| {
        for key in &keys {
            topic.remove_tag(key);
        }
        Ok(())
    };
    change(cx, resource_topic(cx, form, Right::Admin).await?, remove).await?;
    Ok(Xml::default())
}

/// Returns the topic that a tag operation names in `ResourceArn`, which must be the only remaining
/// parameter of `form`. A denial names the right `needed`.
async fn resource_topic(cx: &Context<'_>, mut form: Form, needed: Right) -> Result<Topic, Error> {
    let arn = cx.topic_arn(&mut form, "ResourceArn")?;
    form.finish()?;
    cx.topic_for(&arn, needed).await.map_err(|error| match error.kind {
        Kind::NotFound => Error { kind: Kind::NoResource, ..error },
        _ => error,
    })
}

/// Applies `edit` to the attributes or tags of `topic`, and stores the result.
async fn change(
    cx: &Context<'_>,
    mut topic: Topic,
    edit: impl FnOnce(&mut Topic) -> Result<(), Error>,
) -> Result<(), Error> {
    edit(&mut topic)?;
    cx.apply(vec![store(&topic)]).await
}

/// Returns the command that replaces all stored attributes and tags of a topic. It loses no
/// concurrent change, because the lookup of the topic is a precondition of the request's commit.
fn store(topic: &Topic) -> Command {
    let gateway = Some(topic.to_stored());
    ops::TopicAlter { gateway, mode: Mode::Force, ..ops::TopicAlter::new(topic.arn.topic()) }.into()
}
