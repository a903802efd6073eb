//! The internal topic `_decisions`: the outcome of each attempt at a record, with one partition per
//! deployment.
//!
//! Traces use these *decisions* to link outputs to their inputs. A replay uses them to give a
//! module exactly what it got the first time, and to compare the outcomes.
//!
//! Each record has all attempts of one commit of a lane, in the order in which they were made.
//! Adjacent records with the same outcome share one *range*, so a run without failures takes about
//! ten bytes. An attempt is identified by the index of its range and its index in that range.
//! Decisions are never changed or compacted; they are removed together with the records that they
//! describe.
//!
//! A *claim* is an idempotency key that a module takes for a record. A stream module has two
//! *clocks*, processing time and the watermark, and its state has *entries* that can be due by
//! them, such as timers.
//!
//! In the decisions of a stream module, a *step* has the input partition and the clocks that apply
//! to consecutive ranges.

use logmill_model::{
    Clocks, Error, Offset, PartitionId, Record, Timestamp, TopicId, TopicName, serialize_as_array,
    serialize_as_numbered_fields,
};
use logmill_wire::Decision;

use super::{Kind, RecordPosition};

const DECISIONS: Kind = Kind(23, "decisions record");

/// The attempts of one commit of a lane, and their outcomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecisionsRecord {
    /// The source partition that identifies the lane; for a stream module, the lane's timers
    /// partition.
    pub source: PartitionId,
    /// The number of the deployment's version that made the attempts.
    pub version: u32,
    /// The partitions that the commit wrote outputs to. Other fields refer to them by their index
    /// here.
    pub written: Vec<PartitionId>,
    /// The attempts and their outcomes, in the order in which they were made.
    pub ranges: Vec<DecisionRange>,
    /// The current time that the module was given in all attempts of this commit.
    pub time: Timestamp,
    /// For each record that is done and has outputs, one hash of all its outputs, in the order of
    /// the attempts.
    pub hashes: Vec<u32>,
    /// For each record that is done and has several outputs, a hash of each output, by which a
    /// replay finds that output in its topic.
    pub output_hashes: Vec<u32>,
    /// The destination topic and due time of each delayed output.
    pub delayed: Vec<(TopicId, Timestamp)>,
    /// The offsets of the records that were handled as redriven dead letters. A stream module's
    /// lane notes that in its steps instead.
    pub redriven: Vec<Offset>,
    /// The ID of the repair that has changed the outcomes of these records; `None` for the ordinary
    /// commit of a lane.
    pub replay: Option<u64>,
    /// The outputs that were not stored because the dedupe windows of their topics had their keys,
    /// in the order of the commit. The sequencer fills this in.
    pub duplicates: Vec<DuplicateOutput>,
    /// The input partitions and clocks of the attempts. It is set only by the lanes of stream
    /// modules.
    pub stream: Option<StreamDecisions>,
    /// Whether the lane had any module state before this commit. If not, a replay can start here
    /// without the history of that state.
    pub had_state: bool,
    /// The time at which the history of the lane's module state begins, as in
    /// [`CursorRecord::history_ts`](super::CursorRecord::history_ts). A new value means that a
    /// reset has deleted the module's state.
    pub history_ts: Timestamp,
    /// The result of each claim that the module itself has made, in the order of the attempts.
    /// `_claims` is not enough for a replay, since it keeps only successful claims, and only within
    /// their window.
    pub claims: Vec<RecordedClaim>,
    /// The dead letter that each redriven attempt of a module has read, in the order of the
    /// attempts.
    pub dead_letters: Vec<RecordedDeadLetter>,
    /// The HTTP calls of each attempt that has used a call history, in the order of the attempts.
    pub calls: Vec<RecordedCalls>,
    /// The attempts that were made after the retry period of their record had ended, in order. Each
    /// is the index of its range, and its index in that range.
    pub overdue: Vec<(usize, u32)>,
}

serialize_as_numbered_fields!(DecisionsRecord {
    required { 0: source, 1: version, 2: time }
    optional {
        3: written,
        4: ranges,
        5: hashes,
        6: output_hashes,
        7: delayed,
        8: redriven,
        9: replay,
        10: duplicates,
        11: stream,
        12: had_state,
        13: history_ts,
        14: claims,
        15: dead_letters,
        16: calls,
        17: overdue,
    }
});

/// The [`AttemptCalls`] of one attempt, with the position of that attempt among the decisions.
/// Takes at most 440 bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedCalls {
    /// The index of the attempt's range in [`DecisionsRecord::ranges`].
    range: usize,
    /// The index of the attempt in its range.
    index: u32,
    calls: AttemptCalls,
}

