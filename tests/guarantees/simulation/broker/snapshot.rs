//! Reads what the broker has done, through the operations that clients have.

use std::collections::BTreeMap;

use logmill_engine::ScanQuota;
use logmill_model::{
    DeadLetter, DeathHistory, DeliverAt, Envelope, FailureReason, HeaderRole, Idempotency, Offset,
    Record, RecordBatch, ShardId, StartPosition, TTL_HEADER, TopicName, World,
};
use logmill_service::{Batches, ErrorCode, Fault, Produce, ops};
use logmill_wire::ops::{LeaseFilter, PendingLease};
use logmill_wire::{
    BrokerStatus, CronDescription, DecisionQuery, ReplayDescription, Sharded as _, StateLane,
    StateRequest, TracedDecision,
};

use super::receiver::Exchange;
use super::{Broker, Machine, clock};
use crate::model::Model;
use crate::model::deployments::describe;
use crate::model::queues::worker_name;
use crate::model::stream::History;
use crate::model::topics::{Content, Provenance, Stored};
use crate::operation::{Kind, Leases, TOPICS, VIA_HEADER};

/// The topic whose commits enclose a snapshot in this shard.
pub(crate) fn barrier(shard: ShardId) -> TopicName {
    format!("barrier{shard}").parse().unwrap()
}

/// Each shard between two commits while nothing is under way, without what the model has already seen.
pub(crate) struct Snapshot {
    pub(crate) status: BrokerStatus,
    /// By topic and partition.
    pub(crate) topics: Vec<Vec<Chunk>>,
    pub(crate) deployments: BTreeMap<String, Progress>,
    pub(crate) delayed: Vec<Content>,
    /// By the name of their topic.
    pub(crate) crons: BTreeMap<TopicName, CronDescription>,
    pub(crate) replay: Option<ReplayDescription>,
    pub(crate) exchanges: Vec<Exchange>,
    /// That of the stream module, if it was read.
    pub(crate) history: Option<History>,
}

/// All records of a partition from an offset on.
pub(crate) struct Chunk {
    pub(crate) start: u64,
    pub(crate) from: u64,
    pub(crate) end: u64,
    pub(crate) records: BTreeMap<u64, Stored>,
}

#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) decisions: Vec<TracedDecision>,
    pub(crate) next_decision: BTreeMap<ShardId, Offset>,
    /// The module's counts, by partition and key, if they were read.
    pub(crate) state: Option<BTreeMap<(u32, String), u64>>,
    pub(crate) leases: Vec<PendingLease>,
}

impl From<Leases> for LeaseFilter {
    fn from(only: Leases) -> Self {
        match only {
            Leases::All => Self::default(),
            Leases::Worker(worker) => Self { worker: Some(worker_name(worker)), ..Self::default() },
            Leases::MinAge(ms) => Self { min_age_ms: Some(ms), ..Self::default() },
        }
    }
}

impl From<&Record> for Content {
    fn from(record: &Record) -> Self {
        let text = |bytes: &bytes::Bytes| String::from_utf8_lossy(bytes).into_owned();
        let letter =
            DeadLetter::from_record(record).map(DeadLetter::latest).map(|letter| Provenance {
                is_expired: letter.reason == FailureReason::Expired.as_str(),
                deployment: letter.deployment,
                offset: letter.source.offset.0,
            });
        let deaths = DeathHistory::from_record(record).into_iter().flat_map(|all| all.deaths);
        let is_data = |name| {
            let mut headers = record.headers.iter();
            headers.any(|header| header.name == name && header.role == HeaderRole::Data)
        };
        Self {
            key: record.key.as_ref().map(text).unwrap_or_default(),
            value: record.value.as_ref().map(text).unwrap_or_default(),
            idempotency_key: record.header(Idempotency::HEADER).map(text),
            ttl: record.control(TTL_HEADER).is_some(),
            data: is_data(TTL_HEADER) && is_data(DeliverAt::HEADER),
            count: record.header("count").and_then(|count| text(count).parse().ok()),
            via: record.header(VIA_HEADER).map(text),
            letter,
            deaths: deaths.map(|death| (death.queue, death.reason, death.count)).collect(),
        }
    }
}

