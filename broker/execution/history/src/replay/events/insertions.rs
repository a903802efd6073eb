//! Inserts attempts between the recorded ones: for records that a correction has added or moved,
//! and for late records.
//!
//! **Problem.** Such a record should have been handled at a point at which the lane did not have
//! it. Replaying the lane with new clocks would change the attempt in which each timer fires, and
//! so the identity of everything that the timers did.
//!
//! **Approach.** All recorded events keep their clocks. An inserted attempt runs between two of
//! them, with the clocks of the preceding ones.
//!
//! | Record | Arrives |
//! |---|---|
//! | Added or moved | After the preceding record of its partition. Before the following one, or before a clock passes it |
//! | Late | Before the watermark passes its event time |
//!
//! A record *arrives* at the point where the lane should have read it. As in a lane, it is then
//! *blocked* while an earlier record of its key is *open*, which means read but not finished. The
//! *head* of a source partition is its next added or moved record that has not arrived.
//!
//! **Invariant.** The point of an insertion depends only on the history before it and on the next
//! event, so every replay finds the same one. The exception is an addition at the end of the
//! history, whose point the repair stores with its outcome.
//!
//! A *restart point* is a place within a repair's range at which the repair stores its state, so
//! that later replays can start there.

use std::collections::{BTreeSet, HashMap, VecDeque};

use logmill_model::{
    Clocks, Correction, Csn, Offset, PartitionId, RecordView as _, TimeDomain, Timestamp, as_ms,
};
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::limits::TABLE_DELAY;
use logmill_state::internal::RecordPosition;
use serde::{Deserialize, Serialize};

use super::open_records::{OpenRecords, OrderingKey};
use super::{Attempt, Event, QueuedEvent};
use crate::corrected::{CorrectedRecord, InsertionKey};
use crate::limits::INSERTIONS_BLOCKED_MAX;
use crate::replay::amendments::AmendmentKey;
use crate::replay::analysis::{AttemptSpan, LaneAnalysis, LateRecord};
use crate::replay::history::{HistoryReader, StoredRecord};
use crate::replay::inputs::skew_ms;
use crate::replay::job::Job;
use crate::replay::place::{EffectPlace, LanePlace, LogPlace};
use crate::replay::{Result, rejected};
use crate::spill::{SpillMap, key_of};

/// An added, moved or late record that has arrived in the lane, and is attempted as soon as no
/// earlier record of its key is open.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    pub(super) position: RecordPosition,
    /// The details of a late record. `None` for a record that arrives because it was added or
    /// moved.
    pub(super) late: Option<LateRecord>,
    /// The time at which the record would have been appended.
    time: Timestamp,
    /// The clocks that a stream module sees in the record's attempt. `None` for other modules.
    pub(super) clocks: Option<Clocks>,
    /// A number that increases in the order in which records arrive, and so orders this one among
    /// the open records of its key.
    number: u64,
    /// The hash of the key whose order the lane keeps. `None` if the record waits for no other.
    ordering_key: Option<OrderingKey>,
}

/// The progress of a lane's insertions. A repair stores it, so that later replays can start in the
/// middle of its range.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::replay) struct InsertionProgress {
    inputs: Vec<InputProgress>,
    /// The position in the lane's history after the last event or insertion.
    place: LanePlace,
    /// For a stream module, the clocks by which all timers have fired, except those of keys with open records.
    clocks: Option<Clocks>,
}

/// The progress of inserting the added and moved records of one source partition.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct InputProgress {
    source: PartitionId,
    /// The sort key, in the corrected view, from which the added and moved records have not arrived
    /// yet.
    next: InsertionKey,
    /// Added and moved records that are older than this precede the replay, and are not inserted.
    since: Timestamp,
}

/// The next added or moved record of a source partition.
struct Head {
    key: InsertionKey,
    record: CorrectedRecord,
    /// The position in the lane's history at which an earlier repair has inserted the record, if
    /// any has.
    earlier_place: Option<LanePlace>,
}

