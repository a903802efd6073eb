//! Rebuilds the windows of idempotency keys at startup.
//!
//! Each topic and each consumer can have a *window* of keys. Most are in its saved *pages* in
//! `_keys`. The rest are read from its *sources* after the last complete page: its partition of
//! `_claims`, and the records of a topic with a dedupe window.
//!
//! Startup waits for this, since duplicates cannot be detected before. The memory budget does not
//! apply.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::try_join;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use logmill_catalog::Catalog;
use logmill_log::{Log, StoredBatch};
use logmill_model::{IdempotencyScope, PartitionId, RecordBatch, Timestamp, TopicId};

use super::list::{Address, KeyList};
use super::table::KeyTable;
use super::{KeyWindow, Keys};
use crate::Error;
use crate::fingerprints;
use crate::internal::{KeyPage, RecordPosition, ResourceName, StoredKey};
use crate::limits::READS_MAX;
use crate::views::recovery::PartitionReader;
use crate::views::view::explain;

impl Keys {
    /// Opens and fills the windows of all topics and consumers in `catalog`. `now` is the time of
    /// the log's newest commit.
    pub(crate) async fn recover(
        &self,
        log: &dyn Log,
        catalog: &Catalog,
        now: Timestamp,
    ) -> Result<(), Error> {
        let mut recoveries = Vec::new();
        for (name, topic) in catalog.topics() {
            let has_dedupe_window = topic.policy.dedupe_window_ms.is_some();
            if !has_dedupe_window && topic.key_partitions().all(|pages| log.ends(pages).is_empty())
            {
                continue;
            }
            let Some(window) = self.open(catalog, ResourceName::Topic(name.clone())) else {
                continue;
            };
            let mut sources = Vec::from_iter(PartitionId::claims_of_topic(topic.id));
            if has_dedupe_window {
                sources.extend(topic.local_partitions());
            }
            recoveries.push(
                Recovery { log, window, sources, scope: topic.policy.dedupe_scope, now }.run(),
            );
        }
        for (name, _) in catalog.deployments() {
            if let Some(window) = self.open(catalog, ResourceName::Deployment(name.clone())) {
                let sources = vec![PartitionId::new(TopicId::CLAIMS, window.pages.index)];
                // Load even expired claims, since unprocessed records may need them. Retention has
                // removed the others from the log.
                let now = Timestamp::ZERO;
                recoveries.push(
                    Recovery { log, window, sources, scope: IdempotencyScope::Topic, now }.run(),
                );
            }
        }
        stream::iter(recoveries).buffer_unordered(READS_MAX).try_collect().await
    }
}

/// The recovery of one window.
struct Recovery<'a> {
    log: &'a dyn Log,
    window: Arc<KeyWindow>,
    /// The partitions whose records feed the window.
    sources: Vec<PartitionId>,
    /// For a topic, whether idempotency keys must be unique in the whole topic or only per record
    /// key, which determines how they are hashed.
    scope: IdempotencyScope,
    /// The keys that have expired by this time are left out.
    now: Timestamp,
}

