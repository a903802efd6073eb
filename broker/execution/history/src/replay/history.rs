//! Reads the recorded history of a deployment's lanes, commit by commit: their attempts, the
//! records of those attempts, and their state changes.
//!
//! The internal topic `_decisions` has one record for each commit of a lane, with the commit's
//! *decisions*: its attempts and their outcomes. `_state` has the commit's state changes, including
//! the rows of tables. All lanes of a deployment share one partition of each. A lane is identified
//! by its source partition.
//!
//! Memory is bounded by a few batches for each partition. All methods block, so they must not be
//! called on a thread of the async runtime.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use logmill_log::StoredBatch;
use logmill_model::{
    Csn, DeploymentId, EncodedRecord, Envelope, Offset, PartitionId, RecordView as _, Timestamp,
};
use logmill_runtime::lanes::blocker::Blocker;
use logmill_runtime::lanes::run::OpenBatch;
use logmill_runtime::lanes::store::{Kept, kept};
use logmill_state::database::Database;
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, RecordedAttempt, StateKey, StateRecord, lane_of_key,
};
use logmill_wire::Decision;
use tokio::runtime::Handle;

use super::Result;
use super::job::Job;
use super::shared_scan::{Chunk, SharedScan};
use crate::corrected::CorrectedRecord;
use crate::limits::{REPLAY_READ_BYTES, REPLAY_TRIES_MAX};
use crate::{Error, StateError};

/// A change of a lane's state: a key and its new value, or `None` if the key is deleted.
pub(super) type Change = (Bytes, Option<Bytes>);

/// A blocking reader of a deployment's history. It keeps separate positions in `_decisions`, in
/// `_state`, and in each partition from which it reads records.
pub(super) struct HistoryReader {
    log: BlockingLog,
    deployment: DeploymentId,
    decisions: CommitReader,
    /// The decompressed batch of `_decisions` that the reader is in.
    open_decisions: Option<OpenBatch>,
    state: CommitReader,
    inputs: BTreeMap<PartitionId, Input>,
}

/// A commit of a lane, as `_decisions` has recorded it.
#[derive(Debug)]
pub(super) struct RecordedCommit {
    /// The offset of the commit's record in `_decisions`.
    pub(super) offset: Offset,
    /// A hash of the commit's decisions. Unlike its number and offset, the hash survives a restore
    /// and a split.
    pub(super) hash: u64,
    /// The commit sequence number.
    pub(super) csn: Csn,
    pub(super) append_ts: Timestamp,
    pub(super) decisions: DecisionsRecord,
}

impl RecordedCommit {
    /// Whether an attempt of this commit was at a timer. Only a stream module's attempts have
    /// clocks, and the source of its lane is the timers partition.
    pub(super) fn is_timer(&self, attempt: &RecordedAttempt<'_>) -> bool {
        attempt.clocks.is_some() && attempt.position.partition == self.decisions.source
    }
}

/// A record, with the envelope of its batch.
#[derive(Debug, Clone)]
pub(super) struct StoredRecord {
    pub(super) envelope: Envelope,
    pub(super) record: EncodedRecord,
}

impl StoredRecord {
    /// Returns a record as the corrected view has it, or `None` if a correction has retracted it.
    pub(super) fn from_corrected(corrected: &CorrectedRecord) -> Option<Self> {
        Some(Self { envelope: corrected.envelope(), record: corrected.content()? })
    }
}

/// Reads the log from a thread outside the async runtime.
struct BlockingLog {
    db: Arc<Database>,
    reader: logmill_state::database::Reader,
    runtime: Handle,
    scan: Arc<SharedScan>,
}

/// Reads the batches of `_decisions` or `_state` in order. It has a single position, so offsets
/// that it passes while reading for one lane are passed for all lanes.
struct CommitReader {
    /// The first offset that the reader has not passed.
    next: Offset,
    /// The batches that were read ahead.
    chunk: Option<Chunk>,
    /// The lane for which the buffered batches were read, or `None` for all lanes. The buffer may
    /// lack the batches of other lanes.
    chunk_lane: Option<PartitionId>,
}

/// The result of peeking at the next batch of a partition.
enum Next<'a> {
    /// A batch that may have records of the lane.
    Batch(&'a StoredBatch),
    /// The end of the partition, or a batch that is not wanted yet.
    End,
    /// Retention or compaction has removed the next offset.
    Gap,
}

