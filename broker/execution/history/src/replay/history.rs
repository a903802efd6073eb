//! Reads what a lane has done, commit by commit: its attempts, their records, and its table rows.
//!
//! Memory is bounded by a few batches for each partition. All methods block, so they must not be called
//! on a thread of the runtime.

use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use logmill_log::StoredBatch;
use logmill_model::{
    Csn, DeploymentId, DeploymentName, EncodedRecord, Envelope, LaneId, Offset, PartitionId,
    Record, Timestamp,
};
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::lanes::run::{Blocker, OpenBatch};
use logmill_state::database::Database;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{
    DecisionsRecord, FailedAttempts, RecordPosition, RecordedAttempt, StateKey, StateRecord,
};
use logmill_wire::Decision;
use tokio::runtime::Handle;

use crate::limits::REPLAY_READ_BYTES;
use crate::{Error, StateError};

/// A key of a lane's state, and its new value; `None` deletes it.
pub(crate) type Change = (Bytes, Option<Bytes>);

/// A reader of one lane's commits.
pub(crate) struct History {
    log: BlockingLog,
    /// For a stream module, its source is the timers partition.
    lane: LaneId,
    /// The next offset of `_decisions`.
    next: Offset,
    decisions: Reader,
    /// The next offset of `_state`, and the batches from there.
    state_next: Offset,
    state: VecDeque<StoredBatch>,
    inputs: HashMap<PartitionId, Input>,
}

/// A commit of a lane.
#[derive(Debug)]
pub(crate) struct RecordedCommit {
    /// The offset of its decisions in `_decisions`.
    pub(crate) offset: Offset,
    pub(crate) csn: Csn,
    pub(crate) append_ts: Timestamp,
    pub(crate) decisions: DecisionsRecord,
}

/// The last failed attempt at a record or timer that a stream module's lane has parked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parking {
    /// The offset of its commit in `_decisions`.
    commit: Offset,
    /// The processing time that it saw.
    processing: Timestamp,
}

/// A record, with the envelope of its batch.
#[derive(Debug, Clone)]
pub(crate) struct StoredRecord {
    pub(crate) envelope: Envelope,
    pub(crate) record: Record,
}

struct BlockingLog {
    db: Arc<Database>,
    runtime: Handle,
}

/// Reads a partition with two readers, so that retries do not displace the batches of new records.
#[derive(Default)]
struct Input {
    highest: Offset,
    new: Reader,
    earlier: Reader,
}

/// Reads the records of a partition; fast if their offsets ascend.
#[derive(Default)]
struct Reader {
    open: Option<OpenBatch>,
    /// No record is between this offset and the open batch.
    from: Offset,
    following: VecDeque<StoredBatch>,
}

impl History {
    /// Begins at the offset `from` of `_decisions`. `state_from` is an offset of `_state` at or before the
    /// changes of that commit.
    pub(crate) fn new(
        db: &Arc<Database>,
        runtime: &Handle,
        lane: LaneId,
        from: Offset,
        state_from: Offset,
    ) -> Self {
        Self {
            log: BlockingLog { db: Arc::clone(db), runtime: runtime.clone() },
            lane,
            next: from,
            decisions: Reader::default(),
            state_next: state_from,
            state: VecDeque::new(),
            inputs: HashMap::new(),
        }
    }

    /// The lane's next commit before the offset `end` of `_decisions`, without those of live replays. After
    /// `None`, it may be called again for later commits.
    ///
    /// # Errors
    /// [`Error::ReplayRejected`] if retention has removed the next decisions.
    pub(crate) fn next_commit(&mut self, end: Offset) -> Result<Option<RecordedCommit>, Error> {
        let Some(partition) = PartitionId::decisions_of(self.lane.deployment) else {
            return Ok(None);
        };
        let end = end.min(self.log.db.log.end_offset(partition));
        while self.next < end {
            let offset = self.next;
            let found = self.decisions.first_from(&self.log, partition, offset)?;
            let Some((_, stored)) = found.filter(|(found, _)| *found == offset) else {
                return Err(incomplete("retention has removed outcomes of its records"));
            };
            self.next = offset.next();
            let decisions = DecisionsRecord::decode(stored.record.value.as_deref())?;
            if decisions.source == self.lane.source && decisions.replay.is_none() {
                let Envelope { csn, append_ts, .. } = stored.envelope;
                return Ok(Some(RecordedCommit { offset, csn, append_ts, decisions }));
            }
        }
        Ok(None)
    }