serialize_as_array!(RecordedCalls [range, index, calls]);

/// A summary of what one run of a handler has done with HTTP calls. A handler that makes a call
/// runs again once the call has its result. The calls themselves are in the record's [call
/// history](super::CallHistory).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AttemptCalls {
    /// Whether this run continues an attempt, because a call has got its result.
    pub is_resumed: bool,
    /// For a resumed run, the HTTP status of the call's response, or of its last try if it has
    /// failed. `None` if there was no response.
    pub status: Option<u16>,
    /// Whether the call after which this run was resumed has failed.
    pub has_failed: bool,
    /// The name and the host of the new call with which this run ended, if it ended with one.
    pub awaited: Option<(String, String)>,
    /// Whether, after this run, the record had a [pinned](super::StoredCall::is_pinned) call: one
    /// that may have had an effect on its receiver.
    pub has_pinned: bool,
}

serialize_as_array!(AttemptCalls [is_resumed, status, has_failed, awaited, has_pinned]);

/// The position of the dead letter that a redriven attempt has read. Takes at most 40 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedDeadLetter {
    /// The index of the attempt's range in [`DecisionsRecord::ranges`].
    range: usize,
    /// The index of the attempt in its range.
    index: u32,
    topic: TopicId,
    partition: u32,
    offset: Offset,
}

serialize_as_array!(RecordedDeadLetter [range, index, topic, partition, offset]);

/// The result of one claim of an idempotency key that a module has made in an attempt. Takes at
/// most 40 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedClaim {
    /// The index of the attempt's range in [`DecisionsRecord::ranges`].
    range: usize,
    /// The index of the attempt in its range.
    index: u32,
    /// A hash of the idempotency key.
    pub key: u64,
    /// The topic, partition number and offset of the record that already had the key, if any.
    claimant: Option<(TopicId, u32, Offset)>,
}

serialize_as_array!(RecordedClaim [range, index, key, claimant]);

impl RecordedClaim {
    /// Returns the record that had already claimed the key; `None` if the key was free, and the
    /// claim succeeded.
    pub fn claimant(&self) -> Option<RecordPosition> {
        let (topic, index, offset) = self.claimant?;
        Some(RecordPosition { partition: PartitionId::new(topic, index), offset })
    }
}

/// The input partitions and clocks of the attempts in one commit of a stream module's lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamDecisions {
    /// The lane's clocks before the commit.
    pub start: Clocks,
    /// Whether the lane had any parked record before the commit.
    pub had_parked: bool,
    /// The clocks up to which the lane has finished all work after the commit: no entry is due by
    /// them, and no parked record is behind them. Their watermark is the lane's output watermark.
    pub settled: Clocks,
    /// The clocks up to which the lane has handled all due entries after the commit, except those
    /// of keys that await a retry. `None` unless they are ahead of `settled`, the clocks up to
    /// which it has finished all work.
    pub swept: Option<Clocks>,
    /// The ID that the name of each of the module's tables stood for at the time of the commit.
    pub tables: Vec<(TopicName, TopicId)>,
    /// The input partitions that the attempts have read from. Steps refer to them by index.
    sources: Vec<PartitionId>,
    /// The changes of input partition and clocks between the attempts, in order.
    steps: Vec<Step>,
}

serialize_as_numbered_fields!(StreamDecisions {
    required { 0: start, 1: settled }
    optional {
        2: had_parked,
        3: swept,
        4: tables,
        5: sources,
        6: steps,
    }
});

/// The input partition and the clocks that apply to consecutive ranges of attempts, up to the next
/// step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    /// The index of the first range that this step applies to.
    range: usize,
    /// The input partition, as an index into [`StreamDecisions::sources`].
    source: usize,
    /// The processing time, in milliseconds after that of [`StreamDecisions::start`]. It is
    /// negative for a parked record, which keeps its earlier clocks.
    processing: i64,
    /// The watermark, in milliseconds after that of [`StreamDecisions::start`].
    watermark: i64,
    /// How far the clock for processing-time entries stays behind the processing time, in
    /// milliseconds, because other shards may still forward older records. See [`Clocks::held_ms`].
    held_ms: u64,
    is_redriven: bool,
}

serialize_as_array!(Step [range, source, processing, watermark, held_ms, is_redriven]);

impl StreamDecisions {
    /// Creates the value for a commit that has no attempts yet, and begins with the clocks `start`.
    pub fn new(start: Clocks) -> Self {
        Self {
            start,
            had_parked: false,
            settled: start,
            swept: None,
            tables: Vec::new(),
            sources: Vec::new(),
            steps: Vec::new(),
        }
    }

