//! The collection of all views, which a macro generates from the list of internal topics in
//! `logmill_model`.
//!
//! A *view* is the in-memory index of one internal topic. Recovery, snapshots, the sequencer and
//! the quarantine all iterate over this collection, so a new internal topic needs only a record
//! type, a view, and a row in that list.
//!
//! The *quarantine* lists the *components*, or parts of the shard such as lanes, that are halted
//! because internal records are lost. A *revision* is the version of a record, which a commit can
//! require as a precondition.

use std::collections::HashMap;

use logmill_catalog::Catalog;
use logmill_log::Log;
use logmill_model::{Error, Offset, PartitionId, Record, RecordBatch, TopicId};

use super::cursors::Cursors;
use super::dead_letters::DeadLetterIndex;
use super::discards::Discards;
use super::erasures::Erasures;
use super::groups::Groups;
use super::producers::Producers;
use super::quarantine::Quarantine;
use super::recovery::Recovered;
use super::replays::Replays;
use super::schedules::Schedules;
use super::segments::Segments;
use super::snapshot::PartitionSnapshot;
use super::tokens::Tokens;
use super::transactions::Transactions;
use super::view::{AppendPoint, DurableView, LogChange, TopicLosses, View};
use crate::{Append, Rejection, Revision, RevisionKey};

/// An append to an internal topic that has been given its offsets, with its decoded records.
#[derive(Debug)]
pub struct InternalAppend {
    /// The offset of the first record, and the time of the commit.
    pub at: AppendPoint,
    /// The end offset of the topic after this append. The same commit may have later appends to it.
    pub end: Offset,
    pub records: InternalRecords,
}

/// The results of recovering all internal topics, apart from the views themselves.
#[derive(Default)]
pub struct Start {
    /// The current revision of each record that has one, for the preconditions of commits.
    pub(crate) revisions: HashMap<RevisionKey, Revision>,
    /// The start offsets of the partitions whose oldest records were removed.
    pub starts: Vec<(PartitionId, Offset)>,
    /// The unreadable parts of each internal topic that has any.
    pub(crate) losses: HashMap<PartitionId, TopicLosses>,
    /// The number of bytes that were read from the log.
    pub read_bytes: u64,
}

impl Start {
    /// Adds the results of recovering one topic, and returns that topic's view.
    fn add<V>(&mut self, partition: PartitionId, (view, found): (V, Recovered)) -> V {
        let Recovered { revisions, starts, losses, read_bytes } = found;
        self.revisions.extend(revisions);
        self.starts.extend(starts);
        self.losses.extend(losses.map(|losses| (partition, losses)));
        self.read_bytes += read_bytes;
        view
    }
}

/// Decodes the records of a batch for the view `V`, each with its offset relative to the batch's
/// first. Fails if the batch is compressed.
fn decode<V: View>(batch: &RecordBatch) -> Result<Vec<(u32, V::Record)>, Error> {
    let compressed = || {
        let what = "its batch is compressed".to_owned();
        Error::Layout { noun: "internal record", what }
    };
    let records = batch.plain().ok_or_else(compressed)?;
    records.iter().map(|record| Ok((record.offset_delta, V::decode(record)?))).collect()
}

/// Iterates over the revisions that these records set, each with its key.
fn revisions<V: View>(
    records: &[(u32, V::Record)],
) -> impl Iterator<Item = (RevisionKey, Revision)> + '_ {
    let revision = |(_, record): &(u32, V::Record)| V::revision(record);
    records.iter().filter_map(revision).filter_map(|(key, revision)| Some((key, revision?)))
}

