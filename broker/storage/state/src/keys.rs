//! Idempotency keys: those within the dedupe window of each topic, and the claims of each consumer.
//!
//! Each of these *owners* has a [`KeyWindow`] in memory, into which only the sequencer inserts. A key is taken
//! while less than the window has passed since its entry. **No key is forgotten early:** at the limit of the
//! [budget](crate::budget), new keys are rejected or wait. Only a repair may [release](StoredKey::release) a claim.
//!
//! A key becomes durable with its *source*: the topic's record, or the lane's append to `_claims`. Reading a
//! day of those would take hours, so the sequencer also saves the keys to `_keys`, in large pages. Recovery reads
//! the pages, and then only the sources after the last one.

mod list;
mod recovery;
mod table;

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{BudgetKind, DeploymentId, PartitionId, Record, Timestamp, TopicId};
use parking_lot::{Mutex, RwLock};

use crate::budget::{Account, Budgets, Holder};
use crate::fingerprints::Fingerprint;
use crate::internal::{KeyPage, RecordPosition, ResourceName, StoredKey};
use crate::limits::UNSAVED_BYTES;
use list::KeyList;
use table::{KeyTable, PREFETCH_BUCKETS};

pub use table::KEY_BYTES;

/// The windows of a shard.
#[derive(Debug, Default)]
pub struct Keys {
    /// By the owner's partition of `_keys`.
    windows: RwLock<HashMap<PartitionId, Arc<KeyWindow>>>,
    budgets: Budgets,
}

impl Keys {
    pub(crate) fn new(budgets: Budgets) -> Self {
        Self { windows: RwLock::default(), budgets }
    }

    /// The claims of a consumer; None if there is no such consumer.
    pub fn claims(&self, deployment: DeploymentId) -> Option<Arc<KeyWindow>> {
        self.windows.read().get(&PartitionId::keys_of(deployment)?).cloned()
    }

    /// The window whose sources are in a partition of a topic, or of `_claims`.
    pub(crate) fn fed_by(&self, source: PartitionId) -> Option<Arc<KeyWindow>> {
        let pages = match source.topic {
            TopicId::CLAIMS => PartitionId::new(TopicId::KEYS, source.index),
            topic => PartitionId::keys_of_topic(topic)?,
        };
        self.windows.read().get(&pages).cloned()
    }

    /// Opens, resizes or closes the window of a topic or deployment that is in the catalog.
    pub(crate) fn follow(&self, catalog: &Catalog, owner: ResourceName) -> Option<Arc<KeyWindow>> {
        let (pages, window_ms) = match &owner {
            ResourceName::Topic(name) => {
                let topic = catalog.topic(name)?;
                let pages = PartitionId::keys_of_topic(topic.id)?;
                if topic.policy.dedupe_window_ms.is_none() {
                    self.close(pages);
                    return None;
                }
                (pages, topic.policy.dedupe_window_ms)
            }
            ResourceName::Deployment(name) => {
                let mut partitions = catalog.deployment(name)?.partition_ids();
                let pages = partitions.find(|partition| partition.topic == TopicId::KEYS)?;
                // The active version may follow in a later record of the same commit.
                let consumer = catalog.settings(name).and_then(|settings| settings.consumer());
                (pages, consumer.map(|consumer| consumer.idempotency_window_ms))
            }
        };
        let holder = match owner {
            ResourceName::Topic(name) => Holder::Topic(name),
            ResourceName::Deployment(name) => Holder::Deployment(name),
        };
        let account = || self.budgets.account(BudgetKind::Keys, holder.clone(), catalog);
        let mut windows = self.windows.write();
        let window = windows.entry(pages).or_insert_with(|| KeyWindow::new(pages, account()));
        if let Some(window_ms) = window_ms {
            window.set_window(window_ms);
            let mut state = window.state.lock();
            // A deployment's sources may have changed.
            state.account = account();
            state.charge();
        }
        Some(Arc::clone(window))
    }

    /// Drops the window with this partition of `_keys`, if there is one.
    pub(crate) fn close(&self, pages: PartitionId) {
        self.windows.write().remove(&pages);
    }

    /// Frees the memory of expired keys.
    pub fn expire(&self, now: Timestamp) {
        self.all().iter().for_each(|window| window.state.lock().expire(now));
    }

    /// Keys of a later time than `now` count as stored now.
    pub(crate) fn correct_time(&self, now: Timestamp) {
        self.all().iter().for_each(|window| window.state.lock().table.list.correct_time(now));
    }

    fn all(&self) -> Vec<Arc<KeyWindow>> {
        self.windows.read().values().cloned().collect()
    }
}