    /// Returns the step that applies to the range with this index.
    fn step(&self, range: usize) -> Option<&Step> {
        self.steps[..self.steps.partition_point(|step| step.range <= range)].last()
    }

    /// Returns the absolute clocks of a step.
    fn clocks(&self, step: &Step) -> Clocks {
        let after = |start: Timestamp, ms| Timestamp(start.0.wrapping_add_signed(ms));
        Clocks {
            processing: after(self.start.processing, step.processing),
            watermark: after(self.start.watermark, step.watermark),
            held_ms: step.held_ms,
        }
    }
}

/// One attempt at a record or timer, with everything that its commit recorded about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedAttempt<'a> {
    /// The position of the record. That of a timer is in the lane's timers partition.
    pub position: RecordPosition,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The outcome of the attempt.
    pub decision: Decision,
    /// The attempt's outputs, as pairs of an index into [`DecisionsRecord::written`] and a record
    /// count.
    pub outputs: &'a [(u32, u32)],
    /// A hash of the attempt's outputs; `None` unless the record is done and has outputs.
    pub hash: Option<u32>,
    /// Whether the record was handled as a redriven dead letter.
    pub is_redriven: bool,
    /// The position of the dead letter that a redriven attempt has read. Queues and webhooks do not
    /// record it.
    pub dead_letter: Option<RecordPosition>,
    /// The clocks that the module saw; `None` unless it is a stream module.
    pub clocks: Option<Clocks>,
    /// The results of the claims that the module has made in this attempt.
    pub claims: &'a [RecordedClaim],
    /// The attempt's activity on HTTP calls; `None` if the record had no call history.
    pub calls: Option<&'a AttemptCalls>,
    /// Whether the retry period of the record had ended before this attempt of a module.
    pub is_overdue: bool,
}

impl RecordedAttempt<'_> {
    /// Whether this continues an attempt that has waited for the result of an HTTP call.
    pub fn is_resumed(&self) -> bool {
        self.calls.is_some_and(|calls| calls.is_resumed)
    }
}

/// An output that was not stored, because its topic already had a record with its idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateOutput {
    /// The output's destination partition, as an index into [`written`](DecisionsRecord::written).
    pub written: u32,
    /// The output's index among the commit's outputs to that partition, including duplicates.
    pub position: u64,
    /// The number of the partition that has the existing record, in the same topic.
    pub partition: u32,
    /// The offset of the existing record.
    pub offset: Offset,
}

serialize_as_array!(DuplicateOutput [written, position, partition, offset]);

/// Where an output of a commit is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredOutput {
    /// The output has this index among the records that the commit appended to its partition.
    At(u64),
    /// The output was not stored, because the record at this partition and offset had its
    /// idempotency key.
    DuplicateOf(PartitionId, Offset),
}

/// Attempts at records with adjacent offsets that all had the same attempt number, outcome and
/// pattern of outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecisionRange {
    /// The offset of the first record.
    pub from: Offset,
    /// The number of records, at least 1.
    pub count: u32,
    /// The number of the attempt at each record, from 1. It is 0 for an ack that arrived after its
    /// lease had ended.
    pub attempt: u32,
    /// The outcome of each attempt.
    pub decision: Decision,
    /// The outputs of each single record, in order, as pairs of an index into
    /// [`written`](DecisionsRecord::written) and a record count.
    pub outputs: Vec<(u32, u32)>,
}

serialize_as_array!(DecisionRange [from, count, attempt, decision, outputs]);

impl DecisionRange {
    /// Whether each record of this range has exactly the outputs `writes`, which lists the
    /// partition of each in order. `written` is [`DecisionsRecord::written`].
    #[inline]
    fn has_written(&self, mut writes: &[PartitionId], written: &[PartitionId]) -> bool {
        for (index, count) in &self.outputs {
            let partition = written.get(*index as usize);
            let count = *count as usize;
            match writes.split_at_checked(count) {
                Some((these, rest)) if these.iter().all(|id| Some(id) == partition) => {
                    writes = rest;
                }
                _ => return false,
            }
        }
        writes.is_empty()
    }
}

