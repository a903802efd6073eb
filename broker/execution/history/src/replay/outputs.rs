//! Reads the outputs of recorded attempts back from their destinations.
//!
//! To retract an output, or to show how it changes, a replay needs its content. Decisions have only its destination and a
//! hash. But each batch carries the number of the commit that wrote it, also in a shard to which it was forwarded, so the
//! commit's batches can be found in the destination.
//!
//! Retention, compaction and dedupe windows remove some records of those batches, and bindings add others. So **an output is
//! identified by its recorded hash**, not by its position.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_catalog::{Catalog, Role};
use logmill_model::{
    Correction, Csn, Envelope, Offset, PartitionId, Record, RecordBatch, ShardId, StartPosition,
    Timestamp, TopicId, TopicName,
};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_runtime::spans;
use logmill_state::database::Database;
use logmill_state::database::peers::SentBatch;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::ScheduleRecord;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::Result;
use super::history::RecordedCommit;
use super::job::Job;
use crate::limits::REPLAY_READ_BYTES;
use crate::{Error, StateError};

/// The bytes that are read ahead in all destinations together.
const AHEAD_BYTES_MAX: usize = 4 << 20;
/// How far the clock of another shard may be behind, in ms. A reader also seeks only across a longer gap.
const SKEW_MS: u64 = 10_000;
/// How long to wait for outputs that are in a forwarding queue or behind an open transaction, and how often to check.
const PENDING_MAX: Duration = Duration::from_secs(10);
const PENDING_POLL: Duration = Duration::from_millis(20);

/// An output or HTTP request of a recorded attempt.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RecordedOutput {
    /// The name of its topic, which is `_requests` for an HTTP request.
    pub(super) destination: String,
    /// Without the headers that the broker has added; `None` if it is not retained.
    pub(super) record: Option<Record>,
    /// The due time of a delayed output.
    pub(super) deliver_at: Option<Timestamp>,
    /// The hash that the decisions have for it, from [`OutputsHash::add`].
    pub(super) hash: u32,
    /// Whether a dedupe window has dropped it.
    pub(super) is_duplicate: bool,
}

/// A blocking reader that holds the outputs of one commit. It reads sequentially if the commits ascend.
pub(super) struct OutputReader {
    db: Arc<Database>,
    runtime: Handle,
    readers: HashMap<PartitionId, Reader>,
    /// The commit whose outputs were loaded last.
    csn: Csn,
    /// The outputs of each attempt in that commit. Empty if loading has failed.
    outputs: Vec<Vec<RecordedOutput>>,
}

/// A position in a destination, which may be in another shard.
#[derive(Default)]
struct Reader {
    /// The offset after the batches that it has passed.
    next: Offset,
    /// The append time of the last of those batches.
    passed_ts: Timestamp,
    /// The batches that it has read but not passed.
    ahead: VecDeque<(Envelope, RecordBatch)>,
    /// The outputs of commits up to this time may have been removed, or have lost their commit's number in a backup.
    lost_ts: Timestamp,
}

/// The search for a commit's outputs in one partition.
struct Search<'a> {
    db: &'a Database,
    catalog: &'a Catalog,
    commit: &'a RecordedCommit,
    partition: PartitionId,
    /// The partition's shard and topic, if it is in another shard.
    remote: Option<(ShardId, &'a TopicName)>,
    /// How much to read at once.
    bytes_max: usize,
    reader: &'a mut Reader,
    /// The outputs whose content is looked for, in the order in which they were written.
    wanted: Vec<&'a mut RecordedOutput>,
    /// The index in `wanted` after the last that was found.
    next: usize,
}

impl OutputReader {
    pub(super) fn new(Job { db, runtime, .. }: &Job) -> Self {
        Self {
            db: Arc::clone(db),
            runtime: runtime.clone(),
            readers: HashMap::new(),
            csn: Csn::ZERO,
            outputs: Vec::new(),
        }
    }

    /// The outputs and requests of the attempt with this index in a commit, in order. Empty unless the attempt is done.
    ///
    /// # Errors
    /// If a read fails. The error is retryable if the outputs may be readable later.
    pub(super) fn outputs(
        &mut self,
        commit: &RecordedCommit,
        attempt: usize,
    ) -> Result<Vec<RecordedOutput>> {
        if self.csn != commit.csn || self.outputs.is_empty() {
            // The readers only move forward.
            if self.csn >= commit.csn {
                self.readers.clear();
            }
            self.csn = commit.csn;
            self.outputs.clear();
            self.outputs = self.load(commit)?;
        }
        Ok(self.outputs.get(attempt).cloned().unwrap_or_default())
    }