/// Reads the records of one partition. It has two readers, so that reading a retried record does
/// not evict the cached batches of new records.
#[derive(Default)]
struct Input {
    /// Whether the partition is in another shard, so that this shard's copy of its records is read,
    /// such as a split leaves behind. `None` before the first read.
    is_copy: Option<bool>,
    /// The highest offset that was requested.
    highest: Offset,
    /// Reads the offsets that are not below any offset requested before.
    new: Reader,
    /// Reads the offsets that are below the highest one requested so far, as for a retry.
    earlier: Reader,
}

/// Reads the records of a partition; fast if their offsets ascend.
#[derive(Default)]
struct Reader {
    /// The decompressed batch that the reader is in.
    open: Option<OpenBatch>,
    /// The lowest offset that can be looked up without starting over. No record lies between it and
    /// the open batch.
    from: Offset,
    /// The batches that were read ahead.
    following: VecDeque<StoredBatch>,
}

impl HistoryReader {
    /// Creates a reader at the offset `from` of `_decisions` and the offset `state_from` of
    /// `_state`.
    pub(super) fn new(job: &Job, from: Offset, state_from: Offset) -> Self {
        Self {
            log: BlockingLog {
                db: Arc::clone(&job.db),
                reader: job.reader.clone(),
                runtime: job.runtime.clone(),
                scan: Arc::clone(&job.scan),
            },
            deployment: job.record.deployment,
            decisions: CommitReader { next: from, chunk: None, chunk_lane: None },
            open_decisions: None,
            state: CommitReader { next: state_from, chunk: None, chunk_lane: None },
            inputs: BTreeMap::new(),
        }
    }

    /// Creates a reader at offset 0 of `_decisions` and `_state`. It also serves to look up records,
    /// which does not depend on those offsets.
    pub(super) fn from_start(job: &Job) -> Self {
        Self::new(job, Offset::ZERO, Offset::ZERO)
    }

    /// Creates a reader at the first commit that was made at or after `time`.
    pub(super) fn since(job: &Job, time: Timestamp) -> Result<Self> {
        let from = match PartitionId::decisions_of(job.record.deployment) {
            Some(partition) => job.block_on(job.db.log.offset_at(partition, time))?,
            None => Offset::ZERO,
        };
        Ok(Self::new(job, from, Offset::ZERO))
    }

    /// Returns the offset in `_decisions` at which the reader continues.
    pub(super) fn next_offset(&self) -> Offset {
        self.decisions.next
    }

    /// Frees the cached batches. The reader keeps its positions.
    pub(super) fn shrink(&mut self) {
        self.decisions.chunk = None;
        self.open_decisions = None;
        self.state.chunk = None;
        self.inputs.clear();
    }

    /// Reads the next commit of `lane`, or of any lane if that is `None`.
    ///
    /// Returns `None` at the end of the log, and before the first commit for which `is_wanted` is
    /// false. A later call continues there.
    ///
    /// # Errors
    ///
    /// [`Error::HistoryGone`] if retention has removed the next decisions.
    pub(super) fn next_commit(
        &mut self,
        lane: Option<PartitionId>,
        is_wanted: impl Fn(&Envelope) -> bool,
    ) -> Result<Option<RecordedCommit>> {
        let Some(partition) = PartitionId::decisions_of(self.deployment) else { return Ok(None) };
        loop {
            let stored = match self.decisions.peek(&self.log, partition, lane, &is_wanted)? {
                Next::Batch(stored) => stored,
                Next::End => return Ok(None),
                Next::Gap => return Err(self.decisions_gone(partition)),
            };
            let envelope = stored.envelope;
            let open = match self.open_decisions.take() {
                Some(open) if open.envelope.base_offset == envelope.base_offset => open,
                _ => open_batch(stored)?,
            };
            let offset = self.decisions.next.max(envelope.base_offset);
            let record = match self.open_decisions.insert(open).take_from(offset) {
                Some((found, record)) if found == offset => record,
                _ => return Err(self.decisions_gone(partition)),
            };

            self.decisions.next = offset.next();
            if lane.is_some() && record.key().and_then(lane_of_key) != lane {
                continue;
            }

            let decisions = DecisionsRecord::decode(record.value())?;
            // A repair also writes decisions, but only for traces.
            if decisions.replay.is_none() {
                let Envelope { csn, append_ts, .. } = envelope;
                let hash = logmill_state::seed::key_hash(record.value(), Offset::ZERO);
                return Ok(Some(RecordedCommit { offset, hash, csn, append_ts, decisions }));
            }
        }
    }

