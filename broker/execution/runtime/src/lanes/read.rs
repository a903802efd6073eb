//! Reads the records for one run of a module's lane.
//!
//! A run gets up to three kinds of records: parked records that are *due* for a retry, *new*
//! records from the cursor on, and the records of tables that a stream module has yet to copy into
//! its state. An *input* is a partition that the lane reads, identified by its index.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use logmill_log::StoredBatch;
use logmill_model::{Csn, EventTime, Offset, PartitionId, Timestamp};
use logmill_state::delivery::{Delivery, InputOffset, LaneDelivery as _};
use logmill_state::internal::{ParkedRecord, RecordPosition};
use logmill_wire::LostOffsets;

use super::source::{corruption, covers, dead_letter_corruption};
use super::stream::TIMERS;
use super::stream::watermarks::is_in_future;
use super::{Flow, Interrupt, Lane};
use crate::limits::{CALLING_READ_BYTES_MAX, DUE_BATCHES_MAX, READ_BYTES_MAX};
use crate::rules::wait::WaitReason;
use crate::{Error, StateError};

/// The records that a lane has read for one run.
#[derive(Default)]
pub(super) struct Batches {
    /// The parked records that are due, in the order in which to handle them.
    pub(super) due: Vec<DueRecord>,
    /// The batches that contain the due records or their dead letters.
    pub(super) due_batches: Vec<StoredBatch>,
    /// The parked records that are due, but no longer exist in the log.
    pub(super) missing: Vec<InputOffset>,
    /// The new records; `None` if the run is to handle only the due records.
    pub(super) new: Option<NewBatches>,
    pub(super) tables: TableBatches,
}

/// A parked record that is due.
#[derive(Clone, Copy)]
pub(super) struct DueRecord {
    pub(super) at: InputOffset,
    /// Where the record is among the batches that were read; `None` if it is read from its HTTP
    /// call history.
    pub(super) in_batch: Option<InBatch>,
}

/// Where a due record is among the batches of a run.
#[derive(Clone, Copy)]
pub(super) struct InBatch {
    /// An index into [`Batches::due_batches`].
    pub(super) batch: usize,
    /// The record's offset in the partition of that batch. For a redriven record, this is the
    /// offset of its dead letter, not its offset in the source.
    pub(super) offset: Offset,
}

/// The first unread batches of a lane's inputs.
pub(super) struct NewBatches {
    /// The unread batches of each input, by input index.
    pub(super) inputs: Vec<Unread>,
    /// The last commit that was durable before the ends of the inputs were read. A batch of a later
    /// commit must wait, since another input may have an earlier commit that was not read. With a
    /// single source, this is the maximum CSN.
    pub(super) cut: Csn,
}

impl NewBatches {
    /// Whether the next batch of every input is known: each input either has an unread batch here,
    /// or its cursor has reached the end that its partition had when it was read.
    pub(super) fn is_known(&self, deliveries: &[Delivery]) -> bool {
        self.inputs.iter().zip(deliveries).all(|(unread, delivery)| {
            !unread.batches.is_empty() || delivery.cursor().next >= unread.end
        })
    }

    /// The earliest append time among the next batches of the inputs.
    pub(super) fn oldest_append_ts(&self) -> Option<Timestamp> {
        let fronts = self.inputs.iter().filter_map(|unread| unread.batches.first());
        fronts.map(|batch| batch.stored.envelope.append_ts).min()
    }
}

/// The next batches of one input.
pub(super) struct Unread {
    pub(super) batches: SharedBatches,
    /// The readable end of the input's partition when the batches were read.
    pub(super) end: Offset,
}

/// The remaining batches of one read. Clones share the batches, so that the lane can
/// [keep](ReadAhead) them for several runs.
#[derive(Clone, Default)]
pub(super) struct SharedBatches {
    all: Arc<[NewBatch]>,
    /// The number of batches at the front of `all` that were already consumed.
    taken: usize,
}

impl SharedBatches {
    fn new(batches: Vec<StoredBatch>) -> Self {
        Self { all: batches.into_iter().map(NewBatch::new).collect(), taken: 0 }
    }

    pub(super) fn pop_front(&mut self) -> Option<&NewBatch> {
        self.all.get(self.taken).inspect(|_| self.taken += 1)
    }
}

impl Deref for SharedBatches {
    type Target = [NewBatch];

    fn deref(&self) -> &[NewBatch] {
        &self.all[self.taken..]
    }
}

/// A batch of new records.
pub(super) struct NewBatch {
    pub(super) stored: StoredBatch,
    /// Caches the result of [`latest_event_ts`](Self::latest_event_ts).
    latest_event_ts: OnceLock<Option<Timestamp>>,
}