impl DecisionsRecord {
    /// Creates the decisions of a commit that has no attempts yet.
    pub fn new(source: PartitionId, version: u32, time: Timestamp) -> Self {
        Self {
            source,
            version,
            written: Vec::new(),
            ranges: Vec::new(),
            time,
            hashes: Vec::new(),
            redriven: Vec::new(),
            replay: None,
            duplicates: Vec::new(),
            stream: None,
            had_state: false,
            history_ts: Timestamp::ZERO,
            output_hashes: Vec::new(),
            delayed: Vec::new(),
            claims: Vec::new(),
            dead_letters: Vec::new(),
            calls: Vec::new(),
            overdue: Vec::new(),
        }
    }

    /// Notes the position and clocks of the record whose outcome is [pushed](Self::push) next. A
    /// stream module's lane must call this for every record. Other lanes have no `clocks`, and need
    /// to call it only for redriven records.
    #[inline]
    pub fn begin(&mut self, position: RecordPosition, clocks: Option<Clocks>, is_redriven: bool) {
        let Some((stream, clocks)) = self.stream.as_mut().zip(clocks) else {
            if is_redriven {
                self.redriven.push(position.offset);
            }
            return;
        };

        let known = stream.sources.iter().position(|source| *source == position.partition);
        let source = known.unwrap_or_else(|| {
            stream.sources.push(position.partition);
            stream.sources.len() - 1
        });
        let since = |start: Timestamp, time: Timestamp| time.0.wrapping_sub(start.0).cast_signed();
        let step = Step {
            range: self.ranges.len(),
            source,
            processing: since(stream.start.processing, clocks.processing),
            watermark: since(stream.start.watermark, clocks.watermark),
            held_ms: clocks.held_ms,
            is_redriven,
        };
        // A new step is needed only if something besides the range has changed.
        if stream.steps.last().is_none_or(|last| Step { range: step.range, ..*last } != step) {
            stream.steps.push(step);
        }
    }

    /// Adds the outcome of an attempt, and extends the last range if possible. `writes` has the
    /// partition of each output, in order. `hash` is the hash of the outputs, for a record that is
    /// done and has any.
    #[inline]
    pub fn push(
        &mut self,
        offset: Offset,
        attempt: u32,
        decision: Decision,
        writes: &[PartitionId],
        hash: Option<u32>,
    ) {
        self.hashes.extend(hash);

        // A step that was added for this attempt must begin with a new range.
        let step = self.stream.as_ref().and_then(|stream| stream.steps.last());
        let has_new_step = step.is_some_and(|step| step.range >= self.ranges.len());
        if !has_new_step
            && let Some(last) = self.ranges.last_mut()
            && last.from.0.checked_add(last.count.into()) == Some(offset.0)
            && (last.attempt, last.decision) == (attempt, decision)
            && last.has_written(writes, &self.written)
            && last.count < u32::MAX
        {
            last.count += 1;
            return;
        }

        let mut outputs = Vec::<(u32, u32)>::new();
        for partition in writes {
            let index = self.index_of(*partition);
            match outputs.last_mut() {
                Some((last, count)) if *last == index => *count += 1,
                _ => outputs.push((index, 1)),
            }
        }
        self.ranges.push(DecisionRange { from: offset, count: 1, attempt, decision, outputs });
    }

    /// Estimates the encoded size of the lists that a limit on the number of attempts does not
    /// bound, such as the claims. The result is in units of 40 bytes.
    #[inline]
    pub fn details(&self) -> usize {
        self.claims.len()
            + self.dead_letters.len()
            + self.calls.len() * 4
            + self.delayed.len() / 2
            + self.overdue.len() / 4
            + self.output_hashes.len() / 8
    }

    /// Adds the result of a claim to the attempt that was pushed last. `key` is the hash of the
    /// idempotency key, and `claimant` the record that already had that key, if any.
    pub fn push_claim(&mut self, key: u64, claimant: Option<RecordPosition>) {
        let Some((range, index)) = self.last_attempt() else { return };
        let claimant = claimant.map(|by| (by.partition.topic, by.partition.index, by.offset));
        self.claims.push(RecordedClaim { range, index, key, claimant });
    }

    /// Notes which dead letter the attempt that was pushed last has read.
    pub fn push_dead_letter(&mut self, position: RecordPosition) {
        let Some((range, index)) = self.last_attempt() else { return };
        let RecordPosition { partition, offset } = position;
        self.dead_letters.push(RecordedDeadLetter {
            range,
            index,
            topic: partition.topic,
            partition: partition.index,
            offset,
        });
    }

    /// Notes what the attempt that was pushed last has done with HTTP calls.
    pub fn push_calls(&mut self, calls: AttemptCalls) {
        let Some((range, index)) = self.last_attempt() else { return };
        self.calls.push(RecordedCalls { range, index, calls });
    }