    /// The table rows that a commit set or deleted before its attempts, as keys and values of the state.
    /// Commits must be passed in order.
    ///
    /// # Errors
    /// [`Error::ReplayRejected`] if compaction may have removed some.
    pub(crate) fn rows(&mut self, commit: &RecordedCommit) -> Result<Vec<Change>, Error> {
        let mut rows = Vec::new();
        let is_complete = self.changes(commit.csn..=commit.csn, |changes| {
            rows.extend(changes.into_iter().filter(|(key, _)| StateKey::is_row(key)));
            Ok(())
        })?;
        if !is_complete {
            return Err(incomplete("compaction has removed earlier rows of its tables"));
        }
        Ok(rows)
    }

    /// Passes the changes of the lane's state in some commits to `visit`, batch by batch, continuing after
    /// the previous call. Returns `false` if compaction may have removed some.
    pub(crate) fn changes(
        &mut self,
        commits: RangeInclusive<Csn>,
        mut visit: impl FnMut(Vec<Change>) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let Some(partition) = PartitionId::state_of(self.lane.deployment) else { return Ok(true) };
        while self.state_next < self.log.db.log.end_offset(partition) {
            if self.state.is_empty() {
                self.state = self.log.read(partition, self.state_next)?.into();
            }
            let is_next = |stored: &&StoredBatch| stored.envelope.base_offset <= self.state_next;
            let Some(stored) = self.state.front().filter(is_next) else { return Ok(false) };
            if stored.envelope.csn > *commits.end() {
                break;
            }
            if stored.envelope.csn >= *commits.start() {
                let records = stored.batch.plain().filter(|_| !stored.envelope.rewritten);
                let Some(records) = records else { return Ok(false) };
                let mut changes = Vec::new();
                for record in &records {
                    let StateRecord { source, key, value } =
                        StateRecord::decode(record.key, record.value)?;
                    changes.extend((source == self.lane.source).then_some((key, value)));
                }
                visit(changes)?;
            }
            self.state_next = stored.envelope.end_offset();
            self.state.pop_front();
        }
        Ok(true)
    }

    /// The record of an attempt; for a redriven one, the dead letter that it read. `None` if retention or
    /// compaction has removed it. A timer's record has no value if its first attempt succeeded.
    pub(crate) fn record(
        &mut self,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<StoredRecord>, Error> {
        let mut position = attempt.dead_letter.unwrap_or(attempt.position);
        // A split may have separated the lane from its dead letters.
        if attempt.dead_letter.is_some()
            && self.log.db.views.catalog().forwarded_to(position.partition).is_some()
        {
            position.partition = position.partition.table_copy();
        }
        let found = self.first_from(position)?;
        Ok(found.filter(|(offset, _)| *offset == position.offset).map(|(_, stored)| stored))
    }

    /// The first record of a partition at or after a position, and its offset.
    pub(crate) fn first_from(
        &mut self,
        RecordPosition { partition, offset }: RecordPosition,
    ) -> Result<Option<(Offset, StoredRecord)>, Error> {
        let input = self.inputs.entry(partition).or_default();
        let reader = if offset < input.highest { &mut input.earlier } else { &mut input.new };
        input.highest = input.highest.max(offset);
        reader.first_from(&self.log, partition, offset)
    }
}

impl RecordedCommit {
    /// The time that the module saw in this commit.
    pub(crate) fn now(&self) -> Timestamp {
        self.decisions.time
    }

    /// Describes one of its attempts, which is to be retried.
    pub(crate) fn parking(&self, attempt: &RecordedAttempt<'_>) -> Parking {
        Parking { commit: self.offset, processing: attempt.clocks.unwrap_or_default().processing }
    }

    /// Returns whether a parked record of a partition has left the lane by the end of this commit, without
    /// another attempt. Its source was removed then, or the settled clocks have passed it because it was lost.
    pub(crate) fn abandoned(
        &self,
        db: &Database,
        name: &DeploymentName,
        deployment: DeploymentId,
    ) -> impl FnMut(PartitionId, Parking) -> bool {
        // The commits before the result have left no parked records in a partition.
        let start_of = move |source: PartitionId| {
            let catalog = db.views.catalog();
            let version = catalog.version(name, self.decisions.version);
            if let Some((version, topic)) = version.zip(catalog.topic_name(source.topic))
                && version.settings.inputs().all(|input| input != topic)
            {
                return self.offset;
            }
            // The source may have been added again before any commit of a version without it.
            let cursor = db.views.cursor(LaneId { deployment, source });
            let added = cursor.and_then(|cursor| cursor.record.history_start);
            added.map(|start| start.decisions).filter(|at| *at <= self.offset).unwrap_or_default()
        };
        let settled = self.decisions.stream.as_ref().map(|stream| stream.settled.processing);
        let mut starts = HashMap::<PartitionId, Offset>::new();
        move |source: PartitionId, parking: Parking| {
            settled.is_some_and(|settled| parking.processing < settled)
                || parking.commit < *starts.entry(source).or_insert_with(|| start_of(source))
        }
    }