impl Recovery<'_> {
    /// Fills the window from its pages and its later sources.
    async fn run(self) -> Result<(), Error> {
        let (list, saved_until) = self.read_pages().await?;
        let mut table = KeyTable::new(list);

        let mut unsaved = Vec::new();
        let mut unsaved_bytes = 0;
        let mut released = HashSet::new();
        let mut loss = None;
        for &source in &self.sources {
            let mut reader = self.reader(source, saved_until).await?;
            while let Some(batches) = reader.next().await? {
                for stored in &batches {
                    unsaved_bytes += stored.bytes() as u64;
                    for key in self.keys_of_source(stored)? {
                        // The last stored value of a key counts. So a release, and any later claim
                        // of that key, is applied again even if it was saved.
                        if key.is_release() {
                            released.insert(key.fingerprint);
                        }
                        let is_saved = !released.contains(&key.fingerprint)
                            && table
                                .get(key.fingerprint, self.now)
                                .is_some_and(|saved| saved.time >= key.time);
                        if table.list.is_within(key.time, self.now) && !is_saved {
                            unsaved.push(key);
                        }
                    }
                }
            }
            loss = loss.or_else(|| reader.first_loss().map(explain));
        }

        // Claims have only one source, whose order must be kept.
        if self.sources.len() > 1 {
            unsaved.sort_by_key(|key| key.time);
        }

        let mut state = self.window.state.lock();
        state.unsaved_keys = unsaved.len();
        state.unsaved_bytes = unsaved_bytes;
        state.loss = loss;
        table.insert(unsaved.into_iter());
        state.table = table;
        state.charge();
        Ok(())
    }

    /// Reads the saved keys that are still within the window. Also returns the time up to which
    /// they are complete, from which the sources must be read.
    async fn read_pages(&self) -> Result<(KeyList, Timestamp), Error> {
        let mut list = KeyList::new(self.window.window_ms());
        let since = self.now.minus_ms(list.window_ms);
        let mut saved_until = since;
        let mut reader = self.reader(self.window.pages, since).await?;
        let mut add = |stored: &StoredBatch| {
            for KeyPage { keys, is_complete } in pages(stored)? {
                for key in keys {
                    if list.is_within(key.time, self.now) {
                        list.push(key, Address::NONE);
                    }
                }
                if is_complete {
                    saved_until = stored.envelope.append_ts;
                }
            }
            Ok(())
        };

        let mut next = reader.next().await?;
        while let Some(batches) = next {
            // The disk reads the next pages while these are added.
            let added = async { batches.iter().try_for_each(&mut add) };
            (next, ()) = try_join(reader.next(), added).await?;
        }

        // The sources have the keys of lost pages, unless retention has removed them.
        let is_whole =
            reader.first_loss().is_none() && self.log.losses(self.window.pages).is_empty();
        Ok((list, if is_whole { saved_until } else { since }))
    }

    /// Returns a reader for the records of a partition that were appended at `since` or later.
    async fn reader(
        &self,
        partition: PartitionId,
        since: Timestamp,
    ) -> Result<PartitionReader<'_>, Error> {
        let from = match self.log.offset_at(partition, since).await {
            // The reader finds the loss again, and continues after it.
            Err(logmill_log::Error::CorruptRange { .. }) => self.log.start_offset(partition),
            found => found?,
        };
        Ok(PartitionReader::new(self.log, partition, from))
    }

    /// Returns the idempotency keys in one batch of a source.
    fn keys_of_source(&self, stored: &StoredBatch) -> Result<Vec<StoredKey>, Error> {
        let StoredBatch { partition, envelope, batch } = stored;
        if partition.topic == TopicId::CLAIMS {
            return Ok(pages(stored)?.into_iter().flat_map(|page| page.keys).collect());
        }
        // A topic with a dedupe window accepts no transactions, so this batch is from before it had
        // one. It may have been aborted.
        if envelope.transaction.is_some() {
            return Ok(Vec::new());
        }
        // No reader gets the records of an unreadable batch either.
        let Ok(records) = batch.decompressed() else { return Ok(Vec::new()) };
        let keys =
            fingerprints::from_batch(records, self.scope).keys.into_iter().map(|(delta, key)| {
                let offset = RecordBatch::offset_at(envelope.base_offset, delta);
                let record = RecordPosition { partition: *partition, offset };
                StoredKey { fingerprint: key.into(), record, time: envelope.append_ts }
            });
        Ok(keys.collect())
    }
}

/// Decodes a batch of `_keys` or `_claims`. No key gets a later time than the batch.
fn pages(stored: &StoredBatch) -> Result<Vec<KeyPage>, Error> {
    let StoredBatch { partition, envelope, batch } = stored;
    let unreadable = |source| Error::UnreadableState {
        partition: *partition,
        offset: envelope.base_offset,
        source,
    };
    let mut pages = KeyPage::decode_batch(batch).map_err(unreadable)?;
    for key in pages.iter_mut().flat_map(|page| &mut page.keys) {
        key.time = key.time.min(envelope.append_ts);
    }
    Ok(pages)
}
