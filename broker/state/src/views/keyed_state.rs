//! The durable keys and values of a lane's module.
//!
//! They are a fold over the lane's records of `_state`. Only the lane changes them, when one of its
//! commits is durable; everyone else only reads. Their size is limited by the deployment's `max_state_bytes`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{Error, PartitionId, Record, RecordRef};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;
use tokio::time::timeout;

use super::view::{AppendPoint, LogChange, View};
use crate::internal::StateRecord;

/// Approximate overhead of a key, in bytes.
pub const KEY_OVERHEAD_BYTES: usize = 128;
/// How long a reader waits for a lane to apply a durable commit.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);

/// The keys that a run changes: the new value, or None if the key is deleted.
pub type StateChanges = BTreeMap<String, Option<Bytes>>;

/// The size that a key and its value count as, in bytes.
pub fn cost(key: &str, value: &Bytes) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + value.len()
}

/// The keys and values of a lane.
#[derive(Debug, Clone, Default)]
pub struct KeyedState {
    by_key: BTreeMap<String, Bytes>,
    bytes: usize,
}

impl KeyedState {
    pub fn get(&self, key: &str) -> Option<&Bytes> {
        self.by_key.get(key)
    }

    /// The size of all keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The keys after this one, in order, with their values.
    pub fn after(&self, key: Option<&str>) -> impl Iterator<Item = (&String, &Bytes)> {
        let from = key.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_key.range::<str, _>((from, Bound::Unbounded))
    }

    /// Applies a durable change.
    pub fn apply(&mut self, key: String, value: Option<Bytes>) {
        if let Some(before) = self.by_key.remove(&key) {
            self.bytes -= cost(&key, &before);
        }
        if let Some(value) = value {
            self.bytes += cost(&key, &value);
            self.by_key.insert(key, value);
        }
    }

    /// The records that delete all keys.
    pub fn deletions(&self, source: PartitionId) -> impl Iterator<Item = Record> + '_ {
        let deleted = move |key: &String| StateRecord { source, key: key.clone(), value: None };
        self.by_key.keys().map(move |key| deleted(key).encode())
    }
}

/// The states of a deployment's lanes, by source partition: the view of its partition of `_state`.
#[derive(Debug, Default)]
pub struct KeyedStates(pub BTreeMap<PartitionId, KeyedState>);

impl View for KeyedStates {
    type Record = StateRecord;

    fn decode(record: RecordRef<'_>) -> Result<StateRecord, Error> {
        StateRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: StateRecord) -> Option<LogChange> {
        let StateRecord { source, key, value } = record;
        self.0.entry(source).or_default().apply(key, value);
        None
    }
}

/// The state of a lane, shared between the lane and its readers.
#[derive(Debug, Default)]
pub struct SharedKeyedState {
    /// Locked only for a lookup, a page, or the changes of a run.
    state: RwLock<KeyedState>,
    /// The revision of the lane's cursor that the state belongs to.
    revision: watch::Sender<u64>,
}

impl SharedKeyedState {
    pub fn read(&self) -> RwLockReadGuard<'_, KeyedState> {
        self.state.read()
    }

    /// Applies the changes of a durable commit, which has set the lane's cursor to this revision.
    pub fn apply(&self, changes: StateChanges, revision: u64) {
        if !changes.is_empty() {
            let mut state = self.state.write();
            changes.into_iter().for_each(|(key, value)| state.apply(key, value));
        }
        self.revision.send_replace(revision);
    }

    /// Replaces the state with the recovered one.
    pub fn restore(&self, state: KeyedState) {
        *self.state.write() = state;
    }

    /// Waits until the changes up to this revision of the cursor are applied, so that a reader who
    /// has seen an output of a record also sees the state that the record has set. The wait is
    /// short, because a lane that is not running does not report its revision.
    pub async fn wait_for_revision(&self, revision: u64) {
        let mut applied = self.revision.subscribe();
        // After a timeout, the reader gets the state as it is.
        let _ = timeout(APPLY_WAIT_MAX, applied.wait_for(|applied| *applied >= revision)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_counts_its_bytes_and_is_paged_in_order() {
        let mut state = KeyedState::default();
        for (key, value) in [("b", "22"), ("a", "1"), ("c", ""), ("b", "2")] {
            state.apply(key.to_owned(), Some(value.into()));
        }
        assert_eq!(state.bytes(), 3 * (KEY_OVERHEAD_BYTES + 1) + 2);
        let after = |key| state.after(key).map(|(key, _)| key.as_str()).collect::<Vec<_>>();
        assert_eq!(after(None), ["a", "b", "c"]);
        assert_eq!((after(Some("a")), after(Some("aa"))), (vec!["b", "c"], vec!["b", "c"]));
        let source = PartitionId::new(logmill_model::TopicId(17), 0);
        let deletions: Vec<Record> = state.deletions(source).collect();
        for deletion in deletions {
            let key = deletion.key.as_deref();
            let deleted = StateRecord::decode(key, deletion.value.as_deref()).unwrap();
            assert_eq!(deleted.source, source);
            state.apply(deleted.key, deleted.value);
        }
        assert_eq!((state.bytes(), state.after(None).count()), (0, 0));
    }
}
