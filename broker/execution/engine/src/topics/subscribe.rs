//! Subscriptions, which read the durable records of one partition from a position on.
//!
//! A subscription can have a *selector*, a filter module or an expression, which removes the
//! records that do not match. A *corrected* subscription reads a fixed part of the partition's
//! [corrected view](logmill_history::corrected), which merges the records with the corrections that
//! repairs have made to them.
//!
//! **A subscription buffers nothing for a slow reader**: it reads a *chunk* of batches only on
//! request.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use logmill_history::corrected::{CorrectedPosition, CorrectedReader};
use logmill_log::StoredBatch;
use logmill_matching::{Expression, MatchInput, Undecidable};
use logmill_model::limits::DETAIL_BYTES_MAX;
use logmill_model::{
    DeploymentName, Envelope, Message, Offset, PartitionId, PlainBatch, Record, RecordBatch,
    RecordFilter, RecordRef, StartPosition, TopicName,
};
use logmill_runtime::limits::FILTER_TIME_MAX;
use logmill_runtime::modules::active_version::ActiveVersion;
use logmill_runtime::modules::filter::Filter;
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::{Database, Isolation};
use logmill_wire::{CorrectedRead, CorrectedSnapshot, Unevaluated};
use parking_lot::Mutex;
use tokio::sync::watch;

#[cfg(doc)]
use crate::RuntimeError;
use crate::limits::FILTER_BYTES_MAX;
use crate::topics::Topics;
use crate::{CatalogError, Error, StateError};

/// A request to open a subscription on one partition.
#[derive(Debug, Clone)]
pub struct Subscribe {
    /// The topic to read.
    pub topic: TopicName,
    /// The number of the partition to read.
    pub partition: u32,
    /// The position of the first record to read.
    pub from: StartPosition,
    /// The filter module or expression that selects the records; `None` reads all.
    pub filter: Option<RecordFilter>,
    /// How to read the partition's corrected view; `None` reads the records as they were written.
    pub corrected: Option<CorrectedRead>,
}

/// The batches that one read of a subscription returns, and the position after them.
#[derive(Debug)]
pub struct Chunk {
    /// The batches in order. The first may start before the requested position, and a filter may have removed
    /// records, or all of them.
    pub batches: Vec<StoredBatch>,
    /// The records that were removed because the subscription's expression cannot be decided for
    /// them, grouped by batch and in order.
    pub unevaluated: Vec<Unevaluated>,
    /// The offset at which the next chunk continues. In a corrected subscription, it is zero until
    /// the end is reached.
    pub next: Offset,
    /// The offset up to which the subscription [could read](Subscription::end) at the time of this
    /// chunk.
    pub end: Offset,
}

/// A reader of one partition, which keeps its position and waits for new records.
pub struct Subscription {
    supervisor: Arc<Supervisor>,
    db: Arc<Database>,
    topic: TopicName,
    partition: PartitionId,
    /// The offset of the next record to read. Unused in a corrected subscription.
    next: Offset,
    /// The offset at which the last chunk was read, to which a rewind returns.
    previous: Offset,
    /// The progress of a corrected subscription; `None` for any other.
    corrected: Option<CorrectedCursor>,
    /// The end of the partition's readable records. The channel closes when the topic is deleted.
    ends: watch::Receiver<Offset>,
    selector: Option<Selector>,
}

/// The progress of a corrected subscription.
struct CorrectedCursor {
    reader: CorrectedReader,
    /// The position of the next record in the corrected view, or `None` at its end.
    position: Option<CorrectedPosition>,
    /// The position in the corrected view at which the last chunk was read, to which a rewind
    /// returns.
    previous: Option<CorrectedPosition>,
}

/// A filter module or an expression that selects a subscription's records. It is shared with the
/// job that runs it on a worker thread, so that the subscription keeps it if a read is canceled.
#[derive(Clone)]
enum Selector {
    Module(DeploymentName, Arc<Mutex<Filter>>),
    Expression(Arc<Expression>),
}

