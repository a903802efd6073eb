//! The identity and delivery settings of a lane, whatever handles its records.

use std::sync::Arc;

use logmill_model::{
    DeploymentName, LogLevel, ModuleDigest, Offset, PartitionId, Timestamp, TopicName,
};
use logmill_state::delivery::{DeadLetterOrigin, DeliveryPolicy};
use logmill_state::internal::{RecordPosition, VersionRecord};
use logmill_state::seed::seed;

use crate::modules::log::ModuleLog;
use crate::spans::Tracer;

/// The settings of one deployment version on one partition.
#[derive(Clone)]
pub struct LaneSpec {
    pub deployment: DeploymentName,
    pub version: u32,
    /// The digest of the version's module, which dead letters record; `None` if it has no module.
    pub digest: Option<ModuleDigest>,
    /// The topic that the lane reads.
    pub topic: TopicName,
    /// The number that distinguishes the topic from earlier ones of the same name; `None` if it is
    /// not in the catalog.
    pub(crate) topic_id: Option<u64>,
    /// The partition that the lane reads.
    pub source: PartitionId,
    /// The order, attempt limit and backoff with which records are delivered.
    pub policy: DeliveryPolicy,
    /// The dead-letter topic.
    pub dlq: TopicName,
    /// Whether the lane reads the [lineages](logmill_model::Lineage) of its records, as that of a
    /// module or a webhook does.
    pub(crate) reads_lineages: bool,
    pub log: Arc<ModuleLog>,
    /// Receives a span for each attempt; `None` if tracing is disabled.
    pub tracer: Option<Arc<dyn Tracer>>,
}

impl LaneSpec {
    /// Creates the spec of version `number` on the partition `source`, without a tracer. Returns
    /// `None` for a kind of deployment that has no lanes.
    pub fn new(
        name: &DeploymentName,
        number: u32,
        version: &VersionRecord,
        topic: &TopicName,
        topic_id: Option<u64>,
        source: PartitionId,
        log: &Arc<ModuleLog>,
    ) -> Option<Self> {
        let delivery = version.settings.delivery()?;
        Some(Self {
            deployment: name.clone(),
            version: number,
            digest: version.digest,
            topic: topic.clone(),
            topic_id,
            source,
            policy: DeliveryPolicy::new(delivery, seed(name, topic, source.index)),
            dlq: version.settings.dlq().cloned().unwrap_or_else(|| name.dead_letter_topic()),
            reads_lineages: version.settings.queue().is_none() && !source.topic.is_internal(),
            log: Arc::clone(log),
            tracer: None,
        })
    }

    pub fn position(&self, offset: Offset) -> RecordPosition {
        RecordPosition { partition: self.source, offset }
    }

    /// Returns the provenance that the lane's dead letters record. `reset_ts` is the time of the
    /// last reset of its cursor.
    pub(crate) fn dead_letter_origin(&self, reset_ts: Option<Timestamp>) -> DeadLetterOrigin<'_> {
        DeadLetterOrigin {
            deployment: &self.deployment,
            version: self.version,
            digest: self.digest,
            topic: &self.topic,
            topic_id: self.topic_id,
            reset_ts,
            partition: self.source.index,
            dlq: &self.dlq,
        }
    }

    /// Logs that the redriven record at `offset` was lost, because its dead letter at `position`
    /// was removed.
    pub(crate) fn report_lost(&self, offset: Offset, position: RecordPosition, now: Timestamp) {
        let dead_letter = position.offset;
        let text = format!(
            "offset {offset} was redriven and is lost: its dead letter, offset {dead_letter}, was removed before it was handled"
        );
        self.log.write(now, LogLevel::Error, None, &text);
        let Self { deployment, topic, source, .. } = self;
        tracing::error!(%deployment, %topic, partition = source.index, %offset, %dead_letter, "redriven record lost: its dead letter was removed before it was handled");
    }
}