    /// Creates the error for decisions that are missing at the reader's offset. It suggests the
    /// time of the next retained decisions as the earliest start.
    fn decisions_gone(&self, partition: PartitionId) -> Error {
        let earliest = match Reader::default().first_from(&self.log, partition, self.decisions.next)
        {
            Ok(Some((_, later))) => later.envelope.append_ts,
            Ok(None) => self.log.db.clock.now(),
            Err(error) => return error,
        };
        Error::history_gone("retention has removed outcomes of its records", earliest)
    }

    /// Reads the table rows that a commit set or deleted before its attempts, as changes of the
    /// state. Commits must be passed in order.
    ///
    /// # Errors
    ///
    /// [`Error::HistoryGone`] if compaction may have removed some.
    pub(super) fn rows(&mut self, commit: &RecordedCommit) -> Result<Vec<Change>> {
        let mut rows = Vec::new();
        let is_complete =
            self.changes(commit.decisions.source, commit.csn..=commit.csn, |_, changes| {
                rows.extend(changes.into_iter().filter(|(key, _)| StateKey::is_row(key)));
                Ok(())
            })?;
        if !is_complete {
            let since = self.log.db.state_history.configured_since(self.deployment);
            return Err(Error::history_gone(
                "compaction has removed earlier rows of its tables",
                since,
            ));
        }
        Ok(rows)
    }

    /// Passes the state changes that a lane made in these `commits` to `visit`, batch by batch and
    /// with their append times. Continues after the previous call. Returns `false` if compaction
    /// may have removed some.
    pub(super) fn changes(
        &mut self,
        lane: PartitionId,
        commits: RangeInclusive<Csn>,
        mut visit: impl FnMut(Timestamp, Vec<Change>) -> Result<()>,
    ) -> Result<bool> {
        let Some(partition) = PartitionId::state_of(self.deployment) else { return Ok(true) };
        let is_wanted = |envelope: &Envelope| envelope.csn <= *commits.end();
        loop {
            let stored = match self.state.peek(&self.log, partition, Some(lane), is_wanted)? {
                Next::Batch(stored) => stored,
                Next::End => return Ok(true),
                Next::Gap => return Ok(false),
            };
            if stored.envelope.csn >= *commits.start() {
                // Compaction may have removed records from a batch that it has rewritten.
                if stored.envelope.rewritten {
                    return Ok(false);
                }
                let Some(records) = stored.batch.plain() else { return Ok(false) };
                let mut changes = Vec::new();
                for record in &records {
                    let StateRecord { source, key, value } =
                        StateRecord::decode(record.key, record.value)?;
                    if source == lane {
                        changes.push((key, value));
                    }
                }
                visit(stored.envelope.append_ts, changes)?;
            }
            self.state.next = stored.envelope.end_offset();
        }
    }

    /// Reads the record or dead letter at a position. Returns `None` if retention or compaction has
    /// removed it. A timer's record has no value if its first attempt succeeded.
    pub(super) fn record(&mut self, position: RecordPosition) -> Result<Option<StoredRecord>> {
        let found = self.first_from(position)?;
        Ok(found.filter(|(offset, _)| *offset == position.offset).map(|(_, stored)| stored))
    }

    /// Reads the first record of a partition at or after a position, and returns it with its
    /// offset.
    pub(super) fn first_from(
        &mut self,
        RecordPosition { partition, offset }: RecordPosition,
    ) -> Result<Option<(Offset, StoredRecord)>> {
        let input = self.inputs.entry(partition).or_default();
        // A split may have separated the lane from its dead letters.
        let is_copy = input
            .is_copy
            .get_or_insert_with(|| self.log.db.views.catalog().forwarded_to(partition).is_some());
        let partition = if *is_copy { partition.table_copy() } else { partition };
        let reader = if offset < input.highest { &mut input.earlier } else { &mut input.new };
        input.highest = input.highest.max(offset);
        reader.first_from(&self.log, partition, offset)
    }
}

