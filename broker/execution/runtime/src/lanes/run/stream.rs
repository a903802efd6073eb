//! Maintains the clocks, timers and tables during a run of a stream module.
//!
//! The lane's *clocks* are its processing time and its watermark. An *entry* is a named value in
//! the state of a record key. It can have a due time, at which it fires as a timer or expires. The
//! due entries of a key with a parked record are *held* until that record has been handled. A *row*
//! is the latest value of a key in a table, which the lane copies into its state.
//!
//! An *upstream watermark* is the watermark of the modules that write a source, which a deployment
//! can follow instead of reading event times.

use itertools::Itertools;
use logmill_log::StoredBatch;
use logmill_model::limits::ENTRY_KEY_BYTES_MAX;
use logmill_model::{
    BatchBuilder, Clocks, EventTime, HeaderRef, Lineage, LogLevel, Offset, PartitionId,
    RecordParts, RecordView, Timer, Timestamp,
};
use logmill_state::delivery::{
    Delivery, LaneDelivery as _, Settlement, align_keys, ordering_key, take_freed_keys,
};
use logmill_state::internal::{
    Arrival, Delay, ParkedRecord, StateKey, StreamDecisions, StreamProgress,
};

use super::Run;
use super::order::InFlight;
use crate::lanes::blocker::Blocker;
use crate::lanes::call::Call;
use crate::lanes::read::{NewBatches, TableBatches};
use crate::lanes::store::DueEntry;
use crate::lanes::stream::watermarks::Watermarks;
use crate::lanes::stream::{StreamContext, TIMERS, key_hash_of};

/// The rows of a removed table that are deleted between two checks of the run's budget.
const ROWS_DELETED_MAX: usize = 256;

/// The state of a run that only a stream module has.
pub(in crate::lanes) struct StreamRun {
    context: StreamContext,
    /// The lane's clocks and table positions, including the changes of this run.
    pub(super) progress: StreamProgress,
    pub(in crate::lanes) watermarks: Watermarks,
    observed: Observation,
    /// While the timers that precede a parked record are firing: that record's sequence number,
    /// which orders the parked records of a key. `None` among new records. A timer that fails gets
    /// this number, so that it keeps its place.
    firing_before: Option<u64>,
}

/// The times that a lane noted before it looked for new records. They limit how far a run may
/// advance its clocks.
pub(in crate::lanes) struct Observation {
    /// The wall-clock time.
    pub(in crate::lanes) now: Timestamp,
    /// The time before which all records that other shards committed for the lane had arrived.
    pub(in crate::lanes) arrived: Timestamp,
    /// How long the records from other shards had taken to arrive.
    pub(in crate::lanes) delays: Vec<Delay>,
}

impl StreamRun {
    pub(in crate::lanes) fn new(
        context: StreamContext,
        progress: StreamProgress,
        watermarks: Watermarks,
        observed: Observation,
    ) -> Self {
        Self { context, progress, watermarks, observed, firing_before: None }
    }

    /// Raises the event time of each input to the upstream watermark that its next batch carries.
    /// The watermark of a batch also holds for later batches in the topic's other partitions, which
    /// may carry none.
    pub(super) fn follow_batches(&self, new: &NewBatches, deliveries: &mut [Delivery]) {
        if self.context.spec.event_time != EventTime::Upstream {
            return;
        }

        let fronts = new
            .inputs
            .iter()
            .enumerate()
            .filter_map(|(input, unread)| Some((input, &unread.batches.first()?.stored)));
        let fronts =
            fronts.sorted_by_key(|(_, stored)| (stored.partition.topic, stored.envelope.csn));

        for (_, of_topic) in &fronts.chunk_by(|(_, stored)| stored.partition.topic) {
            let mut reached = None;
            for (input, stored) in of_topic {
                reached = reached.max(self.watermarks.before_batch(input, &stored.envelope));
                if let Some(watermark) = reached {
                    deliveries[input].raise_event_time(watermark);
                }
            }
        }
    }
}

