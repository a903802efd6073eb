//! Reads the outputs of recorded attempts back from their *destinations*, the partitions that they
//! were written to.
//!
//! **Problem.** To retract an output, or to show how it changes, a replay needs its content. But a
//! lane's *decisions*, its record of each commit, have only the destination and a hash of each
//! output.
//!
//! **Approach.** Each batch carries the number of the commit that wrote it, also in a shard to
//! which it was forwarded. So the commit's batches can be found in the destination.
//!
//! **Invariant.** An output is identified by its recorded hash, not by its position. Retention,
//! compaction and dedupe windows remove some records of those batches, and bindings add others.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_catalog::Catalog;
use logmill_model::{
    Csn, Envelope, Header, HttpOutput, Offset, PartitionId, Place, Record, RecordBatch, ScheduleId,
    ShardId, StartPosition, Timestamp, TopicId, TopicName, serialize_as_array,
};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_runtime::spans;
use logmill_state::database::peers::{PeerRequest, SentBatch};
use logmill_state::database::{Database, Reader};
use logmill_state::internal::{RecordWrite, ReplayOutputs, ScheduleRecord};
use logmill_state::views::erasures::ShowErased;
use tokio::runtime::Handle;

use super::Result;
use super::history::RecordedCommit;
use super::job::Job;
use crate::limits::REPLAY_READ_BYTES;
use crate::{Error, StateError};

/// The maximum bytes that one reader of outputs reads ahead, in all destinations together.
const AHEAD_BYTES_MAX: usize = 4 << 20;
/// How far the clock of another shard may be behind this one's, in milliseconds. A reader seeks by
/// time only if it must skip more than this; otherwise it reads sequentially.
const SKEW_MS: u64 = 10_000;
/// How long a reader waits for outputs that are in a forwarding queue or behind an open
/// transaction.
const PENDING_MAX: Duration = Duration::from_secs(10);
/// How often a reader checks whether outputs that are in a forwarding queue or behind an open
/// transaction have become readable.
const PENDING_POLL: Duration = Duration::from_millis(20);

/// An output or HTTP request of a recorded attempt.
#[derive(Debug, Clone)]
pub(super) struct RecordedOutput {
    /// The name of the output's topic. It is `_requests` for an HTTP request, and the topic's ID if
    /// the topic was deleted.
    pub(super) destination: String,
    /// The record, without the headers that the broker has added, except for the origin header of a
    /// request. `None` if it is no longer retained.
    pub(super) record: Option<Record>,
    /// The due time of a delayed output.
    pub(super) deliver_at: Option<Timestamp>,
    /// The hash of the output, as the lane's decisions have recorded it. [`OutputsHash::add`]
    /// computes it.
    pub(super) hash: u32,
    /// Whether a dedupe window has dropped the output.
    pub(super) is_duplicate: bool,
    /// The ID under which a delayed output was scheduled. `None` for other outputs, and if it was
    /// delivered long ago.
    pub(super) schedule_id: Option<ScheduleId>,
    /// The index of the output's partition.
    pub(super) partition: u32,
    /// The [ID](logmill_model::Correction::id) by which corrections refer to the output: its
    /// offset, or a hash if a repair has added it. `None` if the output is not part of a corrected
    /// view, or is no longer retained.
    pub(super) id: Option<Offset>,
    /// When the output was appended to its partition. `None` if it was not found there, as for one
    /// that a repair has added.
    pub(super) appended_ts: Option<Timestamp>,
    /// The output's position in the corrected view of its topic.
    pub(super) place: Place,
    /// The output's time in the corrected view. If it is no longer retained, this is the time of
    /// its commit.
    pub(super) time: Timestamp,
    pub(super) hops: u8,
}

serialize_as_array!(RecordedOutput [
    destination, record, deliver_at, hash, is_duplicate, schedule_id, partition, id, appended_ts, place, time, hops
]);

impl RecordedOutput {
    pub(super) fn is_request(&self) -> bool {
        self.destination == HttpOutput::TOPIC
    }

    /// Whether the output is part of its topic's corrected view, so that a repair can fix it with a
    /// correction. HTTP requests, delayed outputs and last values of compacted topics are not.
    pub(super) fn is_correctable(&self, topics: &ReplayOutputs) -> bool {
        // The name of a deleted topic is its ID.
        !self.is_request()
            && self.destination.parse::<TopicName>().is_ok()
            && self.deliver_at.is_none()
            && !self.is_last_value(topics)
    }

