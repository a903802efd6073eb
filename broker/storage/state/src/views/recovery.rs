//! Recovers the view of an internal partition, at startup or before the first lane of a deployment
//! starts.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use logmill_log::{Log, StoredBatch};
use logmill_model::{Offset, PartitionId, RecordBatch, Timestamp};

use super::snapshot::PartitionSnapshot;
use super::view::{AppendPoint, DurableView, LogChange, TopicLosses, View};
use crate::limits::RECOVERY_READ_BYTES;
use crate::{CorruptRange, Error, Revision, RevisionKey};

/// The results of recovery other than the view.
#[derive(Debug, Default)]
pub struct Recovered {
    pub(crate) revisions: HashMap<RevisionKey, Revision>,
    /// The partition starts that retention has moved.
    pub starts: Vec<(PartitionId, Offset)>,
    pub(crate) losses: Option<TopicLosses>,
    /// Bytes read from the log.
    pub read_bytes: u64,
}

impl<V: View + Clone> DurableView<V> {
    /// Recovers the view from its snapshot, if there is one, and the topic.
    pub(super) async fn recover(
        log: &dyn Log,
        partition: PartitionId,
        snapshots: &[PartitionSnapshot],
    ) -> Result<(Self, Recovered), Error>
    where
        V: Default,
    {
        let snapshot = snapshots.iter().find(|snapshot| snapshot.partition == partition);
        let next = snapshot.map_or_else(|| log.start_offset(partition), |snapshot| snapshot.next);
        let batches = snapshot.map_or(&[][..], |snapshot| &snapshot.batches);
        let mut view = V::default();
        let recovered = recover(log, (partition, next), batches, &mut view).await?;
        Ok((Self::new(view, log.end_offset(partition)), recovered))
    }
}

/// Folds a partition from an offset on, skipping losses. `snapshot` has the newest records of the
/// keys before that offset.
///
/// # Errors
/// [`Error::UnreadableState`] names the batch that cannot be decoded; [`Error::Log`].
pub async fn recover<V: View>(
    log: &dyn Log,
    from: (PartitionId, Offset),
    snapshot: &[RecordBatch],
    view: &mut V,
) -> Result<Recovered, Error> {
    let (partition, from) = from;
    let mut recovered = Recovered::default();
    let (losses, read_bytes) =
        for_each_record::<V>(log, partition, from, snapshot, |at, record| {
            if let Some((key, Some(revision))) = V::revision(&record) {
                recovered.revisions.insert(key, revision);
            }
            if let Some(LogChange::StartsAt(partition, start)) = view.fold(at, record) {
                recovered.starts.push((partition, start));
            }
        })
        .await?;
    recovered.read_bytes = read_bytes;
    recovered.losses = analyze_losses::<V>(log, partition, from, snapshot, losses).await?;
    Ok(recovered)
}

/// Reads the partition again, to find the owners whose records may be lost.
async fn analyze_losses<V: View>(
    log: &dyn Log,
    partition: PartitionId,
    from: Offset,
    snapshot: &[RecordBatch],
    losses: Vec<CorruptRange>,
) -> Result<Option<TopicLosses>, Error> {
    let Some(first) = losses.first().cloned() else { return Ok(None) };
    let ranges: Vec<Range<Offset>> = losses.iter().map(|loss| loss.from..loss.to).collect();
    let mut lost =
        TopicLosses { first, ranges, stale: Default::default(), skipped: Default::default() };
    let mut newest = BTreeMap::<RevisionKey, (Offset, Revision)>::new();
    for_each_record::<V>(log, partition, from, snapshot, |at, record| {
        let Some((key, revision)) = V::revision(&record) else { return };
        let (last, before) = newest.get(&key).copied().unwrap_or_default();
        let is_between = |range: &Range<Offset>| last < range.end && range.end <= at.offset;
        let is_next = revision.is_none_or(|(_, number)| number == 0 || number == before.1 + 1);
        if !is_next && lost.ranges.iter().any(is_between) {
            lost.skipped.insert(key.clone());
        }
        newest.insert(key, (at.offset, revision.unwrap_or(before)));
    })
    .await?;
    let end = lost.ranges.iter().map(|range| range.end).max().unwrap_or_default();
    lost.stale = newest.into_iter().filter(|(_, (at, _))| *at < end).map(|(key, _)| key).collect();
    Ok(Some(lost))
}

/// Visits each record; returns the losses, and the number of bytes read.
async fn for_each_record<V: View>(
    log: &dyn Log,
    partition: PartitionId,
    next: Offset,
    snapshot: &[RecordBatch],
    mut visit: impl FnMut(AppendPoint, V::Record),
) -> Result<(Vec<CorruptRange>, u64), Error> {
    let mut visit = |base: AppendPoint, batch: &RecordBatch, is_snapshot: bool| {
        let offset = base.offset;
        let unreadable = |source| Error::UnreadableState { partition, offset, source };
        for record in &batch.decompressed().map_err(unreadable)? {
            let delta = if is_snapshot { 0 } else { record.offset_delta };
            let at = AppendPoint { offset: RecordBatch::offset_at(offset, delta), ..base };
            visit(at, V::decode(record).map_err(unreadable)?);
        }
        Ok::<(), Error>(())
    };
    let at_snapshot = AppendPoint { offset: next, time: Timestamp::ZERO };
    snapshot.iter().try_for_each(|batch| visit(at_snapshot, batch, true))?;
    let mut reader = PartitionReader::new(log, partition, next);
    let mut bytes = 0;
    while let Some(batches) = reader.next().await? {
        for stored in batches {
            bytes += stored.bytes() as u64;
            let offset = stored.envelope.base_offset;
            let time = stored.envelope.append_ts;
            visit(AppendPoint { offset, time }, &stored.batch, false)?;
        }
    }
    Ok((reader.losses, bytes))
}

/// Reads a partition from an offset on, skipping losses.
pub struct PartitionReader<'a> {
    log: &'a dyn Log,
    partition: PartitionId,
    next: Offset,
    /// The losses found so far, in order.
    losses: Vec<CorruptRange>,
}

impl<'a> PartitionReader<'a> {
    pub fn new(log: &'a dyn Log, partition: PartitionId, next: Offset) -> Self {
        Self { log, partition, next, losses: Vec::new() }
    }

    /// The first loss that was skipped.
    pub(crate) fn first_loss(&self) -> Option<&CorruptRange> {
        self.losses.first()
    }

    /// The next batches; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<StoredBatch>>, Error> {
        loop {
            match self.log.read(self.partition, self.next, RECOVERY_READ_BYTES).await {
                Ok(batches) => {
                    if let Some(last) = batches.last() {
                        self.next = last.envelope.end_offset();
                        return Ok(Some(batches));
                    }
                    let after = self.log.after_accepted(self.partition, self.next);
                    if after == self.next {
                        return Ok(None);
                    }
                    self.next = after;
                }
                Err(error) => {
                    let range = CorruptRange::from_log_error(error, |topic| topic.to_string())?;
                    self.next = range.to;
                    self.losses.push(range);
                }
            }
        }
    }
}
