//! The trait that each view implements, and the lock that shares a view between the log's writer
//! and its readers.
//!
//! A *view* is the in-memory state that results from applying, or *folding*, the records of one
//! internal topic in order. A *snapshot* saves views to a file, so that a start need not read their
//! whole topics.
//!
//! Some records have an *owner* with a *revision*, which a commit can require as a precondition.
//! For example, a lane owns its cursor and its parked records, and each commit of the cursor raises
//! the lane's revision by one. A *loss* is a range of offsets that cannot be read because of
//! damage.
//!
//! Here, a *component* is a part of the shard that a loss can halt, such as one lane or the
//! consumer groups.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{Csn, Error, Offset, PartitionId, Record, RecordBatch, RecordRef, Timestamp};
use parking_lot::{RwLock, RwLockReadGuard};

use crate::corrupt::ADVICE;
use crate::{CorruptRange, Revision, RevisionKey};

/// The in-memory state that results from applying the records of one internal topic in order.
/// Implementations do no I/O.
pub trait View {
    /// Whether snapshots include this view, by way of [`newest`](Self::newest). If not, recovery
    /// always reads the whole topic.
    const IS_IN_SNAPSHOT: bool = false;

    /// The decoded form of a record of the topic.
    type Record;

    /// Decodes a record of the topic. Fails if the record is malformed.
    fn decode(record: RecordRef<'_>) -> Result<Self::Record, Error>;

    /// Applies the topic's next record, which was appended `at` this offset and time. Returns the
    /// change that the log must make because of it, if any.
    fn fold(&mut self, at: AppendPoint, record: Self::Record) -> Option<LogChange>;

    /// Returns the key of a record's owner and, if the record sets it, the owner's new revision.
    /// Returns `None` if the record has no owner.
    fn revision(_record: &Self::Record) -> Option<(RevisionKey, Option<Revision>)> {
        None
    }

    /// Returns the newest record of each key. Folding them must rebuild this view. Only snapshots
    /// use this.
    fn newest(&self) -> impl Iterator<Item = Record> {
        std::iter::empty()
    }

    /// Returns the components that must be halted because of `losses`, the unreadable parts of the
    /// topic. By default, any loss halts everything that depends on the topic.
    fn halted(&self, losses: Option<&TopicLosses>, _catalog: &Catalog) -> Halted {
        losses.map_or(Halted::Nothing, |_| Halted::Everything)
    }

    /// Returns the message that tells an operator why components are halted by this loss, and what
    /// to do.
    fn explain(lost: &CorruptRange) -> String {
        explain(lost)
    }

    /// Returns tombstones for a limited number of keys that have become obsolete, for example
    /// because their partition was deleted. `start_of` returns the start offset of a partition;
    /// `None` if it was deleted.
    fn expired(&self, _start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        Vec::new()
    }
}

/// Returns the default message for a component that is halted by a loss.
pub(crate) fn explain(lost: &CorruptRange) -> String {
    format!("corrupt: {lost}; {ADVICE}")
}

/// The offset of a record, and the number and time of its commit.
#[derive(Debug, Clone, Copy, Default)]
pub struct AppendPoint {
    pub offset: Offset,
    pub csn: Csn,
    pub time: Timestamp,
}

/// An effect that an internal record has on the log's partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogChange {
    /// The record has created the listed partitions.
    Created(Vec<PartitionId>),
    /// The record has deleted the listed partitions.
    Deleted(Vec<PartitionId>),
    /// The partition now starts at this offset, and its earlier records are removed.
    StartsAt(PartitionId, Offset),
    /// Clients have discarded records of this partition. The log keeps them, but its readers must
    /// be woken.
    Discarded(PartitionId),
    /// The clock was corrected: the log entries before this CSN that have a later time count as
    /// written at this time.
    TimeCorrected(Csn, Timestamp),
}

/// The parts of an internal topic that cannot be read, and the owners whose records they may have
/// held.
#[derive(Debug)]
pub struct TopicLosses {
    /// The first unreadable range, for error messages.
    pub first: CorruptRange,
    /// The offsets of all unreadable ranges.
    pub ranges: Vec<Range<Offset>>,
    /// The owners, such as lanes, whose newest readable record precedes an unreadable range. A newer
    /// one may be lost.
    pub(crate) maybe_outdated: BTreeSet<RevisionKey>,
    /// The owners whose revision number jumps by more than one across an unreadable range. Some of
    /// their earlier commits may be lost, although a later one is readable.
    pub with_gaps: BTreeSet<RevisionKey>,
}

/// The components that are halted because a part of an internal topic is lost.
#[derive(Debug, PartialEq, Eq)]
pub enum Halted {
    /// No component is halted.
    Nothing,
    /// Only the components that these keys identify are halted, such as single lanes.
    Owners(BTreeSet<RevisionKey>),
    /// Every component that depends on the topic is halted.
    Everything,
}

/// A view, together with the end offset of its topic up to which it has applied the records.
/// Dereferences to the view.
#[derive(Debug, Clone, Default, derive_more::Deref)]
pub struct ViewCopy<V> {
    #[deref]
    view: V,
    end: Offset,
}

impl<V> ViewCopy<V> {
    /// Returns the end offset of the topic as of this view. A commit that was planned from the view
    /// must require that the topic still ends there.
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

/// A shared view that only durable commits change, in their order. Readers can lock it, or take a
/// copy-on-write snapshot.
#[derive(Debug, Default)]
pub struct DurableView<V>(RwLock<Arc<ViewCopy<V>>>);

impl<V: View + Clone> DurableView<V> {
    /// Wraps a view that has applied all records before the offset `end`.
    pub(super) fn new(view: V, end: Offset) -> Self {
        Self(RwLock::new(Arc::new(ViewCopy { view, end })))
    }

    /// Locks the view for a short lookup. The log's writer waits while the guard is held.
    pub fn read(&self) -> RwLockReadGuard<'_, Arc<ViewCopy<V>>> {
        self.0.read()
    }

    /// Returns the current view, which the caller may keep. If it is still held at the next change,
    /// that change copies the whole view, so use this only for views that are cheap to clone.
    pub fn snapshot(&self) -> Arc<ViewCopy<V>> {
        Arc::clone(&self.read())
    }

    /// Changes the view outside the order of commits. Use this only at startup.
    pub fn update<T>(&self, change: impl FnOnce(&mut V) -> T) -> T {
        let mut copy = self.0.write();
        change(&mut Arc::make_mut(&mut copy).view)
    }

    /// Applies the records of a batch that begins at `base`, each with its offset relative to that,
    /// and sets the view's `end`. Returns the changes that the log must make.
    pub(super) fn fold(
        &self,
        base: AppendPoint,
        end: Offset,
        records: Vec<(u32, V::Record)>,
    ) -> Vec<LogChange> {
        let mut copy = self.0.write();
        let copy = Arc::make_mut(&mut copy);
        copy.end = end;

        let mut changes = Vec::new();
        for (delta, record) in records {
            let offset = RecordBatch::offset_at(base.offset, delta);
            changes.extend(copy.view.fold(AppendPoint { offset, ..base }, record));
        }
        changes
    }
}
