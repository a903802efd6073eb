//! Decides which record or timer a run passes to the module next.
//!
//! Parked records that are *due* for a retry come first, up to their share of the run. *New*
//! records, which are those from the cursor on, follow. If the lane has several *inputs*
//! (partitions), the batch that was committed first is next, unless another one is entirely earlier
//! in event time.
//!
//! In a stream module's lane, the *entries* of the module's state can have a due time: a timer
//! fires then, and any other entry expires. The entries that are due by a record's clocks precede
//! that record. Those of a key with a parked record are *held* until that record has been handled.
//!
//! A *suspect* is a record that was in flight when the process crashed. The run parks it, to be
//! handled in isolation.

use std::collections::VecDeque;

use itertools::Itertools as _;
use logmill_log::StoredBatch;
use logmill_model::{Clocks, LaneId, Offset, Timestamp};
use logmill_state::delivery::{
    Admission, AttemptResult, InputOffset, LaneDelivery as _, Settlement, align_keys,
};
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

/// The records that a run has yet to handle, and its position among them.
#[derive(Default)]
pub(in crate::lanes) struct RunOrder {
    /// The time that the module sees in all invocations of the run.
    pub(super) now: Timestamp,
    /// Whether the run must end before its next record.
    pub(super) is_over: bool,
    /// Whether any record may be parked. While none is, a new record costs no hash or lookup.
    pub(super) has_parked: bool,
    /// Whether the run has parked a suspect. That must be durable before the next invocation, which
    /// may crash too.
    pub(super) has_isolated: bool,
    /// Whether parked records that have had no attempt are ready, but left to the next run. If more
    /// records were parked behind them, the backlog of their key might never drain.
    has_backlog: bool,
    /// The number of redriven records that the run has handled.
    redriven: usize,
    /// The number of new records and timers that the run has parked without an attempt.
    newly_parked: usize,
    /// The due records that the run has yet to handle, in order.
    due: VecDeque<DueRecord>,
    /// The batches that contain the due records.
    due_batches: Vec<StoredBatch>,
    /// The decompressed batch of the last due record, with its index in `due_batches`.
    open_due: Option<(usize, OpenBatch)>,
    /// The last redriven record that had to wait while the due entries of other keys were handled
    /// first. Held entries are released only once for each such record.
    behind_backlog: Option<InputOffset>,
    /// The unread batches of the inputs; `None` if the run handles only due records.
    new: Option<NewBatches>,
    /// The decompressed batch of the next new record, with the index of its input.
    open: Option<(usize, OpenBatch)>,
    /// Whether the run has finished with the due records.
    is_past_due: bool,
    /// Whether no further batch of new records can be opened.
    is_past_new: bool,
    /// The run's entries in the file of records in flight: the first for records, and the second
    /// for timers.
    notes: [Option<InFlightNote>; RUN_SLOTS],
}

/// A run's entry in the file that lists the records in flight, from which suspects are identified
/// after a crash.
struct InFlightNote {
    /// The entry's place in the file; `None` if no place was available.
    slot: Option<Slot>,
    /// The input that the note is about, and the end of the range of new records that it covers.
    /// The offset is 0 if the note covers a parked record.
    end: InputOffset,
}

/// The kind of record that a run notes as in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InFlight {
    /// A new record or timer. Its note also covers those that follow it.
    New,
    /// A parked record, whose note covers only itself.
    Parked,
}

impl RunOrder {
    /// Whether a new record whose key is blocked by an earlier record may be parked. Otherwise it
    /// ends the run, and all later records wait with it. Parking is restricted while parked records
    /// that have had no attempt are ready, since that backlog might never drain.
    ///
    /// A redrive can take minutes, so its backlog must not stop the lane. It still drains, since a
    /// run parks only one record for every two that it has redriven.
    fn may_park(&self) -> bool {
        !self.has_backlog || 2 * self.newly_parked < self.redriven
    }

    fn has_new_batches(&self) -> bool {
        let mut inputs = self.new.iter().flat_map(|new| &new.inputs);
        inputs.any(|unread| !unread.batches.is_empty())
    }
}

impl Run {
    /// Begins the run at time `now` with the records that the lane has read. Gives up the due
    /// records that no longer exist, and copies new table rows.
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

