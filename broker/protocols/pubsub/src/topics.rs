//! Creates, describes, changes and deletes topics.
//!
//! The subscriptions of a deleted topic keep their messages. So a topic that has any is only
//! hidden: it is [draining](TopicLifetime::Draining).

use logmill_model::internal::TopicRecord;
use logmill_model::{
    GatewayTopic, PolicyChange, RetentionLimit, Right, TopicLifetime, TopicName, TopicPolicy,
};
use logmill_service::{Caller, Command, ops};
use logmill_wire::Mode;

use crate::error::{Error, Result};
use crate::limits::{DATA_BYTES_MAX, RETENTION_MS};
use crate::message::to_ms;
use crate::names::{Name, TOPIC_KIND, page, parse_project};
use crate::topic::{Topic, TopicSettings};
use crate::{api, settings, subscriptions};

/// Validates the settings in a request, and returns those to store.
fn to_settings(topic: &api::Topic) -> Result<TopicSettings> {
    Error::reject_unsupported([
        (
            topic
                .message_storage_policy
                .as_ref()
                .is_some_and(|policy| *policy != Default::default()),
            "storage policies",
        ),
        (!topic.kms_key_name.is_empty(), "KMS keys"),
        (topic.schema_settings.is_some(), "schemas"),
        (topic.ingestion_data_source_settings.is_some(), "ingestion"),
        (!topic.message_transforms.is_empty(), "message transforms; use a module"),
        (!topic.tags.is_empty(), "tags; use labels"),
    ])?;
    let requested = topic.message_retention_duration;
    let requested = requested
        .map(|time| to_ms("message_retention_duration", time, RETENTION_MS))
        .transpose()?;
    let labels = topic.labels.clone().into_iter().collect();
    Ok(TopicSettings { requested_retention_ms: requested, labels })
}

/// Handles `CreateTopic`.
pub(crate) async fn create(caller: &Caller, requested: api::Topic) -> Result<api::Topic> {
    let name = Name::topic(&requested.name)?;
    let settings = to_settings(&requested)?;
    let policy = TopicPolicy {
        retention_time_ms: Some(settings.retention_ms()),
        max_record_bytes: Some(DATA_BYTES_MAX),
        ..TopicPolicy::default()
    };
    let request = ops::TopicCreate {
        gateway: Some(GatewayTopic::with_settings(&requested.name, &settings)),
        ..ops::TopicCreate::new(name.to_topic(), 1, policy)
    };
    match Box::pin(caller.topology()?.declare_topic(request)).await? {
        None => Ok(requested),
        Some(existing) if existing.lifetime == TopicLifetime::Draining => Err(Error::precondition(
            "a deleted topic of this name is still in use; delete its subscriptions first",
        )),
        Some(_) => Err(name.already_exists()),
    }
}

/// Handles `GetTopic`.
pub(crate) async fn get(caller: &Caller, request: api::GetTopicRequest) -> Result<api::Topic> {
    let name = Name::topic(&request.topic)?;
    Topic::open(&caller.topology()?, &name, Right::Consume).await?.describe()
}

/// Handles `ListTopics`.
pub(crate) async fn list(
    caller: &Caller,
    request: api::ListTopicsRequest,
) -> Result<api::ListTopicsResponse> {
    let project = parse_project(&request.project)?;
    let prefix = format!("{TOPIC_KIND}..");
    let mut all = Vec::new();
    for (topic, record) in caller.topology()?.topics(&prefix).await? {
        if let Some(name) = name_of(&topic, &record)
            && name.project == project
            && let Ok(topic) = Topic::new(name, record)
            && !topic.is_hidden()
            && let Ok(described) = topic.describe()
        {
            all.push(described);
        }
    }

    let (topics, next_page_token) =
        page(all, |topic| &topic.name, request.page_size, &request.page_token)?;
    Ok(api::ListTopicsResponse { topics, next_page_token })
}

/// Returns the Pub/Sub name of a topic. Unless a Pub/Sub client has created the topic, the name is
/// known only if it needs no escapes.
fn name_of(topic: &TopicName, record: &TopicRecord) -> Option<Name> {
    let name = record.gateway.as_ref().map(|gateway| gateway.name.clone()).or_else(|| {
        let (project, id) = topic.as_str().split_once("..")?.1.split_once("..")?;
        Some(format!("projects/{project}/topics/{id}"))
    });
    Name::topic(&name?).ok().filter(|name| name.to_topic() == *topic)
}

/// Handles `UpdateTopic`, which can change the labels and the retention. The retention must still
/// cover that of each subscription.
pub(crate) async fn update(
    caller: &Caller,
    request: api::UpdateTopicRequest,
) -> Result<api::Topic> {
    let requested = &request.topic.unwrap_or_default();
    let name = &Name::topic(&requested.name)?;
    let paths = &settings::paths(request.update_mask)?;
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        let topic = Topic::open(&topology, name, Right::Admin).await?;
        topic.require_own()?;

        let mut changed = topic.describe()?;
        let mut change = PolicyChange::default();
        for path in paths {
            match path.as_str() {
                "labels" => changed.labels.clone_from(&requested.labels),
                "message_retention_duration" => {
                    changed.message_retention_duration = requested.message_retention_duration;
                    let retention_ms = to_settings(&changed)?.retention_ms();
                    for subscription in subscriptions::of_topic(&topology, Some(name)).await? {
                        settings::check_retention(&subscription.settings, Some(retention_ms))?;
                    }
                    change.retention_time_ms = Some(RetentionLimit::Of(retention_ms));
                }
                _ => return Err(settings::immutable(path)),
            }
        }

        let gateway = Some(GatewayTopic::with_settings(&changed.name, &to_settings(&changed)?));
        let alter = ops::TopicAlter { change, gateway, ..ops::TopicAlter::new(name.to_topic()) };
        caller.metadata().change(alter.into(), Mode::Force).await?;
        Ok(changed)
    };
    caller.retry_on_conflict(attempt).await
}

/// Handles `DeleteTopic`. A topic with subscriptions is only hidden until the last one is deleted.
pub(crate) async fn delete(caller: &Caller, request: api::DeleteTopicRequest) -> Result<()> {
    let name = &Name::topic(&request.topic)?;
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        Topic::open(&topology, name, Right::Admin).await?.require_own()?;
        topology.apply(vec![Command::DrainTopic(name.to_topic())], Mode::Force).await?;
        Ok(())
    };
    caller.retry_on_conflict(attempt).await
}
