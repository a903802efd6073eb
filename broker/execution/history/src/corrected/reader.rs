//! Reads the corrected view of a partition for a client, by merging the log with an index of its
//! corrections.
//!
//! A replaced record keeps its offset, and a retracted one is left out. An added or moved record is
//! an *insertion*, which comes before a certain offset of the log. Batches without corrections are
//! passed on as they are stored.
//!
//! A read covers a *snapshot*: the records and corrections that exist when it begins. **It never
//! shows a part of a repair**, and a client can resume it by passing the same snapshot and the ID
//! of the last record that it got.

use std::sync::Arc;

use logmill_log::StoredBatch;
use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{
    BatchBuilder, Envelope, Offset, PartitionId, RecordBatch, StartPosition, Timestamp, TopicName,
};
use logmill_state::database::{Database, Isolation, Reader};
use logmill_state::views::erasures::ShowErased;
use logmill_task::blocking;
use logmill_wire::{CorrectedRead, CorrectedSnapshot};

use super::{CorrectedRecord, CorrectionIndex, CorrectionIndexes, InsertionKey};
use crate::{Error, StateError};

/// A position in a corrected view, from which a [`CorrectedReader`] continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CorrectedPosition {
    /// The first offset of the log that has not been returned yet.
    offset: Offset,
    /// The sort key from which the added and moved records have not been returned yet.
    insertion: InsertionKey,
}

impl CorrectedPosition {
    /// Returns the position before `offset`, and before all records that are inserted directly
    /// before it.
    fn before(offset: Offset) -> Self {
        Self { offset, insertion: InsertionKey::first_before(offset) }
    }
}

/// Reads a fixed part of a partition's corrected view. Clones are cheap.
#[derive(Clone)]
pub struct CorrectedReader {
    db: Arc<Database>,
    partition: PartitionId,
    index: Arc<CorrectionIndex>,
    /// The cache from which `index` is fetched again after an erasure.
    indexes: Arc<CorrectionIndexes>,
    /// The number of erasures that had begun when `index` was fetched.
    hidings: u64,
    snapshot: CorrectedSnapshot,
    /// The offset of the log at which the read ends, exclusively.
    log_end: Offset,
    /// The sort key, among the added and moved records, at which the read ends, exclusively.
    insertions_end: InsertionKey,
}

impl CorrectedReader {
    /// Begins or resumes a read of a local partition of `topic`, and returns the reader with its
    /// first position.
    ///
    /// # Errors
    ///
    /// [`StateError::CorrectionsPending`] while a repair is writing corrections,
    /// [`Error::Uncorrectable`] if the range has a correction that cannot be applied, or
    /// [`StateError::OffsetOutOfRange`].
    pub async fn open(
        db: &Arc<Database>,
        indexes: &Arc<CorrectionIndexes>,
        (topic, partition): (&TopicName, PartitionId),
        from: StartPosition,
        read: CorrectedRead,
    ) -> Result<(Self, CorrectedPosition), Error> {
        let snapshot = match read.snapshot {
            Some(snapshot) => snapshot,
            None => take_snapshot(db, topic, partition, from).await?,
        };
        indexes.forget_removed(&db.reader);
        let corrections_end = snapshot.corrections_end.min(db.corrections.end_offset(partition));
        let hidings = db.views.lock_erasures().hidings();
        let index = indexes.get(db, partition, corrections_end, ShowErased::None).await?;
        if let Some((time, why)) = index.last_unplaceable
            && time >= snapshot.since
            && db.views.last_removed_ts(partition).is_none_or(|removed_ts| time > removed_ts)
        {
            return Err(Error::Uncorrectable(format!(
                "{topic}/{} has a correction that cannot be applied, because {}; read it from {}, or apply {topic}.corrections yourself",
                partition.index,
                why.explanation(),
                StartPosition::Time(time.plus_ms(1)),
            )));
        }

        // A record that is inserted before `to` belongs to the read that starts there.
        let end = snapshot.end.min(db.log.end_offset(partition));
        let (log_end, insertions_end) = match read.to {
            Some(to) if to <= end => (to, to),
            _ => (end, end.next()),
        };
        let insertions_end = InsertionKey::first_before(insertions_end);
        let reader = Self {
            db: Arc::clone(db),
            partition,
            index,
            indexes: Arc::clone(indexes),
            hidings,
            snapshot,
            log_end,
            insertions_end,
        };
        let position = match read.after {
            Some(id) => reader.position_after(id).await?,
            None => CorrectedPosition::before(snapshot.start),
        };
        Ok((reader, position))
    }