    /// Notes that the attempt that was pushed last was made after its record's retry period.
    pub fn push_overdue(&mut self) {
        self.overdue.extend(self.last_attempt());
    }

    /// Identifies the attempt that was pushed last, by the index of its range and its index in that
    /// range.
    fn last_attempt(&self) -> Option<(usize, u32)> {
        self.ranges.last().map(|last| (self.ranges.len() - 1, last.count - 1))
    }

    /// Returns the index of a partition in `written`, after adding it if it is missing.
    fn index_of(&mut self, partition: PartitionId) -> u32 {
        let at = self.written.iter().position(|id| *id == partition).unwrap_or_else(|| {
            self.written.push(partition);
            self.written.len() - 1
        });
        u32::try_from(at).unwrap_or(u32::MAX)
    }

    /// Whether the commit may include attempts at records of this partition.
    pub fn reads(&self, partition: PartitionId) -> bool {
        self.source == partition
            || self.stream.as_ref().is_some_and(|stream| stream.sources.contains(&partition))
    }

    /// Returns the input partition of the records in the range with this index.
    fn source_at(&self, range: usize) -> PartitionId {
        let source =
            |stream: &StreamDecisions| stream.sources.get(stream.step(range)?.source).copied();
        self.stream.as_ref().and_then(source).unwrap_or(self.source)
    }

    /// Iterates over all attempts, in the order in which they were made.
    pub fn attempts(&self) -> impl Iterator<Item = RecordedAttempt<'_>> {
        // These lists are all in the order of the attempts, so each is consumed from its front.
        let mut hashes = self.hashes.iter().copied();
        let mut later_claims = self.claims.as_slice();
        let mut dead_letters = self.dead_letters.iter().peekable();
        let mut later_calls = self.calls.iter().peekable();
        let mut overdue = self.overdue.iter().peekable();
        let mut steps =
            self.stream.as_ref().map_or(&[][..], |stream| &stream.steps).iter().peekable();
        let mut current = None;

        let records = self.ranges.iter().enumerate().flat_map(move |(index, range)| {
            while let Some(step) = steps.next_if(|step| step.range <= index) {
                current = Some(step);
            }
            let step = self.stream.as_ref().zip(current);
            let partition = *step
                .and_then(|(stream, step)| stream.sources.get(step.source))
                .unwrap_or(&self.source);
            let offsets = (range.from.0..).take(range.count as usize).map(Offset);
            offsets.zip(0_u32..).map(move |(offset, within)| {
                (RecordPosition { partition, offset }, (index, within), range, step)
            })
        });