    /// Whether the output sets the last value of a key in a compacted topic. A missing record
    /// counts as having a key, since compaction removes only those.
    pub(super) fn is_last_value(&self, topics: &ReplayOutputs) -> bool {
        topics.compacted.iter().any(|topic| topic.as_str() == self.destination)
            && self.record.as_ref().is_none_or(|record| record.key.is_some())
            && self.deliver_at.is_none()
    }
}

/// The commit that wrote a batch of a destination.
pub(super) enum WrittenBy {
    /// The commit of this shard with this number.
    Commit(Csn),
    /// A commit of this shard whose number was lost in a backup.
    UnknownCommit,
    OtherShard,
}

/// A blocking reader of recorded outputs. It caches the outputs of one commit, and reads its
/// destinations sequentially if commits are requested in ascending order.
pub(super) struct OutputReader {
    db: Arc<Database>,
    /// The erased outputs that are found nevertheless.
    erased: ShowErased,
    runtime: Handle,
    readers: HashMap<PartitionId, DestinationReader>,
    /// The commit whose outputs were loaded last.
    csn: Csn,
    /// The outputs of each attempt in that commit. Empty if loading has failed.
    outputs: Vec<Vec<RecordedOutput>>,
}

/// The read position in one destination, which may be in another shard.
#[derive(Default)]
pub(super) struct DestinationReader {
    /// The offset after the batches that the reader has consumed.
    next: Offset,
    /// The append time of the last consumed batch.
    passed_ts: Timestamp,
    /// The batches that were read ahead, and are not consumed yet.
    ahead: VecDeque<(Envelope, RecordBatch)>,
    /// The time up to which outputs may be missing for another reason than deduplication: retention
    /// has removed them, or a backup has lost the number of their commit.
    lost_ts: Timestamp,
}

/// A read of the batches that a range of commits has written to one partition.
struct DestinationRead<'a> {
    db: &'a Database,
    /// The erased records that are read too.
    erased: ShowErased,
    /// The time of the first commit in the range.
    since: Timestamp,
    /// The last commit in the range.
    until: Csn,
    partition: PartitionId,
    /// The partition's shard and topic, if it is in another shard.
    remote: Option<(ShardId, &'a TopicName)>,
    /// The size of each read, in bytes.
    bytes_max: usize,
    reader: &'a mut DestinationReader,
}

/// The search for a commit's outputs in one partition.
struct Search<'a> {
    read: DestinationRead<'a>,
    catalog: &'a Catalog,
    /// The outputs whose content is looked for, in the order in which they were written.
    wanted: Vec<&'a mut RecordedOutput>,
    /// The index after that of the last wanted output that was found. The search continues there.
    next: usize,
}

/// Returns an offset of a partition that follows all batches which this shard's commits up to `end`
/// have written to it. If the partition is in another shard, first waits until those batches are
/// forwarded.
pub(super) async fn end_of_outputs(
    db: &Database,
    partition: PartitionId,
    end: Csn,
) -> Result<Offset> {
    let catalog = db.views.catalog();
    let Some((to, topic)) =
        catalog.forwarded_to(partition).zip(catalog.topic_name(partition.topic))
    else {
        return Ok(db.log.end_offset(partition));
    };

    let deadline = Instant::now() + PENDING_MAX;
    while has_queued(&db.reader, partition, end).await? {
        if Instant::now() > deadline {
            return Err(StateError::OutputsPending.into());
        }
        tokio::time::sleep(PENDING_POLL).await;
    }
    let ends = db.peers.call(
        to,
        PeerRequest::offsets(topic.clone(), vec![partition.index], StartPosition::Latest),
    );
    Ok(ends.await?.into_iter().max().unwrap_or_default())
}

/// Whether the forwarding queue of a partition has a batch of a commit up to `until`.
async fn has_queued(reader: &Reader, partition: PartitionId, until: Csn) -> Result<bool> {
    loop {
        match reader.read(partition, reader.log.start_offset(partition), 1).await {
            // The first batch has just been forwarded.
            Err(StateError::OffsetOutOfRange { .. }) => {}
            queued => return Ok(queued?.first().is_some_and(|first| first.envelope.csn <= until)),
        }
    }
}

