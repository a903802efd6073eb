//! The operations on topics, and the registration of producers.

use logmill_model::{Offset, Right, TopicLabels, TopicName};
use logmill_wire::{Mode, ops};
use serde_json::json;

use super::{Result, list, parameters};
use crate::context::Context;
use crate::handlers::confirmed_parameter;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

/// The names of a topic's labels for the audit log, or `None` if there are none. The values are
/// omitted, since they may be long.
pub(super) fn label_names(labels: &TopicLabels) -> Option<Vec<&String>> {
    (!labels.0.is_empty()).then(|| labels.0.keys().collect())
}

impl Handler for ops::TopicCreate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        parameters([
            json!({"partitions": self.partitions, "owner": self.owner}),
            json!(self.placement),
            json!(self.policy),
            json!(self.kafka_settings),
            json!(self.exchange),
            json!({"labels": label_names(&self.labels)}),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let name = self.topic.clone();
        cx.change(self, Mode::default()).await?;
        cx.engine().topics().describe(&name)
    }
}

impl Handler for ops::TopicAlter {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        let confirmed = confirmed_parameter(&self.mode);
        parameters([
            json!({"partitions": self.partitions, "confirmed": confirmed}),
            json!({"webhook_key": self.webhook_key}),
            json!(self.change),
            json!(self.kafka_settings),
            json!(self.exchange),
            json!({"labels": label_names(&self.labels.set), "replace_labels": self.labels.replace.then_some(true)}),
            json!({"gateway": self.gateway.is_some().then_some(true)}),
            json!({"remove_labels": (!self.labels.remove.is_empty()).then_some(&self.labels.remove)}),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let name = self.topic.clone();
        cx.change(self, Mode::default()).await?;
        cx.engine().topics().describe(&name)
    }
}

impl Handler for ops::TopicWebhook {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        self.webhook.as_ref().map_or("off", |(scheme, _)| scheme.as_str()).to_owned()
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let name = self.topic.clone();
        cx.change(self, Mode::default()).await?;
        cx.engine().topics().describe(&name)
    }
}

impl Handler for ops::TopicDelete {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.change(self, Mode::Force).await.map(drop)
    }
}

impl Handler for ops::TopicDescribe {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Describe(&self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().describe(&self.topic)
    }
}

impl Handler for ops::TopicLs {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        list(cx, |cx| async move {
            let mut topics = cx.engine().topics().list();
            topics.retain(|topic| cx.principal().sees(&topic.name));
            topics
        })
        .await
    }
}

impl Handler for ops::ProducerRegister {
    fn permission(&self) -> Permission<'_> {
        self.name.as_ref().map_or(Permission::AnyTopic(Right::Produce), Permission::Producer)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().register_producer(self.name).await
    }
}

/// The operation that deletes the oldest records of a partition. It returns the partition's new
/// start offset.
#[derive(Debug, Clone)]
pub struct TopicTrim {
    /// The topic to trim.
    pub topic: TopicName,
    /// The partition to trim.
    pub partition: u32,
    /// The first offset to keep, or `None` to delete all records.
    pub before: Option<Offset>,
}
operation!("topic.trim" TopicTrim -> Offset, Admin);

impl Handler for TopicTrim {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        parameters([json!({"partition": self.partition, "before": self.before})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().delete_records(&self.topic, self.partition, self.before).await
    }
}

/// The operation that creates a missing topic with default settings, for a client that may only
/// produce to it.
#[derive(Debug, Clone)]
pub(crate) struct TopicAutoCreate {
    pub(crate) topic: TopicName,
}
operation!("topic.auto_create" TopicAutoCreate -> (), Admin);

impl Handler for TopicAutoCreate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Produce, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().get_or_create_topic(&self.topic).await.map(drop)
    }
}
