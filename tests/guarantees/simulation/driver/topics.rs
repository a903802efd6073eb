//! Operations on topics, their records and their group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use logmill_model::{
    DeliverAt, GroupName, Header, Idempotency, Offset, OnExpired, OnFull, Owner, PolicyChange,
    Record, ShardId, TTL_HEADER, TopicName, TopicPolicy,
};
use logmill_service::{ErrorCode, Fault, Stored, ops};
use logmill_tests::{DEADLINE, pause};
use logmill_wire::{Change, CronEntry, Mode, ScheduleRequest, TopicPartition, TopicSpec};

use super::Driver;
use super::apply::{Comparison, Via};
use crate::broker::clock;
use crate::broker::snapshot::barrier;
use crate::feature::Feature;
use crate::model::owner;
use crate::model::timers::{Cron, Delayed};
use crate::model::topics::{Partition, Topic};
use crate::model::writes::{Cause, Write};
use crate::operation::{
    CRON_MS, DEDUPE_MS, DELAY_MS, Input, Layout, Place, Policy, RECORD_TTL_MS, RETENTION_MS,
    TOPICS, TTL_MS,
};
use crate::violation::{Checked, ensure};

/// A second source of each deployment, with one expired record in each shard that is never removed. Retention
/// keeps decisions as long as the oldest record of the sources, so the model sees all of them.
pub(super) fn anchor(place: Place) -> TopicName {
    match place {
        Place::FIRST => "anchor".parse().unwrap(),
        Place::In(shard) => format!("anchor{shard}").parse().unwrap(),
        Place::Spread(offset) => format!("anchors{offset}").parse().unwrap(),
    }
}

/// In each shard of a topic.
const PARTITIONS_MAX: usize = 3;
/// Most of a journal file.
const FILLER_BYTES: usize = 10 << 10;
const CLEAN_ROUNDS_MAX: u32 = 20;

fn record(input: &Input) -> Record {
    let key = input.idempotency_key.clone().map(|key| Header::new(Idempotency::HEADER, key));
    let ttl = input.ttl.then(|| Header::new(TTL_HEADER, RECORD_TTL_MS.to_string()));
    // As controls, they would expire the record at once, and delay it for decades.
    let data = [Header::data(TTL_HEADER, "1"), Header::data(DeliverAt::HEADER, "4000000000000")];
    Record {
        key: Some(input.key.clone().into()),
        value: Some(input.value.clone().into()),
        headers: data.into_iter().filter(|_| input.data).chain(key).chain(ttl).collect(),
        ..Record::default()
    }
}

fn settings(policy: Policy, layout: Layout, topic: usize) -> TopicPolicy {
    TopicPolicy {
        route_only: layout.route_only[topic],
        dedupe_scope: layout.scope,
        retention_time_ms: policy.retention.then_some(RETENTION_MS),
        retention_bytes: policy.full.then_some(1),
        on_full: if policy.full { OnFull::Reject } else { OnFull::DropOldest },
        on_unprocessed: policy.retention.then_some(if policy.waits {
            logmill_model::OnUnprocessed::Wait
        } else {
            logmill_model::OnUnprocessed::Drop
        }),
        compact: policy.compact,
        remove_processed: policy.processed,
        dedupe_window_ms: policy.dedupe.then_some(DEDUPE_MS),
        ttl_ms: policy.ttl.then_some(TTL_MS),
        on_expired: if policy.dead_letter_expired {
            OnExpired::DeadLetter
        } else {
            OnExpired::Drop
        },
        ..TopicPolicy::default()
    }
}

fn cron_entry(layout: Layout, topic: usize, input: &Input, owner: Option<Owner>) -> CronEntry {
    // Both mean the same, but the broker takes one for a new schedule when it replaces the other.
    let seconds = if input.key.as_str() < "d" { "*" } else { "0-59" };
    CronEntry {
        name: format!("cron{topic}").parse().unwrap(),
        topic: layout.topic_name(topic),
        expression: format!("{seconds}/{} * * * * *", CRON_MS / 1000),
        timezone: "UTC".to_owned(),
        // The clock advances by so much that catching up would dominate a run.
        missed: Some(logmill_model::MissedRuns::Latest),
        record: record(input),
        owner,
    }
}