    fn load(&mut self, commit: &RecordedCommit) -> Result<Vec<Vec<RecordedOutput>>> {
        let db = &*self.db;
        let catalog = &**db.views.catalog();
        let (mut outputs, partitions) = outputs_without_content(catalog, commit);

        let mut wanted = HashMap::<_, Vec<_>>::new();
        for (output, partition) in outputs.iter_mut().flatten().zip(partitions) {
            let topic_exists =
                partition.topic.is_internal() || catalog.topic_name(partition.topic).is_some();
            if topic_exists && !output.is_duplicate {
                wanted.entry(partition).or_default().push(output);
            }
        }

        let bytes_max =
            REPLAY_READ_BYTES.min(AHEAD_BYTES_MAX / (1 + self.readers.len().max(wanted.len())));
        for (partition, wanted) in wanted {
            let remote = catalog.forwarded_to(partition).zip(catalog.topic_name(partition.topic));
            let reader = self.readers.entry(partition).or_default();
            let search = Search {
                db,
                catalog,
                commit,
                partition,
                remote,
                bytes_max,
                reader,
                wanted,
                next: 0,
            };
            self.runtime.block_on(search.run())?;
        }
        Ok(outputs)
    }
}

/// What the decisions say about the outputs of each attempt in a commit. Also returns the partition of each output, in
/// the same order.
fn outputs_without_content(
    catalog: &Catalog,
    commit: &RecordedCommit,
) -> (Vec<Vec<RecordedOutput>>, Vec<PartitionId>) {
    let decisions = &commit.decisions;
    let names = Vec::from_iter(decisions.written.iter().map(|at| {
        catalog.display_topic(if has_requests(catalog, at.topic) {
            TopicId::REQUESTS
        } else {
            at.topic
        })
    }));
    let duplicates: HashSet<_> =
        decisions.duplicates.iter().map(|at| (at.written as usize, at.position)).collect();
    let mut hashes = decisions.output_hashes.iter().copied();
    let mut delayed = decisions.delayed.iter();
    // For each written partition, the number of the commit's records so far.
    let mut positions = vec![0; names.len()];

    let mut all = Vec::new();
    let mut partitions = Vec::new();
    for attempt in decisions.attempts() {
        let mut outputs = Vec::new();
        for at in attempt.outputs.iter().flat_map(|(at, count)| (0..*count).map(|_| *at as usize)) {
            let is_duplicate = duplicates.contains(&(at, positions[at]));
            positions[at] += 1;
            // An attempt without a hash has failed, and this record is its dead letter.
            let Some(hash) = attempt.hash else { continue };
            let delay =
                (decisions.written[at] == PartitionId::SCHEDULES).then(|| delayed.next()).flatten();
            partitions.push(decisions.written[at]);
            outputs.push(RecordedOutput {
                destination: delay
                    .map_or_else(|| names[at].clone(), |(topic, _)| catalog.display_topic(*topic)),
                record: None,
                deliver_at: delay.map(|(_, due)| *due),
                // A single output has the hash of its attempt.
                hash: if matches!(attempt.outputs, [(_, 1)]) {
                    hash
                } else {
                    hashes.next().unwrap_or(hash)
                },
                is_duplicate,
            });
        }
        all.push(outputs);
    }
    (all, partitions)
}

/// Whether a lane writes only HTTP requests to a topic: those that are sent, or those that it withholds.
fn has_requests(catalog: &Catalog, topic: TopicId) -> bool {
    topic == TopicId::REQUESTS
        || catalog.topic_name(topic).is_some_and(|name| catalog.has_user(name, Role::Corrections))
}