    /// Returns the snapshot that the read covers, which a client passes back to resume the read.
    pub fn snapshot(&self) -> CorrectedSnapshot {
        self.snapshot
    }

    /// Returns the position just after the record with this ID.
    ///
    /// # Errors
    ///
    /// Fails if the index of corrections cannot be read.
    pub async fn position_after(&self, id: Offset) -> Result<CorrectedPosition, Error> {
        let index = Arc::clone(&self.index);
        let corrected = blocking(move || index.get(id)).await.map_err(StateError::from)??;
        Ok(match corrected.and_then(|record| record.insertion()) {
            Some(key) => CorrectedPosition { offset: key.before(), insertion: key.next() },
            None => CorrectedPosition::before(Offset(id.0.saturating_add(1))),
        })
    }

    /// Reads about `bytes_max` bytes from `position`. Returns the batches, of which there may be
    /// none, and the position after them. That position is `None` at the end of the read.
    ///
    /// # Errors
    ///
    /// [`StateError::OffsetOutOfRange`] if retention has overtaken the read, or any error of the
    /// log.
    pub async fn read(
        &mut self,
        position: CorrectedPosition,
        bytes_max: usize,
    ) -> Result<(Vec<StoredBatch>, Option<CorrectedPosition>), Error> {
        self.omit_newly_erased().await?;

        let db = &self.db;
        let mut stored = Vec::new();
        let mut _permit = None;
        if position.offset < self.log_end {
            let reading = db.reader.read_limited(
                &db.reads,
                Isolation::Committed,
                self.partition,
                position.offset,
                bytes_max,
            );
            let (batches, permit) = reading.await?;
            stored = batches;
            // The permit limits the memory of reads, so it is held during the merge.
            _permit = Some(permit);
        }

        let read_end = match stored.last() {
            Some(last) => last.envelope.end_offset(),
            // If the next offsets were lost and an operator has accepted that, the read continues
            // after them.
            None => match db.log.after_accepted(self.partition, position.offset) {
                after if after > position.offset => after,
                _ => self.log_end,
            },
        };

        let reader = self.clone();
        blocking(move || {
            let mut merge = Merge::new(&reader, position, bytes_max)?;
            merge.run(&stored, read_end.min(reader.log_end))?;
            Ok(merge.finish())
        })
        .await
        .map_err(StateError::from)?
    }

    /// Fetches the index again if keys were erased since, because it has copies of their
    /// corrections.
    async fn omit_newly_erased(&mut self) -> Result<(), Error> {
        let hidings = self.db.views.lock_erasures().hidings();
        if hidings != self.hidings {
            let end =
                self.snapshot.corrections_end.min(self.db.corrections.end_offset(self.partition));
            self.index = self.indexes.get(&self.db, self.partition, end, ShowErased::None).await?;
            self.hidings = hidings;
        }
        Ok(())
    }
}

/// Takes the snapshot of a new read: the range of the log and the corrections that it covers.
async fn take_snapshot(
    db: &Database,
    topic: &TopicName,
    partition: PartitionId,
    from: StartPosition,
) -> Result<CorrectedSnapshot, Error> {
    // Corrections that arrive during the check may be only a part of a repair.
    let corrections_end = db.corrections.end_offset(partition);
    db.corrections.require_delivered(topic, None).await?;
    if db.corrections.end_offset(partition) != corrections_end {
        return Err(StateError::CorrectionsPending(topic.clone()).into());
    }

    let start = db.reader.position(partition, from).await?;
    let end = db.views.stable_end(partition).max(start);
    let requested = match from {
        StartPosition::Time(time) => time,
        StartPosition::Ago(ms) => db.clock.now().minus_ms(ms),
        StartPosition::Latest => db.clock.now(),
        StartPosition::Earliest => Timestamp::ZERO,
        StartPosition::Offset(offset) => time_of_predecessor(&db.reader, partition, offset).await?,
    };
    // An added record is removed with the records around it.
    let retained = db.views.last_removed_ts(partition).unwrap_or_default();
    Ok(CorrectedSnapshot { start, since: requested.max(retained), end, corrections_end })
}

