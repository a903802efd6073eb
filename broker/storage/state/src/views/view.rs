//! The interface of views, and their durable copies.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{Csn, Error, Offset, PartitionId, Record, RecordBatch, RecordRef, Timestamp};
use parking_lot::{RwLock, RwLockReadGuard};

use crate::corrupt::ADVICE;
use crate::{CorruptRange, Revision, RevisionKey};

/// The state that the records of one internal topic fold to. Pure.
pub trait View {
    /// Whether the snapshot keeps the newest records. If not, recovery always reads the topic.
    const IS_IN_SNAPSHOT: bool = false;

    /// A decoded record of the topic.
    type Record;

    fn decode(record: RecordRef<'_>) -> Result<Self::Record, Error>;

    /// Applies the next record; returns the change that it makes to the log.
    fn fold(&mut self, at: AppendPoint, record: Self::Record) -> Option<LogChange>;

    /// The owner of a record, and the owner's new revision if the record has one: commits may be
    /// conditional on it. `None` if the topic has no revisions.
    fn revision(_record: &Self::Record) -> Option<(RevisionKey, Option<Revision>)> {
        None
    }

    /// The newest record of each key, for the snapshot.
    fn newest(&self) -> impl Iterator<Item = Record> {
        std::iter::empty()
    }

    /// The components to halt because of `losses`, the unreadable parts of the topic.
    fn halted(&self, losses: Option<&TopicLosses>, _catalog: &Catalog) -> Halted {
        losses.map_or(Halted::Nothing, |_| Halted::Everything)
    }

    /// The message that explains why something is halted.
    fn explain(lost: &CorruptRange) -> String {
        explain(lost)
    }

    /// Records that delete obsolete keys, a limited number. `start_of` returns the start of a
    /// partition, None if it was deleted.
    fn expired(&self, _start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        Vec::new()
    }
}

/// The usual message for something that is halted by a loss.
pub(crate) fn explain(lost: &CorruptRange) -> String {
    format!("corrupt: {lost}; {ADVICE}")
}

/// The offset of a record, and when it was appended.
#[derive(Debug, Clone, Copy)]
pub struct AppendPoint {
    pub offset: Offset,
    pub time: Timestamp,
}

/// A change that an internal record makes to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogChange {
    Created(Vec<PartitionId>),
    Deleted(Vec<PartitionId>),
    /// Retention has moved the start of a partition.
    StartsAt(PartitionId, Offset),
    /// Clients have discarded records of a partition.
    Discarded(PartitionId),
    /// Entries before this one that have a later time count as written at this time.
    TimeCorrected(Csn, Timestamp),
}

/// The unreadable parts of an internal topic.
#[derive(Debug)]
pub struct TopicLosses {
    /// The first loss, for messages.
    pub first: CorruptRange,
    pub ranges: Vec<Range<Offset>>,
    /// Owners whose newest record is before a loss: a newer one may be lost.
    pub(crate) stale: BTreeSet<RevisionKey>,
    /// Owners whose revisions have a gap at a loss.
    pub skipped: BTreeSet<RevisionKey>,
}

/// The components that are halted because part of an internal topic is lost.
#[derive(Debug, PartialEq, Eq)]
pub enum Halted {
    Nothing,
    /// Everything that belongs to these owners.
    Owners(BTreeSet<RevisionKey>),
    /// Everything that depends on the topic.
    Everything,
}

/// A view as of an end of its topic.
#[derive(Debug, Clone, Default, derive_more::Deref)]
pub struct ViewCopy<V> {
    #[deref]
    view: V,
    end: Offset,
}

impl<V> ViewCopy<V> {
    /// The end of the topic that this view includes. Changes must be conditional on it.
    pub fn end(&self) -> Offset {
        self.end
    }
}

#[cfg(test)]
impl<V> ViewCopy<V> {
    pub(crate) fn view_mut(&mut self) -> &mut V {
        &mut self.view
    }
}

/// The durable copy of a view. Only durable commits change it, in their order.
#[derive(Debug, Default)]
pub struct DurableView<V>(RwLock<Arc<ViewCopy<V>>>);

impl<V: View + Clone> DurableView<V> {
    /// A view of the records before `end`.
    pub(super) fn new(view: V, end: Offset) -> Self {
        Self(RwLock::new(Arc::new(ViewCopy { view, end })))
    }

    /// For a lookup: the log's writer waits while the guard is held.
    pub fn read(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<V>>> {
        self.0.read()
    }

    /// The current view, to keep. The next change then copies the view, so use this only for small
    /// ones.
    pub fn snapshot(&self) -> Arc<ViewCopy<V>> {
        Arc::clone(&self.read())
    }

    /// Changes the view outside the order of commits, at startup.
    pub fn update<T>(&self, change: impl FnOnce(&mut V) -> T) -> T {
        let mut copy = self.0.write();
        change(&mut Arc::make_mut(&mut copy).view)
    }

    /// Applies the records of a batch that begins at `base`, with their offset deltas.
    pub(super) fn fold(
        &self,
        base: AppendPoint,
        end: Offset,
        records: Vec<(u32, V::Record)>,
    ) -> Vec<LogChange> {
        let mut copy = self.0.write();
        let copy = Arc::make_mut(&mut copy);
        copy.end = end;
        let fold = |(delta, record)| {
            let offset = RecordBatch::offset_at(base.offset, delta);
            copy.view.fold(AppendPoint { offset, ..base }, record)
        };
        records.into_iter().filter_map(fold).collect()
    }
}