/// The keys of one topic or consumer, including those that are sequenced but not durable yet. A commit that
/// depends on such a key is sequenced later, and so cannot outlive it.
#[derive(derive_more::Debug)]
#[debug("KeyWindow({pages})")]
pub struct KeyWindow {
    /// Its partition of `_keys`.
    pub(crate) pages: PartitionId,
    /// Locked for the keys of at most one commit.
    state: Mutex<WindowState>,
}

struct WindowState {
    table: KeyTable,
    account: Account,
    /// The number of the newest keys that are in no page, and the size of the sources since the last page.
    unsaved_keys: usize,
    unsaved_bytes: u64,
    /// Why some claims may be missing.
    loss: Option<String>,
}

impl KeyWindow {
    fn new(pages: PartitionId, account: Account) -> Arc<Self> {
        let table = KeyTable::new(KeyList::new(u64::MAX));
        let state = WindowState { table, account, unsaved_keys: 0, unsaved_bytes: 0, loss: None };
        Arc::new(Self { pages, state: Mutex::new(state) })
    }

    /// The length of the window, in milliseconds.
    pub fn window_ms(&self) -> u64 {
        self.state.lock().table.list.window_ms
    }

    /// Changes the length of the window. The sequencer does that when the catalog changes.
    pub fn set_window(&self, window_ms: u64) {
        self.state.lock().table.list.window_ms = window_ms;
    }

    /// Why claims within the window may be missing: recovery could not read their records.
    pub fn loss(&self) -> Option<String> {
        self.state.lock().loss.clone()
    }

    /// The key with this fingerprint, if it is taken at `now`.
    pub fn get(&self, key: Fingerprint, now: Timestamp) -> Option<StoredKey> {
        self.state.lock().table.get(key, now)
    }

    /// The record of each of these keys that is taken at `now`. Faster than single lookups.
    pub(crate) fn get_all(
        &self,
        keys: impl Iterator<Item = Fingerprint>,
        now: Timestamp,
    ) -> Vec<Option<RecordPosition>> {
        let table = &self.state.lock().table;
        let keys = Vec::from_iter(keys);
        let mut found = Vec::with_capacity(keys.len());
        // The addresses of a whole batch would not fit in the CPU's translation cache.
        for group in keys.chunks(PREFETCH_BUCKETS) {
            table.prefetch(group.iter().copied());
            found.extend(group.iter().map(|key| Some(table.get(*key, now)?.record)));
        }
        found
    }

    /// The keys in the order of their insertion, including some that have expired or were released. The window is locked for
    /// only one chunk at a time, so the keys that are added meanwhile may be missing.
    pub fn scan(&self) -> impl Iterator<Item = StoredKey> {
        let mut next = None;
        let chunks = std::iter::from_fn(move || {
            let (keys, after) = self.state.lock().table.list.chunk(next)?;
            next = Some(after);
            Some(keys)
        });
        chunks.flatten()
    }

    /// Makes the next lookups of these keys faster. With millions of keys, each waits for main memory.
    pub fn prefetch(&self, keys: impl Iterator<Item = Fingerprint>) {
        self.state.lock().table.prefetch(keys);
    }

    /// How many more keys may be admitted at `now`.
    pub fn room(&self, now: Timestamp) -> u64 {
        let mut state = self.state.lock();
        state.expire(now);
        if state.table.list.is_full() { 0 } else { state.account.room() / KEY_BYTES }
    }

    /// Adds the keys of a source that is being sequenced.
    pub(crate) fn insert(&self, keys: impl ExactSizeIterator<Item = StoredKey>) {
        let mut state = self.state.lock();
        state.unsaved_keys += keys.len();
        state.table.insert(keys);
        state.charge();
    }

    /// Counts a source, with or without keys. Returns whether a page is due.
    ///
    /// Large windows get large pages, which are fast to read. Small ones get theirs early, because recovery reads
    /// the unsaved sources of all windows.
    pub(crate) fn add_source(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        state.unsaved_bytes += bytes as u64;
        state.unsaved_bytes >= (state.table.bytes() / 16).clamp(UNSAVED_BYTES.0, UNSAVED_BYTES.1)
    }

    pub(crate) fn has_unsaved_keys(&self) -> bool {
        self.state.lock().unsaved_keys > 0
    }

    /// The pages with the unsaved keys. The caller must append them.
    pub(crate) fn save(&self) -> Vec<Record> {
        let mut state = self.state.lock();
        let count = std::mem::take(&mut state.unsaved_keys);
        state.unsaved_bytes = 0;
        KeyPage::encode(state.table.list.newest(count))
    }

    /// Forgets all keys.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.table = KeyTable::new(KeyList::new(state.table.list.window_ms));
        (state.unsaved_keys, state.loss) = (0, None);
        state.charge();
    }
}

impl WindowState {
    fn expire(&mut self, now: Timestamp) {
        self.table.expire(now);
        self.charge();
    }

    fn charge(&mut self) {
        self.account.set(self.table.bytes());
    }
}

#[cfg(test)]
mod tests;
