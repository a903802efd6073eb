//! The containers for the records of a lane that have no outcome yet: the *parked* ones, which wait
//! for a retry, and the ones that are *leased* to workers.
//!
//! A lane may have millions. So a clone takes constant time, and each lookup that is needed
//! regularly has an index.
//!
//! Most of these records are read from the lane's source partition. A *redriven* record is read
//! from its dead letter instead, and one that has made HTTP calls from its call history.
//!
//! A lease is stored in *parts*, each with its records in one block of 32 offsets.

use std::ops::RangeBounds;
use std::sync::Arc;

use itertools::Itertools as _;
use logmill_model::{ChunkMap, Offset};

use crate::internal::{LeasePart, LeasedRecord, Lessee, ParkedRecord, RecordPosition};

/// A map from offsets to the states of parked or leased records.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordMap<V: Clone> {
    /// The records that are read from the lane's source partition.
    in_source: ChunkMap<Offset, V>,
    /// The records that are read from a dead-letter topic or from their call history.
    copied: ChunkMap<Offset, V>,
    /// The number of records that are [in the middle of an HTTP call](ParkedRecord::is_calling).
    calling: usize,
}

impl<V: Clone> Default for RecordMap<V> {
    fn default() -> Self {
        Self { in_source: ChunkMap::default(), copied: ChunkMap::default(), calling: 0 }
    }
}

impl<V: Clone + AsRef<ParkedRecord>> RecordMap<V> {
    pub fn len(&self) -> usize {
        self.in_source.len() + self.copied.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, offset: Offset) -> Option<&V> {
        self.in_source.get(&offset).or_else(|| self.copied.get(&offset))
    }

    /// Iterates over the records within a range of offsets, in ascending order.
    pub fn range(
        &self,
        range: impl RangeBounds<Offset> + Clone,
    ) -> impl Iterator<Item = (Offset, &V)> {
        let in_source = self.in_source.range(range.clone());
        let all =
            in_source.merge_by(self.copied.range(range), |(left, _), (right, _)| left < right);
        all.map(|(offset, record)| (*offset, record))
    }

    /// Returns the highest offset in the map; `None` if it is empty.
    pub fn last(&self) -> Option<Offset> {
        self.in_source.last_key().max(self.copied.last_key()).copied()
    }

    /// Iterates over the offsets within a range whose records are read from the source partition.
    pub fn in_source(&self, range: impl RangeBounds<Offset>) -> impl Iterator<Item = Offset> {
        self.in_source.keys(range)
    }

    /// Iterates over the positions of the dead letters of the redriven records.
    pub fn dead_letters(&self) -> impl Iterator<Item = RecordPosition> + '_ {
        self.redriven().map(|(_, letter)| letter)
    }

    /// Iterates over the offsets of the redriven records, each with the position of its dead letter.
    pub fn redriven(&self) -> impl Iterator<Item = (Offset, RecordPosition)> + '_ {
        self.copied
            .range(..)
            .filter_map(|(offset, record)| Some((*offset, record.as_ref().dead_letter()?)))
    }

    /// Returns the number of records that are [in the middle of an HTTP
    /// call](ParkedRecord::is_calling).
    pub fn calling(&self) -> usize {
        self.calling
    }

    /// Iterates over the records that have made HTTP calls.
    pub fn with_calls(&self) -> impl Iterator<Item = (Offset, &V)> {
        let copied = self.copied.range(..).map(|(offset, record)| (*offset, record));
        copied.filter(|(_, record)| record.as_ref().calls.is_some())
    }

    /// Inserts a record, and returns the one that it replaces at that offset.
    pub(crate) fn insert(&mut self, offset: Offset, record: V) -> Option<V> {
        self.calling += usize::from(record.as_ref().is_calling());
        let (own, other) = if record.as_ref().is_in_source() {
            (&mut self.in_source, &mut self.copied)
        } else {
            (&mut self.copied, &mut self.in_source)
        };
        let previous = own.insert(offset, record).or_else(|| other.remove(&offset))?;
        self.calling -= usize::from(previous.as_ref().is_calling());
        Some(previous)
    }

    pub(crate) fn remove(&mut self, offset: Offset) -> Option<V> {
        let record = self.in_source.remove(&offset).or_else(|| self.copied.remove(&offset))?;
        self.calling -= usize::from(record.as_ref().is_calling());
        Some(record)
    }
}