    /// Replaces `call` with the next invocation, or with `None` at the end of the run. It is
    /// replaced in place, because moving it would cost more than a small module does.
    #[inline]
    pub(super) fn next_invocation(&mut self, call: &mut Option<Call>) -> Result<(), Blocker> {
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

    /// Leaves the remaining due records to the next run if they have used their share of this run
    /// and new records are waiting.
    #[inline]
    pub(super) fn share_with_new_records(&mut self) {
        if !self.order.due.is_empty()
            && self.order.has_new_batches()
            && self.budget.ends_due_share(&self.result)
        {
            self.order.due.clear();
        }
    }

    /// Returns the invocation for the next due record, or for a timer that precedes it. Returns
    /// `None` if this step needed no invocation, for example because it removed an expired entry or
    /// no due record is left.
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
        let parked = match self.deliveries[at.input].parked_record(at.offset) {
            Some(parked) if self.deliveries.is_due(at, now) => parked.clone(),
            _ => {
                self.order.due.pop_front();
                return Ok(None);
            }
        };

        let key_clocks = if self.stream.is_some() { self.deliveries.key_clocks(at) } else { None };
        // A redriven record or timer has the lane's clocks, unless parked records hold those of its
        // key.
        let has_lane_clocks = self.stream.is_some() && key_clocks.is_none();
        if has_lane_clocks && let Some(entry) = self.catch_up(at)? {
            return self.take_entry(entry, self.lane_clocks().unwrap_or_default());
        }
        let clocks = key_clocks.or_else(|| self.lane_clocks());
        if let Some(clocks) = clocks
            && (has_lane_clocks || at.input != TIMERS)
            && let Some(entry) = self.next_entry_before(&parked, clocks)?
        {
            return self.take_entry(entry, clocks);
        }

        self.order.due.pop_front();
        let call = match in_batch {
            Some(in_batch) => self.invocation_from_batch(at, in_batch, &parked)?,
            None => Some(self.invocation_from_history(at)?),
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
        self.note(at, InFlight::Parked);
        Ok(Some(self.context.with_clocks(call, clocks.unwrap_or_default())))
    }

    /// Builds the invocation for a parked record from the batch of its source or of its dead
    /// letter. Returns `None` if compaction has removed the record.
    fn invocation_from_batch(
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
        let mut call = Call::new(at, &open.envelope, record, self.order.now);
        self.lineages.read(&self.context, &mut call, &open.envelope);
        Ok(Some(if parked.place.is_some() { call.into_redriven() } else { call }))
    }

    /// Advances the lane's clocks before a redriven record or timer is handled, since the clocks of
    /// an idle lane are as old as its last run. Returns the next entry that is then due and whose
    /// key has no parked record, if there is one. Such entries go first, or the search for the
    /// entries of the redriven key would hold them all in memory.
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
        // Earlier invocations of this run may have freed keys, whose held entries precede their
        // other ones.
        if self.order.behind_backlog.replace(redriven) != Some(redriven) {
            self.release_entries();
        }
        self.next_entry(clocks)
    }

    /// Returns the lane's current clocks; `None` unless it runs a stream module.
    fn lane_clocks(&self) -> Option<Clocks> {
        self.stream.as_ref().map(|stream| stream.progress.clocks)
    }

