//! The view of the internal topic `_letters`: the status of each dead letter.
//!
//! A dead letter is *open* until it is *redriven*, which sends it back to its deployment, or
//! *purged*. One record has the statuses of a *block* of 4,096 offsets, with two bits each. So the
//! statuses need no memory limit of their own: they grow only with the dead letters on disk.

use std::collections::BTreeMap;

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId, Record, RecordBatch, RecordRef, Timestamp};
use logmill_wire::DeadLetterStatus;

use super::view::{AppendPoint, LogChange, View, ViewCopy};
use crate::internal::{DeadLettersRecord, RecordPosition, StatusBlock};
use crate::limits::EXPIRED_MAX;
use crate::{Append, Error, Precondition};

/// The statuses of all dead letters.
#[derive(Debug, Clone, Default)]
pub struct DeadLetterIndex {
    /// The blocks in which a status has changed, by dead-letter partition and block number.
    blocks: BTreeMap<(PartitionId, u64), Block>,
}

/// The statuses of one block, with their cached count.
#[derive(Debug, Clone)]
struct Block {
    statuses: StatusBlock,
    /// The number of the block's dead letters that are redriven or purged.
    not_open: u64,
    has_removed: bool,
    /// No dead letter of the block was redriven after this time.
    redriven_ts: Timestamp,
}

/// The part of a commit that changes the statuses of some dead letters.
#[derive(Debug)]
pub struct StatusChange {
    /// The appends to `_letters`, with the new contents of each changed block.
    pub appends: Vec<Append>,
    /// Requires that no status of any dead letter has changed since this change was planned.
    pub precondition: Precondition,
}

impl DeadLetterIndex {
    /// Applies one record of `_letters`, which was appended at `time`, and replaces or deletes a block.
    pub fn apply(&mut self, record: &DeadLettersRecord, time: Timestamp) {
        let key = (record.partition, record.block);
        match &record.statuses {
            Some(statuses) => {
                let earlier = self.blocks.get(&key);
                let earlier = earlier.filter(|block| !statuses.has_redriven_since(&block.statuses));
                let block = Block {
                    statuses: statuses.clone(),
                    not_open: statuses.count_not_open(0..StatusBlock::BLOCK_OFFSETS),
                    has_removed: statuses.has_removed(),
                    redriven_ts: earlier.map_or(time, |block| block.redriven_ts),
                };
                self.blocks.insert(key, block)
            }
            None => self.blocks.remove(&key),
        };
    }

    /// Returns the status of the dead letter at a position.
    pub fn status(&self, position: RecordPosition) -> DeadLetterStatus {
        let block = self.blocks.get(&key_of(position));
        block.map_or(DeadLetterStatus::Open, |block| block.statuses.status(position.offset))
    }

    /// Counts the dead letters at the offsets `from..to` of a partition that are redriven or
    /// purged.
    pub fn count_not_open(&self, partition: PartitionId, from: Offset, to: Offset) -> u64 {
        let first = StatusBlock::block_of(from);
        let blocks = self.blocks.range((partition, first)..=(partition, u64::MAX));
        let blocks =
            blocks.take_while(|((_, number), _)| *number * StatusBlock::BLOCK_OFFSETS < to.0);
        let counts = blocks.map(|((_, number), block)| {
            let base = number * StatusBlock::BLOCK_OFFSETS;
            let inside = from.0.saturating_sub(base)..(to.0 - base).min(StatusBlock::BLOCK_OFFSETS);
            let is_whole = inside == (0..StatusBlock::BLOCK_OFFSETS);
            if is_whole { block.not_open } else { block.statuses.count_not_open(inside) }
        });
        counts.sum()
    }

    /// Whether any of these offsets of a partition is an open dead letter, if it has a record.
    pub fn has_open(&self, partition: PartitionId, offsets: std::ops::Range<Offset>) -> bool {
        !offsets.is_empty()
            && self.count_not_open(partition, offsets.start, offsets.end)
                < offsets.start.distance_to(offsets.end)
    }