impl NewBatch {
    fn new(stored: StoredBatch) -> Self {
        Self { stored, latest_event_ts: OnceLock::new() }
    }

    /// Returns the highest event time of the batch's records. Only the first call decompresses
    /// them.
    ///
    /// Times that are invalid or far in the future are ignored here, and reported when their
    /// records are handled. An invalid batch has the maximum time, so that it stops the lane only
    /// after the earlier commits of other inputs. So does a batch that ends with a tombstone
    /// without a time, since nothing shows that it precedes those commits.
    pub(super) fn latest_event_ts(&self, event_time: &EventTime) -> Option<Timestamp> {
        *self.latest_event_ts.get_or_init(|| {
            let Ok(records) = self.stored.batch.decompressed() else {
                return Some(Timestamp(u64::MAX));
            };
            let records = records.iter().map(|record| records.share(&record));
            let times: Vec<_> =
                records.filter_map(|record| event_time.extract(&record).ok()).collect();
            if times.last() == Some(&None) {
                return Some(Timestamp(u64::MAX));
            }
            times
                .into_iter()
                .flatten()
                .filter(|time| !is_in_future(*time, self.stored.envelope.append_ts))
                .max()
        })
    }
}

/// The batches that were last read from one input, which a slow module needs many runs to handle. A
/// lane keeps them only from one run to the next, and not while it waits.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// The position of the input's cursor before the last run.
    from: Offset,
    batches: SharedBatches,
}

impl ReadAhead {
    /// Drops the batches before the cursor position `next`. Returns whether enough records remain
    /// for a run as long as the last one.
    fn advance(&mut self, next: Offset) -> bool {
        let from = std::mem::replace(&mut self.from, next);
        let end = |batch: &NewBatch| batch.stored.envelope.end_offset();
        self.batches.taken += self.batches.partition_point(|batch| end(batch) <= next);
        let left = self.batches.last().map(|last| next.distance_to(end(last)));
        from <= next && left.is_some_and(|left| left >= from.distance_to(next))
    }
}

/// The table records that a stream module's lane has not copied yet.
pub(super) struct TableBatches {
    pub(super) batches: Vec<StoredBatch>,
    /// The table partitions in which copying skips ahead, each with the offset at which it
    /// continues: after an accepted loss, or at the partition's start if it was never copied.
    pub(super) skipped: Vec<(PartitionId, Offset)>,
    /// Whether the batches reach the ends of all tables.
    pub(super) is_complete: bool,
}

impl Default for TableBatches {
    fn default() -> Self {
        Self { batches: Vec::new(), skipped: Vec::new(), is_complete: true }
    }
}

impl Batches {
    /// Returns how many due and new records of one input were read, capped at `max`.
    pub(super) fn records(&self, input: usize, max: u64) -> u64 {
        let due = self.due.iter().filter(|record| record.at.input == input).count();
        let new = self.new.iter().flat_map(|new| new.inputs[input].batches.iter());
        let new: u64 = new.map(|batch| u64::from(batch.stored.envelope.records)).sum();
        (due as u64 + new).min(max)
    }

    fn has_due(&self) -> bool {
        !self.due.is_empty() || !self.missing.is_empty()
    }
}

impl Lane {
    /// Reads the parked records that are due, and new ones if they may be handled.
    pub(super) async fn read(&mut self, due: &[InputOffset]) -> Flow<Batches> {
        let mut batches = self.read_due(due).await?;
        // Settling due records may make room. A redriven record also needs the new ones for its
        // clocks.
        if !self.http_calls.is_saturated && (self.drivers.has_room() || batches.has_due()) {
            batches.new = Some(self.read_new().await?);
        }
        // Tables are read last, so that a record finds the rows that were written before it.
        self.update_table_copies().await?;
        batches.tables = self.read_tables().await?;
        Continue(batches)
    }