/// Returns a lower bound for the times of the records that are inserted directly before `offset`.
/// It is derived from the preceding record, and is zero if there is none.
async fn time_of_predecessor(
    reader: &Reader,
    partition: PartitionId,
    offset: Offset,
) -> Result<Timestamp, Error> {
    // A forwarded record arrives after its commit, and an added one has the time of its commit.
    const FORWARDING_MS_MAX: u64 = 60_000;
    if offset <= reader.log.start_offset(partition) {
        return Ok(Timestamp::ZERO);
    }
    let batches = reader.read(partition, Offset(offset.0 - 1), 1).await?;
    let previous = batches.first().filter(|first| first.envelope.base_offset < offset);
    Ok(match previous {
        Some(previous) => previous.envelope.append_ts.minus_ms(FORWARDING_MS_MAX),
        None => Timestamp::ZERO,
    })
}

/// One step of a read: merges some batches of the log with the corrections among them.
struct Merge<'a> {
    reader: &'a CorrectedReader,
    position: CorrectedPosition,
    /// The next added or moved record that the merge has not returned yet, with its sort key.
    /// `None` if the read covers no further one.
    next_insertion: Option<(InsertionKey, CorrectedRecord)>,
    merged: Vec<StoredBatch>,
    /// The batch that is being filled, and the envelope of the stored batch that its records come
    /// from.
    open: Option<(Envelope, BatchBuilder)>,
    /// The number of bytes that may still be added to the result.
    room: usize,
}

impl<'a> Merge<'a> {
    fn new(
        reader: &'a CorrectedReader,
        position: CorrectedPosition,
        bytes_max: usize,
    ) -> Result<Self, Error> {
        // Stopping within a stored batch means reading and decompressing it again, so any ordinary one fits.
        let room = bytes_max.max(SHARED_BATCH_BYTES_MAX);
        let mut merge =
            Self { reader, position, next_insertion: None, merged: Vec::new(), open: None, room };
        merge.find_next_insertion()?;
        Ok(merge)
    }

    fn find_next_insertion(&mut self) -> Result<(), Error> {
        let next = self.reader.index.first_insertion_from(self.position.insertion)?;
        self.next_insertion = next.filter(|(key, _)| *key < self.reader.insertions_end);
        Ok(())
    }

    /// Merges `batches`, which hold all records of the log from the current position up to the
    /// offset `read_end`. Stops early if the result is full.
    fn run(&mut self, batches: &[StoredBatch], read_end: Offset) -> Result<(), Error> {
        for stored in batches.iter().filter(|stored| stored.envelope.base_offset < read_end) {
            if !self.add_batch(stored)? {
                return Ok(());
            }
        }
        if self.add_insertions_before(read_end)? {
            self.position.offset = self.position.offset.max(read_end);
        }
        Ok(())
    }