    /// Creates a view that has only the partitions for which `keep` returns true.
    pub(crate) fn only_in(&self, keep: impl Fn(PartitionId) -> bool) -> Self {
        let kept = self.blocks.iter().filter(|((partition, _), _)| keep(*partition));
        Self { blocks: kept.map(|(key, block)| (*key, block.clone())).collect() }
    }

    /// Iterates over the blocks in which a status has changed, each with its partition and number,
    /// and a time after which none of its dead letters was redriven.
    pub(crate) fn blocks(
        &self,
    ) -> impl Iterator<Item = ((PartitionId, u64), &StatusBlock, Timestamp)> {
        self.blocks.iter().map(|(key, block)| (*key, &block.statuses, block.redriven_ts))
    }

    /// Whether a partition may have removed dead letters between two offsets, inclusively.
    pub(crate) fn may_have_removed(
        &self,
        partition: PartitionId,
        from: Offset,
        to: Offset,
    ) -> bool {
        let [first, last] = [from, to].map(|offset| (partition, StatusBlock::block_of(offset)));
        self.blocks.range(first..=last).any(|(_, block)| block.has_removed)
    }

    /// Returns a batch without its removed dead letters, or `None` if it has none.
    ///
    /// # Errors
    /// If the batch may have such dead letters, but cannot be decompressed.
    pub(crate) fn without_removed(
        &self,
        stored: &StoredBatch,
    ) -> Result<Option<StoredBatch>, logmill_model::Error> {
        let (partition, base) = (stored.partition, stored.envelope.base_offset);
        if stored.envelope.records == 0
            || !self.may_have_removed(partition, base, stored.envelope.end_offset())
        {
            return Ok(None);
        }

        let is_removed = |record: &RecordRef<'_>| {
            let offset = RecordBatch::offset_at(base, record.offset_delta);
            let block = self.blocks.get(&key_of(RecordPosition { partition, offset }));
            block.is_some_and(|block| block.statuses.is_removed(offset))
        };
        let records = stored.batch.decompressed()?;
        if !records.iter().any(|record| is_removed(&record)) {
            return Ok(None);
        }
        Ok(Some(stored.with_records(records.retain(|record| !is_removed(record)))))
    }
}

impl ViewCopy<DeadLetterIndex> {
    /// Plans a change that gives all these dead letters the same status.
    pub fn change_status(
        &self,
        dead_letters: impl IntoIterator<Item = RecordPosition>,
        status: DeadLetterStatus,
    ) -> Result<StatusChange, Error> {
        self.change_statuses(dead_letters.into_iter().map(|position| (position, status)))
    }

    /// Plans a change that gives each of these dead letters its own status.
    pub fn change_statuses(
        &self,
        statuses: impl IntoIterator<Item = (RecordPosition, DeadLetterStatus)>,
    ) -> Result<StatusChange, Error> {
        self.change_blocks(statuses, StatusBlock::set)
    }

    /// Plans a change that marks these dead letters as removed.
    pub(crate) fn remove(
        &self,
        dead_letters: impl IntoIterator<Item = RecordPosition>,
    ) -> Result<StatusChange, Error> {
        let dead_letters = dead_letters.into_iter().map(|position| (position, ()));
        self.change_blocks(dead_letters, |block, offset, ()| block.remove(offset))
    }

    /// Plans a change that calls `apply` with the block, the offset and the value of each item.
    fn change_blocks<T>(
        &self,
        changes: impl IntoIterator<Item = (RecordPosition, T)>,
        apply: impl Fn(&mut StatusBlock, Offset, T),
    ) -> Result<StatusChange, Error> {
        let mut changed = BTreeMap::<(PartitionId, u64), StatusBlock>::new();
        for (position, value) in changes {
            let key = key_of(position);
            let known =
                || self.blocks.get(&key).map(|block| block.statuses.clone()).unwrap_or_default();
            apply(changed.entry(key).or_insert_with(known), position.offset, value);
        }

        let record = |((partition, block), statuses)| {
            DeadLettersRecord { partition, block, statuses: Some(statuses) }.encode()
        };
        let records: Vec<Record> = changed.into_iter().map(record).collect();
        let batches = RecordBatch::pack(records)?.into_iter();
        let appends = batches.map(|batch| Append::new(PartitionId::DEAD_LETTERS, batch)).collect();
        let precondition =
            Precondition::EndOffset { partition: PartitionId::DEAD_LETTERS, end: self.end() };
        Ok(StatusChange { appends, precondition })
    }

