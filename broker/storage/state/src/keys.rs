//! The idempotency keys in memory: the recent ones of each topic, and the *claims* of each
//! consumer, which are the keys of the records that it has processed.
//!
//! Each such topic or consumer is an *owner*, and has a [`KeyWindow`], into which only the
//! sequencer inserts. A key is *taken* until the length of the window has passed since its commit.
//! **No key is forgotten early:** at the limit of the [memory budget](crate::budget), new keys are
//! rejected or wait. Only a repair may [release](StoredKey::release) a claim.
//!
//! A consumer looks a key up as of the time at which its record was appended, so that a pause or a
//! backlog lets no duplicate through. Its claims therefore stay in memory until it has
//! processed the records of their window, unless new claims need the room.
//!
//! A key becomes durable with its *source*. In a topic with a dedupe window, that is the record
//! itself. Otherwise it is an append to `_claims`, by a consumer's lane or, for the explicit keys of
//! a topic, by the sequencer.
//! Reading a day of those at startup would take hours, so the sequencer also *saves* the keys to
//! the internal topic `_keys`, in large records called *pages*. Recovery reads the pages, and then
//! only the sources after the last one.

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
use crate::internal::{KeyPage, RecordPosition, ResourceName, StoredKey, TopicRecord};
use crate::limits::{UNSAVED_BYTES_MAX, UNSAVED_BYTES_MIN};
use list::KeyList;
use table::{KeyTable, PREFETCH_BUCKETS};

pub use table::KEY_BYTES;

/// The windows of idempotency keys of all topics and consumers in a shard.
#[derive(Debug, Default)]
pub struct Keys {
    /// The window of each topic or consumer, keyed by its partition of `_keys`.
    windows: RwLock<HashMap<PartitionId, Arc<KeyWindow>>>,
    budgets: Budgets,
}

impl Keys {
    pub(crate) fn new(budgets: Budgets) -> Self {
        Self { windows: RwLock::default(), budgets }
    }

    /// Returns the window with a consumer's claims; `None` if there is no such consumer.
    pub fn claims(&self, deployment: DeploymentId) -> Option<Arc<KeyWindow>> {
        self.windows.read().get(&PartitionId::keys_of(deployment)?).cloned()
    }

    /// Returns when `topic` has stored a record with the explicit key that has this hash; `None` if the
    /// key is free at `now`. That record may not be durable yet.
    pub fn stored_at(&self, topic: &TopicRecord, key: u128, now: Timestamp) -> Option<Timestamp> {
        let stored = self.fed_by(PartitionId::new(topic.id, 0))?.get(key.into(), now)?;
        (stored.time.ms_until(now) < topic.explicit_key_ms(false)).then_some(stored.time)
    }

    /// Returns the window that gets the keys of a partition of a topic, or of `_claims`; `None` if
    /// there is none.
    pub(crate) fn fed_by(&self, source: PartitionId) -> Option<Arc<KeyWindow>> {
        let pages = match source.topic {
            TopicId::CLAIMS => PartitionId::new(TopicId::KEYS, source.index),
            topic => PartitionId::keys_of_topic(topic)?,
        };
        self.windows.read().get(&pages).cloned()
    }

    /// Applies a change of the settings of a topic or deployment in `catalog` to its window. A topic
    /// without a dedupe window gets one only with its first explicit key, since most never need it.
    pub(crate) fn follow(&self, catalog: &Catalog, owner: ResourceName) {
        if let ResourceName::Topic(name) = &owner
            && let Some(topic) = catalog.topic(name)
            && topic.policy.dedupe_window_ms.is_none()
            && self.fed_by(PartitionId::new(topic.id, 0)).is_none()
        {
            return;
        }
        self.open(catalog, owner);
    }

