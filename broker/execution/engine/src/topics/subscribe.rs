//! Subscriptions: read the durable records of one partition from a position on, optionally through a filter or an
//! expression. A corrected subscription reads a fixed part of the partition's [corrected view](logmill_history::corrected).
//! **A subscription buffers nothing for a slow reader**: it reads only on request.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use logmill_history::corrected::{CorrectedPosition, CorrectedReader};
use logmill_log::StoredBatch;
use logmill_matching::{Expression, MatchInput};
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

/// A request for a subscription.
#[derive(Debug, Clone)]
pub struct Subscribe {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// Where to start.
    pub from: StartPosition,
    /// Selects the records.
    pub filter: Option<RecordFilter>,
    /// Set to read the corrected view.
    pub corrected: Option<CorrectedRead>,
}

/// Some batches, and the position after them.
#[derive(Debug)]
pub struct Chunk {
    /// The batches in order. The first may start before the requested position, and a filter may have removed
    /// records, or all of them.
    pub batches: Vec<StoredBatch>,
    /// The records that were removed because the expression failed on them, by batch and in order.
    pub unevaluated: Vec<Unevaluated>,
    /// The offset to continue at. In a corrected subscription, it is zero until the end is reached.
    pub next: Offset,
    /// The [end](Subscription::end) of the subscription.
    pub end: Offset,
}

/// One reader of one partition.
pub struct Subscription {
    supervisor: Arc<Supervisor>,
    db: Arc<Database>,
    topic: TopicName,
    partition: PartitionId,
    next: Offset,
    /// The value of `next` before the last chunk.
    previous: Offset,
    corrected: Option<CorrectedCursor>,
    ends: watch::Receiver<Offset>,
    selector: Option<Selector>,
}

/// The progress of a corrected subscription.
struct CorrectedCursor {
    reader: CorrectedReader,
    /// `None` at the end.
    position: Option<CorrectedPosition>,
    /// The position before the last chunk.
    previous: Option<CorrectedPosition>,
}

/// Selects a subscription's records. Shared with the job that runs it, so that the subscription
/// keeps it if a call to `next` is canceled.
#[derive(Clone)]
enum Selector {
    Module(DeploymentName, Arc<Mutex<Filter>>),
    Expression(Arc<Expression>),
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
            // Only markers and aborted records were removed from there on.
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
    /// The offset of the next record.
    #[must_use]
    pub fn position(&self) -> Offset {
        self.snapshot().map_or(self.next, |snapshot| snapshot.start)
    }

    /// What a client needs to resume a corrected subscription; `None` for any other.
    #[must_use]
    pub fn snapshot(&self) -> Option<CorrectedSnapshot> {
        self.corrected.as_ref().map(|cursor| cursor.reader.snapshot())
    }

    /// The durable end now, or the first offset of the oldest open transaction. It is never before the
    /// position, which may have been chosen behind that offset.
    #[must_use]
    pub fn end(&self) -> Offset {
        match self.corrected {
            Some(_) => CorrectedRead::END,
            None => self.db.views.stable_end(self.partition).max(self.next),
        }
    }

    /// Moves back before the last chunk, so that it is read again.
    pub fn rewind(&mut self) {
        self.next = self.previous;
        if let Some(cursor) = &mut self.corrected {
            cursor.position = cursor.previous;
        }
    }