    /// Reads the next batches of each source that has new records. Reuses the batches of the last
    /// read if enough of them remain.
    async fn read_new(&mut self) -> Flow<NewBatches> {
        let cut = match self.sources().count() {
            1 => Csn(u64::MAX),
            _ => self.db.log.durable_csn(),
        };
        let unread = |end| Unread { batches: SharedBatches::default(), end };
        let mut inputs: Vec<_> = self.drivers.iter().map(|_| unread(Offset::ZERO)).collect();
        let mut behind = Vec::new();
        for (input, driver) in self.sources() {
            inputs[input].end = driver.source.end();
            let next = driver.delivery.cursor().next;
            if next < inputs[input].end {
                behind.push(InputOffset { input, offset: next });
            }
        }

        let is_calling = self.drivers.calling_records() > 0;
        let bytes_max = if is_calling { CALLING_READ_BYTES_MAX } else { READ_BYTES_MAX };
        let mut read_ahead = std::mem::take(&mut self.read_ahead);
        for from in &behind {
            let mut read = read_ahead.remove(&from.input).unwrap_or_default();
            if !read.advance(from.offset) {
                let batches = self.read_at(*from, bytes_max / behind.len()).await?;
                read.batches = SharedBatches::new(batches);
            }
            inputs[from.input].batches = read.batches.clone();
            self.read_ahead.insert(from.input, read);
        }
        Continue(NewBatches { inputs, cut })
    }

    /// Reads the batches that contain the `due` records, or their dead letters if they were
    /// redriven. Omits the remaining records once it reaches a limit on bytes or batches.
    pub(super) async fn read_due(&self, due: &[InputOffset]) -> Flow<Batches> {
        let mut batches = Batches::default();
        let mut bytes = 0;
        for at in due.iter().copied() {
            let driver = &self.drivers[at.input];
            let parked = driver.delivery.parked_record(at.offset);
            if parked.is_some_and(|parked| parked.calls.is_some()) {
                batches.due.push(DueRecord { at, in_batch: None });
                continue;
            }

            let dead_letter = driver.dead_letter_of(at.offset);
            let position = dead_letter.unwrap_or_else(|| driver.source.position(at.offset));
            let mut read = batches.due_batches.iter();
            let known =
                read.rposition(|stored| covers(stored.partition, &stored.envelope, position));
            let batch = known.unwrap_or(batches.due_batches.len());
            if known.is_none() {
                if bytes >= READ_BYTES_MAX || batch >= DUE_BATCHES_MAX {
                    break;
                }
                let read = match dead_letter {
                    Some(position) => self.read_dead_letter(position, at).await?,
                    None => self.read_at(at, 1).await?.into_iter().next(),
                };
                let Some(stored) = read else {
                    batches.missing.push(at);
                    continue;
                };
                bytes += stored.bytes();
                batches.due_batches.push(stored);
            }

            let in_batch = Some(InBatch { batch, offset: position.offset });
            batches.due.push(DueRecord { at, in_batch });
        }
        Continue(batches)
    }

    async fn read_dead_letter(
        &self,
        position: RecordPosition,
        source: InputOffset,
    ) -> Flow<Option<StoredBatch>> {
        match self.drivers[source.input].source.batch_at(position).await {
            Ok(batch) => Continue(batch),
            Err(error) => Break(redriven_read_failed(&error, source)),
        }
    }

    async fn read_at(&self, from: InputOffset, bytes_max: usize) -> Flow<Vec<StoredBatch>> {
        match self.drivers[from.input].source.read(from.offset, bytes_max).await {
            Ok(batches) => Continue(batches),
            // The next step finds the lane lost.
            Err(Error::State(StateError::OffsetOutOfRange { .. })) => Break(Interrupt::Restart),
            Err(error) => Break(read_failed(&error, from)),
        }
    }

    /// Fetches the latest rows of the lane's tables from other shards, if any table is distributed
    /// over shards.
    async fn update_table_copies(&self) -> Flow {
        let Some(stream) = &self.context.stream else { return Continue(()) };
        let tables = &stream.spec.tables;
        if tables.is_empty() || self.db.views.catalog().distributed().next().is_none() {
            return Continue(());
        }

        match self
            .home()
            .stop
            .run_until_cancelled(Box::pin(self.db.table_copies.update(tables)))
            .await
        {
            Some(Ok(())) => Continue(()),
            Some(Err(error)) => {
                Break(Interrupt::Wait(WaitReason::from(error).context("cannot read its tables")))
            }
            None => Break(Interrupt::Restart),
        }
    }

