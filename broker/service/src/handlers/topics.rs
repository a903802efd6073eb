//! Topics and producers.

use logmill_engine::Error;
use logmill_model::{DeploymentName, Offset, Right, TopicExtras, TopicLabels, TopicName};
use logmill_wire::ops;
use serde_json::json;

use super::{Result, list, parameters};
use crate::caller::{Context, Cost, Handler, Scope};
use crate::permission::Permission;

/// Labels are logged without their values, which may be long.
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
        cx.engine().topics().create_as(cx.principal(), self).await
    }
}

impl Handler for ops::TopicAlter {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        let confirmed = (self.confirmed || self.accepts_moved_keys).then_some(true);
        parameters([
            json!({"partitions": self.partitions, "confirmed": confirmed}),
            json!(self.change),
            json!(self.kafka_settings),
            json!(self.exchange),
            json!({"labels": label_names(&self.labels.set), "replace_labels": self.labels.replace.then_some(true)}),
            json!({"remove_labels": (!self.labels.remove.is_empty()).then_some(&self.labels.remove)}),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let topics = cx.engine().topics();
        let visible = |name: &DeploymentName| !cx.hides(name);
        topics.check_exchange(cx.principal(), &self.topic, &self.change, self.exchange.as_ref())?;
        // First, because partitions cannot be removed.
        let mut checked =
            topics.check_policy_change(&self.topic, &self.change, self.confirmed).await;
        // A client confirms both side effects at once, so it must see both.
        if let Err(Error::ConfirmationRequired { consequence, .. }) = &mut checked
            && let Some(remapping) =
                self.partitions.and_then(|count| topics.remapping(&self.topic, count, visible))
        {
            *consequence = format!("{consequence}, and {remapping}");
        }
        checked?;
        let extras = TopicExtras {
            kafka_settings: self.kafka_settings,
            labels: self.labels,
            for_queue: self.for_queue,
            exchange: self.exchange,
        };
        topics.record(&self.topic)?.kafka_settings.changed(&extras.kafka_settings)?;
        topics.record(&self.topic)?.labels.changed(&extras.labels)?;
        if let Some(partitions) = self.partitions {
            topics
                .add_partitions(
                    &self.topic,
                    partitions,
                    self.accepts_moved_keys,
                    self.owner.as_ref(),
                    visible,
                )
                .await?;
        }
        topics.configure(&self.topic, &self.change, &extras, self.owner.as_ref()).await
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
        cx.engine()
            .topics()
            .set_webhook(&self.topic, self.webhook, self.confirmed, self.owner.as_ref())
            .await
    }
}

impl Handler for ops::TopicPlan {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let visible = |name: &DeploymentName| !cx.hides(name);
        let topics = cx.engine().topics();
        topics.check_exchange(
            cx.principal(),
            &self.topic,
            &self.policy.as_change(),
            self.exchange.as_ref(),
        )?;
        topics.plan(&self, visible).await
    }
}

impl Handler for ops::TopicDelete {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine()
            .deployments()
            .delete_topic(&self.topic, self.owner.as_ref(), self.created_ts)
            .await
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
        list(cx, |cx| {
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

/// Deletes the oldest records of a partition, and returns its new start offset.
#[derive(Debug, Clone)]
pub struct TopicTrim {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The first offset to keep; None deletes all records.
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

/// Creates a missing topic for a producer.
#[derive(Debug, Clone)]
pub(crate) struct TopicAutoCreate {
    /// The topic.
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
