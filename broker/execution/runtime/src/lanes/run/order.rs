//! Decides which call of a run is next.
//!
//! Due parked records come first, up to their share of the run, then new ones. Of several partitions, the batch that was committed first
//! is next, unless another one is entirely earlier in event time. In a stream module's lane,
//! the entries that are due by a record's clocks precede it.

use std::borrow::Cow;
use std::collections::VecDeque;

use itertools::Itertools as _;
use logmill_log::StoredBatch;
use logmill_model::{Clocks, LaneId, Offset, Timestamp};
use logmill_state::delivery::{
    Admission, AttemptResult, InputOffset, LaneDelivery as _, Settlement, align_keys,
};
use logmill_state::fingerprints;
use logmill_state::internal::ParkedRecord;

use super::records::OpenBatch;
use super::{Run, record_info};
use crate::lanes::blocker::Blocker;
use crate::lanes::call::Call;
use crate::lanes::read::{Batches, DueRecord, InBatch, NewBatch, NewBatches};
use crate::lanes::store::DueEntry;
use crate::lanes::stream::TIMERS;
use crate::limits::{IN_FLIGHT_RECORDS_MAX, RUN_BYTES_MAX};
use crate::modules::in_flight::{InFlightRanges, RUN_SLOTS, Slot};

/// The records that a run has yet to handle.
#[derive(Default)]
pub(in crate::lanes) struct RunOrder {
    /// The time that the module sees in all calls.
    pub(super) now: Timestamp,
    pub(super) is_over: bool,
    /// Whether any record may be parked. While none is, a new record costs no hash or lookup.
    pub(super) has_parked: bool,
    /// Whether the run has parked a suspect. That must be durable before the next call, which may crash too.
    pub(super) has_isolated: bool,
    /// Whether untried parked records are ready, but left to the next run. Parking more records behind
    /// them would keep their key's queue from ever draining.
    has_backlog: bool,
    /// The redriven records that the run has handled, and the new ones that it has parked.
    redriven: usize,
    newly_parked: usize,
    due: VecDeque<DueRecord>,
    due_batches: Vec<StoredBatch>,
    /// The batch of the last due record, by its index.
    open_due: Option<(usize, OpenBatch)>,
    /// The last redriven record that has let a backlog of due entries go first.
    behind_backlog: Option<InputOffset>,
    /// `None` if the run handles only due records.
    new: Option<NewBatches>,
    /// The batch of the next new record, and its input.
    open: Option<(usize, OpenBatch)>,
    /// Whether the due records are done, and whether the new ones are.
    is_past_due: bool,
    is_past_new: bool,
    /// For records and for timers: the slot in the in-flight file, and the input and end of its note.
    notes: [Option<(Option<Slot>, InputOffset)>; RUN_SLOTS],
}

impl RunOrder {
    /// Whether a new record whose key is blocked may be parked. Otherwise it ends the run, and all
    /// later records wait with it.
    ///
    /// A redrive can take minutes, so its backlog must not stop the lane. It still drains, since a run
    /// parks only one record for every two that it has redriven.
    fn may_park(&self) -> bool {
        !self.has_backlog || 2 * self.newly_parked < self.redriven
    }

    fn has_new_batches(&self) -> bool {
        let mut inputs = self.new.iter().flat_map(|new| &new.inputs);
        inputs.any(|unread| !unread.batches.is_empty())
    }
}

impl Run {
    /// Takes the records that the lane has read.
    pub(super) fn start(&mut self, batches: Batches, now: Timestamp) -> Result<(), Blocker> {
        let Batches { due, due_batches, missing, new, tables } = batches;
        self.order = RunOrder {
            now,
            has_parked: self.deliveries.has_open(),
            due: due.into(),
            due_batches,
            new,
            ..RunOrder::default()
        };
        missing.into_iter().for_each(|record| self.remove_missing(record));
        self.start_stream(tables)
    }