/// Decides where the added, moved and late records of one lane are inserted among its recorded
/// events.
pub(super) struct Insertions {
    progress: InsertionProgress,
    /// The head of each source partition, in the order of `progress.inputs`. It is `None` once all
    /// the partition's added and moved records have arrived.
    heads: Vec<Option<Head>>,
    /// The last commit of the lane that has had an event.
    last_commit: Csn,
    /// The next late record to arrive, in the order of event time.
    next_late: Option<LateRecord>,
    /// The records that have arrived, so that one which is both late and added or moved arrives
    /// only once. `None` if the lane has no late records.
    inserted: Option<SpillMap<()>>,
    open: OpenRecords,
    /// The arrivals that wait behind open records, by ordering key and in the order of arrival.
    blocked: HashMap<OrderingKey, VecDeque<Arrival>>,
    blocked_count: usize,
    /// The keys whose first blocked arrival is no longer preceded by an open record.
    unblocked_keys: BTreeSet<OrderingKey>,
    has_event_time: bool,
    /// How far the clock of the shard that wrote a record may be ahead of this shard's, in
    /// milliseconds.
    skew_ms: u64,
    /// Reads the late records.
    reader: HistoryReader,
    /// The time from which this replay inserts attempts. Attempts that earlier repairs inserted
    /// before it are outside the replay.
    pub(super) since: Timestamp,
}

impl Insertions {
    /// Prepares the insertions from the start of a lane's span, the part of its history that is
    /// replayed. Returns `None` if the lane's replay inserts nothing.
    pub(super) fn new(
        job: &Job,
        analysis: &LaneAnalysis,
        consumer: &Consumer,
    ) -> Result<Option<Self>> {
        let (Some(begins_at), Some(span)) = (analysis.plan.begins_at, &analysis.span) else {
            return Ok(None);
        };

        // The first input of a stream module is its timers partition, which has no corrections.
        let inputs = &consumer.inputs[usize::from(consumer.stream.is_some())..];
        let sources = Vec::from_iter(inputs.iter().map(|input| input.source));
        let reader = || HistoryReader::from_start(job);
        // A repair has waited until the lane has read the predecessors of all added records.
        let first_unread = |source| span.first_attempted(source).unwrap_or(Offset(u64::MAX));
        let starts = sources.iter().map(|source| (*source, first_unread(*source)));
        let next_late = analysis.late.after(None)?;
        let has_event_time =
            consumer.stream.as_ref().is_some_and(|stream| !stream.spec.event_time.is_none());

        let mut insertions = Self {
            progress: InsertionProgress::at_start(analysis, span, begins_at, &sources),
            heads: Vec::new(),
            last_commit: span.previous_commit,
            next_late,
            inserted: next_late.map(|_| SpillMap::new(&job.db)),
            open: OpenRecords::new(consumer.spec().policy.order, reader(), starts),
            blocked: HashMap::new(),
            blocked_count: 0,
            unblocked_keys: BTreeSet::new(),
            has_event_time,
            skew_ms: skew_ms(&job.db),
            reader: reader(),
            since: begins_at,
        };
        insertions.load_heads(analysis)?;
        Ok(Some(insertions))
    }

    /// Returns the progress for a restart point to store. Returns `None` while an arrival is
    /// blocked, because the progress cannot describe that.
    pub(super) fn progress(&self) -> Option<InsertionProgress> {
        (self.blocked_count == 0).then(|| self.progress.clone())
    }

    /// Continues from the progress that a restart point has stored.
    pub(super) fn restore(
        &mut self,
        analysis: &LaneAnalysis,
        mut stored: InsertionProgress,
    ) -> Result<()> {
        for input in &mut self.progress.inputs {
            if let Some(known) = stored.inputs.iter().find(|known| known.source == input.source) {
                *input = *known;
            }
        }

        stored.inputs = std::mem::take(&mut self.progress.inputs);
        self.since = stored.place.time.plus_ms(1);
        self.progress = stored;
        self.load_heads(analysis)
    }

    /// Returns the number of arrivals that wait behind open records.
    pub(super) fn blocked_count(&self) -> usize {
        self.blocked_count
    }

    /// Returns the number of source partitions whose next added or moved record has not arrived. At
    /// the end of the history, such a record waits for a preceding one that has had no attempt.
    pub(super) fn waiting_sources(&self) -> usize {
        self.heads.iter().flatten().count()
    }