        records.map(move |(position, id, range, step)| {
            let own = later_claims.iter().take_while(|claim| (claim.range, claim.index) == id);
            let (claims, rest) = later_claims.split_at(own.count());
            later_claims = rest;
            let dead_letter = dead_letters.next_if(|letter| (letter.range, letter.index) == id);
            let calls = later_calls.next_if(|calls| (calls.range, calls.index) == id);
            let has_hash = range.decision == Decision::Done && !range.outputs.is_empty();
            RecordedAttempt {
                position,
                attempt: range.attempt,
                decision: range.decision,
                outputs: &range.outputs,
                hash: if has_hash { hashes.next() } else { None },
                is_redriven: match step {
                    Some((_, step)) => step.is_redriven,
                    None => self.redriven.contains(&position.offset),
                },
                dead_letter: dead_letter.map(|letter| RecordPosition {
                    partition: PartitionId::new(letter.topic, letter.partition),
                    offset: letter.offset,
                }),
                clocks: step.map(|(stream, step)| stream.clocks(step)),
                claims,
                calls: calls.map(|recorded| &recorded.calls),
                is_overdue: overdue.next_if_eq(&&id).is_some(),
            }
        })
    }

    /// Returns the outcome of each attempt at one record in this commit, with the positions of its
    /// outputs.
    pub fn outcomes_at(&self, record: RecordPosition) -> Vec<AttemptOutcome> {
        let mut found = Vec::new();
        // How many outputs the attempts so far have written to each partition.
        let mut next = vec![0_u64; self.written.len()];
        for recorded in self.attempts() {
            let RecordedAttempt { position, attempt, decision, hash, is_redriven, .. } = recorded;
            let mut outputs = Vec::new();
            for (partition, count) in recorded.outputs {
                let partition = *partition as usize;
                let Some(next) = next.get_mut(partition) else { continue };
                let first = *next;
                *next += u64::from(*count);
                if position == record {
                    outputs.extend((first..*next).map(|index| (self.written[partition], index)));
                }
            }
            if position == record {
                let calls = recorded.calls.cloned();
                found.push(AttemptOutcome { attempt, decision, outputs, hash, is_redriven, calls });
            }
        }
        found
    }

    /// Iterates over the outputs to a partition that were not stored because they were duplicates.
    fn duplicates_in(&self, partition: PartitionId) -> impl Iterator<Item = &DuplicateOutput> {
        let all = self.duplicates.iter();
        all.filter(move |output| self.written.get(output.written as usize) == Some(&partition))
    }

    /// Returns where an output is stored. `position` is its index among the commit's outputs to
    /// `partition`, including duplicates.
    pub fn stored(&self, partition: PartitionId, position: u64) -> StoredOutput {
        let mut stored = position;
        for duplicate in self.duplicates_in(partition) {
            if duplicate.position == position {
                let existing = PartitionId::new(partition.topic, duplicate.partition);
                return StoredOutput::DuplicateOf(existing, duplicate.offset);
            }
            if duplicate.position < position {
                stored -= 1;
            }
        }
        StoredOutput::At(stored)
    }

    /// Returns the number of the commit's outputs to a partition, including duplicates that were
    /// not stored.
    pub fn outputs_to(&self, partition: PartitionId) -> u64 {
        let is_selected = |index: u32| self.written.get(index as usize) == Some(&partition);
        let mut all = 0;
        for range in &self.ranges {
            let outputs = range.outputs.iter().filter(|(at, _)| is_selected(*at));
            let each: u64 = outputs.map(|(_, count)| u64::from(*count)).sum();
            all += each * u64::from(range.count);
        }
        all
    }

    /// Returns the number of outputs that the commit has stored in a partition, which excludes
    /// duplicates.
    pub fn stored_in(&self, partition: PartitionId) -> u64 {
        self.outputs_to(partition).saturating_sub(self.duplicates_in(partition).count() as u64)
    }

    /// Returns the input record that produced an output. `position` is the output's index among the
    /// records that the commit stored in `partition`. Returns `None` if the commit has no such
    /// output.
    pub fn source_of(&self, partition: PartitionId, mut position: u64) -> Option<RecordPosition> {
        // Convert the position to one that also counts the duplicates.
        for duplicate in self.duplicates_in(partition) {
            if duplicate.position <= position {
                position += 1;
            }
        }

        let index = u32::try_from(self.written.iter().position(|id| *id == partition)?).ok()?;
        let mut next = 0;
        for (number, range) in self.ranges.iter().enumerate() {
            let outputs = range.outputs.iter().filter(|(at, _)| *at == index);
            let each: u64 = outputs.map(|(_, count)| u64::from(*count)).sum();
            let all = each * u64::from(range.count);
            if position < next + all {
                let offset = range.from.checked_add((position - next) / each)?;
                return Some(RecordPosition { partition: self.source_at(number), offset });
            }
            next += all;
        }
        None
    }

    /// Encodes this value as a record to append to `_decisions`.
    pub fn encode(&self) -> Record {
        DECISIONS.record(Self::key_of(self.source), Some(self))
    }

    /// Returns the key of the records that have this [`source`](Self::source), so that a reader can
    /// skip those of other lanes without decoding them.
    pub fn key_of(source: PartitionId) -> Vec<u8> {
        let mut key = Vec::with_capacity(super::PARTITION_BYTES);
        super::put_partition(&mut key, source);
        key
    }

    /// Decodes the value of a record of `_decisions`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the value is missing or malformed.
    pub fn decode(value: Option<&[u8]>) -> Result<Self, Error> {
        DECISIONS.decode(value)?.ok_or_else(|| DECISIONS.bad("missing value"))
    }
}

/// The outcome of one attempt at a record, with the positions of its outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptOutcome {
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The outcome of the attempt.
    pub decision: Decision,
    /// The attempt's outputs, each as its partition and its index among the commit's outputs to
    /// that partition. Pass them to [`DecisionsRecord::stored`] to find where they are stored.
    pub outputs: Vec<(PartitionId, u64)>,
    /// A hash of the attempt's outputs; `None` unless the record is done and has outputs.
    pub hash: Option<u32>,
    /// Whether the record was handled as a redriven dead letter.
    pub is_redriven: bool,
    /// The attempt's activity on HTTP calls; `None` if the record had no call history.
    pub calls: Option<AttemptCalls>,
}

#[cfg(test)]
mod tests {
    use logmill_model::FailureReason;

    use super::*;

    const SOURCE: PartitionId = PartitionId::new(TopicId(16), 3);
    const A: PartitionId = PartitionId::new(TopicId(17), 0);
    const B: PartitionId = PartitionId::new(TopicId(18), 1);