    /// Replaces `call` by the next one, in place: moving it would cost more than a small module does. `None`
    /// at the end of the run.
    #[inline]
    pub(super) fn next_call(&mut self, call: &mut Option<Call>) -> Result<(), Blocker> {
        *call = None;
        while call.is_none() && !self.order.is_over {
            if self.order.is_past_due {
                self.step_new(call)?;
            } else {
                *call = self.step_due()?;
            }
        }
        Ok(())
    }

    /// Leaves the remaining due records to the next run if they have had their share and new ones wait.
    #[inline]
    pub(super) fn share_with_new_records(&mut self) {
        if !self.order.due.is_empty()
            && self.order.has_new_batches()
            && self.budget.ends_due_share(&self.result)
        {
            self.order.due.clear();
        }
    }

    /// Takes one step among the due records. Returns `None` if it has led to no call.
    #[inline(never)]
    fn step_due(&mut self) -> Result<Option<Call>, Blocker> {
        let now = self.order.now;
        let Some(DueRecord { at, in_batch }) = self.order.due.front().copied() else {
            self.order.is_past_due = true;
            self.order.is_over = self.order.new.is_none();
            self.order.open_due = None;
            align_keys(&mut self.deliveries);
            self.order.has_backlog = self.deliveries.has_untried_ready();
            self.release_entries();
            return Ok(None);
        };
        // When a record fails again, later records with its key are no longer due.
        let parked = self.deliveries[at.input].parked_record(at.offset);
        let Some(parked) = parked.filter(|_| self.deliveries.is_due(at, now)).cloned() else {
            self.order.due.pop_front();
            return Ok(None);
        };
        let key_clocks = self.stream.as_ref().and_then(|_| self.deliveries.key_clocks(at));
        // A redriven record or timer has the lane's clocks, unless parked records hold those of its key.
        let has_lane_clocks = self.stream.is_some() && key_clocks.is_none();
        if has_lane_clocks && let Some(entry) = self.catch_up(at)? {
            return self.take_entry(entry, self.lane_clocks().unwrap_or_default());
        }
        let clocks = key_clocks.or_else(|| self.lane_clocks());
        if let Some(clocks) = clocks.filter(|_| has_lane_clocks || at.input != TIMERS)
            && let Some(entry) = self.next_entry_before(&parked, clocks)?
        {
            return self.take_entry(entry, clocks);
        }
        self.order.due.pop_front();
        let call = match in_batch {
            Some(in_batch) => self.call_from_batch(at, in_batch, &parked)?,
            None => Some(self.call_from_history(at)?),
        };
        let Some(mut call) = call else {
            self.remove_missing(at);
            return Ok(None);
        };
        call.history = self.open_history(at, &parked)?;
        if let Some(failed) = parked.failed {
            call.retry(now, *failed);
        }
        self.order.redriven += usize::from(parked.place.is_some());
        self.note(at, false);
        Ok(Some(self.context.with_clocks(call, clocks.unwrap_or_default())))
    }

    /// Builds the call of a parked record from its source or its dead letter. Returns `None` if compaction has removed it.
    fn call_from_batch(
        &mut self,
        at: InputOffset,
        InBatch { batch, offset }: InBatch,
        parked: &ParkedRecord,
    ) -> Result<Option<Call>, Blocker> {
        let open = match self.order.open_due.take_if(|(index, _)| *index == batch) {
            Some((_, open)) => open,
            None => self.budget.open(&self.order.due_batches[batch])?,
        };
        let (_, open) = self.order.open_due.insert((batch, open));
        let Some((_, record)) = open.take_from(offset).filter(|(found, _)| *found == offset) else {
            return Ok(None);
        };
        let call = Call::new(at, &open.envelope, record, self.order.now);
        Ok(Some(if parked.place.is_some() { call.into_redriven() } else { call }))
    }