    /// Frees the batches that the readers have cached.
    pub(super) fn shrink(&mut self) {
        self.open.shrink();
        self.reader.shrink();
    }

    fn load_heads(&mut self, analysis: &LaneAnalysis) -> Result<()> {
        let heads = self.progress.inputs.iter().map(|input| input.head(analysis));
        self.heads = heads.collect::<Result<_>>()?;
        Ok(())
    }

    /// Takes the next record that must be attempted before the event `next`, and returns it with
    /// the place of its attempt. `next` is `None` at the end of the history, whose last commit is
    /// `end`.
    pub(super) fn take_due(
        &mut self,
        analysis: &LaneAnalysis,
        next: Option<&QueuedEvent>,
        end: Csn,
    ) -> Result<Option<(Arrival, EffectPlace)>> {
        loop {
            if let Some(arrival) = self.take_unblocked(next) {
                return Ok(Some((arrival, self.place_of(&arrival, next, end))));
            }

            let arrived = match self.take_placed(analysis, next)? {
                Some(arrived) => Some(arrived),
                None => self.take_late(analysis, next)?,
            };
            let Some(arrival) = arrived else { return Ok(None) };

            if let Some(inserted) = &self.inserted {
                if inserted.get(&key_of(arrival.position))?.is_some() {
                    continue;
                }
                inserted.insert(&key_of(arrival.position), &())?;
            }

            match arrival.ordering_key {
                Some(key)
                    if self.open.first_arrival(key).is_some()
                        || self.blocked.contains_key(&key) =>
                {
                    self.block(key, arrival)?;
                }
                _ => return Ok(Some((arrival, self.place_of(&arrival, next, end)))),
            }
        }
    }

    /// Takes the earliest added or moved record that arrives before the event `next`.
    fn take_placed(
        &mut self,
        analysis: &LaneAnalysis,
        next: Option<&QueuedEvent>,
    ) -> Result<Option<Arrival>> {
        let mut earliest: Option<(Timestamp, usize)> = None;
        for input in 0..self.heads.len() {
            if let Some(time) = self.due_time(analysis, input, next)?
                && earliest.is_none_or(|(other, _)| time < other)
            {
                earliest = Some((time, input));
            }
        }
        let Some((time, input)) = earliest else { return Ok(None) };

        let source = self.progress.inputs[input].source;
        let record = self.pass_head(analysis, input)?;
        let content = record.content().expect("an inserted record has content");
        Ok(Some(Arrival {
            position: RecordPosition { partition: source, offset: record.id },
            late: None,
            time,
            clocks: self.clocks_at(time, next),
            number: self.open.next_arrival(),
            ordering_key: self.open.ordering_key(content.key()),
        }))
    }

    /// Takes the head of the source partition with the index `input`, and loads the next one.
    fn pass_head(&mut self, analysis: &LaneAnalysis, input: usize) -> Result<CorrectedRecord> {
        let Head { key, record, .. } = self.heads[input].take().expect("the input has a head");
        self.progress.inputs[input].next = key.next();
        self.heads[input] = self.progress.inputs[input].head(analysis)?;
        Ok(record)
    }

    /// Returns the append time of a source partition's head if the head arrives before the event
    /// `next`. Drops the heads that lie among records which a reset has skipped.
    #[inline]
    fn due_time(
        &mut self,
        analysis: &LaneAnalysis,
        input: usize,
        next: Option<&QueuedEvent>,
    ) -> Result<Option<Timestamp>> {
        let source = self.progress.inputs[input].source;
        while let Some(head) = &self.heads[input] {
            let time = head.record.time;
            let before = head.key.before();
            // The offset of the record in `next`, if that follows the head in its partition.
            let successor =
                next.and_then(|next| next.offset_in(source)).filter(|offset| *offset >= before);
            if successor.is_none() && next.is_some_and(|next| !self.is_passed_by(head, next)) {
                return Ok(None);
            }

            // The head arrives only once the lane has read all records before it.
            let position = RecordPosition { partition: source, offset: before };
            if self.open.open_waiting_before(position)? {
                return Ok(Some(time));
            }
            let Some(successor) = successor else { return Ok(None) };
            // An operator has skipped the records on both sides, and so this one too.
            let was_reset = analysis.inputs.partition(source).is_some_and(|input| input.was_reset);
            if !was_reset || successor == before {
                return Ok(Some(time));
            }
            self.pass_head(analysis, input)?;
        }
        Ok(None)
    }