/// The result of applying a selector to batches.
struct Selection {
    /// The batches with only their matching records. None is empty.
    batches: Vec<StoredBatch>,
    /// The records for which the expression cannot be decided.
    unevaluated: Vec<Unevaluated>,
    /// The offset after the last record that was examined.
    next: Offset,
}

impl Topics {
    /// Opens a subscription.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`], [`StateError::UnknownPartition`], [`StateError::OffsetOutOfRange`],
    /// [`CatalogError::UnknownDeployment`], [`CatalogError::FilterUnusable`], [`CatalogError::BadExpression`].
    pub async fn subscribe(&self, request: Subscribe) -> Result<Subscription, Error> {
        let Subscribe { topic, partition, from, filter, corrected } = request;
        let db = Arc::clone(&self.db);
        let partition = db.topics.partition(&topic, partition)?;
        let ends = db.views.watch(partition);

        let mut cursor = None;
        if let Some(read) = corrected {
            let indexes = self.executor.reconciler.replays.correction_indexes();
            let (reader, position) =
                CorrectedReader::open(&db, indexes, (&topic, partition), from, read).await?;
            cursor = Some(CorrectedCursor {
                reader,
                position: Some(position),
                previous: Some(position),
            });
        }

        // A corrected subscription has its own position.
        let from = if cursor.is_some() { StartPosition::Earliest } else { from };
        let next = match db.reader.position(partition, from).await {
            // Only transaction markers and aborted records were removed from there on, so the
            // reader misses nothing.
            Err(StateError::OffsetOutOfRange { asked, start, .. })
                if (db.views.removed_end(partition)..start).contains(&asked) =>
            {
                asked
            }
            next => next?,
        };
        // Check again: if the topic was deleted before `watch`, its reader would never wake up.
        db.topics.partition(&topic, partition.index)?;

        let selector = match filter {
            Some(RecordFilter::Deployment(name)) => {
                let active = self.supervisor.filter_of(&name, &topic)?;
                let filter = Filter::new(name.clone(), active, db.clock.clone());
                Some(Selector::Module(name, Arc::new(Mutex::new(filter))))
            }
            Some(RecordFilter::Expression { expression }) => {
                let expression = Expression::new(&expression).map_err(CatalogError::from)?;
                Some(Selector::Expression(Arc::new(expression)))
            }
            None => None,
        };

        let supervisor = Arc::clone(&self.supervisor);
        Ok(Subscription {
            supervisor,
            db,
            topic,
            partition,
            next,
            previous: next,
            corrected: cursor,
            ends,
            selector,
        })
    }
}

impl Subscription {
    /// Returns the offset of the next record to read. For a corrected subscription, returns instead
    /// the offset at which its fixed part of the partition starts.
    #[must_use]
    pub fn position(&self) -> Offset {
        self.snapshot().map_or(self.next, |snapshot| snapshot.start)
    }

    /// Returns the bounds that fix which records and corrections a corrected subscription reads,
    /// and which a client needs to resume it. Returns `None` for any other subscription.
    #[must_use]
    pub fn snapshot(&self) -> Option<CorrectedSnapshot> {
        self.corrected.as_ref().map(|cursor| cursor.reader.snapshot())
    }

    /// Returns the offset up to which the subscription can read now: the durable end, or the first
    /// offset of the oldest open transaction. It is never before the subscription's position, which
    /// may have been chosen beyond that offset. For a corrected subscription, it is always
    /// `CorrectedRead::END`, the highest possible offset.
    #[must_use]
    pub fn end(&self) -> Offset {
        match self.corrected {
            Some(_) => CorrectedRead::END,
            None => self.db.views.stable_end(self.partition).max(self.next),
        }
    }

    /// Moves the subscription back to its position before the last chunk, so that the chunk is read
    /// again.
    pub fn rewind(&mut self) {
        self.next = self.previous;
        if let Some(cursor) = &mut self.corrected {
            cursor.position = cursor.previous;
        }
    }

