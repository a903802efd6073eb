//! The reference model of a log: the commits that were appended, those that must exist, and the
//! results that readers may get. It has no notion of files.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use bytes::Bytes;
use logmill_log::StoredBatch;
use logmill_model::{Csn, Offset, PartitionId, Record, RecordBatch, Timestamp};

/// An error message.
pub(crate) type Violation = String;

/// The appended commits, and which of them are certain.
#[derive(Debug, Default)]
pub(crate) struct Reference {
    partitions: BTreeMap<PartitionId, Partition>,
    /// Partitions of deleted topics, and the commits that deleted them.
    forgotten: BTreeMap<PartitionId, Csn>,
    newest: Csn,
    /// The newest commit that must exist: it was acknowledged, read, or recovered.
    certain: Csn,
    /// Every cleaning that was started.
    cleanings: Vec<Cleaning>,
}

/// The records that a cleaning may remove from compacted partitions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cleaning {
    /// Tombstones of this time or earlier.
    pub(crate) tombstones: Timestamp,
    /// Records of this commit or earlier.
    pub(crate) views: Csn,
}

#[derive(Debug, Default)]
struct Partition {
    compacted: bool,
    batches: Vec<StoredBatch>,
    /// Where it starts, and by which commit.
    starts: Vec<(Csn, Offset)>,
    /// The highest end that was ever reported.
    seen_end: Offset,
    /// Offsets that a reader has missed, since they were compacted.
    gone: BTreeSet<Offset>,
    newest: HashMap<Bytes, Offset>,
}

fn records(batch: &StoredBatch) -> Vec<(Offset, Record)> {
    let plain = batch.batch.decompressed().expect("it was made here");
    let base = batch.envelope.base_offset;
    plain
        .to_records()
        .map(|(delta, record)| (RecordBatch::offset_at(base, delta), record))
        .collect()
}

impl Partition {
    fn end(&self) -> Offset {
        self.batches.last().map_or(Offset::ZERO, |batch| batch.envelope.end_offset())
    }

    fn start(&self, certain: Csn) -> Offset {
        let starts = self.starts.iter().filter(|(csn, _)| *csn <= certain);
        starts.map(|(_, start)| *start).max().unwrap_or_default()
    }

    fn index_keys(&mut self) {
        let records = self.batches.iter().flat_map(records);
        self.newest = records.filter_map(|(at, record)| Some((record.key?, at))).collect();
    }

    fn find(&self, base: Offset) -> Option<&StoredBatch> {
        let at =
            self.batches.binary_search_by_key(&base, |batch| batch.envelope.base_offset).ok()?;
        Some(&self.batches[at])
    }

    /// Whether compaction may remove a record.
    fn is_removable(
        &self,
        at: Offset,
        record: &Record,
        batch: &StoredBatch,
        all: &[Cleaning],
    ) -> bool {
        let Some(key) = record.key.as_ref().filter(|_| self.compacted) else { return false };
        let is_superseded = self.newest.get(key).is_some_and(|newest| *newest > at);
        let csn = batch.envelope.csn;
        let time = batch.envelope.append_ts;
        let is_expired =
            |cleaning: &Cleaning| record.value.is_none() && time <= cleaning.tombstones;
        all.iter().any(|cleaning| csn <= cleaning.views && (is_superseded || is_expired(cleaning)))
    }

    /// A reader missed everything in this range.
    fn miss(&mut self, range: Range<Offset>, cleanings: &[Cleaning]) -> Result<(), Violation> {
        let first =
            self.batches.partition_point(|batch| batch.envelope.end_offset() <= range.start);
        let mut gone = Vec::new();
        for batch in
            self.batches[first..].iter().take_while(|batch| batch.envelope.base_offset < range.end)
        {
            for (at, record) in records(batch).iter().filter(|(at, _)| range.contains(at)) {
                if !self.is_removable(*at, record, batch, cleanings) {
                    return Err(format!("offset {at} is lost"));
                }
                gone.push(*at);
            }
        }
        self.gone.extend(gone);
        Ok(())
    }