    /// Whether the event `next` happened after an added or moved record would have arrived, judging
    /// by the event's time and clocks.
    fn is_passed_by(&self, head: &Head, next: &QueuedEvent) -> bool {
        let time = head.record.time;
        if head.earlier_place.is_some_and(|place| place.time >= time && place < next.place.lane) {
            return true;
        }

        let clocks = match &next.event {
            Event::Reset | Event::Erase(_) => return false,
            // A lane copies a row within `TABLE_DELAY`, so these rows were written after the
            // record.
            Event::Rows(rows) => {
                return !rows.is_empty() && next.now > time.plus_ms(2 * as_ms(TABLE_DELAY));
            }
            Event::Attempt(Attempt { clocks: None, .. }) => return next.now > time,
            Event::Attempt(Attempt { timer: Some(timer), .. })
                if timer.domain == TimeDomain::Processing || !self.has_event_time =>
            {
                return timer.at >= time;
            }
            Event::Attempt(Attempt { clocks: Some(clocks), .. })
            | Event::Advance { clocks, .. } => clocks,
        };
        // The watermark of an earlier stage passes a record only after the commit that has written it.
        let raises_watermark = self.has_event_time
            && self.progress.clocks.is_some_and(|settled| clocks.watermark > settled.watermark)
            && next.place.lane.time.plus_ms(self.skew_ms) >= time;
        raises_watermark || clocks.get(TimeDomain::Processing) > time
    }

    /// Returns the clocks for a record that arrives at `time`: those of the preceding events, with
    /// the processing time advanced as far as the event `next` allows. Returns `None` unless this
    /// is a stream module.
    fn clocks_at(&self, time: Timestamp, next: Option<&QueuedEvent>) -> Option<Clocks> {
        let settled = self.progress.clocks?;
        let limit =
            next.and_then(QueuedEvent::clocks).filter(|next| next.processing >= settled.processing);
        let now = limit.map_or(time, |limit| time.min(limit.processing));
        let complete = limit.map_or(time, |limit| time.min(limit.get(TimeDomain::Processing)));
        let mut clocks = settled.advanced(now, complete);
        if !self.has_event_time {
            clocks.watermark = clocks.watermark.max(complete);
        }
        Some(clocks)
    }

    /// Takes the next late record if the watermark of the event `next` would pass its event time.
    fn take_late(
        &mut self,
        analysis: &LaneAnalysis,
        next: Option<&QueuedEvent>,
    ) -> Result<Option<Arrival>> {
        let Some(next) = next.filter(|next| next.history_ts == analysis.late.history_ts) else {
            return Ok(None);
        };
        let is_passed = |late: &mut LateRecord| {
            next.clocks().is_some_and(|clocks| clocks.watermark > late.event_ts)
        };
        while let Some(late) = self.next_late.take_if(is_passed) {
            self.next_late = analysis.late.after(Some(&late))?;
            let Some(stored) = self.read(analysis, late.position)? else { continue };
            return Ok(Some(Arrival {
                position: late.position,
                late: Some(late),
                time: next.place.lane.time,
                clocks: self.progress.clocks,
                number: self.open.next_arrival(),
                ordering_key: self.open.ordering_key(stored.record.key()),
            }));
        }
        Ok(None)
    }

    /// Reads a record of the corrected view. Returns `None` if it is retracted or no longer retained.
    pub(super) fn read(
        &mut self,
        analysis: &LaneAnalysis,
        position: RecordPosition,
    ) -> Result<Option<StoredRecord>> {
        match analysis.inputs.get(position)? {
            Some(corrected) => Ok(StoredRecord::from_corrected(&corrected)),
            None => self.reader.record(position),
        }
    }