    /// Reads the next chunk, of about `bytes_max` bytes before filtering. Waits for new records at
    /// the durable end. Cancel safe: a canceled call does not move the subscription.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`] if the topic was deleted; [`RuntimeError::FilterFailed`];
    /// [`StateError::Log`] if the records cannot be read.
    pub async fn next(&mut self, bytes_max: usize) -> Result<Chunk, Error> {
        if self.corrected.is_some() {
            return Box::pin(self.next_corrected(bytes_max)).await;
        }

        let next = self.next;
        self.previous = next;
        self.ends
            .wait_for(|end| *end > next)
            .await
            .map_err(|_| CatalogError::UnknownTopic(self.topic.clone()))?;

        let active = self.active_filter()?;
        let reads = active.as_ref().map_or(&self.db.reads, |active| &active.permits);
        let (mut batches, _permit) = self
            .db
            .reader
            .read_limited(reads, Isolation::Committed, self.partition, next, bytes_max)
            .await?;
        hide_internal_fields(&mut batches);

        // Skip offsets whose loss to corruption an operator has accepted.
        let after_loss = self.db.log.after_accepted(self.partition, next);
        if batches.is_empty() && after_loss > next {
            self.next = after_loss;
            return Ok(Chunk {
                batches,
                unevaluated: Vec::new(),
                next: after_loss,
                end: self.end(),
            });
        }
        // If there are no records before the durable end, the topic was deleted.
        let last = batches.last().ok_or_else(|| CatalogError::UnknownTopic(self.topic.clone()))?;
        let read_end = last.envelope.end_offset();

        let Selection { batches, unevaluated, next } = match self.selector.clone() {
            Some(selector) => self.select(selector, active.as_ref(), batches, next).await?,
            None => Selection { batches, unevaluated: Vec::new(), next: read_end },
        };
        self.next = next;
        Ok(Chunk { batches, unevaluated, next, end: self.end() })
    }

    /// Reads the next chunk of a corrected subscription. Never resolves once the end of the
    /// corrected view was reached.
    async fn next_corrected(&mut self, bytes_max: usize) -> Result<Chunk, Error> {
        let Some(CorrectedCursor { reader, position: Some(position), .. }) = &mut self.corrected
        else {
            return std::future::pending().await;
        };
        let previous = Some(*position);
        let (mut batches, mut after) = reader.read(*position, bytes_max).await?;
        let reader = reader.clone();
        self.db.topics.partition(&self.topic, self.partition.index)?;
        hide_internal_fields(&mut batches);

        let mut unevaluated = Vec::new();
        if let Some(selector) = self.selector.clone()
            && let Some(end) = batches.last().map(|last| last.envelope.end_offset())
        {
            let active = self.active_filter()?;
            let selection = self.select(selector, active.as_ref(), batches, Offset::ZERO).await?;
            batches = selection.batches;
            unevaluated = selection.unevaluated;
            // If the selector has stopped early, continue after the last record that it examined.
            if selection.next != end {
                after = Some(reader.position_after(Offset(selection.next.0 - 1)).await?);
            }
        }

        if let Some(cursor) = &mut self.corrected {
            cursor.previous = previous;
            cursor.position = after;
        }
        let next = if after.is_some() { Offset::ZERO } else { CorrectedRead::END };
        Ok(Chunk { batches, unevaluated, next, end: CorrectedRead::END })
    }

    /// Returns the current version of the subscription's filter module, or `None` if it has none.
    /// This is looked up for each chunk, so an open subscription notices when its filter is paused,
    /// deleted or redeployed.
    fn active_filter(&self) -> Result<Option<Arc<ActiveVersion>>, Error> {
        match &self.selector {
            Some(Selector::Module(name, _)) => {
                Ok(Some(self.supervisor.filter_of(name, &self.topic)?))
            }
            _ => Ok(None),
        }
    }