    /// Handles the next due entry, or else the next new record. Sets `next` if that needs an
    /// invocation. A record that has to wait for its key is parked instead.
    #[inline]
    fn step_new(&mut self, next: &mut Option<Call>) -> Result<(), Blocker> {
        if self.is_at_http_call_limit() || self.result.streak.holds_new_records() {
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

        if self.order.is_over {
            return Ok(());
        }
        let Some((input, open)) = &mut self.order.open else {
            self.order.is_over = true;
            return Ok(());
        };
        let input = *input;
        let Some((offset, record)) = open.take_from(self.deliveries[input].cursor().next) else {
            // The batch may be a transaction marker or aborted, or compaction may have removed its
            // last records.
            self.deliveries[input].skip_to(open.envelope.end_offset());
            self.order.open = None;
            self.order.is_over = self.budget.decompressed >= RUN_BYTES_MAX;
            return Ok(());
        };

        let at = InputOffset { input, offset };
        let call = next.insert(Call::new(at, &open.envelope, record, self.order.now));
        self.lineages.read(&self.context, call, &open.envelope);
        self.context.set_clocks(call, clocks.unwrap_or_default());

        let admission = if self.is_suspect(at) {
            Admission::Later
        } else if self.order.has_isolated {
            Admission::Full
        } else if self.order.has_parked {
            self.deliveries.admission(record_info(offset, &call.record).key)
        } else {
            Admission::Now
        };
        match admission {
            Admission::Now if self.note(at, InFlight::New) => self.prefetch(),
            Admission::Now => {}
            Admission::Later if self.order.may_park() => self.park(call),
            Admission::Later | Admission::Full => self.order.is_over = true,
        }
        if admission != Admission::Now {
            *next = None;
        }
        Ok(())
    }

    /// Opens the next batch of new records, if it is known which one is next, and advances the
    /// clocks to it.
    fn open_next(&mut self) -> Result<(), Blocker> {
        let Some(new) = &self.order.new else { return Ok(()) };
        if let Some(stream) = &self.stream {
            stream.follow_batches(new, &mut self.deliveries);
        }
        let NewBatches { inputs, cut } = new;
        let is_known = new.is_known(&self.deliveries);
        let oldest = new.oldest_append_ts();
        let mut input = None;
        if is_known {
            let fronts = inputs.iter().enumerate();
            let fronts =
                fronts.filter_map(|(input, unread)| Some((input, unread.batches.first()?)));
            // After the cut, a partition that was not read may have an earlier commit.
            input = self.choose(fronts.filter(|(_, batch)| batch.stored.envelope.csn <= *cut));
        }

        if let Some(input) = input
            && let Some(new) = &mut self.order.new
            && let Some(batch) = new.inputs[input].batches.pop_front()
        {
            self.order.open = Some((input, self.budget.open(&batch.stored)?));
        } else {
            self.order.is_past_new = true;
        }

        if is_known {
            self.advance_processing_time(oldest);
        }
        self.advance_watermark();
        Ok(())
    }

    /// Chooses among the next batches of the inputs, and returns the index of the chosen input.
    ///
    /// Normally this is the batch that was committed first, so that a response follows its request.
    /// But if sources were loaded one after the other, the watermark would then wait for the last.
    /// So an input that is behind all those with earlier commits goes first, if its whole batch is
    /// earlier than the event time that each of them has reached.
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

    /// Whether a record was in flight when the process crashed, and has not been parked for
    /// isolation yet.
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

    /// Gives up a parked record that no longer exists. Logs it as lost if it was redriven and its
    /// dead letter is gone.
    fn remove_missing(&mut self, at: InputOffset) {
        self.result.streak.forget(self.context.position(at));
        if let Some(dead_letter) = self.deliveries[at.input].remove_missing(at.offset) {
            self.context.inputs[at.input].report_lost(at.offset, dead_letter, self.order.now);
        }
    }

    /// Notes in the file of records in flight that the run is about to handle a record. Returns
    /// `false` if an earlier note already covers the record.
    pub(super) fn note(&mut self, at: InputOffset, kind: InFlight) -> bool {
        let is_timer = self.stream.is_some() && at.input == TIMERS;
        let note = &mut self.order.notes[usize::from(is_timer)];
        if kind == InFlight::New
            && let Some(InFlightNote { end, .. }) = note
            && end.input == at.input
            && at < *end
        {
            return false;
        }

        let slot = match note.take() {
            Some(earlier) => earlier.slot,
            None => self.context.in_flight.slot(),
        };
        let mut ranges = InFlightRanges::default();
        match kind {
            InFlight::New => {
                let end = Offset(at.offset.0.saturating_add(IN_FLIGHT_RECORDS_MAX as u64));
                ranges.new = at.offset..end;
            }
            InFlight::Parked => ranges.parked = at.offset..at.offset.next(),
        }

        if let Some(slot) = &slot {
            let deployment = self.context.deployment_store.deployment();
            let lane = LaneId { deployment, source: self.context.inputs[at.input].source };
            slot.note(lane, &ranges);
        }
        *note = Some(InFlightNote { slot, end: InputOffset { offset: ranges.new.end, ..at } });
        true
    }

    /// Prefetches the state and the idempotency keys of the next records of the current input.
    fn prefetch(&mut self) {
        let (Some((input, open)), Some(new)) = (&self.order.open, &self.order.new) else { return };
        let later =
            new.inputs[*input].batches.iter().map_while(|batch| batch.stored.batch.plain_records());
        let records = open.last_and_rest().chain(later.flatten());
        self.store.read_ahead(records.filter_map(|record| record.key));

        let rule = &self.context.keys;
        if rule.declares_keys() {
            let source = &self.context.inputs[*input].topic;
            let keys = open.last_and_rest().take(IN_FLIGHT_RECORDS_MAX).filter_map(|record| {
                rule.with_prefixes(source, record.key, rule.idempotency.plain_key_of(&record)?)
            });
            self.store.look_ahead(keys);
        }
    }
}