impl Search<'_> {
    async fn run(mut self) -> Result<()> {
        let RecordedCommit { csn, append_ts, .. } = *self.commit;
        // Before a split, the commit itself has appended to the partition.
        let is_forwarded =
            self.remote.is_some_and(|(to, _)| !self.db.siblings_at(csn).contains(&to));
        while self.next < self.wanted.len() && self.fill().await? {
            let (envelope, batch) = self.reader.ahead[0].clone();
            let origin = if is_forwarded { envelope.origin() } else { None };
            // The commit of this shard that wrote the batch, if any did.
            let found = match origin {
                Some(origin) if origin.shard == self.db.shard() => Some(origin.csn),
                _ if is_forwarded => None,
                _ => Some(envelope.csn),
            };
            if found > Some(csn) {
                break;
            } else if found == Some(csn) {
                for (_, record) in batch.decompressed()?.to_records() {
                    self.identify(record);
                }
            } else if origin.is_some_and(|origin| origin.csn == Csn::ZERO) {
                self.reader.lost_ts = envelope.append_ts.plus_ms(SKEW_MS);
            }
            self.reader.next = envelope.end_offset();
            self.reader.passed_ts = envelope.append_ts;
            self.reader.ahead.pop_front();
        }

        // A read returns at least one batch, however large. That must not stay in memory.
        self.reader.ahead.pop_back_if(|(envelope, _)| envelope.bytes as usize > self.bytes_max);
        // Another shard drops duplicates on their arrival, which the decisions cannot show.
        if is_forwarded
            && append_ts > self.reader.lost_ts
            && self.catalog.deduplicated(self.partition.topic).is_some()
        {
            for output in self.wanted {
                output.is_duplicate = output.record.is_none();
            }
        }
        Ok(())
    }

    /// Gives a stored record to the next output that has its hash, if any does.
    fn identify(&mut self, record: Record) {
        let Some(mut write) = self.decode(record) else { return };
        write.record.headers.retain(|header| !header.is_reserved());

        // The recorded hash covers a create time and the two headers of a trace context only if the module has set them.
        // The stored record does not show that, so each combination is tried. `hashes[n]` omits the last `n` headers.
        let mut hashes = Vec::new();
        let mut context = Vec::new();
        for _ in 0..3 {
            hashes.push([false, true].map(|has_custom_time| {
                write.has_custom_time = has_custom_time;
                OutputsHash::default().add(&write)
            }));
            let last = write
                .record
                .headers
                .pop_if(|last| [spans::HEADER, spans::STATE_HEADER].contains(&&*last.name));
            let Some(header) = last else { break };
            context.push(header);
        }
        for (index, output) in self.wanted.iter_mut().enumerate().skip(self.next) {
            if let Some(added) = hashes.iter().position(|both| both.contains(&output.hash)) {
                write.record.headers.extend(context.drain(added..).rev());
                output.record = Some(write.record);
                self.next = index + 1;
                return;
            }
        }
    }

    /// The output that a stored record stands for.
    fn decode(&self, record: Record) -> Option<RecordWrite> {
        let to = |topic, record| {
            Some(RecordWrite::new(self.catalog.topic_name(topic)?.clone(), record, 0))
        };
        let request = |record| RecordWrite::new(TopicName::requests(), record, 0);
        match self.partition.topic {
            TopicId::SCHEDULES => {
                let (schedule, record) = ScheduleRecord::delayed(record).ok()?;
                Some(RecordWrite { deliver_at: Some(schedule.due), ..to(schedule.topic, record)? })
            }
            TopicId::REQUESTS => Some(request(record)),
            topic if has_requests(self.catalog, topic) => {
                Correction::from_record(&record)?.content.map(request)
            }
            topic => to(topic, record),
        }
    }

    /// Reads ahead if necessary. Returns false if the partition will get no further batch of the commit.
    async fn fill(&mut self) -> Result<bool> {
        let mut deadline = None;
        while self.reader.ahead.is_empty() {
            let is_pending = match self.remote {
                Some((to, topic)) => self.read_remote(to, topic).await,
                None => self.read_local().await,
            };
            let is_pending = match is_pending {
                // The start has moved meanwhile.
                Err(Error::State(StateError::OffsetOutOfRange { .. })) => true,
                is_pending => is_pending?,
            };
            if !is_pending || !self.reader.ahead.is_empty() {
                break;
            }
            if Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + PENDING_MAX) {
                return Err(StateError::OutputsPending.into());
            }
            tokio::time::sleep(PENDING_POLL).await;
        }
        Ok(!self.reader.ahead.is_empty())
    }

    /// Reads ahead in a partition of this shard. Returns whether an open transaction holds batches back.
    async fn read_local(&mut self) -> Result<bool> {
        let Self { db, partition, commit, ref mut reader, .. } = *self;
        if reader.passed_ts.ms_until(commit.append_ts) > SKEW_MS {
            reader.next = reader.next.max(db.log.offset_at(partition, commit.append_ts).await?);
        }
        let ends = db.log.ends(partition);
        let from = db.log.after_accepted(partition, reader.next.max(ends.start));
        let is_pending = db.views.stable_end(partition) < ends.end;
        if from < ends.end {
            let batches = db.read(partition, from, self.bytes_max).await?;
            reader.ahead.extend(batches.into_iter().map(|stored| (stored.envelope, stored.batch)));
        }
        Ok(is_pending)
    }

    /// Reads ahead in a partition of the shard `to`. Returns whether batches of the commit may become readable later.
    async fn read_remote(&mut self, to: ShardId, topic: &TopicName) -> Result<bool> {
        let Self { db, partition, commit, ref mut reader, .. } = *self;
        let since = commit.append_ts.minus_ms(SKEW_MS);
        if reader.passed_ts.ms_until(since) > SKEW_MS {
            let found = db
                .peers
                .offsets(to, topic.clone(), vec![partition.index], StartPosition::Time(since))
                .await?;
            reader.next = found.into_iter().fold(reader.next, Offset::max);
        }
        // The forwarding queue is read first: a batch that has left it by then has arrived in the other shard.
        let queued = db.read(partition, db.log.start_offset(partition), 1).await?;
        let mut is_pending = queued.first().is_some_and(|first| first.envelope.csn <= commit.csn);
        for chunk in db
            .peers
            .table(to, topic.clone(), vec![(partition.index, reader.next)], self.bytes_max)
            .await?
        {
            is_pending |= !chunk.open.is_empty();
            reader.ahead = chunk.batches.iter().map(SentBatch::check).collect::<Result<_, _>>()?;
            if chunk.start >= reader.next.max(Offset(1)) {
                reader.lost_ts = reader
                    .ahead
                    .front()
                    .map_or_else(|| db.now(), |(first, _)| first.append_ts)
                    .plus_ms(SKEW_MS);
            }
        }
        Ok(is_pending)
    }
}