impl BlockingLog {
    /// Reads about `bytes_max` bytes of batches from the offset `from`, or from the start of the
    /// partition if that is later. Returns no batches at the end of the partition.
    fn read(
        &self,
        partition: PartitionId,
        mut from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>> {
        let mut retries = 0;
        while from < self.db.log.end_offset(partition) {
            match self.runtime.block_on(self.reader.read(partition, from, bytes_max)) {
                Err(StateError::OffsetOutOfRange { start, .. }) if start > from => from = start,
                // Returning this error would make the replay start over.
                Err(StateError::ReadInterrupted) if retries < REPLAY_TRIES_MAX => retries += 1,
                batches => return Ok(batches?),
            }
        }
        Ok(Vec::new())
    }
}

impl CommitReader {
    /// Returns the next batch of `lane`, or of any lane if that is `None`, without consuming it.
    /// The caller consumes a batch by moving `next` to its end.
    fn peek(
        &mut self,
        log: &BlockingLog,
        partition: PartitionId,
        lane: Option<PartitionId>,
        is_wanted: impl Fn(&Envelope) -> bool,
    ) -> Result<Next<'_>> {
        if self.chunk_lane != lane {
            self.chunk = None;
            self.chunk_lane = lane;
        }
        loop {
            if let Some(Chunk { batches, last }) = &mut self.chunk {
                let is_passed = |batch: &StoredBatch| batch.envelope.end_offset() <= self.next;
                while batches.front().is_some_and(is_passed) {
                    batches.pop_front();
                }
                if !batches.is_empty() {
                    break;
                }
                // The rest of the chunk belongs to other lanes.
                if self.next < last.end_offset() && !is_wanted(last) {
                    return Ok(Next::End);
                }
                self.next = self.next.max(last.end_offset());
                self.chunk = None;
            }
            if self.next >= log.db.log.end_offset(partition) {
                return Ok(Next::End);
            }

            let read = |bytes_max| log.read(partition, self.next, bytes_max);
            self.chunk = match lane {
                Some(lane) => log.scan.chunk(partition, self.next, lane, read)?,
                None => Chunk::without_gaps(read(REPLAY_READ_BYTES)?, self.next),
            };
            if self.chunk.is_none() {
                return Ok(Next::Gap);
            }
        }
        Ok(match self.chunk.as_ref().and_then(|chunk| chunk.batches.front()) {
            Some(stored) if is_wanted(&stored.envelope) => Next::Batch(stored),
            _ => Next::End,
        })
    }
}

impl Reader {
    /// Reads the first record at or after the offset `from`, and returns it with its offset.
    fn first_from(
        &mut self,
        log: &BlockingLog,
        partition: PartitionId,
        mut from: Offset,
    ) -> Result<Option<(Offset, StoredRecord)>> {
        if from < self.from {
            *self = Self::default();
        }
        loop {
            if let Some(open) = &mut self.open
                && from < open.envelope.end_offset()
            {
                let envelope = open.envelope;
                if let Some((offset, record)) = open.take_from(from) {
                    return Ok(Some((offset, StoredRecord { envelope, record })));
                }
                // Compaction has removed the batch's last records.
                from = envelope.end_offset();
            }

            while self.following.front().is_some_and(|next| next.envelope.end_offset() <= from) {
                self.following.pop_front();
            }
            if self.following.is_empty() {
                self.following = log.read(partition, from, REPLAY_READ_BYTES)?.into();
            }
            let Some(stored) = self.following.pop_front() else { return Ok(None) };
            self.from = from.min(stored.envelope.base_offset);
            self.open = Some(open_batch(&stored)?);
        }
    }
}

fn open_batch(stored: &StoredBatch) -> Result<OpenBatch> {
    OpenBatch::new(stored).map_err(|blocker| match blocker {
        Blocker::Batch(base, error) => Error::State(StateError::Unreadable { base, error }),
        blocker => Error::ReplayRejected(blocker.to_string()),
    })
}

/// Whether an attempt with this decision has an effect: the module has handled or dropped the
/// record, which therefore keeps its claims.
pub(super) fn takes_effect(decision: Decision) -> bool {
    kept(decision) != Kept::Nothing
}

pub(super) fn is_dead_letter(decision: Decision) -> bool {
    matches!(decision, Decision::DeadLettered(_))
}