fn group() -> GroupName {
    "group".parse().unwrap()
}

impl Driver {
    pub(super) fn place(&self, topic: usize) -> Place {
        self.model.layout.topics[topic]
    }

    /// The number of shards of a place.
    fn width(&self, place: Place) -> usize {
        self.model.layout.shards_of(place).len()
    }

    /// Creates one partition in each shard of the place.
    pub(super) fn creation(&self, topic: TopicName, place: Place) -> ops::TopicCreate {
        let request =
            ops::TopicCreate::new(topic, self.width(place) as u32, TopicPolicy::default());
        match self.model.layout.is_cluster() {
            true => ops::TopicCreate { placement: place.into(), ..request },
            false => request,
        }
    }

    pub(super) async fn create_topics(&mut self) -> Checked {
        for shard in self.model.layout.all_shards() {
            self.create_topic(barrier(shard), Place::In(shard.0)).await?;
        }
        let expired = [Record { headers: vec![Header::new(TTL_HEADER, "1")], ..Record::default() }];
        for place in BTreeSet::from(self.model.layout.topics) {
            self.create_topic(anchor(place), place).await?;
            self.create_topic(super::deployments::binding_dlq(place), place).await?;
            for partition in 0..self.width(place) as u32 {
                self.broker.produce(&anchor(place), Some(partition), &expired).await?;
            }
        }
        for topic in 0..TOPICS {
            self.create_modeled_topic(topic, topic.is_multiple_of(2)).await?;
        }
        self.advance(100).await;
        Ok(())
    }

    async fn create_modeled_topic(&mut self, topic: usize, is_owned: bool) -> Checked {
        let creation = self.creation(self.model.layout.topic_name(topic), self.place(topic));
        let partitions = vec![Partition::default(); creation.partitions as usize];
        let labels = self.model.layout.labels(topic);
        let policy = settings(Policy::default(), self.model.layout, topic);
        self.broker
            .call(ops::TopicCreate { owner: owner(is_owned), labels, policy, ..creation })
            .await?;
        self.model.topics[topic] = Topic { is_owned, partitions, ..Topic::default() };
        Ok(())
    }

    pub(super) async fn create_topic(&self, topic: TopicName, place: Place) -> Result<(), Fault> {
        self.broker.call(self.creation(topic, place)).await?;
        Ok(())
    }

    pub(super) async fn produce(&mut self, topic: usize, inputs: &[Input]) -> Checked {
        self.arm_crash();
        let records: Vec<_> = inputs.iter().map(record).collect();
        // By key, an output for another spread topic would never leave the shard of its input.
        let is_unkeyed = self.model.layout.is_spread(topic)
            && records.len() % 2 == 1
            && !self.model.layout.is_per_key();
        let count = self.model.topics[topic].partitions.len();
        let partition = is_unkeyed.then_some((records.len() / 2 % count) as u32);
        let result =
            self.broker.produce(&self.model.layout.topic_name(topic), partition, &records).await;
        let published = match self.unless_crashed(result) {
            Err(fault) if fault.code.is_retryable() && self.model.may_block(topic) => {
                if fault.code == ErrorCode::TopicFull {
                    self.mark(topic, Feature::Full);
                }
                return Ok(());
            }
            published => published?,
        };
        let positions = match &published {
            Some(Stored::At(positions)) => Some(positions),
            Some(Stored::Forwarded { .. }) | None => None,
        };
        for (index, input) in inputs.iter().enumerate() {
            let is_routed = self.model.reaches_storage(topic, &input.into());
            ensure!(
                published.as_ref().is_none_or(|all| all.is_unrouted(index) != is_routed),
                "an ack names the records that reached no storing topic",
                "t{topic}: {input:?} in {published:?}"
            );
            let stored = positions.map(|all| all[index]).filter(|at| at.append_ts.is_some());
            self.model.writes.push(Write {
                sequence: Some("client".to_owned()),
                acknowledged: stored.map(|at| (at.partition, at.offset.0)),
                is_unknown: published.is_none(),
                ..Write::new(topic, input.into(), Cause::Produced)
            });
        }
        Ok(())
    }