/// The leased records of a lane.
#[derive(Debug, Clone, Default, PartialEq, derive_more::Deref)]
pub struct Leases {
    #[deref]
    records: RecordMap<LeasedRecord>,
    /// How many records each worker holds. The leases of a worker share the `Arc` that is its key
    /// here.
    lessees: ChunkMap<Arc<Lessee>, u64>,
}

impl Leases {
    /// Iterates over the ID of each session that holds records, with the number of those records.
    pub fn sessions(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        // Lessees without a session sort first, and are skipped.
        let first = Arc::new(Lessee { session: Some(0), worker: String::new() });
        self.lessees.range(first..).filter_map(|(lessee, count)| Some((lessee.session?, *count)))
    }

    /// Iterates over the name of each worker that holds records, with the number of those records.
    /// A name appears once for each session that uses it.
    pub fn workers(&self) -> impl Iterator<Item = (&str, u64)> {
        self.lessees.range(..).map(|(lessee, count)| (lessee.worker.as_str(), *count))
    }

    /// Returns the number of distinct workers and sessions that hold records.
    pub(crate) fn lessee_count(&self) -> usize {
        self.lessees.len()
    }

    /// Iterates over the records in one stored part of a lease.
    pub(crate) fn of_part(&self, part: LeasePart) -> impl Iterator<Item = (Offset, &LeasedRecord)> {
        self.range(part.offsets()).filter(move |(_, leased)| leased.lease.id == part.id)
    }

    /// Iterates over the stored parts of all leases, each once.
    pub(crate) fn parts(&self) -> impl Iterator<Item = LeasePart> + '_ {
        let mut all =
            self.range(..).map(|(offset, leased)| LeasePart::new(leased.lease.id, offset));
        let mut next = all.next();
        // The records of several leases may alternate within a block of offsets, so the distinct
        // parts are collected one block at a time.
        let blocks = std::iter::from_fn(move || {
            let first = next?;
            let mut parts = vec![first];
            next = all.find(|part| {
                if part.start == first.start && !parts.contains(part) {
                    parts.push(*part);
                }
                part.start != first.start
            });
            Some(parts)
        });
        blocks.flatten()
    }

    /// Replaces the records of a lease part with `records`, which are in ascending order. A record
    /// among them may still be in the part of an earlier lease, whose change is applied later; it
    /// then moves to this part.
    pub(super) fn set_part(&mut self, part: LeasePart, records: Vec<(Offset, LeasedRecord)>) {
        let is_gone =
            |offset: &Offset| records.binary_search_by_key(offset, |(kept, _)| *kept).is_err();
        let gone: Vec<Offset> =
            self.of_part(part).map(|(offset, _)| offset).filter(is_gone).collect();
        for offset in gone {
            self.remove(offset);
        }
        for (offset, leased) in records {
            self.insert(offset, leased);
        }
    }

    pub(crate) fn insert(&mut self, offset: Offset, mut leased: LeasedRecord) {
        if let Some(lessee) = &mut leased.lease.lessee {
            *lessee = self.lessees.increment(lessee);
        }
        if let Some(previous) = self.records.insert(offset, leased) {
            self.uncount(&previous);
        }
    }

    pub(crate) fn remove(&mut self, offset: Offset) -> Option<LeasedRecord> {
        self.records.remove(offset).inspect(|leased| self.uncount(leased))
    }

    /// Subtracts a removed record from the count of its worker.
    fn uncount(&mut self, leased: &LeasedRecord) {
        if let Some(lessee) = &leased.lease.lessee {
            self.lessees.decrement(lessee);
        }
    }
}

/// Returns the lowest offset among the parked and leased records that are read from the source
/// partition.
pub(crate) fn first_in_source(parked: &RecordMap<ParkedRecord>, leases: &Leases) -> Option<Offset> {
    let firsts = [parked.in_source.first_key(), leases.records.in_source.first_key()];
    firsts.into_iter().flatten().min().copied()
}
