//! Computes this shard's part of *measures*: quantities that a plan depends on, such as the number
//! of records that deleting a topic would lose. The controller shard adds up the parts of all
//! shards.

use logmill_catalog::{DeploymentMeasure, Measure, TopicMeasure};
use logmill_model::{DeploymentName, OnUnprocessed, PartitionId, TopicName, TopicPolicy};
use logmill_state::maintenance::retention;

use crate::Error;
use crate::executor::Executor;
use crate::limits::TRANSACTIONAL_PRODUCER;

/// Returns a policy that removes the records beyond these limits, and has no other settings.
fn limited_to(retention_time_ms: Option<u64>, retention_bytes: Option<u64>) -> TopicPolicy {
    TopicPolicy { retention_time_ms, retention_bytes, ..TopicPolicy::default() }
}

impl Executor {
    /// Returns this shard's part of each measure, in order. `is_forwarding` returns whether this
    /// shard still has records to forward to a topic in another shard.
    pub(crate) async fn measure(
        &self,
        measures: &[Measure],
        is_forwarding: impl Fn(&TopicName) -> bool,
    ) -> Result<Vec<u64>, Error> {
        let mut parts = Vec::with_capacity(measures.len());
        for measure in measures {
            parts.push(match measure {
                Measure::Topic(name, what) => {
                    self.measure_topic(name, *what, is_forwarding(name)).await?
                }
                Measure::Deployment(name, what) => {
                    Box::pin(self.measure_deployment(name, what)).await?
                }
            });
        }
        Ok(parts)
    }

    /// Returns this shard's part of a measure of a topic, or 0 if the shard does not have the
    /// topic.
    async fn measure_topic(
        &self,
        name: &TopicName,
        what: TopicMeasure,
        is_forwarding: bool,
    ) -> Result<u64, Error> {
        let db = &self.db;
        let Ok(topic) = db.topics.get(name) else { return Ok(0) };
        Ok(match what {
            TopicMeasure::Records => db.topics.describe(name, &topic).records(),
            TopicMeasure::Delayed => db.views.schedules().count(topic.id) as u64,
            TopicMeasure::InTransit => is_forwarding.into(),
            TopicMeasure::Beyond { time_ms, bytes, waits } => {
                let on_unprocessed = waits.then_some(OnUnprocessed::Wait);
                let policy = TopicPolicy { on_unprocessed, ..limited_to(time_ms, bytes) };
                retention::removed_by(db, &topic, &policy).await
            }
            TopicMeasure::FirstKept { partition, .. }
                if topic.remote_shard(partition).is_some() =>
            {
                0
            }
            TopicMeasure::FirstKept { partition, time_ms, bytes } => {
                let partition = PartitionId::new(topic.id, partition);
                retention::first_kept(db, &topic, &limited_to(time_ms, bytes), partition).await.0
            }
            TopicMeasure::WithExplicitKeys => {
                topic.key_partitions().any(|pages| !db.log.ends(pages).is_empty()).into()
            }
            TopicMeasure::TransactionalProducers => {
                let producers = db.sequencer.producers_of_topic(topic.id, db.clock.now())?;
                producers.iter().filter(|id| *id & TRANSACTIONAL_PRODUCER != 0).count() as u64
            }
        })
    }

    /// Returns this shard's part of a measure of a deployment, or 0 if the shard does not have the
    /// deployment.
    async fn measure_deployment(
        &self,
        name: &DeploymentName,
        what: &DeploymentMeasure,
    ) -> Result<u64, Error> {
        let db = &self.db;
        let catalog = db.views.catalog();
        let Some((record, settings)) = catalog.deployment(name).zip(catalog.settings(name)) else {
            return Ok(0);
        };
        let id = record.id;
        let has_records = |partition: Option<PartitionId>| {
            partition.is_some_and(|partition| !db.log.ends(partition).is_empty())
        };
        let has_state = has_records(PartitionId::state_of(id));

        Ok(match what {
            DeploymentMeasure::Lag(source) => catalog
                .lanes(id, [source])
                .into_iter()
                .filter_map(|lane| Some(db.lanes.lag(lane, &db.views.cursor(lane)?)))
                .sum(),
            DeploymentMeasure::WaitingCalls(source) => catalog
                .lanes(id, [source])
                .into_iter()
                .filter_map(|lane| {
                    Some(db.views.cursor(lane)?.parked_records.with_calls().count() as u64)
                })
                .sum(),
            DeploymentMeasure::StateBytes(_) | DeploymentMeasure::LanesAbove(_) if !has_state => 0,
            DeploymentMeasure::StateBytes(source) => {
                let store = self.reconciler.deployment_store(name, id).await?;
                catalog.lanes(id, [source]).iter().map(|lane| store.lane(lane.source).bytes()).sum()
            }
            DeploymentMeasure::LanesAbove(max) => {
                let lanes = self.reconciler.deployment_store(name, id).await?.all();
                lanes.iter().filter(|(_, state)| state.bytes() > *max).count() as u64
            }
            DeploymentMeasure::WithState => has_state.into(),
            DeploymentMeasure::WithClaims => has_records(PartitionId::claims_of(id)).into(),
            DeploymentMeasure::WithHistoryBeyond(ms) => {
                // Superseded state is kept for replays. A setting of `ms` would shorten that history
                // if it began later than under the current setting.
                let since = match ms {
                    Some(ms) => db.clock.confirmed_now().minus_ms(*ms),
                    None => db.state_history.default_since(),
                };
                (has_state && since > db.state_history.configured_since(id)).into()
            }
            DeploymentMeasure::StartedClocks => db
                .views
                .lanes_of(id)
                .iter()
                .filter(|(_, cursor)| cursor.record.stream.is_some())
                .count() as u64,
            DeploymentMeasure::DeadLetters => {
                let Some(dlq) = settings.dlq() else { return Ok(0) };
                let open = self.dead_letters.count_open_in(&catalog, dlq);
                // The undelivered confirmation requests of an SNS subscription are of no further
                // use, so they do not count.
                let may_be_confirmations = open > 0
                    && settings.webhook_subscriber().is_some()
                    && *dlq == name.dead_letter_topic()
                    && db.topics.get(dlq)?.partitions == 1;
                if may_be_confirmations && self.dead_letters.has_only_confirmations(name).await? {
                    0
                } else {
                    open
                }
            }
        })
    }
}