    /// Returns the next batches, at least one and about `bytes_max` bytes. Waits at the durable end. A
    /// canceled call doesn't move the subscription.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`] if the topic was deleted; [`RuntimeError::FilterFailed`]; [`StateError::Log`] if the
    /// records cannot be read.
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
        let after = self.db.log.after_accepted(self.partition, next);
        if batches.is_empty() && after > next {
            self.next = after;
            return Ok(Chunk { batches, unevaluated: Vec::new(), next: after, end: self.end() });
        }
        // No records before the durable end: the topic was deleted.
        let last = batches.last().ok_or_else(|| CatalogError::UnknownTopic(self.topic.clone()))?;
        let mut after = last.envelope.end_offset();
        let mut unevaluated = Vec::new();
        if let Some(selector) = self.selector.clone() {
            (batches, unevaluated, after) =
                self.select(selector, active.as_ref(), batches, next).await?;
        }
        self.next = after;
        Ok(Chunk { batches, unevaluated, next: self.next, end: self.end() })
    }

    async fn next_corrected(&mut self, bytes_max: usize) -> Result<Chunk, Error> {
        let Some(CorrectedCursor { reader, position: Some(position), .. }) = &self.corrected else {
            return std::future::pending().await;
        };
        let previous = Some(*position);
        let (mut batches, mut after) = reader.read(*position, bytes_max).await?;
        self.db.topics.partition(&self.topic, self.partition.index)?;
        hide_internal_fields(&mut batches);

        let mut unevaluated = Vec::new();
        if let Some(selector) = self.selector.clone()
            && let Some(end) = batches.last().map(|last| last.envelope.end_offset())
        {
            let active = self.active_filter()?;
            let scanned;
            (batches, unevaluated, scanned) =
                self.select(selector, active.as_ref(), batches, Offset::ZERO).await?;
            if scanned != end {
                after = Some(reader.position_after(Offset(scanned.0 - 1)).await?);
            }
        }

        if let Some(cursor) = &mut self.corrected {
            cursor.previous = previous;
            cursor.position = after;
        }
        let next = if after.is_some() { Offset::ZERO } else { CorrectedRead::END };
        Ok(Chunk { batches, unevaluated, next, end: CorrectedRead::END })
    }

    /// The current version of the filter. Open subscriptions follow it when it is paused, deleted or redeployed.
    fn active_filter(&self) -> Result<Option<Arc<ActiveVersion>>, Error> {
        match &self.selector {
            Some(Selector::Module(name, _)) => {
                Ok(Some(self.supervisor.filter_of(name, &self.topic)?))
            }
            _ => Ok(None),
        }
    }

    /// Applies the selector to the records from the offset `from` on.
    async fn select(
        &self,
        selector: Selector,
        active: Option<&Arc<ActiveVersion>>,
        batches: Vec<StoredBatch>,
        from: Offset,
    ) -> Result<(Vec<StoredBatch>, Vec<Unevaluated>, Offset), Error> {
        let (payer, active) = match &selector {
            Selector::Module(name, _) => (Some(name.clone()), active.cloned()),
            Selector::Expression(_) => (None, None),
        };
        let topic = self.topic.clone();
        let partition = self.partition.index;
        let job = move || match selector {
            Selector::Module(_, filter) => filter.lock().run(active, |filter| {
                filter_batches(&batches, from, |stored, records, record, offset| {
                    let record = record.to_record(records.bytes());
                    let message = message(&topic, partition, offset, stored, record);
                    Ok(filter.matches_for_subscriber(&message, offset)?)
                })
                .map(|(batches, after)| (batches, Vec::new(), after))
            }),
            Selector::Expression(expression) => {
                let mut unevaluated = Vec::new();
                filter_batches(&batches, from, |stored, _, record, offset| {
                    let report =
                        |error: String| add_unevaluated(&mut unevaluated, stored, offset, &error);
                    let input = MatchInput::new(record);
                    let matches = expression.matches_or_report(topic.as_str(), &input, report);
                    matches.map_err(|why| Error::TooCostly { offset, why: why.to_string() })
                })
                .map(|(batches, after)| (batches, unevaluated, after))
            }
        };
        self.supervisor.workers.front_pool.run(payer, job).await?
    }
}

/// Native clients know neither transactions nor watermarks.
fn hide_internal_fields(batches: &mut [StoredBatch]) {
    for StoredBatch { envelope, .. } in batches {
        *envelope = Envelope {
            producer: envelope.sequenced_by(),
            transaction: None,
            watermark: None,
            ..*envelope
        };
    }
}

/// Adds a record to those of its batch on which the expression failed.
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

/// Returns the non-empty batches of matching records, and the offset scanned up to. Stops at the
/// time limit, or at a record that fails; that error is returned only if it is the first record, so
/// that the reader gets all records before it.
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
                Ok(true) => drop(kept.insert(record.offset_delta)),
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

/// The batch with only these records, up to `end`; None if there are none. A batch that keeps all its records
/// is served as it was sent. Any other one is rewritten without compression, and ends at `end`, so that its
/// reader continues there.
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