    pub(super) async fn delay(&mut self, topic: usize, input: &Input) -> Checked {
        let request = ScheduleRequest {
            topic: self.model.layout.topic_name(topic),
            partition: None,
            record: record(input),
            deliver: DeliverAt::Delay(DELAY_MS),
        };
        let schedule = self.broker.call(ops::ScheduleCreate(Box::new(request))).await?;
        if schedule.duplicate {
            ensure!(input.idempotency_key.is_some(), "only a key makes a duplicate", "{input:?}");
        } else {
            let write = Write::new(topic, input.into(), Cause::Delayed);
            let due_ms = self.model.now_ms + DELAY_MS;
            self.model.timers.delayed.push(Delayed { write, due_ms, id: Some(schedule.id) });
        }
        Ok(())
    }

    /// Waits until the broker has tried all deliveries that are due. It does so in rounds, and the round
    /// that delivers the first of these records has ended when the second one is delivered.
    pub(super) async fn flush_timers(&self) -> Checked {
        for shard in self.model.layout.all_shards() {
            self.flush_timers_in(shard).await?;
        }
        Ok(())
    }

    async fn flush_timers_in(&self, shard: ShardId) -> Checked {
        for _ in 0..2 {
            let request = ScheduleRequest {
                topic: barrier(shard),
                partition: None,
                record: Record::default(),
                deliver: DeliverAt::Delay(0),
            };
            self.broker.call(ops::ScheduleCreate(Box::new(request))).await?;
            let began = Instant::now();
            let list = || ops::ScheduleLs { topic: Some(barrier(shard)), max: 1 };
            while !self.broker.call_in(shard, list()).await?.schedules.is_empty() {
                ensure!(began.elapsed() < DEADLINE, "a blocked topic delays no other", "timed out");
                clock::skip(clock::TICK).await;
                pause(began.elapsed() / 8).await;
            }
        }
        Ok(())
    }

    pub(super) async fn cancel(&mut self) -> Checked {
        let delayed = &mut self.model.timers.delayed;
        let Some(at) = delayed.iter().position(|delayed| delayed.id.is_some()) else {
            return Ok(());
        };
        if self.broker.call(ops::ScheduleCancel { id: delayed[at].id.unwrap() }).await? {
            delayed.remove(at);
        } else {
            let Delayed { write, due_ms, .. } = &delayed[at];
            ensure!(*due_ms <= self.model.now_ms, "a delayed record can be canceled", "{write:?}");
        }
        Ok(())
    }

    pub(super) async fn cron(&mut self, topic: usize, input: Option<&Input>, via: Via) -> Checked {
        if let Some(input) = input.filter(|input| input.idempotency_key.is_some())
            && matches!(self.place(topic), Place::In(1..))
        {
            let entry = cron_entry(self.model.layout, topic, input, None);
            let created = self.apply(Change::CronDefine(Box::new(entry))).await;
            ensure!(
                created.as_ref().is_err_and(|fault| fault.text.contains("idempotency key")),
                "a cron entry has no idempotency key for another shard",
                "t{topic}: {created:?}"
            );
            let input = Input { idempotency_key: None, ..input.clone() };
            return Box::pin(self.cron(topic, Some(&input), via)).await;
        }
        if let Some(input) = input.filter(|_| via == Via::Apply) {
            return self.apply_cron(topic, input).await;
        }
        if self.model.timers.crons.remove(&topic).is_some() {
            let name = format!("cron{topic}").parse().unwrap();
            self.broker.call(ops::CronDelete { name, owner: None }).await?;
        }
        match input {
            Some(input) => self.create_cron(topic, input).await,
            None => Ok(()),
        }
    }

    async fn create_cron(&mut self, topic: usize, input: &Input) -> Checked {
        let entry = cron_entry(self.model.layout, topic, input, None);
        self.broker.call(ops::CronCreate(Box::new(entry))).await?;
        let cron = Cron { content: input.into(), last_ms: self.model.now_ms, is_owned: false };
        self.model.timers.crons.insert(topic, cron);
        Ok(())
    }