    /// Applies `selector` to the records of `batches` from the offset `from` on, on a worker
    /// thread. `active` is the current version of a filter module. May stop before the last record;
    /// see [`filter_batches`].
    async fn select(
        &self,
        selector: Selector,
        active: Option<&Arc<ActiveVersion>>,
        batches: Vec<StoredBatch>,
        from: Offset,
    ) -> Result<Selection, Error> {
        let (payer, active) = match &selector {
            Selector::Module(name, _) => (Some(name.clone()), active.cloned()),
            Selector::Expression(_) => (None, None),
        };
        let topic = self.topic.clone();
        let partition = self.partition.index;

        let job = move || match selector {
            Selector::Module(_, filter) => filter.lock().run(active, |filter| {
                let filtered = filter_batches(&batches, from, |stored, records, record, offset| {
                    let record = record.to_record(records.bytes());
                    let message = message(&topic, partition, offset, stored, record);
                    Ok(filter.matches_for_subscriber(&message, offset)?)
                });
                filtered.map(|(batches, next)| Selection { batches, unevaluated: Vec::new(), next })
            }),
            Selector::Expression(expression) => {
                let mut unevaluated = Vec::new();
                let filtered = filter_batches(&batches, from, |stored, _, record, offset| {
                    match expression.matches(topic.as_str(), &MatchInput::new(record)) {
                        Ok(matches) => Ok(matches),
                        Err(Undecidable::Mismatch(why)) => {
                            add_unevaluated(&mut unevaluated, stored, offset, &why);
                            Ok(false)
                        }
                        Err(why) => Err(Error::TooCostly { offset, why: why.to_string() }),
                    }
                });
                filtered.map(|(batches, next)| Selection { batches, unevaluated, next })
            }
        };
        self.supervisor.workers.front_pool.run(payer, job).await?
    }
}

/// Clears the fields in the envelopes of `batches` that Logmill's own clients do not know.
fn hide_internal_fields(batches: &mut [StoredBatch]) {
    for StoredBatch { envelope, .. } in batches {
        *envelope = Envelope {
            producer: envelope.sequenced_by(),
            transaction: None,
            watermark: None,
            has_lineage: false,
            ..*envelope
        };
    }
}

/// Notes in `all` that the expression has failed with `error` on the record at `offset` of the
/// batch `stored`. Each batch has one entry, which keeps only its first error.
fn add_unevaluated(all: &mut Vec<Unevaluated>, stored: &StoredBatch, offset: Offset, error: &str) {
    let Envelope { base_offset, append_ts, .. } = stored.envelope;
    match all.last_mut() {
        Some(last)
            if last.offsets.first().is_some_and(|first| (base_offset..offset).contains(first)) =>
        {
            last.offsets.push(offset)
        }
        _ => {
            let first_error = error[..error.floor_char_boundary(DETAIL_BYTES_MAX)].to_owned();
            all.push(Unevaluated { append_ts, offsets: vec![offset], first_error });
        }
    }
}