    /// Adds a stored batch to the result, with its corrections applied. Returns `false` if there is
    /// no room for all of it.
    fn add_batch(&mut self, stored: &StoredBatch) -> Result<bool, Error> {
        let envelope = stored.envelope;
        let wanted = self.position.offset.max(envelope.base_offset)
            ..self.reader.log_end.min(envelope.end_offset());
        if !self.add_insertions_before(wanted.start)? {
            return Ok(false);
        }

        let index = &self.reader.index;
        let mut corrected = index.in_range(wanted.clone());
        let mut next_corrected = corrected.next().transpose()?;
        let is_whole = wanted == (envelope.base_offset..envelope.end_offset());
        // A batch that no correction affects is passed on without decompressing it.
        if is_whole && next_corrected.is_none() && self.next_insertion_offset() >= wanted.end {
            if envelope.records > 0 {
                self.push(stored.clone());
            }
            self.position.offset = wanted.end;
            return Ok(true);
        }

        let base = envelope.base_offset;
        let records =
            stored.batch.decompressed().map_err(|error| StateError::Unreadable { base, error })?;
        for record in &records {
            let offset = RecordBatch::offset_at(base, record.offset_delta);
            if !wanted.contains(&offset) {
                continue;
            }
            if self.room == 0
                || (self.next_insertion_offset() <= offset
                    && !self.add_insertions_before(offset)?)
            {
                return Ok(false);
            }

            while next_corrected.as_ref().is_some_and(|next| next.id < offset) {
                next_corrected = corrected.next().transpose()?;
            }
            match next_corrected.as_ref().filter(|next| next.id == offset) {
                None => self.builder(&envelope, record.encoded().len()).copy(&record),
                // A moved record is returned at its new position instead.
                Some(moved) if moved.insertion().is_some() => {}
                Some(correction) => {
                    if let Some(content) = correction.content() {
                        let bytes = BatchBuilder::encoded_bytes(&content);
                        self.builder(&envelope, bytes).copy_to(&content, record.offset_delta);
                    }
                }
            }
            self.position.offset = offset.next();
        }
        self.close_batch();
        self.position.offset = self.position.offset.max(wanted.end);
        Ok(true)
    }

    /// Returns the offset before which the next added or moved record belongs, or the highest
    /// offset if there is none.
    #[inline]
    fn next_insertion_offset(&self) -> Offset {
        self.next_insertion.as_ref().map_or(Offset(u64::MAX), |(key, _)| key.before())
    }

    /// Adds the pending records that are inserted before `offset` or before an earlier offset. Each
    /// gets its own batch. Returns `false` if there is no room for more.
    fn add_insertions_before(&mut self, offset: Offset) -> Result<bool, Error> {
        while self.room > 0
            && let Some((key, record)) =
                self.next_insertion.take_if(|(key, _)| key.before() <= offset)
        {
            if record.time >= self.reader.snapshot.since
                && let Some(content) = record.content()
            {
                self.close_batch();
                let bytes = BatchBuilder::encoded_bytes(&content);
                self.builder(&record.envelope(), bytes).copy_to(&content, 0);
                self.close_batch();
            }
            self.position.insertion = key.next();
            self.find_next_insertion()?;
        }
        Ok(self.room > 0)
    }

    /// Returns the builder of the batch to which a record of `bytes` bytes must be added, and
    /// subtracts that size from the bytes that the result may still take. Starts a new batch with
    /// this envelope if none is being filled, or if that one would become too large.
    #[inline]
    fn builder(&mut self, envelope: &Envelope, bytes: usize) -> &mut BatchBuilder {
        if self
            .open
            .as_ref()
            .is_some_and(|(_, open)| open.encoded_len() + bytes > SHARED_BATCH_BYTES_MAX)
        {
            self.close_batch();
        }
        self.room = self.room.saturating_sub(bytes);
        let (_, builder) = self.open.get_or_insert_with(|| (*envelope, BatchBuilder::default()));
        builder
    }

    /// Moves the batch that is being filled, if any, to the result.
    fn close_batch(&mut self) {
        if let Some((envelope, builder)) = self.open.take() {
            let batch = builder.seal();
            let partition = self.reader.partition;
            self.merged.push(StoredBatch {
                partition,
                envelope: envelope.for_batch(&batch),
                batch,
            });
        }
    }

    fn push(&mut self, stored: StoredBatch) {
        self.room = self.room.saturating_sub(stored.batch.bytes().len());
        self.merged.push(stored);
    }

    /// Returns the merged batches, and the position after them, which is `None` at the end of the
    /// read.
    fn finish(mut self) -> (Vec<StoredBatch>, Option<CorrectedPosition>) {
        self.close_batch();
        let is_at_end =
            self.position.offset >= self.reader.log_end && self.next_insertion.is_none();
        let next = if is_at_end { None } else { Some(self.position) };
        (self.merged, next)
    }
}