fn modeled(record: &Record, envelope: &Envelope, shard: ShardId) -> Stored {
    let commit = (shard, envelope.csn.0);
    let origin = envelope.origin().map_or(commit, |origin| (origin.shard, origin.csn.0));
    Stored { content: Content::from(record), append_ms: envelope.append_ts.0, commit, origin }
}

impl Snapshot {
    /// Whether a module is being called, or its lane waits for a claim.
    pub(crate) fn has_records_in_flight(&self) -> bool {
        let consumers =
            self.status.deployments.iter().filter(|found| found.world == World::Consumer);
        consumers.flat_map(|found| &found.lanes).any(|lane| lane.in_flight > 0)
    }
}

impl Broker {
    /// Takes a snapshot; `None` if the broker committed something meanwhile, or something is under way
    /// between its shards. An `audit` reads the records that the model has seen too.
    pub(crate) async fn snapshot(
        &self,
        machine: &Machine,
        model: &Model,
        audit: bool,
        exchanges: &mut Vec<Exchange>,
    ) -> Result<Option<Snapshot>, Fault> {
        let first = self.barriers().await?;
        // Work that the model cannot predict, such as a probe, must not overlap the next operation.
        clock::quiesce().await;
        if self.under_way().is_some() {
            clock::skip(clock::TICK).await;
            return Ok(None);
        }
        let snapshot = Box::pin(self.read(model, audit)).await;
        exchanges.extend(machine.receiver.take());
        if first.iter().map(|csn| csn + 1).ne(self.barriers().await?) {
            return Ok(None);
        }
        let snapshot = match snapshot {
            // Retention trims a partition shortly after its commit.
            Err(fault) if fault.code == ErrorCode::OffsetOutOfRange => return Ok(None),
            snapshot => snapshot?,
        };
        self.shards.iter().for_each(|run| run.disk.count_snapshot());
        Ok(Some(Snapshot { exchanges: std::mem::take(exchanges), ..snapshot }))
    }

    /// Commits in each shard, so that all earlier commits are visible. Returns the numbers of the commits.
    async fn barriers(&self) -> Result<Vec<u64>, Fault> {
        let mut numbers = Vec::new();
        for run in &self.shards {
            let writer = self.caller.writer(&barrier(run.served.id()))?;
            let batches = Batches::new(&[Record::default()], Some(0), 1)?;
            let batches: Vec<_> =
                batches.iter().map(|batch| Produce::new(0, batch.clone())).collect();
            numbers.push(writer.append(batches.into()).await?.await?[0].csn.0);
        }
        Ok(numbers)
    }

    async fn read(&self, model: &Model, audit: bool) -> Result<Snapshot, Fault> {
        let layout = model.layout;
        let mut status = self.call_in(ShardId::CONTROLLER, ops::Status).await?;
        for shard in layout.all_shards().into_iter().skip(1) {
            ops::Status.merge(&mut status, self.call_in(shard, ops::Status).await?);
        }
        let mut topics = Vec::new();
        for topic in 0..TOPICS {
            let name = layout.topic_name(topic);
            let known = &model.topics[topic];
            let mut chunks = Vec::new();
            let described = status.topics.iter().filter(|described| described.name == name);
            for partition in described.flat_map(|described| &described.partitions) {
                let seen = known.partitions.get(partition.partition as usize);
                let seen = seen.filter(|_| !audit && !known.was_compacted);
                let from = seen.map_or(0, |seen| seen.end).max(partition.start.0);
                let end = partition.end.0;
                let shard = layout.shard_of(topic, partition.partition);
                let convert = |record, envelope: &Envelope| modeled(&record, envelope, shard);
                let records = self.records(&name, partition.partition, from..end, convert).await?;
                chunks.push(Chunk { start: partition.start.0, from, end, records });
            }
            topics.push(chunks);
        }
        let mut deployments = BTreeMap::new();
        for (name, known) in
            model.deployments.iter().filter(|(_, known)| known.spec.kind.has_lanes())
        {
            // The model decides whether it may have ended.
            if known.spec.lifetime.is_some() && describe(&status, name).is_err() {
                continue;
            }
            // Reading the state of a lane that is not running can take a second.
            let reads_state = known.spec.state && (audit || !known.is_paused);
            let next_decision = known.next_decision.clone();
            let mut progress = Progress { next_decision, ..Progress::default() };
            for shard in layout.shards_of(layout.topics[known.spec.on]) {
                self.add_progress(shard, name, reads_state, &mut progress).await?;
            }
            if known.spec.kind == Kind::Queue {
                progress.leases = self.leases(name, Leases::All).await?;
            }
            deployments.insert(name.clone(), progress);
        }
        let (mut delayed, mut crons) = (Vec::new(), BTreeMap::new());
        for shard in layout.all_shards() {
            let list = ops::ScheduleLs { topic: None, max: 1000 };
            for schedule in self.call_in(shard, list).await?.schedules {
                let described = self.call(ops::ScheduleDescribe { id: schedule.id }).await?;
                delayed.push(Content::from(&described.record));
            }
            let own = self.call_in(shard, ops::CronLs).await?.into_iter();
            crons.extend(own.map(|cron| (cron.entry.topic.clone(), cron)));
        }
        let replay = match &model.replay {
            Some(replay) => {
                Some(self.call(ops::ReplayShow { replay: replay.id, examples: true }).await?)
            }
            None => None,
        };
        let history = match &model.stream {
            Some(stream) if audit || !stream.is_paused => {
                let known = (!audit).then_some(&stream.history);
                Some(
                    Box::pin(self.history(&layout.shards_of(layout.streams), &status, known))
                        .await?,
                )
            }
            _ => None,
        };
        let exchanges = Vec::new();
        Ok(Snapshot { status, topics, deployments, delayed, crons, replay, exchanges, history })
    }