    fn at(offset: u64) -> RecordPosition {
        RecordPosition { partition: SOURCE, offset: Offset(offset) }
    }

    #[test]
    fn a_stream_commit_has_the_partition_and_clocks_of_each_attempt() {
        let clocks = |processing, watermark| Clocks {
            processing: Timestamp(processing),
            watermark: Timestamp(watermark),
            held_ms: watermark / 10,
        };
        let other = |offset| RecordPosition { partition: B, ..at(offset) };
        let attempts = [
            (at(4), clocks(90, 40), true),
            (at(5), clocks(100, 50), false),
            (at(6), clocks(100, 50), false),
            (other(7), clocks(100, 50), false),
            (other(8), clocks(100, 51), false),
        ];
        let stream = Some(StreamDecisions::new(clocks(100, 50)));
        let mut decisions = DecisionsRecord { stream, ..decisions() };
        for (position, clocks, is_redriven) in attempts {
            decisions.begin(position, Some(clocks), is_redriven);
            decisions.push(position.offset, 1, Decision::Done, &[A], Some(9));
        }
        let read = DecisionsRecord::decode(decisions.encode().value.as_deref()).unwrap();
        let found =
            read.attempts().map(|found| (found.position, found.clocks.unwrap(), found.is_redriven));
        assert_eq!(found.collect::<Vec<_>>(), attempts);
        assert_eq!(read.ranges.len(), 4);
        assert_eq!(read.source_of(A, 3), Some(other(7)));
        assert_eq!(read.outcomes_at(other(8))[0].outputs, [(A, 4)]);
        assert!(read.outcomes_at(at(8)).is_empty() && read.reads(B) && !read.reads(A));
    }

    #[test]
    fn each_attempt_finds_the_results_of_its_claims() {
        let expected = [vec![], vec![(7, None), (8, Some(at(1)))], vec![], vec![(7, Some(at(3)))]];
        let mut decisions = decisions();
        for (offset, claims) in [2, 3, 4, 9].into_iter().zip(&expected) {
            decisions.push(Offset(offset), 1, Decision::Done, &[], None);
            for (key, claimant) in claims {
                decisions.push_claim(*key, *claimant);
            }
        }
        let read = DecisionsRecord::decode(decisions.encode().value.as_deref()).unwrap();
        let found = read.attempts().map(|attempt| {
            attempt.claims.iter().map(|claim| (claim.key, claim.claimant())).collect::<Vec<_>>()
        });
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert_eq!(read.ranges.len(), 2);
    }

    #[test]
    fn each_redriven_attempt_finds_its_dead_letter() {
        let letter = |offset| Some(RecordPosition { partition: B, ..at(offset) });
        let expected = [None, letter(7), None, letter(0)];
        let mut decisions = decisions();
        for (offset, letter) in [2, 3, 4, 3].into_iter().zip(expected) {
            decisions.push(Offset(offset), 1, Decision::Done, &[], None);
            if let Some(letter) = letter {
                decisions.push_dead_letter(letter);
            }
        }
        let read = DecisionsRecord::decode(decisions.encode().value.as_deref()).unwrap();
        let found: Vec<_> = read.attempts().map(|attempt| attempt.dead_letter).collect();
        assert_eq!(found, expected);
    }

    fn decisions() -> DecisionsRecord {
        DecisionsRecord::new(SOURCE, 2, Timestamp::ZERO)
    }