    /// Plans a change that reopens the redriven ones among these dead letters, because their lane
    /// will no longer handle them. Returns `None` if none of them is redriven.
    pub fn reopen(
        &self,
        dead_letters: impl IntoIterator<Item = RecordPosition>,
    ) -> Result<Option<StatusChange>, Error> {
        let is_redriven =
            |position: &RecordPosition| self.status(*position) == DeadLetterStatus::Redriven;
        let redriven: Vec<RecordPosition> = dead_letters.into_iter().filter(is_redriven).collect();
        if redriven.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.change_status(redriven, DeadLetterStatus::Open)?))
    }
}

impl DeadLetterIndex {
    /// Returns tombstones for up to `max` blocks whose dead letters no longer exist. `start_of`
    /// returns the start offset of a partition; `None` if it was deleted.
    pub(crate) fn stale(
        &self,
        start_of: impl Fn(PartitionId) -> Option<Offset>,
        max: usize,
    ) -> Vec<DeadLettersRecord> {
        let is_stale = |(partition, block): &(PartitionId, u64)| {
            start_of(*partition).is_none_or(|start| *block < StatusBlock::block_of(start))
        };
        let stale = self.blocks.keys().copied().filter(is_stale).take(max);
        stale
            .map(|(partition, block)| DeadLettersRecord { partition, block, statuses: None })
            .collect()
    }
}

impl View for DeadLetterIndex {
    type Record = DeadLettersRecord;

    fn decode(record: RecordRef<'_>) -> Result<DeadLettersRecord, logmill_model::Error> {
        DeadLettersRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, at: AppendPoint, record: DeadLettersRecord) -> Option<LogChange> {
        self.apply(&record, at.time);
        None
    }

    fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        self.stale(start_of, EXPIRED_MAX).iter().map(DeadLettersRecord::encode).collect()
    }
}

