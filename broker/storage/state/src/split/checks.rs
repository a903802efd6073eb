//! Finds the unfinished work in a backup that splitting it into more shards would lose or tear
//! apart.
//!
//! A *parent* is one of the old shards. Each check adds a reason to reject the split, with the
//! remedy.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{
    DeadLetter, DeploymentId, DesiredState, HttpOutput, Idempotency, LaneId, Offset, PartitionId,
    TopicName,
};
use logmill_wire::DeadLetterStatus;

use super::{Error, Lanes, Parent, Split};
use crate::commit::deferred;
use crate::internal::{RecordPosition, TopicRecord};

/// Returns the reasons why the split is impossible, each with what to do before creating another
/// backup. The list is empty if the split can proceed.
pub(super) async fn obstacles(split: &Split) -> Result<Vec<String>, Error> {
    let mut reasons = BTreeSet::new();
    for parent in &split.parents {
        let mut checks = Checks { split, parent, reasons: &mut reasons };
        checks.forwarding();
        checks.deferred_copies().await?;
        checks.replays_and_transactions();
        let mut by_dlq = BTreeMap::<_, Vec<_>>::new();
        for lanes in Vec::from_iter(split.deployments_of(parent)) {
            checks.cursors(&lanes);
            if let Some(dlq) =
                split.layout.catalog.settings(lanes.name).and_then(|settings| settings.dlq())
            {
                by_dlq.entry(dlq).or_default().push(lanes);
            }
        }
        for (name, topic) in split.layout.catalog.topics() {
            if topic.is_spread() {
                checks.dedupe_window(name, topic).await?;
                checks.claimed_keys(name, topic).await?;
                if let Some(writers) = by_dlq.get(name) {
                    checks.dead_letters(topic, writers).await?;
                }
            }
        }
    }
    Ok(Vec::from_iter(reasons))
}

/// The checks of one parent, and the reasons that they have found so far.
struct Checks<'a> {
    split: &'a Split,
    parent: &'a Parent,
    reasons: &'a mut BTreeSet<String>,
}