    /// Advances the clocks before a redriven record or timer, since those of an idle lane are as old as its
    /// last run. Returns the next due entry of another key: a backlog of them would otherwise all be held.
    fn catch_up(&mut self, redriven: InputOffset) -> Result<Option<DueEntry>, Blocker> {
        let Some(new) = &self.order.new else { return Ok(None) };
        if new.is_known(&self.deliveries) {
            self.advance_processing_time(new.oldest_append_ts());
        }
        self.advance_watermark();
        let Some(clocks) = self.lane_clocks().filter(|clocks| self.has_entry_backlog(*clocks))
        else {
            return Ok(None);
        };
        // Earlier calls of this run may have freed keys, whose held entries precede their other ones.
        if self.order.behind_backlog.replace(redriven) != Some(redriven) {
            self.release_entries();
        }
        self.next_entry(clocks)
    }

    /// The clocks of a stream module's lane.
    fn lane_clocks(&self) -> Option<Clocks> {
        self.stream.as_ref().map(|stream| stream.progress.clocks)
    }

    /// Takes one step among the new records and the due entries. Sets `next` if it leads to a call.
    #[inline]
    fn step_new(&mut self, next: &mut Option<Call>) -> Result<(), Blocker> {
        if self.is_at_call_limit() {
            self.order.is_over = true;
            return Ok(());
        }
        if self.order.open.is_none() && !self.order.is_past_new {
            self.open_next()?;
        }
        let clocks = self.lane_clocks();
        if let Some(clocks) = clocks
            && let Some(entry) = self.next_entry(clocks)?
        {
            *next = self.take_entry(entry, clocks)?;
            return Ok(());
        }
        let Some((input, open)) = self.order.open.as_mut().filter(|_| !self.order.is_over) else {
            self.order.is_over = true;
            return Ok(());
        };
        let input = *input;
        let Some((offset, record)) = open.take_from(self.deliveries[input].cursor().next) else {
            // It may be a marker or aborted, or compaction may have removed its last records.
            self.deliveries[input].skip_to(open.envelope.end_offset());
            self.order.open = None;
            self.order.is_over = self.budget.decompressed >= RUN_BYTES_MAX;
            return Ok(());
        };
        let at = InputOffset { input, offset };
        let call = next.insert(Call::new(at, &open.envelope, record, self.order.now));
        self.context.set_clocks(call, clocks.unwrap_or_default());
        let admission = match self.order.has_parked {
            _ if self.is_suspect(at) => Admission::Later,
            _ if self.order.has_isolated => Admission::Full,
            true => self.deliveries.admission(record_info(offset, &call.record).key),
            false => Admission::Now,
        };
        match admission {
            Admission::Now if self.note(at, true) => self.prefetch(),
            Admission::Now => {}
            Admission::Later if self.order.may_park() => self.park(call),
            Admission::Later | Admission::Full => self.order.is_over = true,
        }
        if admission != Admission::Now {
            *next = None;
        }
        Ok(())
    }

    /// Opens the next batch, if it is known to be next, and advances the clocks to it.
    fn open_next(&mut self) -> Result<(), Blocker> {
        let Some(new) = &self.order.new else { return Ok(()) };
        if let Some(stream) = &self.stream {
            stream.follow_batches(new, &mut self.deliveries);
        }
        let NewBatches { inputs, cut } = new;
        let is_known = new.is_known(&self.deliveries);
        let oldest = new.oldest_append_ts();
        let fronts = inputs.iter().enumerate();
        let fronts = fronts.filter_map(|(input, unread)| Some((input, unread.batches.first()?)));
        // After the cut, a partition that was not read may have an earlier commit.
        let next =
            self.choose(fronts.filter(|(_, batch)| is_known && batch.stored.envelope.csn <= *cut));
        let next = next.zip(self.order.new.as_mut());
        match next.and_then(|(input, new)| Some((input, new.inputs[input].batches.pop_front()?))) {
            Some((input, batch)) => {
                self.order.open = Some((input, self.budget.open(&batch.stored)?))
            }
            None => self.order.is_past_new = true,
        }
        if is_known {
            self.advance_processing_time(oldest);
        }
        self.advance_watermark();
        Ok(())
    }