    /// Opens or resizes the window of a topic or deployment, so that it matches the owner's settings
    /// in `catalog`. Returns the window, if the owner is in the catalog and can have one.
    pub(crate) fn open(&self, catalog: &Catalog, owner: ResourceName) -> Option<Arc<KeyWindow>> {
        let (pages, window_ms) = match &owner {
            ResourceName::Topic(name) => {
                let topic = catalog.topic(name)?;
                (PartitionId::keys_of_topic(topic.id)?, Some(topic.keys_kept_ms()))
            }
            ResourceName::Deployment(name) => {
                let mut partitions = catalog.deployment(name)?.partition_ids();
                let pages = partitions.find(|partition| partition.topic == TopicId::KEYS)?;
                // The active version may follow in a later record of the same commit.
                let consumer = catalog.settings(name).and_then(|settings| settings.consumer());
                (pages, consumer.map(|consumer| consumer.idempotency_window_ms))
            }
        };

        // Only a consumer can fall behind its records, so only its keys wait for its progress.
        let (holder, processed_until) = match owner {
            ResourceName::Topic(name) => (Holder::Topic(name), None),
            ResourceName::Deployment(name) => (Holder::Deployment(name), Some(Timestamp::ZERO)),
        };
        let account = || self.budgets.account(BudgetKind::Keys, holder.clone(), catalog);
        let mut windows = self.windows.write();
        let window = windows
            .entry(pages)
            .or_insert_with(|| KeyWindow::new(pages, account(), processed_until));
        if let Some(window_ms) = window_ms {
            window.set_window(window_ms);
            let mut state = window.state.lock();
            // A deployment's sources may have changed.
            state.account = account();
            state.charge();
        }
        Some(Arc::clone(window))
    }

    /// Drops the window whose partition of `_keys` is `pages`, if there is one.
    pub(crate) fn close(&self, pages: PartitionId) {
        self.windows.write().remove(&pages);
    }

    /// Frees the memory of the keys that have expired by `now` and that no unprocessed record needs,
    /// in all windows.
    pub fn expire(&self, now: Timestamp) {
        for window in self.all() {
            window.state.lock().expire(now);
        }
    }

    /// Applies a correction of the clock: keys with a later time than `now` count as stored at
    /// `now`.
    pub(crate) fn correct_time(&self, now: Timestamp) {
        for window in self.all() {
            let mut state = window.state.lock();
            state.table.list.correct_time(now);
            state.processed_until = state.processed_until.map(|time| time.min(now));
        }
    }

    fn all(&self) -> Vec<Arc<KeyWindow>> {
        self.windows.read().values().cloned().collect()
    }
}

/// The idempotency keys of one topic or consumer, including those of commits that are not durable
/// yet. That is safe, since a commit that depends on such a key is sequenced later, and so cannot
/// survive a crash without it.
#[derive(derive_more::Debug)]
#[debug("KeyWindow({pages})")]
pub struct KeyWindow {
    /// The partition of `_keys` to which this window's keys are saved.
    pub(crate) pages: PartitionId,
    /// The keys and their bookkeeping. The lock is held for the keys of at most one commit, so that
    /// the sequencer never waits long.
    state: Mutex<WindowState>,
}

struct WindowState {
    table: KeyTable,
    /// The account in the memory budget for keys, which is charged for the window's keys and their
    /// index.
    account: Account,
    /// For a consumer, the time as of which its claims are freed. It has processed the records that
    /// were appended earlier, or has run out of memory since.
    processed_until: Option<Timestamp>,
    /// How many of the newest keys are not saved to `_keys` yet.
    unsaved_keys: usize,
    /// The size of the batches that were appended to the sources since the last save, in bytes.
    /// Recovery would have to read them.
    unsaved_bytes: u64,
    /// The reason why claims may be missing, if recovery could not read all sources.
    loss: Option<String>,
}

impl KeyWindow {
    fn new(pages: PartitionId, account: Account, processed_until: Option<Timestamp>) -> Arc<Self> {
        let state = WindowState {
            table: KeyTable::new(KeyList::new(u64::MAX)),
            account,
            processed_until,
            unsaved_keys: 0,
            unsaved_bytes: 0,
            loss: None,
        };
        Arc::new(Self { pages, state: Mutex::new(state) })
    }

    /// Returns how long a key stays taken, in milliseconds.
    pub fn window_ms(&self) -> u64 {
        self.state.lock().table.list.window_ms
    }

    /// Sets how long a key stays taken, in milliseconds. The sequencer calls this when the catalog
    /// changes.
    pub fn set_window(&self, window_ms: u64) {
        self.state.lock().table.list.window_ms = window_ms;
    }

    /// Returns the reason why claims within the window may be missing, if recovery could not read
    /// all their records.
    pub fn loss(&self) -> Option<String> {
        self.state.lock().loss.clone()
    }

    /// Looks up the key with this fingerprint. Returns `None` unless it is taken at `now`.
    pub fn get(&self, key: Fingerprint, now: Timestamp) -> Option<StoredKey> {
        self.state.lock().table.get(key, now)
    }