impl Checks<'_> {
    fn reject(&mut self, what: &str, remedy: &str) {
        self.reasons.insert(format!("{what}; {remedy}, and create another backup"));
    }

    /// Returns the partitions of a topic that the parent itself stores.
    fn partitions(&self, topic: &TopicRecord) -> Vec<PartitionId> {
        topic.partition_ids().filter(|id| self.parent.catalog.forwarded_to(*id).is_none()).collect()
    }

    /// Checks that all records which the parent has queued for other shards have arrived there.
    fn forwarding(&mut self) {
        let Self { split, parent, .. } = *self;
        for (name, topic) in parent.catalog.distributed() {
            for (source, to) in topic.queues() {
                let lane =
                    LaneId { deployment: DeploymentId::forwarder(parent.shard, topic.id), source };
                let receiver = &split.parent_of(to).views.cursors;
                let received = receiver.read().by_lane.get(&lane).map(|cursor| cursor.record.next);
                let queued = parent.source.log.ends(source);
                if !queued.is_empty() && received < Some(queued.end) {
                    self.reject(
                        &format!("topic {name} has records that are not forwarded yet"),
                        "stop or pause its writers",
                    );
                }
            }
        }
    }

    /// Checks that no copies are still to be written for a commit that they did not fit.
    async fn deferred_copies(&mut self) -> Result<(), Error> {
        let Parent { source, catalog, .. } = self.parent;
        let end_of =
            |id: PartitionId| catalog.topic_name(id.topic).map(|_| source.log.end_offset(id));
        let plans = deferred::unfinished(&*source.log, end_of).await?;
        if plans.iter().any(|plan| !plan.batches.is_empty()) {
            self.reject(
                "the copies of a large record are not written yet",
                "stop or pause its writers",
            );
        }
        Ok(())
    }

    /// Checks that no replay is running, and no Kafka transaction is open.
    fn replays_and_transactions(&mut self) {
        let views = &self.parent.views;
        for (id, replay, _) in views.replays.snapshot().all() {
            if !replay.state.has_ended() {
                self.reject(
                    &format!("replay {id} of {} is running", replay.name),
                    "wait for it or cancel it",
                );
            }
        }
        let transactions = views.transactions.snapshot();
        let joined =
            transactions.participants.by_producer.values().filter(|part| part.result.is_none());
        for id in transactions.active().map(|(id, _)| id).chain(joined.map(|part| &part.id)) {
            self.reject(
                &format!("the Kafka transaction of {id} is open"),
                "wait until it ends or times out",
            );
        }
    }

    /// Checks that a deployment is not being changed, and that its pending HTTP requests and
    /// redriven dead letters would stay with their lanes.
    fn cursors(&mut self, lanes: &Lanes<'_>) {
        let Self { split, parent, .. } = *self;
        let Lanes { name, record, .. } = *lanes;
        let has_run_here = split.parents[0]
            .catalog
            .deployment(name)
            .is_some_and(|old| old.shards.contains(&parent.shard));
        let is_settled = parent.catalog.deployment(name).is_some_and(|own| {
            (own.id, own.active_version) == (record.id, record.active_version)
                && own.state != DesiredState::Resetting
        });
        if has_run_here && !is_settled {
            self.reject(
                &format!("deployment {name} is being deployed or reset"),
                "let that finish",
            );
        }

        for (LaneId { source, .. }, cursor) in parent.views.cursors.snapshot().lanes_of(record.id) {
            // The HTTP requests of one key would no longer be sent in order, and only the parent's
            // shard knows which of them are withdrawn.
            let is_requests_lane = source.topic.is_internal();
            let unread = cursor.record.next.distance_to(parent.source.log.end_offset(source));
            if is_requests_lane && lanes.heirs != [parent.shard] && cursor.lag(unread) > 0 {
                self.reject(
                    &format!("deployment {name} has pending HTTP requests"),
                    "wait until they are sent",
                );
            }

            let is_in_other_shard = |letter: RecordPosition| {
                split
                    .shard_of(letter.partition)
                    .is_some_and(|shard| shard != lanes.shard_of(source))
            };
            if cursor.dead_letters().any(is_in_other_shard) {
                self.reject(
                    &format!("deployment {name} has redriven dead letters without an outcome"),
                    "wait until it has handled them",
                );
            }
        }
    }

    /// Checks that each open dead letter in a topic would be in the same shard as its lane, which a
    /// redrive requires. `writers` are the deployments that use the topic for their dead letters.
    async fn dead_letters(
        &mut self,
        topic: &TopicRecord,
        writers: &[Lanes<'_>],
    ) -> Result<(), Error> {
        let statuses = self.parent.views.dead_letters.snapshot();
        let mut separated = BTreeSet::new();
        for partition in self.partitions(topic) {
            let shard = topic.layout.shard_of(partition.index);
            self.parent
                .source
                .scan(partition, Offset::ZERO, |offset, record| {
                    if statuses.status(RecordPosition { partition, offset })
                        == DeadLetterStatus::Open
                        && let Some(DeadLetter { deployment, source, .. }) =
                            DeadLetter::from_record(&record)
                        && let Some(lanes) =
                            writers.iter().find(|lanes| lanes.name.as_str() == deployment)
                    {
                        let has_lane = if source.topic == HttpOutput::TOPIC {
                            // A repair must find a failed HTTP request in the shard of the record
                            // that has made it.
                            lanes.heirs == [shard]
                        } else {
                            lanes.shard_of(PartitionId::new(topic.id, source.partition)) == shard
                        };
                        if !has_lane {
                            separated.insert(deployment);
                        }
                    }
                    Ok(())
                })
                .await?;
        }
        for name in separated {
            self.reject(
                &format!("deployment {name} has open dead letters"),
                &format!("run `logmill dlq redrive {name}` or `logmill dlq purge {name}`"),
            );
        }
        Ok(())
    }

    /// Checks that a topic's recent records are partitioned by murmur2, if a consumer uses their
    /// keys as idempotency keys. In one shard, that works with any partitioner, but in several only
    /// with murmur2.
    async fn claimed_keys(&mut self, name: &TopicName, topic: &TopicRecord) -> Result<(), Error> {
        let Parent { source, catalog, .. } = self.parent;
        let consumers = catalog.readers_of(name).filter_map(|(_, settings)| settings.consumer());
        let claiming = consumers.filter(|consumer| {
            consumer.idempotency == Idempotency::Key && consumer.stream.is_none()
        });
        let Some(window_ms) = claiming.map(|consumer| consumer.idempotency_window_ms).max() else {
            return Ok(());
        };
        let mut is_misplaced = false;
        for partition in self.partitions(topic) {
            let from = source
                .log
                .offset_at(partition, source.recovered.last_time.minus_ms(window_ms))
                .await?;
            source
                .scan(partition, from, |_, record| {
                    is_misplaced |= record.control(DeadLetter::MARKER).is_none()
                        && record.key.is_some_and(|key| !topic.has_placed(&key, partition.index));
                    Ok(())
                })
                .await?;
        }
        if is_misplaced {
            self.reject(&format!("a module claims the keys of topic {name}, which are not partitioned by murmur2"), "change the partitioner of its producers (in librdkafka: partitioner=murmur2_random), wait until the idempotency window has passed");
        }
        Ok(())
    }

    /// Checks that no key of a topic has changed its partition within the dedupe window in such a
    /// way that its records would end up in different shards. A shard recovers its window only from
    /// its own partitions, and so would miss the earlier records.
    async fn dedupe_window(&mut self, name: &TopicName, topic: &TopicRecord) -> Result<(), Error> {
        let Some(window_ms) = topic.policy.dedupe_window_ms else { return Ok(()) };
        let Self { split, parent, .. } = *self;
        let since = parent.source.recovered.last_time.minus_ms(window_ms);
        let mut has_moved = false;
        for partition in self.partitions(topic) {
            let from = parent.source.log.offset_at(partition, since).await?;
            parent
                .source
                .scan(partition, from, |_, record| {
                    if let Some(index) = record
                        .control(Idempotency::HEADER)
                        .and_then(|_| topic.partition_for(record.key.as_deref()))
                    {
                        let shard = topic.layout.shard_of(index);
                        has_moved |= shard != topic.layout.shard_of(partition.index)
                            && split.parent_of(shard).shard == parent.shard;
                    }
                    Ok(())
                })
                .await?;
        }
        if has_moved {
            self.reject(
                &format!(
                    "keys of topic {name} have changed their partition within its dedupe window"
                ),
                "wait until the window has passed or shorten it",
            );
        }
        Ok(())
    }
}