/// Returns the non-empty batches of the records from offset `from` on for which `matches` returns
/// true, and the offset after the last record that was examined.
///
/// Stops early at the limits on time and bytes, or at a record on which `matches` fails. That error
/// is returned only for the first record, so that the reader gets all records before it.
fn filter_batches(
    batches: &[StoredBatch],
    from: Offset,
    mut matches: impl FnMut(&StoredBatch, &PlainBatch, RecordRef<'_>, Offset) -> Result<bool, Error>,
) -> Result<(Vec<StoredBatch>, Offset), Error> {
    let started = Instant::now();
    let mut filtered = Vec::new();
    let mut after = from;
    let mut stopped = false;
    let mut bytes = 0;
    for stored in batches {
        let base = stored.envelope.base_offset;
        let records = match stored.batch.decompressed() {
            Ok(records) => records,
            Err(error) if after == from => {
                return Err(StateError::Unreadable { base, error }.into());
            }
            Err(_) => break,
        };

        let mut kept = HashSet::new();
        for record in &records {
            let offset = RecordBatch::offset_at(base, record.offset_delta);
            if offset < from {
                continue;
            }
            match matches(stored, &records, record, offset) {
                Ok(true) => {
                    kept.insert(record.offset_delta);
                }
                Ok(false) => {}
                Err(error) if after == from => return Err(error),
                Err(_) => stopped = true,
            }
            if !stopped {
                after = offset.next();
                stopped = started.elapsed() > FILTER_TIME_MAX;
            }
            if stopped {
                break;
            }
        }

        let end = if stopped { after } else { stored.envelope.end_offset() };
        if let Some(stored) = reduced(stored, &records, &kept, end) {
            bytes += stored.batch.bytes().len();
            filtered.push(stored);
        }
        if stopped {
            break;
        }
        after = stored.envelope.end_offset();
        // Decompressed batches may be many times larger than what was read.
        if bytes >= FILTER_BYTES_MAX {
            break;
        }
    }
    Ok((filtered, after))
}

/// Returns a batch with only the records whose offset deltas are in `kept`, or `None` if there are
/// none.
///
/// A batch that keeps all its records is served as it was sent. Any other is rewritten without
/// compression, and ends at `end`, so that its reader continues there.
fn reduced(
    stored: &StoredBatch,
    records: &PlainBatch,
    kept: &HashSet<u32>,
    end: Offset,
) -> Option<StoredBatch> {
    if kept.is_empty() {
        return None;
    }
    if kept.len() == records.record_count() as usize {
        return Some(stored.clone());
    }

    let span = stored.envelope.base_offset.distance_to(end).saturating_sub(1);
    let last_delta = u32::try_from(span)
        .map_or(stored.envelope.last_delta, |last| last.min(stored.envelope.last_delta));
    let batch = records.retain_up_to(last_delta, |record| kept.contains(&record.offset_delta));
    let envelope = stored.envelope.for_batch(&batch);
    Some(StoredBatch { partition: stored.partition, envelope, batch })
}

/// Builds the message that a filter module gets for a stored record.
fn message(
    topic: &TopicName,
    partition: u32,
    offset: Offset,
    stored: &StoredBatch,
    record: Record,
) -> Message {
    Message {
        topic: topic.clone(),
        partition,
        offset: Some(offset),
        record,
        append_ts: Some(stored.envelope.append_ts),
        attempt: 1,
        first_failed_ts: None,
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Compression;
    use logmill_state::testing::stored_batch;

    use super::*;

    #[test]
    fn a_filtered_batch_is_served_as_sent_or_marked_as_rewritten() {
        let record = Record { value: Some("again ".repeat(50).into()), ..Record::default() };
        let plain = RecordBatch::from_records(&vec![record; 3]).unwrap();
        for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
            let stored = stored_batch(Offset(5), plain.compress(compression));
            let records = stored.batch.decompressed().unwrap();
            let reduced = |kept: &[u32], end| {
                reduced(&stored, &records, &kept.iter().copied().collect(), Offset(end))
            };
            assert!(reduced(&[], 8).is_none());
            let all = reduced(&[0, 1, 2], 8).unwrap();
            assert_eq!((all.envelope, &all.batch), (stored.envelope, &stored.batch));
            let some = reduced(&[0, 2], 8).unwrap();
            assert_eq!(some.envelope.compression, Compression::None);
            assert!(some.envelope.rewritten && some.envelope.end_offset() == Offset(8));
            let read = some.envelope.check_batch(some.batch.bytes().clone()).unwrap();
            let deltas: Vec<u32> =
                read.plain().unwrap().iter().map(|record| record.offset_delta).collect();
            assert_eq!(deltas, [0, 2]);
            // The filter has handled two of the three records: the third follows later.
            let part = reduced(&[0], 7).unwrap();
            assert_eq!(part.envelope.end_offset(), Offset(7));
            part.envelope.check_batch(part.batch.bytes().clone()).unwrap();
        }
    }
}
