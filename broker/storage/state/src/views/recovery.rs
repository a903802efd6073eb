//! Rebuilds the view of an internal partition by reading its records: at startup, or before the
//! first lane of a deployment starts.
//!
//! A *loss* is a range of offsets that cannot be read because of damage. Recovery skips losses, and
//! then determines which *owners* they affect: the lanes or other components whose records have
//! consecutive *revisions*.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use logmill_log::{Log, StoredBatch};
use logmill_model::{Offset, PartitionId, RecordBatch};

use super::snapshot::PartitionSnapshot;
use super::view::{AppendPoint, DurableView, LogChange, TopicLosses, View};
use crate::limits::RECOVERY_READ_BYTES;
use crate::{CorruptRange, Error, Revision, RevisionKey};

/// The results of recovering one internal partition, apart from its view.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The last revision of each owner in the partition.
    pub(crate) revisions: HashMap<RevisionKey, Revision>,
    /// The start offsets of partitions that the records have set, in order.
    pub starts: Vec<(PartitionId, Offset)>,
    /// The unreadable parts of the partition; `None` if it is intact.
    pub(crate) losses: Option<TopicLosses>,
    /// The number of bytes that were read from the log.
    pub read_bytes: u64,
}

impl<V: View + Clone> DurableView<V> {
    /// Recovers the view of `partition` from its part of `snapshots`, if there is one, and from the
    /// later records in the log.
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

/// Applies the records of a partition to `view`, and skips those that are lost. `from` has the
/// partition and the first offset to read. `snapshot` has the newest record of each key before that
/// offset, and is applied first.
///
/// # Errors
/// [`Error::UnreadableState`] if a batch cannot be decoded; [`Error::Log`] if a read fails for a
/// reason other than damage.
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

/// If there are any `losses`, reads the partition again to find the owners whose records may be
/// among them.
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
        TopicLosses { first, ranges, maybe_outdated: BTreeSet::new(), with_gaps: BTreeSet::new() };

    // The offset of each owner's newest record so far, and the owner's revision.
    let mut newest = BTreeMap::<RevisionKey, (Offset, Revision)>::new();
    for_each_record::<V>(log, partition, from, snapshot, |at, record| {
        let Some((key, revision)) = V::revision(&record) else { return };
        let (last_offset, last_revision) = newest.get(&key).copied().unwrap_or_default();
        let (_, last_number) = last_revision;
        // The number 0 stands for a deletion.
        let is_next = revision.is_none_or(|(_, number)| number == 0 || number == last_number + 1);
        let is_between = |range: &Range<Offset>| last_offset < range.end && range.end <= at.offset;
        if !is_next && lost.ranges.iter().any(is_between) {
            lost.with_gaps.insert(key.clone());
        }
        newest.insert(key, (at.offset, revision.unwrap_or(last_revision)));
    })
    .await?;

    let losses_end = lost.ranges.iter().map(|range| range.end).max().unwrap_or_default();
    for (key, (offset, _)) in newest {
        if offset < losses_end {
            lost.maybe_outdated.insert(key);
        }
    }
    Ok(Some(lost))
}

/// Calls `visit` with each record of `snapshot`, and then with each readable record of the
/// partition from the offset `next` on. Returns the losses, and the number of bytes that were read
/// from the log.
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
            // The records of a snapshot have no offsets of their own.
            let delta = if is_snapshot { 0 } else { record.offset_delta };
            let at = AppendPoint { offset: RecordBatch::offset_at(offset, delta), ..base };
            visit(at, V::decode(record).map_err(unreadable)?);
        }
        Ok::<(), Error>(())
    };

    let at_snapshot = AppendPoint { offset: next, ..AppendPoint::default() };
    for batch in snapshot {
        visit(at_snapshot, batch, true)?;
    }

    let mut reader = PartitionReader::new(log, partition, next);
    let mut bytes = 0;
    while let Some(batches) = reader.next().await? {
        for stored in batches {
            bytes += stored.bytes() as u64;
            let offset = stored.envelope.base_offset;
            let time = stored.envelope.append_ts;
            visit(AppendPoint { offset, csn: stored.envelope.csn, time }, &stored.batch, false)?;
        }
    }
    Ok((reader.losses, bytes))
}

/// Reads a partition from an offset to its end, and skips the ranges that are damaged.
pub struct PartitionReader<'a> {
    log: &'a dyn Log,
    partition: PartitionId,
    next: Offset,
    /// The damaged ranges that were skipped so far, in order.
    losses: Vec<CorruptRange>,
}

impl<'a> PartitionReader<'a> {
    pub fn new(log: &'a dyn Log, partition: PartitionId, next: Offset) -> Self {
        Self { log, partition, next, losses: Vec::new() }
    }

    /// Returns the first damaged range that was skipped, if any.
    pub(crate) fn first_loss(&self) -> Option<&CorruptRange> {
        self.losses.first()
    }

    /// Reads the next batches. Returns `None` at the end of the partition.
    ///
    /// # Errors
    /// Any error of the log other than damage.
    pub async fn next(&mut self) -> Result<Option<Vec<StoredBatch>>, Error> {
        loop {
            match self.log.read(self.partition, self.next, RECOVERY_READ_BYTES).await {
                Ok(batches) => {
                    if let Some(last) = batches.last() {
                        self.next = last.envelope.end_offset();
                        return Ok(Some(batches));
                    }
                    // There may be more records after a loss that an operator has accepted.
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