macro_rules! views {
    (
        broker { $($(#[$doc:meta])* $id:literal $ID:ident $name:literal $view:ident: $View:ident,)* }
        consumer $consumer:tt
        log $log:tt
    ) => {
        /// The view of each internal topic, as of the newest durable commit.
        #[derive(Debug, Default)]
        pub struct DurableViews { $($(#[$doc])* pub $view: DurableView<$View>,)* }

        /// The decoded records of one append to an internal topic, each with its offset relative to
        /// the first. The variant identifies the topic.
        #[derive(Debug)]
        pub enum InternalRecords { $($View(Vec<(u32, <$View as View>::Record)>),)* }

        impl InternalRecords {
            /// Decodes the records of an append. Returns `None` for a user's topic, and for the
            /// internal topics that have no view.
            ///
            /// # Errors
            /// [`Rejection::Invalid`] if a record is malformed.
            pub fn decode(append: &Append) -> Result<Option<Self>, Rejection> {
                let Append { partition, batch, .. } = append;
                let decoded = match *partition {
                    $(PartitionId::$ID => decode::<$View>(batch).map(|records| Some(Self::$View(records))),)*
                    _ => return Ok(None),
                };
                let invalid = |error: Error| Rejection::Invalid { partition: *partition, what: error.to_string() };
                decoded.map_err(invalid)
            }

            /// Returns the partition of the internal topic that the records belong to.
            pub fn partition(&self) -> PartitionId {
                match self { $(Self::$View(_) => PartitionId::$ID,)* }
            }

            /// Returns the revisions that the records set, each with its key.
            pub(crate) fn revisions(&self) -> Vec<(RevisionKey, Revision)> {
                match self { $(Self::$View(records) => revisions::<$View>(records).collect(),)* }
            }
        }

        impl DurableViews {
            /// Applies a durable append to its view, and returns the changes that the log must make
            /// because of it.
            pub(super) fn fold(&self, append: InternalAppend) -> Vec<LogChange> {
                let InternalAppend { at, end, records } = append;
                match records { $(InternalRecords::$View(records) => self.$view.fold(at, end, records),)* }
            }

            /// Recovers each view from its snapshot, if there is one, and from its topic in the
            /// log.
            pub async fn recover(log: &dyn Log, snapshots: &[PartitionSnapshot]) -> Result<(Self, Start), crate::Error> {
                let mut start = Start::default();
                $(let $view = start.add(PartitionId::$ID, DurableView::recover(log, PartitionId::$ID, snapshots).await?);)*
                Ok((Self { $($view),* }, start))
            }

            /// Determines which components these losses halt. Also gives each lane whose cursor is
            /// missing a placeholder.
            pub fn quarantine(&self, losses: &HashMap<PartitionId, TopicLosses>) -> Quarantine {
                let catalog = self.catalog.snapshot();
                let mut quarantine = Quarantine::default();
                self.cursors.update(|cursors| cursors.expect_lanes(&catalog));
                $({
                    let losses = losses.get(&PartitionId::$ID);
                    let halted = self.$view.read().halted(losses, &catalog);
                    quarantine.add::<$View>(TopicId::$ID, halted, losses);
                })*
                quarantine
            }

            /// Returns the contents for a snapshot. For each topic that snapshots include, those
            /// are its partition, the offset up to which its view is complete, and the newest
            /// record of each key.
            pub(super) fn newest(&self) -> Result<Vec<(PartitionId, Offset, Vec<RecordBatch>)>, Error> {
                let mut all = Vec::new();
                $(if <$View as View>::IS_IN_SNAPSHOT {
                    // The view is copied, so that no commit waits while it is encoded.
                    let copy = self.$view.read().as_ref().clone();
                    all.push((PartitionId::$ID, copy.end(), RecordBatch::pack(copy.newest())?));
                })*
                Ok(all)
            }

            /// Returns tombstones for obsolete keys, for each topic that has any. See
            /// [`View::expired`].
            pub(super) fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<(PartitionId, Vec<Record>)> {
                let all = vec![$((PartitionId::$ID, self.$view.read().expired(start_of))),*];
                all.into_iter().filter(|(_, records)| !records.is_empty()).collect()
            }
        }
    };
}
logmill_model::internal_topics!(views);