    /// The model keeps the time of a replaced entry, so it still expects each occurrence once.
    async fn apply_cron(&mut self, topic: usize, input: &Input) -> Checked {
        let layout = self.model.layout;
        let entry = |owner| Box::new(cron_entry(layout, topic, input, owner));
        let request = |owner| Change::CronDefine(entry(owner));
        let known = self.model.timers.crons.get(&topic);
        let expected = Comparison::new(known.map(|cron| &cron.content), &input.into());
        self.plan(request, known.is_some_and(|cron| cron.is_owned), expected).await?;
        self.apply(request(owner(true))).await?;
        let new = Cron { content: input.into(), last_ms: self.model.now_ms, is_owned: true };
        self.model.timers.crons.entry(topic).or_insert(new).content = input.into();
        self.plan(request, self.model.timers.crons[&topic].is_owned, Comparison::Unchanged).await?;
        self.mark(topic, Feature::Apply);
        Ok(())
    }

    pub(super) async fn alter(&mut self, topic: usize, policy: Policy, via: Via) -> Checked {
        if self.model.layout.route_only[topic] {
            return Ok(());
        }
        if policy.processed && self.model.topics[topic].committed.is_empty() {
            self.consume(topic, 0).await?;
        }
        match via {
            _ if policy.dedupe && self.model.would_bypass_window(None, Some(topic)) => {
                match self
                    .change_topic(
                        topic,
                        settings(policy, self.model.layout, topic).as_change(),
                        None,
                    )
                    .await
                {
                    Err(fault) if fault.code == ErrorCode::DeploymentRejected => return Ok(()),
                    changed => changed?,
                }
            }
            Via::Command => {
                self.change_topic(
                    topic,
                    settings(policy, self.model.layout, topic).as_change(),
                    None,
                )
                .await?
            }
            Via::Apply => {
                self.apply_topic(topic, policy, self.model.topics[topic].partitions.len()).await?;
            }
        }
        self.model.topics[topic].alter(policy);
        Ok(())
    }

    async fn apply_topic(&mut self, topic: usize, policy: Policy, count: usize) -> Checked {
        let partitions = count as u32;
        let layout = self.model.layout;
        let specified = settings(policy, layout, topic);
        let request = |owner| {
            Change::TopicDefine(Box::new(TopicSpec {
                topic: layout.topic_name(topic),
                partitions,
                policy: specified,
                kafka_settings: Default::default(),
                labels: Default::default(),
                gateway: None,
                exchange: None,
                placement: Default::default(),
                webhook: None,
                webhook_key: None,
                owner,
            }))
        };
        let known = &self.model.topics[topic];
        let is_owned = known.is_owned;
        let expected =
            Comparison::new(Some((known.policy, known.partitions.len())), (policy, count));
        self.plan(request, is_owned, expected).await?;
        self.apply(request(owner(true))).await?;
        self.plan(request, is_owned, Comparison::Unchanged).await?;
        self.mark(topic, Feature::Apply);
        Ok(())
    }

    pub(super) async fn add_partition(&mut self, topic: usize, via: Via) -> Checked {
        let count = self.model.topics[topic].partitions.len();
        if count < PARTITIONS_MAX * self.width(self.place(topic)) {
            match via {
                Via::Command => {
                    let partitions = Some((count + 1) as u32);
                    self.change_topic(topic, PolicyChange::default(), partitions).await?;
                }
                Via::Apply => {
                    self.apply_topic(topic, self.model.topics[topic].policy, count + 1).await?
                }
            }
            let Topic { partitions, committed, .. } = &mut self.model.topics[topic];
            partitions.resize_with(count + 1, Partition::default);
            // A group that reads the topic reads the new partition from its first record.
            if !committed.is_empty() {
                committed.insert(count as u32, 0);
            }
            self.mark(topic, Feature::Partitions);
        }
        Ok(())
    }

    async fn change_topic(
        &self,
        topic: usize,
        change: PolicyChange,
        partitions: Option<u32>,
    ) -> Result<(), Fault> {
        let topic = self.model.layout.topic_name(topic);
        let alter = ops::TopicAlter {
            change,
            partitions,
            mode: Mode::Force,
            ..ops::TopicAlter::new(topic)
        };
        self.broker.call(alter).await?;
        Ok(())
    }