    /// Queues an arrival behind the open records of its key. Fails if [`INSERTIONS_BLOCKED_MAX`]
    /// arrivals are blocked already.
    fn block(&mut self, key: OrderingKey, arrival: Arrival) -> Result<()> {
        if self.blocked_count == INSERTIONS_BLOCKED_MAX {
            return Err(rejected(format!(
                "more than {INSERTIONS_BLOCKED_MAX} added or late records wait behind records that awaited a retry; choose a later start"
            )));
        }
        self.blocked.entry(key).or_default().push_back(arrival);
        self.blocked_count += 1;
        Ok(())
    }

    /// Takes a blocked arrival that no open record precedes any more, if it must be attempted
    /// before the event `next`.
    fn take_unblocked(&mut self, next: Option<&QueuedEvent>) -> Option<Arrival> {
        let key = self.unblocked_keys.iter().copied().find(|key| match next {
            Some(next) => self.must_precede(*key, &self.blocked[key][0], next),
            None => self.open.first_arrival(*key).is_none(),
        })?;
        let arrival = self.blocked.get_mut(&key)?.pop_front()?;
        self.blocked_count -= 1;
        self.update_unblocked(key);
        Some(arrival)
    }

    /// Whether an unblocked arrival must be attempted before the event `next`. In a stream module
    /// it waits as long as possible, since the lane must first fire the timers of its key that
    /// waited for the same open record.
    fn must_precede(&self, key: OrderingKey, arrival: &Arrival, next: &QueuedEvent) -> bool {
        let Some(own) = arrival.clocks else { return true };
        match &next.event {
            Event::Attempt(attempt) => {
                let is_due_earlier =
                    attempt.timer.as_ref().is_some_and(|timer| timer.due().has_passed(own));
                self.open.ordering_key(attempt.key()) == Some(key) && !is_due_earlier
            }
            Event::Advance { clocks, .. } => {
                let is_behind = own.latest(*clocks) == own && *clocks != own;
                !is_behind && self.open.first_arrival(key).is_none()
            }
            Event::Reset => true,
            Event::Rows(_) | Event::Erase(_) => false,
        }
    }

    /// Updates whether a key's first blocked arrival may proceed, because no open record precedes
    /// it any more. Call this after the key's open records or blocked arrivals have changed.
    fn update_unblocked(&mut self, key: OrderingKey) {
        let first = self.blocked.get(&key).and_then(VecDeque::front).map(|arrival| arrival.number);
        match first {
            Some(first) if self.open.first_arrival(key).is_none_or(|open| open > first) => {
                self.unblocked_keys.insert(key);
            }
            Some(_) => {
                self.unblocked_keys.remove(&key);
            }
            None => {
                self.unblocked_keys.remove(&key);
                self.blocked.remove(&key);
            }
        }
    }

    /// Assigns the place of an attempt that is inserted before the event `next`, and advances the
    /// progress to it. `end` is the last commit of the history.
    fn place_of(&mut self, arrival: &Arrival, next: Option<&QueuedEvent>, end: Csn) -> EffectPlace {
        let between = |before| LogPlace { after: self.last_commit, before, within: None };
        let time = arrival.time.max(self.progress.place.time);
        let place = match next {
            // The attempt joins the commit of `next` if that commit has already begun, or is not
            // later than the attempt.
            Some(next)
                if next.place.log.before <= self.last_commit || next.place.lane.time <= time =>
            {
                EffectPlace { lane: LanePlace { extra: 0, ..next.place.lane }, log: next.place.log }
            }
            Some(next) => {
                let lane = self.progress.place.advanced_to(time);
                EffectPlace { lane, log: between(next.place.log.before) }
            }
            None => EffectPlace {
                lane: self.progress.place.advanced_to(time),
                log: between(end.next()),
            },
        };

        self.progress.place = place.lane;
        if let Some((settled, own)) = self.progress.clocks.as_mut().zip(arrival.clocks) {
            *settled = settled.latest(own);
        }
        place
    }