    /// A reader got this batch.
    fn get(&mut self, read: &StoredBatch, cleanings: &[Cleaning]) -> Result<(), Violation> {
        let base = read.envelope.base_offset;
        let known =
            self.find(base).ok_or_else(|| format!("the batch at {base} was never appended"))?;
        let mut missed = Vec::new();
        if known != read {
            let envelope = known.envelope.for_batch(&read.batch);
            // A rewrite cuts the batch in which the partition starts.
            let start = self.start(Csn(u64::MAX));
            let may_change = self.compacted || base < start;
            if !may_change || read.envelope != envelope {
                return Err(format!("the batch at {base} is altered"));
            }
            let present: BTreeMap<Offset, Record> = records(read).into_iter().collect();
            let known = records(known);
            if present.iter().any(|(at, record)| !known.contains(&(*at, record.clone()))) {
                return Err(format!("a record of the batch at {base} is altered"));
            }
            let retained = known.iter().map(|(at, _)| *at).filter(|at| *at >= start);
            missed.extend(retained.filter(|at| !present.contains_key(at)));
        }
        for at in missed {
            self.miss(at..at.next(), cleanings)?;
        }
        match records(read).iter().find(|(at, _)| self.gone.contains(at)) {
            Some((at, _)) => Err(format!("offset {at} has reappeared after its removal")),
            None => Ok(()),
        }
    }

    /// Checks that no reader from the start holds a value whose tombstone is gone.
    fn check_deleted(&self, start: Offset) -> Result<(), Violation> {
        let mut last_there = HashMap::new();
        let all = self.batches.iter().flat_map(records).filter(|(at, _)| *at >= start);
        for (at, record) in all.filter(|(at, _)| !self.gone.contains(at)) {
            if let Some(key) = record.key {
                last_there.insert(key, (at, record.value.is_some()));
            }
        }
        let is_back = |(key, (at, is_value)): &(&Bytes, &(Offset, bool))| {
            *is_value && self.newest.get(*key) != Some(at)
        };
        match last_there.iter().find(is_back) {
            Some((key, (at, _))) => Err(format!("{key:?} was deleted and has the value at {at}")),
            None => Ok(()),
        }
    }
}

impl Reference {
    pub(crate) fn newest(&self) -> Csn {
        self.newest
    }

    pub(crate) fn end(&self, id: PartitionId) -> Offset {
        self.live(id).map_or(Offset::ZERO, Partition::end)
    }

    pub(crate) fn start(&self, id: PartitionId) -> Offset {
        self.live(id).map_or(Offset::ZERO, |partition| partition.start(self.certain))
    }

    fn live(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.get(&id).filter(|_| !self.is_forgotten(id))
    }

    pub(crate) fn is_forgotten(&self, id: PartitionId) -> bool {
        self.forgotten.contains_key(&id)
    }

    pub(crate) fn partitions(&self) -> Vec<PartitionId> {
        self.partitions.keys().copied().collect()
    }

    /// Marks a partition as compacted.
    pub(crate) fn compact(&mut self, id: PartitionId) {
        self.partitions.entry(id).or_default().compacted = true;
    }

    pub(crate) fn is_compacted(&self, id: PartitionId) -> bool {
        self.partitions.get(&id).is_some_and(|partition| partition.compacted)
    }

    /// Appends the next commit, which is in flight.
    pub(crate) fn append(&mut self, csn: Csn, appends: &[StoredBatch]) {
        assert_eq!(csn, self.newest.next());
        self.newest = csn;
        for append in appends {
            let partition = self.partitions.entry(append.partition).or_default();
            let keyed =
                records(append).into_iter().filter_map(|(at, record)| Some((record.key?, at)));
            partition.newest.extend(keyed);
            partition.batches.push(append.clone());
        }
    }

    /// The newest commit moves the start of a partition.
    pub(crate) fn trim(&mut self, id: PartitionId, start: Offset) {
        self.partitions.entry(id).or_default().starts.push((self.newest, start));
    }

    /// The newest commit deletes the topic of a partition.
    pub(crate) fn forget(&mut self, id: PartitionId) {
        self.forgotten.insert(id, self.newest);
    }

    pub(crate) fn clean(&mut self, cleaning: Cleaning) {
        self.cleanings.push(cleaning);
    }

    pub(crate) fn acknowledge(&mut self, csn: Csn) {
        self.certain = self.certain.max(csn);
    }