impl DestinationReader {
    /// Reads the next batch that was appended to a partition during the replay's range, and returns
    /// it with the commit that wrote it.
    ///
    /// Returns `None` after the batches of the commit `end`. It also stops at `end_offset`, which
    /// must [follow all those batches](end_of_outputs), since other shards may keep appending. A
    /// later call continues there.
    pub(super) fn next_batch(
        &mut self,
        job: &Job,
        partition: PartitionId,
        end: Csn,
        end_offset: Offset,
    ) -> Result<Option<(WrittenBy, Envelope, RecordBatch)>> {
        if self.next >= end_offset {
            return Ok(None);
        }
        let db = &*job.db;
        let catalog = db.views.catalog();
        let remote = catalog.forwarded_to(partition).zip(catalog.topic_name(partition.topic));
        let since = job.record.order.since;
        let mut read = DestinationRead {
            db,
            erased: ShowErased::ToReplayOf(job.record.deployment),
            since,
            until: end,
            partition,
            remote,
            bytes_max: REPLAY_READ_BYTES,
            reader: self,
        };
        if read.reader.ahead.is_empty() && !job.block_on(read.fill())? {
            return Ok(None);
        }

        let (envelope, batch) = self.ahead[0].clone();
        let written_by = match (remote, envelope.origin()) {
            // Before a split, the commit itself has appended to the partition.
            (Some((to, _)), None) if !db.directory.siblings_at(envelope.csn).contains(&to) => {
                WrittenBy::OtherShard
            }
            (None, _) | (_, None) => WrittenBy::Commit(envelope.csn),
            (_, Some(origin)) if origin.shard != db.directory.shard => WrittenBy::OtherShard,
            (_, Some(origin)) if origin.csn == Csn::ZERO => WrittenBy::UnknownCommit,
            (_, Some(origin)) => WrittenBy::Commit(origin.csn),
        };
        if matches!(written_by, WrittenBy::Commit(csn) if csn > end) {
            return Ok(None);
        }
        self.pass(&envelope);
        Ok(Some((written_by, envelope, batch)))
    }

    /// Whether the next batch is already in memory.
    pub(super) fn has_read_ahead(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Frees the batches that were read ahead.
    pub(super) fn shrink(&mut self) {
        self.ahead = VecDeque::new();
    }

    /// Consumes the first batch that was read ahead, which has this envelope.
    fn pass(&mut self, envelope: &Envelope) {
        self.next = envelope.end_offset();
        self.passed_ts = envelope.append_ts;
        self.ahead.pop_front();
    }
}

impl OutputReader {
    pub(super) fn new(Job { db, runtime, record, .. }: &Job) -> Self {
        Self {
            db: Arc::clone(db),
            erased: ShowErased::ToReplayOf(record.deployment),
            runtime: runtime.clone(),
            readers: HashMap::new(),
            csn: Csn::ZERO,
            outputs: Vec::new(),
        }
    }

    /// Returns the outputs and HTTP requests of the attempt with this index in a commit, in order.
    /// The list is empty unless the attempt's verdict was `done`.
    ///
    /// # Errors
    ///
    /// Fails if a read fails. The error is retryable if the outputs may be readable later.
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

    /// Reads the outputs of all attempts in a commit, and returns them by attempt.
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
            let RecordedCommit { append_ts: since, csn: until, .. } = *commit;
            let read = DestinationRead {
                db,
                erased: self.erased,
                since,
                until,
                partition,
                remote,
                bytes_max,
                reader,
            };
            let search = Search { read, catalog, wanted, next: 0 };
            self.runtime.block_on(search.run())?;
        }
        Ok(outputs)
    }
}

/// Lists the outputs of each attempt in a commit as far as its decisions describe them, without
/// their records. Also returns the partition of each output, in the same order.
fn outputs_without_content(
    catalog: &Catalog,
    commit: &RecordedCommit,
) -> (Vec<Vec<RecordedOutput>>, Vec<PartitionId>) {
    let decisions = &commit.decisions;
    let names = Vec::from_iter(
        decisions.written.iter().map(|partition| catalog.display_topic(partition.topic)),
    );
    let duplicates: HashSet<_> = decisions
        .duplicates
        .iter()
        .map(|duplicate| (duplicate.written as usize, duplicate.position))
        .collect();
    let mut hashes = decisions.output_hashes.iter().copied();
    let mut delayed = decisions.delayed.iter();
    // For each written partition, the number of the commit's records so far.
    let mut positions = vec![0; names.len()];

    let mut outputs_by_attempt = Vec::new();
    let mut partitions = Vec::new();
    for attempt in decisions.attempts() {
        let mut outputs = Vec::new();
        // For each of the attempt's records, the index of its partition in `decisions.written`.
        let indexes =
            attempt.outputs.iter().flat_map(|(index, count)| (0..*count).map(|_| *index as usize));
        for index in indexes {
            let is_duplicate = duplicates.contains(&(index, positions[index]));
            positions[index] += 1;
            // An attempt without a hash has failed, and this record is its dead letter.
            let Some(attempt_hash) = attempt.hash else { continue };

            let partition = decisions.written[index];
            let delay = if partition == PartitionId::SCHEDULES { delayed.next() } else { None };
            let destination = match delay {
                Some((topic, _)) => catalog.display_topic(*topic),
                None => names[index].clone(),
            };
            let is_only_output = matches!(attempt.outputs, [(_, 1)]);
            let hash =
                if is_only_output { attempt_hash } else { hashes.next().unwrap_or(attempt_hash) };

            partitions.push(partition);
            outputs.push(RecordedOutput {
                destination,
                record: None,
                deliver_at: delay.map(|(_, due)| *due),
                hash,
                is_duplicate,
                schedule_id: None,
                partition: partition.index,
                id: None,
                appended_ts: None,
                place: Place::Original,
                time: commit.append_ts,
                hops: 0,
            });
        }
        outputs_by_attempt.push(outputs);
    }
    (outputs_by_attempt, partitions)
}