    #[test]
    fn decisions_have_golden_bytes() {
        let mut decisions = decisions();
        decisions.push(Offset(5), 1, Decision::Done, &[A], None);
        decisions.push(Offset(6), 1, Decision::Done, &[A], None);
        decisions.push(Offset(8), 3, Decision::DeadLettered(FailureReason::Trap), &[B], None);
        let record = decisions.encode();
        assert_eq!(record.key, Some(DecisionsRecord::key_of(decisions.source).into()));
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x17\x01\xa5\x00\x82\x10\x03\x01\x02\x02\x00\x03\x82\x82\x11\x00\x82\x12\x01\x04\x82\
               \x85\x05\x02\x01\x82\x00\x00\x81\x82\x00\x01\x85\x08\x01\x03\x82\x03\x03\x81\x82\x01\x01"[..]
        );
        assert_eq!(DecisionsRecord::decode(record.value.as_deref()), Ok(decisions));
        assert!(DecisionsRecord::decode(None).is_err());
        assert!(
            DecisionsRecord::decode(Some(b"\x17\x01\xa0")).is_err(),
            "it lacks required fields"
        );
        assert!(DecisionsRecord::decode(Some(b"\x17\x02\xa0")).is_err());
    }

    #[test]
    fn each_reason_has_a_number_and_decodes_to_itself() {
        for reason in FailureReason::ALL {
            for decision in [Decision::Retried(reason), Decision::DeadLettered(reason)] {
                assert_eq!(Decision::try_from(<(u8, u8)>::from(decision)), Ok(decision));
            }
        }
        for decision in
            [Decision::Done, Decision::Dropped, Decision::Duplicate, Decision::TooManyHops]
        {
            assert_eq!(Decision::try_from(<(u8, u8)>::from(decision)), Ok(decision));
        }
        assert!(
            Decision::try_from((u8::MAX, 0)).is_err() && Decision::try_from((2, u8::MAX)).is_err()
        );
    }

    #[test]
    fn each_record_finds_its_outputs_in_the_commit() {
        let mut decisions = decisions();
        decisions.push(Offset(10), 1, Decision::Done, &[A, B, A], None);
        decisions.push(Offset(11), 1, Decision::Done, &[A, B, A], None);
        decisions.push(Offset(12), 1, Decision::Dropped, &[], None);
        decisions.push(Offset(4), 2, Decision::Done, &[B], None);
        assert_eq!(
            decisions.ranges.len(),
            3,
            "adjacent records with the same outcome share a range"
        );
        let outputs = |offset| {
            let found = decisions.outcomes_at(at(offset));
            assert_eq!(found.len(), 1, "{offset}");
            found[0].outputs.clone()
        };
        assert_eq!(outputs(10), [(A, 0), (B, 0), (A, 1)]);
        assert_eq!(outputs(11), [(A, 2), (B, 1), (A, 3)]);
        assert_eq!(outputs(12), []);
        assert_eq!(outputs(4), [(B, 2)]);
        let source =
            |partition, place| decisions.source_of(partition, place).map(|source| source.offset.0);
        assert_eq!(
            [0, 1, 2, 3, 4].map(|position| source(A, position)),
            [10, 10, 11, 11, 0].map(|offset| (offset > 0).then_some(offset))
        );
        assert_eq!([0, 1, 2].map(|position| source(B, position)), [Some(10), Some(11), Some(4)]);
        assert_eq!(decisions.outcomes_at(at(9)).len() + decisions.outcomes_at(at(13)).len(), 0);
    }

    #[test]
    fn positions_skip_the_outputs_that_were_duplicates() {
        let mut decisions = decisions();
        for offset in 10..14 {
            decisions.push(Offset(offset), 1, Decision::Done, &[A, B], None);
        }
        let duplicate =
            |position| DuplicateOutput { written: 0, position, partition: 0, offset: Offset(7) };
        decisions.duplicates = vec![duplicate(0), duplicate(2)];
        let read = DecisionsRecord::decode(decisions.encode().value.as_deref()).unwrap();
        let dropped = StoredOutput::DuplicateOf(A, Offset(7));
        assert_eq!(
            [0, 1, 2, 3].map(|position| read.stored(A, position)),
            [dropped, StoredOutput::At(0), dropped, StoredOutput::At(1)]
        );
        assert_eq!(read.stored(B, 2), StoredOutput::At(2));
        let sources = [0, 1, 2].map(|position| read.source_of(A, position));
        assert_eq!(sources, [Some(at(11)), Some(at(13)), None]);
    }

    #[test]
    fn each_record_finds_the_hash_of_its_outputs() {
        let mut decisions = decisions();
        decisions.push(Offset(1), 1, Decision::Done, &[A], Some(11));
        decisions.push(Offset(2), 1, Decision::Done, &[A], Some(22));
        decisions.push(Offset(3), 1, Decision::Done, &[], None);
        decisions.push(Offset(4), 2, Decision::DeadLettered(FailureReason::Trap), &[B], None);
        decisions.push(Offset(5), 1, Decision::Done, &[A, B], Some(55));
        decisions.redriven.push(Offset(5));
        let read = DecisionsRecord::decode(decisions.encode().value.as_deref()).unwrap();
        assert_eq!(read, decisions);
        let outcome = |offset| read.outcomes_at(at(offset)).remove(0);
        let hashes = [1, 2, 3, 4, 5].map(|offset| outcome(offset).hash);
        assert_eq!(hashes, [Some(11), Some(22), None, None, Some(55)]);
        assert_eq!([4, 5].map(|offset| outcome(offset).is_redriven), [false, true]);
    }
}