    /// Looks up several keys, faster than one by one. Returns for each the record that has taken
    /// it less than `period_ms` before `now`, if any has.
    pub(crate) fn get_all(
        &self,
        keys: impl Iterator<Item = Fingerprint>,
        period_ms: u64,
        now: Timestamp,
    ) -> Vec<Option<RecordPosition>> {
        let is_recent = |key: &StoredKey| key.time.ms_until(now) < period_ms;
        let table = &self.state.lock().table;
        let keys = Vec::from_iter(keys);
        let mut found = Vec::with_capacity(keys.len());
        // Prefetch in groups: the addresses of a whole batch would not fit in the CPU's TLB.
        for group in keys.chunks(PREFETCH_BUCKETS) {
            table.prefetch(group.iter().copied());
            found.extend(
                group.iter().map(|key| Some(table.get(*key, now).filter(is_recent)?.record)),
            );
        }
        found
    }

    /// Iterates over the keys in the order of their insertion, including some that have expired or
    /// were released. The window is locked for only one chunk of keys at a time, so keys that are
    /// added meanwhile may be missing.
    pub fn scan(&self) -> impl Iterator<Item = StoredKey> {
        let mut next = None;
        let chunks = std::iter::from_fn(move || {
            let (keys, after) = self.state.lock().table.list.chunk(next)?;
            next = Some(after);
            Some(keys)
        });
        chunks.flatten()
    }

    /// Loads the parts of the index for these keys into the CPU's caches, so that their next
    /// lookups are faster. With millions of keys, each lookup would otherwise wait for main memory.
    pub fn prefetch(&self, keys: impl Iterator<Item = Fingerprint>) {
        self.state.lock().table.prefetch(keys);
    }

    /// Notes that this window's consumer has processed all records that were appended before `time`,
    /// and frees the claims that had expired by then. Returns the time before which no claim is kept.
    pub(crate) fn note_processed(&self, time: Timestamp) -> Timestamp {
        let mut state = self.state.lock();
        let until = state.free_as_of(time);
        until.minus_ms(state.table.list.window_ms)
    }

    /// Returns how many more keys the memory budget allows. If that is less than `wanted`, first
    /// frees all keys that have expired by `now`: a consumer that is behind would otherwise never
    /// get room to catch up.
    pub fn room(&self, wanted: u64, now: Timestamp) -> u64 {
        let mut state = self.state.lock();
        if state.room() < wanted {
            state.free_as_of(now);
        }
        state.room()
    }

    /// Adds the keys of a commit that is being sequenced.
    pub(crate) fn insert(&self, keys: impl ExactSizeIterator<Item = StoredKey>) {
        let mut state = self.state.lock();
        state.unsaved_keys += keys.len();
        state.table.insert(keys);
        state.charge();
    }

    /// Counts a batch of `bytes` that was appended to a source of this window, with or without
    /// keys. Returns whether it is now time to save the window's keys.
    ///
    /// Large windows get large pages, which are fast to read. Small windows are saved earlier,
    /// because recovery reads the unsaved sources of all windows.
    pub(crate) fn add_source(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        state.unsaved_bytes += bytes as u64;
        let threshold = (state.table.bytes() / 16).clamp(UNSAVED_BYTES_MIN, UNSAVED_BYTES_MAX);
        state.unsaved_bytes >= threshold
    }

    pub(crate) fn has_unsaved_keys(&self) -> bool {
        self.state.lock().unsaved_keys > 0
    }

    /// Encodes the unsaved keys as pages, and counts them as saved. The caller must append the
    /// records to `_keys`.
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
        state.unsaved_keys = 0;
        state.loss = None;
        state.charge();
    }
}

impl WindowState {
    /// Frees the keys that have expired by `now`, and that no unprocessed record needs.
    fn expire(&mut self, now: Timestamp) {
        self.table.expire(self.processed_until.map_or(now, |until| until.min(now)));
        self.charge();
    }

    /// Stops keeping keys for the records that were appended before `time`, and frees them. Returns
    /// the latest time for which that was done.
    fn free_as_of(&mut self, time: Timestamp) -> Timestamp {
        self.processed_until = self.processed_until.map(|until| until.max(time));
        let until = self.processed_until.unwrap_or(time);
        self.expire(until);
        until
    }

    fn room(&self) -> u64 {
        if self.table.list.is_full() { 0 } else { self.account.room() / KEY_BYTES }
    }

    /// Updates the account to the current memory of the table.
    fn charge(&mut self) {
        self.account.set(self.table.bytes());
    }
}

#[cfg(test)]
mod tests;