    pub(crate) async fn leases(
        &self,
        name: &str,
        only: Leases,
    ) -> Result<Vec<PendingLease>, Fault> {
        let queue = name.parse().unwrap();
        let pending = ops::QueuePending { queue, only: only.into(), after: None, max: 1000 };
        Ok(self.call(pending).await?.leases)
    }

    pub(super) async fn records<T>(
        &self,
        topic: &TopicName,
        partition: u32,
        offsets: std::ops::Range<u64>,
        convert: impl Fn(Record, &Envelope) -> T,
    ) -> Result<BTreeMap<u64, T>, Fault> {
        let mut found = BTreeMap::new();
        let mut next = offsets.start;
        while next < offsets.end {
            let chunk = self.caller.reader(topic)?.read(partition, Offset(next), 1 << 20).await?;
            next = chunk.batches.last().map_or(offsets.end, |last| last.envelope.end_offset().0);
            for stored in &chunk.batches {
                let records = stored.batch.decompressed()?;
                for record in &records {
                    let offset =
                        RecordBatch::offset_at(stored.envelope.base_offset, record.offset_delta);
                    let record = record.to_record(records.bytes());
                    found.insert(offset.0, convert(record, &stored.envelope));
                }
            }
        }
        found.retain(|offset, _| offsets.contains(offset));
        Ok(found)
    }

    /// Reads from the engine, since the service would start a low-priority thread for each query.
    async fn add_progress(
        &self,
        shard: ShardId,
        name: &str,
        reads_state: bool,
        progress: &mut Progress,
    ) -> Result<(), Fault> {
        let engine = &self.shard(shard).engine;
        loop {
            let query = DecisionQuery {
                name: name.parse().unwrap(),
                version: None,
                reason: None,
                from: StartPosition::Earliest,
                next: progress.next_decision.get(&shard).copied(),
                shard: None,
            };
            let page = engine.traces().decisions(&query, &ScanQuota::unlimited()).await?;
            progress.decisions.extend(page.decisions);
            let Some(next) = page.next else { break };
            progress.next_decision.insert(shard, next);
        }
        if reads_state {
            let state = progress.state.get_or_insert_default();
            let request =
                StateRequest { unkeyed: true, ..StateRequest::new(name.parse().unwrap()) };
            for entry in engine.reports().read_state(&request).await?.values {
                let (StateLane::Partition { partition, .. }
                | StateLane::Stream { lane: partition }) = entry.lane;
                let key = String::from_utf8_lossy(&entry.key).into_owned();
                let count = String::from_utf8_lossy(&entry.value).parse().unwrap();
                state.insert((partition, key), count);
            }
        }
        Ok(())
    }
}
