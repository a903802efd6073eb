//! Keeps the [windows of idempotency keys](crate::keys) in step with the log, and saves their pages.

use std::sync::Arc;

use logmill_log::NewEntry;
use logmill_model::{PartitionId, RecordBatch, Timestamp, TopicId};

use super::proposal::Proposal;
use super::validator::{CommitValidator, Sequenced};
use crate::Append;
use crate::internal::{KeyPage, SegmentsRecord, StartRecord, StoredKey};
use crate::keys::KeyWindow;
use crate::limits::{KEY_ENTRY_BATCHES, KEY_ENTRY_BYTES};
use crate::views::table::InternalRecords;

impl CommitValidator {
    /// The window that gets the keys of a partition's records, if it is in this shard.
    pub(super) fn window_of(&self, source: PartitionId) -> Option<Arc<KeyWindow>> {
        let is_fed =
            source.topic == TopicId::CLAIMS || self.catalog().dedupe_window_ms(source).is_some();
        is_fed.then(|| self.keys.fed_by(source))?
    }

    /// Adds the claims of an entry at this time. Their lanes have checked that they are free, and within the budget.
    pub(super) fn add_claims(&self, claims: Vec<(PartitionId, Vec<KeyPage>)>, time: Timestamp) {
        for (partition, pages) in claims {
            let Some(window) = self.window_of(partition) else { continue };
            for KeyPage { keys, .. } in pages {
                window.insert(
                    keys.into_iter().map(|key| StoredKey { time: key.time.min(time), ..key }),
                );
            }
        }
    }

    /// Forgets the claims of a consumer if a start removes all of their records.
    pub(super) fn apply_start(&self, record: &SegmentsRecord) {
        if let SegmentsRecord::Start(partition, Some(StartRecord { offset, .. })) = record
            && partition.topic == TopicId::CLAIMS
            && self.end(*partition) == Ok(offset)
            && let Some(window) = self.window_of(*partition)
        {
            window.clear();
        }
    }

    /// The windows to save before a commit, because it removes records whose keys may still be taken.
    pub(super) fn windows_before(&self, proposal: &Proposal) -> Vec<Arc<KeyWindow>> {
        let records = proposal.internal.iter().flat_map(|(_, records)| match records {
            InternalRecords::Segments(records) => &records[..],
            _ => &[],
        });
        let windows = records.filter_map(|(_, record)| match record {
            SegmentsRecord::Start(partition, Some(_)) if !partition.topic.is_internal() => {
                self.window_of(*partition)
            }
            _ => None,
        });
        windows.filter(|window| window.has_unsaved_keys()).collect()
    }

    /// Counts the batches of an entry, and returns the windows to save after it.
    pub(super) fn windows_after(&self, entry: &NewEntry) -> Vec<Arc<KeyWindow>> {
        let due = entry.appends.iter().filter_map(|stored| {
            self.window_of(stored.partition).filter(|window| window.add_source(stored.bytes()))
        });
        due.collect()
    }

    /// Sequences the entries with the unsaved keys of these windows.
    pub(super) fn save_keys(
        &mut self,
        mut windows: Vec<Arc<KeyWindow>>,
        now: Timestamp,
    ) -> Vec<Sequenced> {
        windows.sort_unstable_by_key(|window| window.pages);
        windows.dedup_by_key(|window| window.pages);
        let mut entries = Vec::new();
        let mut appends = Vec::new();
        let mut bytes = 0;
        for window in windows {
            for batch in RecordBatch::pack(window.save()).expect("a page fits a batch") {
                if bytes >= KEY_ENTRY_BYTES || appends.len() == KEY_ENTRY_BATCHES {
                    entries.push(self.sequence(std::mem::take(&mut appends), Vec::new(), now));
                    bytes = 0;
                }
                bytes += batch.bytes().len();
                appends.push(Append::new(window.pages, batch));
            }
        }
        entries.push(self.sequence(appends, Vec::new(), now));
        entries
    }
}
