//! The table of views, generated from the table of internal topics. Recovery, snapshot, validator
//! and quarantine iterate over it, so a new internal topic only needs a layout, a view and a row.

use std::collections::HashMap;

use logmill_catalog::Catalog;
use logmill_log::Log;
use logmill_model::{Error, Offset, PartitionId, Record, RecordBatch, TopicId};

use super::cursors::Cursors;
use super::dead_letters::DeadLetterIndex;
use super::discards::Discards;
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

/// A sequenced append to an internal topic.
#[derive(Debug)]
pub struct InternalAppend {
    pub at: AppendPoint,
    /// The end of the topic after this append. Its commit may have later ones.
    pub end: Offset,
    pub records: InternalRecords,
}

/// The combined results of recovering all topics.
#[derive(Default)]
pub struct Start {
    pub(crate) revisions: HashMap<RevisionKey, Revision>,
    /// The partition starts that retention has moved.
    pub starts: Vec<(PartitionId, Offset)>,
    pub(crate) losses: HashMap<PartitionId, TopicLosses>,
    pub read_bytes: u64,
}

impl Start {
    /// Merges one topic's recovery results, and returns its view.
    fn add<V>(&mut self, partition: PartitionId, (view, found): (V, Recovered)) -> V {
        let Recovered { revisions, starts, losses, read_bytes } = found;
        self.revisions.extend(revisions);
        self.starts.extend(starts);
        self.losses.extend(losses.map(|losses| (partition, losses)));
        self.read_bytes += read_bytes;
        view
    }
}

fn decode<V: View>(batch: &RecordBatch) -> Result<Vec<(u32, V::Record)>, Error> {
    let compressed = || {
        let what = "its batch is compressed".to_owned();
        Error::Layout { noun: "internal record", what }
    };
    let records = batch.plain().ok_or_else(compressed)?;
    records.iter().map(|record| Ok((record.offset_delta, V::decode(record)?))).collect()
}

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
        /// The durable copy of each view.
        #[derive(Debug, Default)]
        pub struct DurableViews { $($(#[$doc])* pub $view: DurableView<$View>,)* }

        /// The records of one append to an internal topic, with their offset deltas.
        #[derive(Debug)]
        pub enum InternalRecords { $($View(Vec<(u32, <$View as View>::Record)>),)* }

        impl InternalRecords {
            /// Decodes an append; `None` for users' records, and for internal topics that only lanes
            /// read.
            ///
            /// # Errors
            /// [`Rejection::Invalid`].
            pub fn decode(append: &Append) -> Result<Option<Self>, Rejection> {
                let Append { partition, batch, .. } = append;
                let decoded = match *partition {
                    $(PartitionId::$ID => decode::<$View>(batch).map(|records| Some(Self::$View(records))),)*
                    _ => return Ok(None),
                };
                let invalid = |error: Error| Rejection::Invalid { partition: *partition, what: error.to_string() };
                decoded.map_err(invalid)
            }

            pub fn partition(&self) -> PartitionId {
                match self { $(Self::$View(_) => PartitionId::$ID,)* }
            }

            /// The revisions that the records give their owners.
            pub(crate) fn revisions(&self) -> Vec<(RevisionKey, Revision)> {
                match self { $(Self::$View(records) => revisions::<$View>(records).collect(),)* }
            }
        }

        impl DurableViews {
            /// Applies a durable append; returns the changes that it makes to the log.
            pub(super) fn fold(&self, append: InternalAppend) -> Vec<LogChange> {
                let InternalAppend { at, end, records } = append;
                match records { $(InternalRecords::$View(records) => self.$view.fold(at, end, records),)* }
            }

            /// Recovers all views.
            pub async fn recover(log: &dyn Log, snapshots: &[PartitionSnapshot]) -> Result<(Self, Start), crate::Error> {
                let mut start = Start::default();
                $(let $view = start.add(PartitionId::$ID, DurableView::recover(log, PartitionId::$ID, snapshots).await?);)*
                Ok((Self { $($view),* }, start))
            }

            /// Returns the components that these losses halt.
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

            /// The newest records of each topic in the snapshot, and the offset up to which they
            /// are complete.
            pub(super) fn newest(&self) -> Result<Vec<(PartitionId, Offset, Vec<RecordBatch>)>, Error> {
                let mut all = Vec::new();
                $(if <$View as View>::IS_IN_SNAPSHOT {
                    // Copied, so that no commit waits.
                    let copy = self.$view.read().as_ref().clone();
                    all.push((PartitionId::$ID, copy.end(), RecordBatch::pack(copy.newest())?));
                })*
                Ok(all)
            }

            /// Records that delete obsolete keys, by topic.
            pub(super) fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<(PartitionId, Vec<Record>)> {
                let all = vec![$((PartitionId::$ID, self.$view.read().expired(start_of))),*];
                all.into_iter().filter(|(_, records)| !records.is_empty()).collect()
            }
        }
    };
}
logmill_model::internal_topics!(views);