/// Returns all hashes that the decisions may have for a stored output. The stored record does not
/// show which of its parts the hash covered.
pub(super) fn possible_hashes(mut write: RecordWrite) -> Vec<u32> {
    write.record.headers.retain(|header| !header.is_reserved());
    hashes_without_context(&mut write).0.into_flattened()
}

/// Computes the possible hashes of a stored output, and strips its trace context.
///
/// The recorded hash covers the create time and the two headers of a trace context only if the
/// module has set them. The stored record does not show that, so this returns the hashes of each
/// combination. The pair at index `n` omits the last `n` headers, and has the hash without and with
/// the create time. The removed headers are returned too, the last one first.
fn hashes_without_context(write: &mut RecordWrite) -> (Vec<[u32; 2]>, Vec<Header>) {
    let mut hashes = Vec::new();
    let mut context = Vec::new();
    for _ in 0..3 {
        hashes.push([false, true].map(|has_custom_time| {
            write.has_custom_time = has_custom_time;
            OutputsHash::default().add(write)
        }));
        let last = write
            .record
            .headers
            .pop_if(|last| [spans::HEADER, spans::STATE_HEADER].contains(&&*last.name));
        let Some(header) = last else { break };
        context.push(header);
    }
    (hashes, context)
}

impl Search<'_> {
    /// Reads the commit's batches in the partition, and fills in the records of the wanted outputs.
    async fn run(mut self) -> Result<()> {
        let DestinationRead {
            db, since: append_ts, until: csn, partition, remote, bytes_max, ..
        } = self.read;
        // Before a split, the commit itself has appended to the partition.
        let is_forwarded =
            remote.is_some_and(|(to, _)| !db.directory.siblings_at(csn).contains(&to));
        while self.next < self.wanted.len() && self.read.fill().await? {
            let (envelope, batch) = self.read.reader.ahead[0].clone();
            let origin = if is_forwarded { envelope.origin() } else { None };
            // The commit of this shard that wrote the batch, if any did.
            let found = match origin {
                Some(origin) if origin.shard == db.directory.shard => Some(origin.csn),
                _ if is_forwarded => None,
                _ => Some(envelope.csn),
            };

            if found > Some(csn) {
                break;
            } else if found == Some(csn) {
                for (delta, record) in batch.decompressed()?.to_records() {
                    self.identify(&envelope, delta, record);
                }
            } else if origin.is_some_and(|origin| origin.csn == Csn::ZERO) {
                self.read.reader.lost_ts = envelope.append_ts.plus_ms(SKEW_MS);
            }
            self.read.reader.pass(&envelope);
        }

        // A read returns at least one batch, however large. That must not stay in memory.
        self.read.reader.ahead.pop_back_if(|(envelope, _)| envelope.bytes as usize > bytes_max);
        // Another shard drops duplicates on their arrival, which the decisions cannot show.
        if is_forwarded
            && append_ts > self.read.reader.lost_ts
            && self.catalog.deduplicated(partition.topic).is_some()
        {
            for output in self.wanted {
                output.is_duplicate = output.record.is_none();
            }
        }
        Ok(())
    }

    /// Assigns a stored record to the next wanted output that has its hash, if any does. `delta` is
    /// the record's offset within its batch.
    fn identify(&mut self, envelope: &Envelope, delta: u32, record: Record) {
        let is_delayed = self.read.partition == PartitionId::SCHEDULES;
        let schedule_id = if is_delayed { ScheduleRecord::id_of(&record) } else { None };
        let Some(mut write) = self.decode(record) else { return };
        // The idempotency key of a request derives from these.
        let identity = [HttpOutput::ORIGIN_HEADER, HttpOutput::KEY_HEADER].map(|name| {
            write.record.headers.iter().find(|header| header.is_control(name)).cloned()
        });
        write.record.headers.retain(|header| !header.is_reserved());

        let (hashes, mut context) = hashes_without_context(&mut write);
        for (index, output) in self.wanted.iter_mut().enumerate().skip(self.next) {
            if let Some(added) = hashes.iter().position(|both| both.contains(&output.hash)) {
                write.record.headers.extend(context.drain(added..).rev());
                write.record.headers.extend(identity.into_iter().flatten());
                output.record = Some(write.record);
                output.schedule_id = schedule_id;
                output.hops = envelope.hops;
                if !self.read.partition.topic.is_internal() {
                    output.id = Some(RecordBatch::offset_at(envelope.base_offset, delta));
                    output.appended_ts = Some(envelope.append_ts);
                    output.time = envelope.append_ts;
                }
                self.next = index + 1;
                return;
            }
        }
    }

    /// Converts a stored record back into the output that the module wrote. Returns `None` if its
    /// topic was deleted, or it is not an output.
    fn decode(&self, record: Record) -> Option<RecordWrite> {
        let write_to = |topic, record| {
            Some(RecordWrite::new(self.catalog.topic_name(topic)?.clone(), record, 0))
        };
        match self.read.partition.topic {
            TopicId::SCHEDULES => {
                let (schedule, record) = ScheduleRecord::delayed(record).ok()?;
                let write = write_to(schedule.topic, record)?;
                Some(RecordWrite { deliver_at: Some(schedule.due), ..write })
            }
            TopicId::REQUESTS => Some(RecordWrite::new(TopicName::requests(), record, 0)),
            topic => write_to(topic, record),
        }
    }
}

