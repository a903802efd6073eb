//! Topics and producers.

use logmill_engine::Error;
use logmill_model::{
    DeploymentName, Envelope, Offset, RecordBatch, Right, ShardId, TopicExtras, TopicLabels,
    TopicName,
};
use logmill_wire::{TopicPartition, ops};
use serde_json::json;

use super::{Result, list, parameters};
use crate::caller::{Context, Cost, Handler};
use crate::permission::Permission;

/// Only an administrator adds a shard, because it cannot be removed, costs store requests and has its own quotas.
fn authorize_shard(cx: &Context, shard: Option<ShardId>) -> Result<()> {
    match shard.filter(|shard| cx.engine().shards().would_add(*shard)) {
        Some(shard) if !cx.principal().is_administrator() => Err(cx
            .principal()
            .denial(Right::Admin, &format!("the cluster, which has no shard {shard} yet"))),
        _ => Ok(()),
    }
}

/// Labels are logged without their values, which may be long.
pub(super) fn label_names(labels: &TopicLabels) -> Option<Vec<&String>> {
    (!labels.0.is_empty()).then(|| labels.0.keys().collect())
}

impl Handler for ops::TopicCreate {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        parameters([
            json!({"partitions": self.partitions, "shard": self.shard, "like": self.like, "owner": self.owner}),
            json!(self.policy),
            json!(self.kafka_settings),
            json!({"labels": label_names(&self.labels)}),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        authorize_shard(cx, self.shard)?;
        if let Some(like) = &self.like {
            Permission::Describe(like).check(cx.principal(), cx.engine())?;
        }
        cx.engine().topics().create_as(cx.principal(), self, cx.service().is_spreading()).await
    }
}

impl Handler for ops::TopicAlter {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        let confirmed = (self.confirmed || self.accepts_moved_keys).then_some(true);
        parameters([
            json!({"partitions": self.partitions, "confirmed": confirmed}),
            json!(self.change),
            json!(self.kafka_settings),
            json!({"labels": label_names(&self.labels.set), "replace_labels": self.labels.replace.then_some(true)}),
            json!({"remove_labels": (!self.labels.remove.is_empty()).then_some(&self.labels.remove)}),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let topics = cx.engine().topics();
        let visible = |name: &DeploymentName| !cx.hides(name);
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
        let altered =
            topics.configure(&self.topic, &self.change, &extras, self.owner.as_ref()).await?;
        if self.partitions.is_some() {
            Box::pin(topics.announce_partitions(&self.topic)).await?;
        }
        Ok(altered)
    }
}

impl Handler for ops::TopicWebhook {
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
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let visible = |name: &DeploymentName| !cx.hides(name);
        authorize_shard(cx, self.shard)?;
        cx.engine().topics().plan(&self, visible).await
    }
}

impl Handler for ops::TopicMove {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    fn detail(&self) -> String {
        parameters([json!({"shard": self.shard, "step": self.step})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        authorize_shard(cx, Some(self.shard))?;
        cx.engine().topics().transfer(&self.topic, self.shard, self.step).await
    }
}

impl Handler for ops::TopicDelete {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine()
            .topics()
            .delete_created_at(&self.topic, self.owner.as_ref(), self.created_ts)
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

/// Appends batches to a topic that is moving here, and returns the partition's end offset.
#[derive(Debug, Clone)]
pub struct TopicCopy {
    /// The partition.
    pub to: TopicPartition,
    /// The batches, as the other shard stores them.
    pub batches: Vec<(Envelope, RecordBatch)>,
}
operation!("topic.copy" TopicCopy -> Offset, Idempotent);

impl Handler for TopicCopy {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Admin, &self.to.topic)
    }

    fn stored_bytes(&self) -> Option<usize> {
        Some(self.batches.iter().map(|(_, batch)| batch.bytes().len()).sum())
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().receive_copied(&self.to, self.batches).await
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
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Produce, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().get_or_create_topic(&self.topic).await.map(drop)
    }
}