    /// Of the next batches of the inputs, returns the input of the one that was committed first, so that a
    /// response follows its request. But if sources were loaded one after the other, the watermark would then
    /// wait for the last. So an input that is behind all those with earlier commits goes first, if its whole
    /// batch is earlier than the event time that each of them has reached.
    fn choose<'a>(&self, fronts: impl Iterator<Item = (usize, &'a NewBatch)>) -> Option<usize> {
        let csn = |(_, batch): &(usize, &NewBatch)| batch.stored.envelope.csn;
        let Some(stream) =
            self.context.stream.as_ref().filter(|stream| !stream.spec.event_time.is_none())
        else {
            return fronts.min_by_key(csn).map(|(input, _)| input);
        };
        let reached = |input: usize| self.deliveries[input].cursor().event_ts;
        let mut fronts = fronts.sorted_by_key(csn);
        let (mut chosen, _) = fronts.next()?;
        let mut lowest = reached(chosen);
        for (input, batch) in fronts {
            if reached(input) < lowest && batch.latest_event_ts(&stream.spec.event_time) < lowest {
                chosen = input;
            }
            lowest = lowest.min(reached(input));
        }
        Some(chosen)
    }

    pub(super) fn is_suspect(&self, at: InputOffset) -> bool {
        self.suspects.iter().any(|(input, range)| *input == at.input && range.contains(&at.offset))
    }

    /// Parks a new record or timer without an attempt.
    pub(super) fn park(&mut self, call: &Call) {
        let InputOffset { input, offset } = call.at;
        let info = || record_info(offset, &call.record);
        self.deliveries[input].settle(offset, AttemptResult::Released, info);
        self.order.has_parked = true;
        self.order.newly_parked += 1;
        self.order.has_isolated |= self.is_suspect(call.at);
        self.arrive(call, &Settlement::Retry);
        self.count_record();
    }

    fn remove_missing(&mut self, at: InputOffset) {
        if let Some(dead_letter) = self.deliveries[at.input].remove_missing(at.offset) {
            self.context.inputs[at.input].report_lost(at.offset, dead_letter, self.order.now);
        }
    }

    /// Notes that a record is in flight. The note of a new one covers those that follow it. Returns
    /// `false` if an earlier note has covered it.
    pub(super) fn note(&mut self, at: InputOffset, is_new: bool) -> bool {
        let is_timer = self.stream.is_some() && at.input == TIMERS;
        let note = &mut self.order.notes[usize::from(is_timer)];
        if is_new && note.as_ref().is_some_and(|(_, end)| end.input == at.input && at < *end) {
            return false;
        }
        let slot = note.take().map_or_else(|| self.context.in_flight.slot(), |(slot, _)| slot);
        let end = Offset(at.offset.0.saturating_add(IN_FLIGHT_RECORDS_MAX as u64));
        let ranges = match is_new {
            true => InFlightRanges { new: at.offset..end, ..InFlightRanges::default() },
            false => {
                InFlightRanges { left: at.offset..at.offset.next(), ..InFlightRanges::default() }
            }
        };
        let deployment = self.context.deployment_store.deployment();
        let lane = LaneId { deployment, source: self.context.inputs[at.input].source };
        slot.iter().for_each(|slot| slot.note(lane, &ranges));
        *note = Some((slot, InputOffset { offset: ranges.new.end, ..at }));
        true
    }

    /// Prefetches the state and the idempotency keys of the next records of the current input.
    fn prefetch(&mut self) {
        let (Some((input, open)), Some(new)) = (&self.order.open, &self.order.new) else { return };
        let later =
            new.inputs[*input].batches.iter().map_while(|batch| batch.stored.batch.plain_records());
        let records = open.last_and_rest().chain(later.flatten());
        self.store.read_ahead(records.filter_map(|record| record.key));
        let idempotency = &self.context.idempotency;
        if !idempotency.is_none() {
            let keys = open.last_and_rest().take(IN_FLIGHT_RECORDS_MAX).filter_map(|record| {
                let key = idempotency.plain_key_of(&record)?;
                Some(match self.context.scopes_declared_keys() {
                    true => {
                        Cow::Owned(fingerprints::scoped(fingerprints::from_key(record.key?), key))
                    }
                    false => Cow::Borrowed(key),
                })
            });
            self.store.look_ahead(keys);
        }
    }
}
