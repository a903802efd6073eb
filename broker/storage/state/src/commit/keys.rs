//! Keeps the [windows of idempotency keys](crate::keys) in step with the log.
//!
//! A *window* has the recent keys of one topic, or the *claims* of one consumer: the keys of the
//! records that it has processed. A key becomes durable with its record if the topic has a dedupe
//! window, and otherwise with an append to `_claims`. From time to time, the sequencer also *saves*
//! the new keys of a window to `_keys`, in large records called *pages*, so that recovery need not
//! read all those records.

use std::sync::Arc;

use logmill_log::NewEntry;
use logmill_model::{PartitionId, RecordBatch, Timestamp, TopicId};

use super::proposal::Proposal;
use super::validator::{CommitValidator, Sequenced};
use crate::Append;
use crate::internal::{CatalogRecord, KeyPage, SegmentsRecord, StartRecord, StoredKey};
use crate::keys::KeyWindow;
use crate::limits::{KEY_ENTRY_BATCHES, KEY_ENTRY_BYTES};
use crate::views::table::InternalRecords;

impl CommitValidator {
    /// Returns the window whose keys recovery reads from a partition's records. Returns `None`
    /// unless the partition belongs to `_claims`, or is a local one of a topic with a dedupe window.
    pub(super) fn window_of(&self, source: PartitionId) -> Option<Arc<KeyWindow>> {
        let has_window =
            source.topic == TopicId::CLAIMS || self.catalog().dedupe_window_ms(source).is_some();
        if has_window { self.keys.fed_by(source) } else { None }
    }

    /// Adds the claims of an entry to their consumers' windows, with times no later than the
    /// entry's `time`. The consumers' lanes have already checked that the keys are free and within
    /// the memory budget.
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

    /// Forgets all claims of a consumer if `record` moves the start of its partition of `_claims`
    /// to the end. Ignores other records.
    pub(super) fn apply_start(&self, record: &SegmentsRecord) {
        if let SegmentsRecord::Start(partition, Some(StartRecord { offset, .. })) = record
            && partition.topic == TopicId::CLAIMS
            && self.end(*partition) == Ok(offset)
            && let Some(window) = self.window_of(*partition)
        {
            window.clear();
        }
    }

    /// Returns the windows that must be saved before a commit, because recovery would no longer read
    /// the records that have their unsaved keys: the commit moves the start of a partition past
    /// them, or removes the topic's dedupe window.
    pub(super) fn windows_to_save_before(&self, proposal: &Proposal) -> Vec<Arc<KeyWindow>> {
        let mut windows = Vec::new();
        for (_, records) in &proposal.internal {
            match records {
                InternalRecords::Segments(records) => {
                    for (_, record) in records {
                        if let SegmentsRecord::Start(partition, Some(_)) = record
                            && !partition.topic.is_internal()
                        {
                            windows.extend(self.window_of(*partition));
                        }
                    }
                }
                InternalRecords::Catalog(records) => {
                    for (_, record) in records {
                        if let CatalogRecord::Topic(_, Some(topic)) = record
                            && topic.policy.dedupe_window_ms.is_none()
                            && self.catalog().deduplicated(topic.id).is_some()
                        {
                            windows.extend(self.keys.fed_by(PartitionId::new(topic.id, 0)));
                        }
                    }
                }
                _ => {}
            }
        }
        windows.retain(|window| window.has_unsaved_keys());
        windows
    }

    /// Adds the size of each batch of an entry to the bytes that its window has seen appended since
    /// its last save. Returns the windows for which those are now enough for another save.
    pub(super) fn windows_to_save_after(&self, entry: &NewEntry) -> Vec<Arc<KeyWindow>> {
        let mut due = Vec::new();
        for stored in &entry.appends {
            let Some(window) = self.window_of(stored.partition) else { continue };
            let is_due = window.add_source(stored.bytes());
            if is_due {
                due.push(window);
            }
        }
        due
    }

    /// Sequences one or more entries that append the unsaved keys of these windows to `_keys`. A
    /// window may be listed more than once.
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