    /// Reads the table records that the lane has not copied yet. Sorts them by commit, because
    /// after a topic has gained partitions, a key has rows in two of them.
    async fn read_tables(&self) -> Flow<TableBatches> {
        let mut tables = TableBatches::default();
        // The commit up to which the batches of all partitions are known.
        let mut cut = Csn(u64::MAX);
        let unread_tables = self.unread_tables();
        let bytes_max = READ_BYTES_MAX / unread_tables.len().max(1);
        for (partition, unread) in unread_tables {
            let log = &self.db.log;
            let is_first = unread.start == Offset::ZERO;
            let from = if is_first { log.start_offset(partition) } else { unread.start };
            let from = log.after_accepted(partition, from);
            tables.skipped.extend((from > unread.start).then_some((partition, from)));
            let read = match self.db.reader.read(partition, from, bytes_max).await {
                Ok(read) => read,
                // The next step finds the lane lost, or begins at the new start.
                Err(StateError::OffsetOutOfRange { .. }) => {
                    return Break(Interrupt::Restart);
                }
                Err(error) => {
                    let error = Error::from(error);
                    return Break(match corruption(&error, from) {
                        Some((why, _)) => Interrupt::Corrupt { input: TIMERS, why, lost: None },
                        None => Interrupt::Wait(error.into()),
                    });
                }
            };
            if let Some(last) = read.last().filter(|last| last.envelope.end_offset() < unread.end) {
                cut = cut.min(last.envelope.csn);
                tables.is_complete = false;
            }
            tables.batches.extend(read);
        }

        tables.batches.retain(|stored| stored.envelope.csn <= cut);
        tables.batches.sort_by_key(|stored| stored.envelope.csn);
        Continue(tables)
    }

    /// Finds unreadable offsets at the cursor of an input or at one of the `due` records, whose
    /// loss an operator has accepted. Returns the index of the input and those offsets.
    pub(super) fn accepted_loss(&self, due: &[InputOffset]) -> Option<(usize, LostOffsets)> {
        let next = self.drivers.iter().map(|driver| driver.delivery.cursor().next).enumerate();
        let due = due.iter().filter(|at| {
            let parked = self.drivers[at.input].delivery.parked_record(at.offset);
            parked.is_none_or(ParkedRecord::is_in_source)
        });
        next.chain(due.map(|at| (at.input, at.offset))).find_map(|(input, from)| {
            Some((input, self.drivers[input].source.accepted_loss(from)?))
        })
    }
}

/// Returns the interrupt for a failed read of an input at `from`.
fn read_failed(error: &Error, from: InputOffset) -> Interrupt {
    match corruption(error, from.offset) {
        Some((why, lost)) => Interrupt::Corrupt { input: from.input, why, lost: Some(lost) },
        None => Interrupt::Wait(error.into()),
    }
}

/// Returns the interrupt for a failed read of the dead letter from which `record` was redriven.
fn redriven_read_failed(error: &Error, record: InputOffset) -> Interrupt {
    match dead_letter_corruption(error, record.offset) {
        Some((why, lost)) => Interrupt::Corrupt { input: record.input, why, lost: Some(lost) },
        None => Interrupt::Wait(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Compression, Record, RecordBatch};
    use logmill_state::testing::stored_batch;

    use super::*;

    fn batch(base: u64) -> StoredBatch {
        let batch = RecordBatch::from_records(&vec![Record::default(); 10]).unwrap();
        stored_batch(Offset(base), batch)
    }

    #[test]
    fn a_time_more_than_a_minute_after_the_append_is_left_out() {
        let record = |time| Record { create_ts: Timestamp(time), ..Record::default() };
        let batch = RecordBatch::from_records(&[5, 60_001, 60_002].map(record)).unwrap();
        let batch = NewBatch::new(stored_batch(Offset::ZERO, batch));
        assert_eq!(batch.stored.envelope.append_ts, Timestamp(1));
        assert_eq!(batch.latest_event_ts(&EventTime::CreateTime), Some(Timestamp(60_001)));
    }

    #[test]
    fn an_invalid_batch_is_earlier_than_no_other() {
        let latest = |batch: RecordBatch| {
            NewBatch::new(stored_batch(Offset::ZERO, batch)).latest_event_ts(&EventTime::CreateTime)
        };
        let valid = batch(0).batch.compress(Compression::Lz4);
        let truncated = valid.bytes().slice(..valid.bytes().len() - 1);
        let invalid = RecordBatch::check(truncated.clone(), crc32c::crc32c(&truncated)).unwrap();
        assert_eq!(latest(valid), Some(Timestamp::ZERO));
        assert_eq!(latest(invalid), Some(Timestamp(u64::MAX)));
    }

    #[test]
    fn batches_are_reused_while_they_fill_a_run_and_the_cursor_moves_forward() {
        let read = || ReadAhead {
            from: Offset(10),
            batches: SharedBatches::new(vec![batch(10), batch(20)]),
        };
        for (next, is_reused, kept) in [
            (10, true, 2),
            (19, true, 2),
            (20, true, 1),
            (21, false, 1),
            (30, false, 0),
            (9, false, 2),
        ] {
            let mut read = read();
            assert_eq!(
                (read.advance(Offset(next)), read.batches.len()),
                (is_reused, kept),
                "{next}"
            );
        }
    }
}
