//! Finds the unfinished work that a split would lose or tear apart.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{
    DeadLetter, DeploymentId, DesiredState, HttpOutput, Idempotency, LaneId, Offset, PartitionId,
    TopicName,
};
use logmill_wire::DeadLetterStatus;

use super::{Error, Lanes, Parent, Split};
use crate::commit::deferred;
use crate::internal::{RecordPosition, TopicRecord};

/// Why the split is impossible, with what to do before another backup.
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

struct Checks<'a> {
    split: &'a Split,
    parent: &'a Parent,
    reasons: &'a mut BTreeSet<String>,
}

impl Checks<'_> {
    fn reject(&mut self, what: &str, remedy: &str) {
        self.reasons.insert(format!("{what}; {remedy}, and create another backup"));
    }

    /// The partitions of a topic that the parent stores.
    fn partitions(&self, topic: &TopicRecord) -> Vec<PartitionId> {
        topic.partition_ids().filter(|id| self.parent.catalog.forwarded_to(*id).is_none()).collect()
    }

    fn forwarding(&mut self) {
        let Self { split, parent, .. } = *self;
        for (name, topic) in parent.catalog.distributed() {
            for (source, to) in topic.queues() {
                let lane =
                    LaneId { deployment: DeploymentId::forwarder(parent.shard, topic.id), source };
                let received = split
                    .parent_of(to)
                    .views
                    .cursors
                    .read()
                    .by_lane
                    .get(&lane)
                    .map(|cursor| cursor.record.next);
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
            // Those of one key would no longer be sent in order. Only the parent's shard knows which are withdrawn.
            if source.topic.is_internal()
                && lanes.heirs != [parent.shard]
                && cursor.lag(cursor.record.next.distance_to(parent.source.log.end_offset(source)))
                    > 0
            {
                self.reject(
                    &format!("deployment {name} has pending HTTP requests"),
                    "wait until they are sent",
                );
            }
            if cursor.dead_letters().any(|letter| {
                split
                    .shard_of(letter.partition)
                    .is_some_and(|shard| shard != lanes.shard_of(source))
            }) {
                self.reject(
                    &format!("deployment {name} has redriven dead letters without an outcome"),
                    "wait until it has handled them",
                );
            }
        }
    }

    /// A redrive needs a dead letter and its lane in one shard.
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
                        let has_lane = match source.topic == HttpOutput::TOPIC {
                            // A repair must find it in the shard of the record that has made the request.
                            true => lanes.heirs == [shard],
                            false => {
                                lanes.shard_of(PartitionId::new(topic.id, source.partition))
                                    == shard
                            }
                        };
                        separated.extend((!has_lane).then_some(deployment));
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

    /// Claims on the record key accept any partitioner in one shard, but only murmur2 in several.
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

    /// A shard recovers a window from its partitions, which lack the earlier records of a key that has changed its partition.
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