    pub(super) async fn recreate(&mut self, topic: usize, via: Via) -> Checked {
        // A route does not keep its topic, and would drop an unknown number of records while that is missing.
        if self.model.deployments.values().any(|queue| queue.spec.routes && queue.spec.dlq == topic)
        {
            return Ok(());
        }
        let deleted = self
            .broker
            .call(ops::TopicDelete { topic: self.model.layout.topic_name(topic), owner: None })
            .await;
        let is_rejected = deleted.as_ref().is_err_and(|fault| fault.code == ErrorCode::TopicInUse);
        if self.model.deployments.values().any(|deployment| deployment.uses(topic)) {
            ensure!(is_rejected, "a topic in use is not deleted", "t{topic}: {deleted:?}");
            return Ok(());
        }
        deleted?;
        self.mark(topic, Feature::Recreate);
        let policy = self.model.topics[topic].policy;
        self.create_modeled_topic(topic, via == Via::Apply).await?;
        self.model.timers.delayed.retain(|delayed| delayed.write.topic != topic);
        self.alter(topic, policy, via).await
    }

    /// Compaction has no deadline, so this waits for it only briefly.
    pub(super) async fn clean(&mut self) -> Checked {
        let filler = Record { value: Some(vec![0; FILLER_BYTES].into()), ..Record::default() };
        for shard in self.model.layout.all_shards() {
            for _ in 0..3 {
                self.broker.produce(&barrier(shard), None, std::slice::from_ref(&filler)).await?;
            }
            self.broker.call(ops::TopicDelete { topic: barrier(shard), owner: None }).await?;
            self.create_topic(barrier(shard), Place::In(shard.0)).await?;
        }
        for _ in 0..CLEAN_ROUNDS_MAX {
            if !self.model.topics.iter().any(Topic::is_compactable) {
                break;
            }
            self.settle().await?;
        }
        Ok(())
    }

    /// Moves the group past up to `count` records of each partition.
    pub(super) async fn consume(&mut self, topic: usize, count: usize) -> Checked {
        if self.model.layout.route_only[topic] {
            return Ok(());
        }
        self.check_groups().await?;
        let Topic { partitions, committed, .. } = &mut self.model.topics[topic];
        let mut offsets = Vec::new();
        for (partition, records) in (0..).zip(partitions) {
            let next = committed.entry(partition).or_default();
            *next = records.existing(*next).nth(count).map_or(records.end, |(offset, _)| offset);
            offsets.push((
                TopicPartition { topic: self.model.layout.topic_name(topic), partition },
                Offset(*next),
            ));
        }
        self.broker.call(ops::GroupCommit { group: group(), member: None, offsets }).await?;
        self.mark(topic, Feature::Groups);
        Ok(())
    }

    /// Checks that the group has exactly the offsets that it has committed in the current topics, and
    /// reports the records that were removed after them.
    pub(super) async fn check_groups(&self) -> Checked {
        let groups = self.broker.call(ops::GroupLs).await?;
        for (topic, known) in self.model.topics.iter().enumerate() {
            let partitions = groups.iter().flat_map(|group| &group.partitions);
            let own = partitions
                .filter(|partition| partition.topic == self.model.layout.topic_name(topic));
            let mut found = BTreeMap::new();
            for described in own {
                let Some(Offset(committed)) = described.committed else { continue };
                found.insert(described.partition, committed);
                // The start may have moved since the last snapshot.
                let Partition { start, end, .. } = known.partitions[described.partition as usize];
                let latest = if known.may_remove() { end } else { start };
                let range = start.saturating_sub(committed)..=latest.saturating_sub(committed);
                ensure!(
                    range.contains(&described.removed),
                    "a group reports removed records",
                    "{described:?} instead of {range:?}"
                );
            }
            ensure!(
                known.committed == found,
                "a group keeps its offsets",
                "t{topic}: {found:?} instead of {:?}",
                known.committed
            );
        }
        Ok(())
    }
}