impl Run {
    /// Begins the run of a stream module by copying new table records into its state. Ends the run
    /// if the tables are not complete afterward.
    pub(super) fn start_stream(&mut self, tables: TableBatches) -> Result<(), Blocker> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        if let Some(decisions) = &mut self.result.decisions {
            let mut recorded = StreamDecisions::new(stream.progress.clocks);
            recorded.had_parked = self.deliveries.has_open();
            decisions.stream.insert(recorded).tables = stream.context.tables.to_vec();
        }

        self.order.is_over = !tables.is_complete;
        for (partition, next) in tables.skipped {
            let from = stream.progress.table_position(partition);
            if from > Offset::ZERO {
                let topic = self.catalog.display_topic(partition.topic);
                let text = format!(
                    "offsets {from} to {next} (exclusive) of table {topic}/{} were lost to corruption before they were copied, so rows may be out of date; produce the current rows again",
                    partition.index
                );
                self.context.spec().log.write(self.order.now, LogLevel::Error, None, &text);
            }
            stream.progress.set_table_position(partition, next);
        }

        for stored in &tables.batches {
            if !self.copy_rows(stored)? {
                self.order.is_over = true;
                return Ok(());
            }
        }
        self.delete_removed_tables()
    }

    /// Copies the records of a table's batch that the lane has not copied yet. Returns `false` if
    /// the run's budget is exhausted first.
    fn copy_rows(&mut self, stored: &StoredBatch) -> Result<bool, Blocker> {
        let mut open = self.budget.open(stored)?;
        let partition = stored.partition;
        while let Some(stream) = &mut self.stream {
            let next = stream.progress.table_position(partition);
            let Some((offset, record)) = open.take_from(next) else {
                stream.progress.set_table_position(partition, open.envelope.end_offset());
                break;
            };
            self.copy_row(partition, offset, record.key(), record.value())?;
            if let Some(stream) = &mut self.stream {
                stream.progress.set_table_position(partition, offset.next());
            }
            if self.budget.is_exhausted(&self.result) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores one record of a table in the lane's state, or deletes its row if `value` is `None`.
    /// Logs and skips a record without a valid key.
    fn copy_row(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Result<(), Blocker> {
        let Some(key) = key.filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX) else {
            let topic = self.catalog.display_topic(partition.topic);
            let text = format!(
                "skipped offset {offset} of table {topic}/{}: a row needs a key of at most {ENTRY_KEY_BYTES_MAX} bytes",
                partition.index
            );
            self.context.spec().log.write(self.order.now, LogLevel::Warn, None, &text);
            return Ok(());
        };

        let state = &mut self.store.state;
        state.begin();
        state.change(&StateKey::row(partition.topic, key), value)?;
        // A row must not block the records whose HTTP call histories fill the state for now.
        if state.exceeds(self.context.max_state_bytes) && self.deliveries.calling_records() == 0 {
            return Err(self.context.state_full());
        }
        self.budget.bytes += state.keep();
        Ok(())
    }

    /// Deletes the rows of tables that the deployment no longer has, and then their positions.
    fn delete_removed_tables(&mut self) -> Result<(), Blocker> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        while let Some(table) = stream.context.removed_table(&stream.progress) {
            if self.budget.is_exhausted(&self.result) {
                break;
            }
            // Rows that remain after a crash must be copied over if the table is added again.
            for (partition, next) in stream.progress.tables.iter_mut() {
                if partition.topic == table {
                    *next = Offset::ZERO;
                }
            }

            let state = &mut self.store.state;
            let rows =
                state.scan(&StateKey::row(table, &[]), None, ROWS_DELETED_MAX, usize::MAX)?;
            if rows.is_empty() {
                stream.progress.tables.retain(|(partition, _)| partition.topic != table);
            }
            for (key, _) in rows {
                self.budget.bytes += state.change_now(&key, None)?;
            }
        }
        Ok(())
    }

    /// Advances the processing time to the append time of the oldest unread record, or to the wall
    /// clock if all records are read.
    pub(super) fn advance_processing_time(&mut self, oldest_unread: Option<Timestamp>) {
        let Some(stream) = &mut self.stream else { return };
        let Observation { now, arrived, delays } = &stream.observed;
        // All records that any shard committed for the lane before this time have been read.
        let complete = match oldest_unread {
            Some(append_ts) => Delay::earliest_commit(delays, append_ts),
            None => *now,
        };
        let complete = complete.min(*arrived);
        stream.progress.clocks =
            stream.progress.clocks.advanced(oldest_unread.unwrap_or(*now), complete);
    }

    /// Advances the lane's watermark as far as its inputs allow, or as an operator has requested.
    pub(super) fn advance_watermark(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        if stream.context.spec.event_time == EventTime::Upstream {
            for (input, delivery) in self.deliveries.iter_mut().enumerate() {
                if let Some(watermark) = stream.watermarks.reached(input, delivery) {
                    delivery.raise_event_time(watermark);
                }
            }
        }

        let StreamProgress { clocks, advance, .. } = &mut stream.progress;
        *clocks = stream.watermarks.advance(&self.deliveries, *clocks);
        // A new version may have no event time.
        if let Some(advance) = advance.take_if(|advance| advance.is_due(*clocks))
            && !stream.context.spec.event_time.is_none()
        {
            clocks.watermark = clocks.watermark.max(advance.to);
        }
    }

    /// Returns the next entry that is due by the lane's clocks, and holds those whose keys have
    /// parked records. Ends the run if no more entries can be held or parked, since no new record
    /// may overtake them.
    pub(super) fn next_entry(&mut self, clocks: Clocks) -> Result<Option<DueEntry>, Blocker> {
        let order = self.context.spec().policy.order;
        let blocked_key_hash = |key: &[u8]| {
            if !self.order.has_parked {
                return None;
            }
            let key_hash = key_hash_of(order, key);
            self.deliveries.blocks(key_hash).then_some(key_hash)
        };
        let state = &mut self.store.state;
        let entry = state.next_due(clocks, blocked_key_hash)?;

        // A timer that fails needs room among the parked records.
        if state.due.is_held_full() || (entry.is_some() && !self.deliveries.has_room()) {
            self.order.is_over = true;
            return Ok(None);
        }
        Ok(entry)
    }

    /// Whether entries that are not held are due, and the run may go on to fire them.
    pub(super) fn has_entry_backlog(&self, clocks: Clocks) -> bool {
        let due = &self.store.state.due;
        due.has_due(clocks) && !due.is_held_full() && self.deliveries.has_room()
    }

    /// Returns the next entry of a parked record's key that is due by that record's `clocks`, and
    /// thus precedes it.
    pub(super) fn next_entry_before(
        &mut self,
        parked: &ParkedRecord,
        clocks: Clocks,
    ) -> Result<Option<DueEntry>, Blocker> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        stream.firing_before = Some(parked.arrival.as_ref().map_or(0, |arrival| arrival.sequence));
        let order = self.context.spec().policy.order;
        let key_hash = ordering_key(order, parked.key);
        let state = &mut self.store.state;
        Ok(state.next_due_of(key_hash, clocks, |key| key_hash_of(order, key))?)
    }

    /// Stops holding the entries of keys that no longer have parked records.
    pub(super) fn release_entries(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.firing_before = None;
            let freed = take_freed_keys(&mut self.deliveries);
            self.store.state.due.release(freed, |key_hash| self.deliveries.blocks(key_hash));
        }
    }

    /// Removes an expired entry, or returns the invocation that fires a timer. Parks a timer
    /// instead if it was in flight when the process crashed.
    pub(super) fn take_entry(
        &mut self,
        entry: DueEntry,
        clocks: Clocks,
    ) -> Result<Option<Call>, Blocker> {
        let timer = match entry {
            DueEntry::Timer(timer) => timer,
            DueEntry::Expired(key) => {
                self.budget.bytes += self.store.state.change_now(&key, None)?;
                self.order.is_over |= self.budget.is_exhausted(&self.result);
                return Ok(None);
            }
        };

        let offset = self.deliveries[TIMERS].cursor().next;
        let call = self.context.fire(timer, offset, clocks, self.order.now);
        if !self.is_suspect(call.at) {
            if self.order.has_isolated {
                self.order.is_over = true;
                return Ok(None);
            }
            self.note(call.at, InFlight::New);
            return Ok(Some(call));
        }

        if let Some(timer) = call.timer() {
            let key = StateKey::entry(&timer.key, &timer.entry.name);
            self.budget.bytes += self.store.state.change_now(&key, None)?;
        }
        self.park(&call);
        Ok(None)
    }

    /// Does the bookkeeping for a new record or timer that the cursor has just passed. If it was
    /// parked, stores its clocks and its place among the parked records. For a timer, writes its
    /// record. For a record, counts it if it is late, and advances the watermark.
    pub(super) fn arrive(&mut self, call: &Call, settlement: &Settlement) {
        let Some((stream, times)) = self.stream.as_mut().zip(call.stream.as_ref()) else { return };
        let delivery = &mut self.deliveries[call.at.input];
        let timer = call.timer();
        if *settlement == Settlement::Retry {
            stream.progress.arrivals += 1;
            let sequence = stream.firing_before.unwrap_or(stream.progress.arrivals);
            let timer = timer.map(Timer::due);
            delivery.set_arrival(call.at.offset, Arrival { sequence, clocks: times.clocks, timer });
        }

        if timer.is_some() {
            let mut record = RecordParts::from(&call.record);
            let lineage = call.lineage.as_ref().map(Lineage::encode);
            // Only another attempt needs the value and the lineage.
            if *settlement == Settlement::Final {
                record.value = None;
            } else if let Some(lineage) = &lineage {
                record.headers.push(HeaderRef::new(Lineage::HEADER, lineage));
            }
            self.budget.bytes += BatchBuilder::encoded_bytes(&record);
            self.result.has_failed_timers |= record.value.is_some();
            return self.result.timers.push(&record).expect("an entry fits a batch");
        }

        if !stream.context.reads_event_time() || !times.has_own_time {
            return;
        }
        stream.progress.late_records += u64::from(times.event_ts < times.clocks.watermark);
        if let Some(event_ts) = call.watermark_time() {
            stream.watermarks.note_active(call.at.input, self.order.now);
            if delivery.raise_event_time(event_ts) {
                self.advance_watermark();
            }
        } else {
            stream.progress.future_records += 1;
            let text = format!(
                "its event time, {}, is more than a minute after its append time, so it does not move the watermark",
                times.event_ts.to_rfc3339()
            );
            self.context.log(call, LogLevel::Warn, &text);
        }
    }

    /// Stores the clocks of this attempt with a redriven record that is parked again, unless it
    /// already has clocks. Its later attempts then see the same clocks, and it stays ahead of the
    /// other parked records.
    pub(super) fn keep_clocks(&mut self, call: &Call) {
        let Some(times) = &call.stream else { return };
        let delivery = &mut self.deliveries[call.at.input];
        if delivery.parked_record(call.at.offset).is_some_and(|parked| parked.arrival.is_none()) {
            let arrival = Arrival { sequence: 0, clocks: times.clocks, timer: None };
            delivery.set_arrival(call.at.offset, arrival);
        }
    }

    /// Ends the run of a stream module: computes the lane's output watermark, which is the event
    /// time before which it will write no more outputs, and stores that, its clocks and its table
    /// positions in its first cursor.
    pub(super) fn finish_stream(&mut self) {
        align_keys(&mut self.deliveries);
        self.store.state.file_postponed();
        self.release_entries();
        let Some(stream) = &mut self.stream else { return };

        let state = &self.store.state;
        let has_changes =
            state.has_run_changes() || self.deliveries.iter().any(Delivery::has_changes);
        // A blocked lane waits, instead of committing only its clocks repeatedly.
        if self.result.blocker.is_some() && !has_changes {
            return;
        }

        let progress = &mut stream.progress;
        progress.started_ts.get_or_insert(self.order.now);
        let settled = state.due.settled_clocks(self.deliveries.settled_clocks(progress.clocks));
        progress.output_watermark = progress.output_watermark.max(settled.watermark);
        if let Some(partitioners) = &stream.context.partitioners {
            progress.excluded_partitioners = partitioners.excluded();
        }

        if let Some(decisions) = self.result.decisions.as_mut().and_then(|all| all.stream.as_mut())
        {
            decisions.settled = settled;
            let swept = state.due.swept_clocks(progress.clocks);
            let is_ahead = swept != settled && self.deliveries.blocks_only_retried_keys();
            decisions.swept = is_ahead.then_some(swept);
        }
        self.deliveries[TIMERS].set_progress(progress.clone());
    }
}