impl DestinationRead<'_> {
    /// Reads ahead until a batch is available. Waits up to [`PENDING_MAX`] for batches that are in
    /// a forwarding queue or behind an open transaction, and then fails. Returns `false` if the
    /// partition will get no further batch of the commits.
    async fn fill(&mut self) -> Result<bool> {
        let mut deadline = None;
        while self.reader.ahead.is_empty() {
            let is_pending = match self.remote {
                Some((to, topic)) => self.read_remote(to, topic).await,
                None => self.read_local().await,
            };
            let is_pending = match is_pending {
                // Retention has moved the partition's start meanwhile.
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
        let Self { db, partition, since, ref mut reader, .. } = *self;
        if reader.passed_ts.ms_until(since) > SKEW_MS {
            reader.next = reader.next.max(db.log.offset_at(partition, since).await?);
        }
        let ends = db.log.ends(partition);
        let from = db.log.after_accepted(partition, reader.next.max(ends.start));
        let is_pending = db.views.stable_end(partition) < ends.end;
        if from < ends.end {
            let batches =
                db.reader.showing(self.erased).read(partition, from, self.bytes_max).await?;
            reader.ahead.extend(batches.into_iter().map(|stored| (stored.envelope, stored.batch)));
        }
        Ok(is_pending)
    }

    /// Reads ahead in a partition of the shard `to`. Returns whether batches of the commits may become readable later.
    async fn read_remote(&mut self, to: ShardId, topic: &TopicName) -> Result<bool> {
        let Self { db, partition, until, ref mut reader, .. } = *self;
        let since = self.since.minus_ms(SKEW_MS);
        if reader.passed_ts.ms_until(since) > SKEW_MS {
            let found = db
                .peers
                .call(
                    to,
                    PeerRequest::offsets(
                        topic.clone(),
                        vec![partition.index],
                        StartPosition::Time(since),
                    ),
                )
                .await?;
            reader.next = found.into_iter().fold(reader.next, Offset::max);
        }
        // The forwarding queue is read first: a batch that has left it by then has arrived in the other shard.
        let mut is_pending = has_queued(&db.reader, partition, until).await?;
        let from = vec![(partition.index, reader.next)];
        for chunk in db
            .peers
            .call(to, PeerRequest::table(topic.clone(), from, self.bytes_max, self.erased))
            .await?
        {
            is_pending |= !chunk.open.is_empty();
            reader.ahead = chunk.batches.iter().map(SentBatch::check).collect::<Result<_, _>>()?;

            // Retention may have removed batches before this chunk.
            if chunk.start >= reader.next.max(Offset(1)) {
                let first_retained_ts = match reader.ahead.front() {
                    Some((first, _)) => first.append_ts,
                    None => db.clock.now(),
                };
                reader.lost_ts = first_retained_ts.plus_ms(SKEW_MS);
            }
        }
        Ok(is_pending)
    }
}