    /// Fails if a table of `consumer` was another topic then, whose rows its lookups would not find.
    pub(crate) fn require_tables(&self, consumer: &Consumer) -> Result<(), Error> {
        let Some((then, now)) = self.decisions.stream.as_ref().zip(consumer.stream.as_ref()) else {
            return Ok(());
        };
        for (table, topic) in &then.tables {
            if now.tables.iter().any(|(name, id)| name == table && id != topic) {
                let why = format!("the topic of its table {table} was deleted and created again");
                return Err(incomplete(&why));
            }
        }
        Ok(())
    }

    /// Builds the call of one of its attempts at a stored record, with the recorded time, number and clocks.
    /// `first_failed_ts` is the time of the first attempt, if this is a later one and that is known.
    pub(crate) fn call(
        &self,
        consumer: &Consumer,
        input: usize,
        attempt: &RecordedAttempt<'_>,
        stored: StoredRecord,
        first_failed_ts: Option<Timestamp>,
    ) -> Call {
        let now = self.now();
        let at = InputOffset { input, offset: attempt.position.offset };
        let mut call = Call::new(at, &stored.envelope, EncodedRecord::new(&stored.record), now);
        resume(&mut call, attempt.attempt.saturating_sub(1), first_failed_ts);
        let call = if attempt.is_redriven { call.into_redriven() } else { call };
        consumer.with_clocks(call, attempt.clocks.unwrap_or_default())
    }
}

impl BlockingLog {
    /// Reads batches from an offset, or from the start of the partition if that is later.
    fn read(&self, partition: PartitionId, mut from: Offset) -> Result<Vec<StoredBatch>, Error> {
        while from < self.db.log.end_offset(partition) {
            match self.runtime.block_on(self.db.read(partition, from, REPLAY_READ_BYTES)) {
                Err(StateError::OffsetOutOfRange { start, .. }) if start > from => from = start,
                batches => return Ok(batches?),
            }
        }
        Ok(Vec::new())
    }
}

impl Reader {
    /// The first record at or after an offset.
    fn first_from(
        &mut self,
        log: &BlockingLog,
        partition: PartitionId,
        mut from: Offset,
    ) -> Result<Option<(Offset, StoredRecord)>, Error> {
        if from < self.from {
            *self = Self::default();
        }
        loop {
            if let Some(open) = self.open.as_mut().filter(|open| from < open.envelope.end_offset())
            {
                let envelope = open.envelope;
                if let Some((offset, record)) = open.take_from(from) {
                    let record = record.to_record();
                    return Ok(Some((offset, StoredRecord { envelope, record })));
                }
                // Compaction has removed its last records.
                from = envelope.end_offset();
            }
            while self.following.front().is_some_and(|next| next.envelope.end_offset() <= from) {
                self.following.pop_front();
            }
            if self.following.is_empty() {
                self.following = log.read(partition, from)?.into();
            }
            let Some(stored) = self.following.pop_front() else { return Ok(None) };
            self.from = from.min(stored.envelope.base_offset);
            self.open = Some(OpenBatch::new(&stored).map_err(|blocker| match blocker {
                Blocker::Batch(base, error) => Error::State(StateError::Unreadable { base, error }),
                blocker => Error::ReplayRejected(blocker.to_string()),
            })?);
        }
    }
}

/// Whether the module has accepted the record in this attempt.
pub(crate) fn is_handled(attempt: &RecordedAttempt<'_>) -> bool {
    matches!(attempt.decision, Decision::Done | Decision::Dropped)
}

/// Turns the call of a first attempt into the one that follows this many failed `attempts`.
pub(crate) fn resume(call: &mut Call, attempts: u32, first_failed_ts: Option<Timestamp>) {
    let now = call.now;
    let first_failed_ts = first_failed_ts.unwrap_or(now);
    let failed = FailedAttempts { attempts, first_failed_ts, last_failed_ts: now, retry_at: now };
    if attempts > 0 {
        call.retry(now, failed);
    }
}

pub(crate) fn incomplete(why: &str) -> Error {
    Error::ReplayRejected(format!("the deployment's history is incomplete: {why}"))
}