    /// Advances the progress past a recorded event. All arrivals that are due before the event must
    /// have been taken.
    pub(super) fn note_event(
        &mut self,
        analysis: &LaneAnalysis,
        queued: &QueuedEvent,
    ) -> Result<()> {
        self.last_commit = self.last_commit.max(queued.place.log.before);
        self.progress.place = LanePlace { extra: 0, ..queued.place.lane };

        let mut settled = None;
        match &queued.event {
            Event::Reset => self.progress.clocks = self.progress.clocks.map(|_| Clocks::default()),
            Event::Advance { clocks, .. } => settled = Some(*clocks),
            Event::Attempt(attempt) if attempt.recorded.is_some() => {
                self.progress.place.attempts += 1;
                if attempt.timer.is_none() && !attempt.is_redriven() {
                    settled = attempt.clocks;
                }
                self.note_attempt(analysis, attempt)?;
            }
            Event::Attempt(_) | Event::Rows(_) | Event::Erase(_) => {}
        }
        if let Some((clocks, settled)) = self.progress.clocks.as_mut().zip(settled) {
            *clocks = clocks.latest(settled);
        }
        Ok(())
    }

    /// Opens or closes the record of a recorded attempt, depending on whether the attempt is its
    /// last, and unblocks the arrivals that waited for it.
    fn note_attempt(&mut self, analysis: &LaneAnalysis, attempt: &Attempt) -> Result<()> {
        let position = attempt.position;
        if attempt.timer.is_none() && attempt.is_first() {
            self.open.note_read(position)?;
        }
        let runs_again =
            attempt.recorded.as_ref().is_some_and(|recorded| recorded.decision.runs_again());
        if !runs_again && self.open.is_empty() && self.blocked_count == 0 {
            return Ok(());
        }

        let key = self.open.ordering_key(attempt.key());
        if let Some(key) = key
            && let Some(blocked) = self.blocked.get_mut(&key)
            && let Some(own) = blocked.iter().position(|arrival| arrival.position == position)
        {
            // The record has reached its recorded attempt, so it must not have another.
            blocked.remove(own);
            self.blocked_count -= 1;
            self.update_unblocked(key);
        }

        match key {
            Some(key) if runs_again && !analysis.is_abandoned(position) => {
                self.open.open(position, key)
            }
            _ => {
                if let Some(key) = self.open.close(position) {
                    self.update_unblocked(key);
                }
            }
        }
        Ok(())
    }
}

impl InsertionProgress {
    /// Returns the progress at the start of a span, for a replay that begins at the time
    /// `begins_at`.
    fn at_start(
        analysis: &LaneAnalysis,
        span: &AttemptSpan,
        begins_at: Timestamp,
        sources: &[PartitionId],
    ) -> Self {
        let mut inputs = Vec::new();
        for &source in sources {
            let Some(input) = analysis.inputs.partition(source) else { continue };
            // A lane that begins to read within the span gets the records of earlier times too.
            let since =
                if begins_at <= input.progress.start_ts { Timestamp::ZERO } else { begins_at };
            let next = InsertionKey::first_before(input.progress.start);
            inputs.push(InputProgress { source, next, since });
        }
        let place = LanePlace { time: begins_at.min(span.start_ts), attempts: 0, extra: 0 };
        Self { inputs, place, clocks: span.clocks }
    }
}

impl InputProgress {
    /// Finds the partition's head: the first added or moved record that has not arrived yet, and
    /// that the lane would have read within the replay.
    fn head(&self, analysis: &LaneAnalysis) -> Result<Option<Head>> {
        let Some(input) = analysis.inputs.partition(self.source) else { return Ok(None) };
        let mut next = self.next;
        while let Some((key, record)) = input.index.first_insertion_from(next)? {
            next = key.next();
            if record.time < self.since || !analysis.would_have_read(self.source, key, record.time)
            {
                continue;
            }

            let mut earlier_place = None;
            if Correction::is_added_id(record.id) {
                let position = RecordPosition { partition: self.source, offset: record.id };
                let key = AmendmentKey::for_addition(position, input.progress.start_ts);
                let amendment = analysis.amendments.get(key.parts())?;
                earlier_place = amendment.and_then(|amendment| amendment.place);
            }
            return Ok(Some(Head { key, record, earlier_place }));
        }
        Ok(None)
    }
}