    /// The log was opened with `last` as its newest commit: everything certain must exist, and
    /// possibly the oldest of the rest.
    pub(crate) fn recover(&mut self, last: Csn) -> Result<(), Violation> {
        if last < self.certain {
            return Err(format!("commit {} was certain, but {last} is the last", self.certain));
        }
        if last > self.newest {
            return Err(format!("commit {last} is the last, but only {} were made", self.newest));
        }
        (self.newest, self.certain) = (last, last);
        self.forgotten.retain(|_, csn| *csn <= last);
        for partition in self.partitions.values_mut() {
            partition.batches.retain(|batch| batch.envelope.csn <= last);
            partition.starts.retain(|(csn, _)| *csn <= last);
            partition.index_keys();
        }
        Ok(())
    }

    /// Checks an observed start and end of a partition. `settled` means that nothing is in flight.
    pub(crate) fn see_ends(
        &mut self,
        id: PartitionId,
        start: Offset,
        end: Offset,
        settled: bool,
    ) -> Result<(), Violation> {
        if self.is_forgotten(id) {
            // The log may not know yet.
            return Ok(());
        }
        let first = self.start(id);
        let last = self.end(id);
        if settled && end != last || end > last {
            return Err(format!("it ends at {end} instead of {last}"));
        }
        let Some(partition) = self.partitions.get_mut(&id) else { return Ok(()) };
        if end < partition.seen_end {
            return Err(format!("it ends at {end}, but has ended at {}", partition.seen_end));
        }
        partition.seen_end = end;
        if start < first {
            return Err(format!("it starts at {start}, but was trimmed to {first}"));
        }
        let visible = partition.batches.iter().rfind(|batch| batch.envelope.end_offset() <= end);
        self.certain = self.certain.max(visible.map_or(Csn(0), |batch| batch.envelope.csn));
        partition.miss(first..start, &self.cleanings)
    }

    /// A reader got these batches from `from`; returns where it continues.
    pub(crate) fn see_read(
        &mut self,
        id: PartitionId,
        from: Offset,
        read: &[StoredBatch],
    ) -> Result<Offset, Violation> {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return if read.is_empty() {
                Ok(from)
            } else {
                Err("the partition does not exist".to_owned())
            };
        };
        let mut next = from;
        for (batch, nth) in read.iter().zip(0..) {
            let base = batch.envelope.base_offset;
            let end = batch.envelope.end_offset();
            if end <= from || base < next && nth > 0 {
                return Err(format!("{base} is read where {next} follows"));
            }
            partition.miss(next..base.max(next), &self.cleanings)?;
            partition.get(batch, &self.cleanings)?;
            next = end;
            self.certain = self.certain.max(batch.envelope.csn);
            partition.seen_end = partition.seen_end.max(end);
        }
        Ok(next)
    }

    /// A reader got from the start to the end, and nothing followed `next`.
    pub(crate) fn see_all(&mut self, id: PartitionId, next: Offset) -> Result<(), Violation> {
        let start = self.start(id);
        let end = self.end(id);
        let Some(partition) = self.partitions.get_mut(&id) else { return Ok(()) };
        partition.miss(next..end, &self.cleanings)?;
        partition.check_deleted(start)
    }

    /// The offset of the first batch appended at `time` or later; `None` in a compacted partition,
    /// where it may be gone.
    pub(crate) fn offset_at(&self, id: PartitionId, time: Timestamp) -> Option<Offset> {
        let partition = self.live(id).filter(|partition| !partition.compacted)?;
        let found = partition.batches.iter().find(|batch| batch.envelope.append_ts >= time);
        let offset = found.map_or_else(|| partition.end(), |batch| batch.envelope.base_offset);
        Some(offset.max(partition.start(self.certain)))
    }

    /// The size of everything from `from` on.
    pub(crate) fn bytes_from(&self, id: PartitionId, from: Offset) -> u64 {
        let batches = self.live(id).into_iter().flat_map(|partition| &partition.batches);
        let bytes =
            batches.filter(|batch| batch.envelope.base_offset >= from).map(StoredBatch::bytes);
        bytes.sum::<usize>() as u64
    }
}