/// Returns the partition and the number of the block that has a dead letter.
fn key_of(position: RecordPosition) -> (PartitionId, u64) {
    (position.partition, StatusBlock::block_of(position.offset))
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    const DEAD: PartitionId = PartitionId::new(TopicId(36), 0);

    fn position(offset: u64) -> RecordPosition {
        RecordPosition { partition: DEAD, offset: Offset(offset) }
    }

    /// Sets the status of these dead letters, as a commit would.
    fn set_status(
        dead_letters: &mut ViewCopy<DeadLetterIndex>,
        offsets: &[u64],
        status: DeadLetterStatus,
    ) {
        let change =
            dead_letters.change_status(offsets.iter().map(|at| position(*at)), status).unwrap();
        apply_change(dead_letters, change);
    }

    fn apply_change(dead_letters: &mut ViewCopy<DeadLetterIndex>, change: StatusChange) {
        for append in change.appends {
            for record in &append.batch.plain().unwrap() {
                dead_letters.view_mut().apply(
                    &DeadLettersRecord::decode(record.key, record.value).unwrap(),
                    Timestamp::ZERO,
                );
            }
        }
    }

    #[test]
    fn a_dead_letter_is_open_until_its_status_changes() {
        let mut dead_letters = ViewCopy::<DeadLetterIndex>::default();
        set_status(&mut dead_letters, &[3, 4095, 4096, 9000], DeadLetterStatus::Redriven);
        set_status(&mut dead_letters, &[4, 9000], DeadLetterStatus::Purged);
        for (offset, status) in [
            (2, DeadLetterStatus::Open),
            (3, DeadLetterStatus::Redriven),
            (4, DeadLetterStatus::Purged),
            (4095, DeadLetterStatus::Redriven),
            (4096, DeadLetterStatus::Redriven),
            (9000, DeadLetterStatus::Purged),
            (90_000, DeadLetterStatus::Open),
        ] {
            assert_eq!(dead_letters.status(position(offset)), status, "{offset}");
        }
        for (from, to, count) in
            [(0, 10_000, 5), (4, 10_000, 4), (4, 4096, 2), (4, 4097, 3), (9000, 9001, 1), (5, 5, 0)]
        {
            assert_eq!(
                dead_letters.count_not_open(DEAD, Offset(from), Offset(to)),
                count,
                "{from} {to}"
            );
        }
        let other = PartitionId::new(TopicId(36), 1);
        assert_eq!(dead_letters.count_not_open(other, Offset(0), Offset(10_000)), 0);
    }

    #[test]
    fn only_redriven_dead_letters_are_reopened() {
        let mut dead_letters = ViewCopy::<DeadLetterIndex>::default();
        set_status(&mut dead_letters, &[1, 3, 5000], DeadLetterStatus::Redriven);
        set_status(&mut dead_letters, &[2], DeadLetterStatus::Purged);
        assert!(dead_letters.reopen([position(2), position(4)]).unwrap().is_none());
        let reopened = dead_letters.reopen([2, 3, 4, 5000].map(position)).unwrap().unwrap();
        apply_change(&mut dead_letters, reopened);
        let status = [1, 2, 3, 4, 5000].map(|at| dead_letters.status(position(at)));
        let [open, purged] = [DeadLetterStatus::Open, DeadLetterStatus::Purged];
        assert_eq!(status, [DeadLetterStatus::Redriven, purged, open, open, open]);
    }

    #[test]
    fn the_statuses_of_a_million_dead_letters_take_256_kib() {
        let mut dead_letters = ViewCopy::<DeadLetterIndex>::default();
        for block in 0..256 {
            let all: Vec<u64> = (block * 4096..(block + 1) * 4096).collect();
            set_status(&mut dead_letters, &all, DeadLetterStatus::Redriven);
        }
        assert_eq!(dead_letters.count_not_open(DEAD, Offset(0), Offset(1 << 20)), 1 << 20);
        let bytes: usize = dead_letters.blocks.values().map(|block| block.statuses.bytes()).sum();
        assert_eq!((dead_letters.blocks.len(), bytes), (256, 256 << 10));
    }

    #[test]
    fn blocks_without_dead_letters_are_deleted() {
        let mut dead_letters = ViewCopy::<DeadLetterIndex>::default();
        set_status(&mut dead_letters, &[1, 5000, 9000], DeadLetterStatus::Purged);
        let blocks = |stale: Vec<DeadLettersRecord>| -> Vec<u64> {
            assert!(stale.iter().all(|record| record.statuses.is_none()));
            stale.iter().map(|record| record.block).collect()
        };
        for (start, stale) in [
            (Some(0), &[][..]),
            (Some(4095), &[]),
            (Some(4096), &[0]),
            (Some(10_000), &[0, 1]),
            (None, &[0, 1, 2]),
        ] {
            assert_eq!(blocks(dead_letters.stale(|_| start.map(Offset), 10)), stale, "{start:?}");
        }
        let deleted = dead_letters.stale(|_| None, 2);
        assert_eq!(deleted.len(), 2);
        deleted.iter().for_each(|record| dead_letters.view_mut().apply(record, Timestamp::ZERO));
        assert_eq!(blocks(dead_letters.stale(|_| None, 10)), [2]);
        dead_letters
            .stale(|_| None, 10)
            .iter()
            .for_each(|record| dead_letters.view_mut().apply(record, Timestamp::ZERO));
        assert_eq!(dead_letters.blocks.len(), 0);
    }
}
