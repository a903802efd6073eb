//! A sorted map that spills to temporary files when it outgrows the memory.
//!
//! It holds all data that grows with the length of a replay or with the number of corrections. It
//! is built on a scratch [`LaneState`], the key-value store that also holds module state.

use std::iter::once;
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_state::database::Database;
use logmill_state::internal::{REPAIR_PAGE, RecordPosition, StateKey};
use logmill_state::store::{DiskReads, LaneState, scratch_state};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Error;
use crate::limits::{REPLAY_READ_BYTES, REPLAY_STEPS_MAX};

type Result<T> = std::result::Result<T, Error>;

/// An exclusive upper bound for all encoded keys, each of which begins with a zero byte.
const KEYS_END: &[u8] = &[1];

/// A sorted map from sequences of numbers to serialized values, which spills to disk when it is
/// large. It supports one writer at a time, and all its methods may block on disk IO.
pub(crate) struct SpillMap<V> {
    state: Arc<LaneState>,
    value: PhantomData<V>,
}

impl<V: Serialize + DeserializeOwned> SpillMap<V> {
    pub(crate) fn new(db: &Database) -> Self {
        Self { state: scratch_state(db), value: PhantomData }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.bytes() == 0
    }

    pub(crate) fn get(&self, key: &[u64]) -> Result<Option<V>> {
        if self.is_empty() {
            return Ok(None);
        }
        let decode = |value: Option<&[u8]>| REPAIR_PAGE.decode(value);
        Ok(self.state.read_for_update(&encode(key), &mut DiskReads::default(), decode)??)
    }

    pub(crate) fn insert(&self, key: &[u64], value: &V) -> Result<()> {
        Ok(self.state.restore([(encode(key), Some(REPAIR_PAGE.encode(value)))])?)
    }

    pub(crate) fn remove(&self, key: &[u64]) -> Result<Option<V>> {
        let Some(value) = self.get(key)? else { return Ok(None) };
        self.state.restore([(encode(key), None)])?;
        Ok(Some(value))
    }

    /// Iterates over the values whose keys begin with `prefix`, in key order.
    pub(crate) fn values(&self, prefix: &[u64]) -> impl Iterator<Item = Result<V>> + use<'_, V> {
        let start = encode(prefix);
        let end = StateKey::prefix_end(&start).expect("a key begins with zero");
        entries(&self.state, start, end.into()).map(|entry| decode(&entry?.1))
    }

    /// Iterates over the values whose keys are in `start..end`, in key order.
    pub(crate) fn range(
        &self,
        start: &[u64],
        end: &[u64],
    ) -> impl Iterator<Item = Result<V>> + use<'_, V> {
        entries(&self.state, encode(start), encode(end)).map(|entry| decode(&entry?.1))
    }

    /// Returns the value of the lowest key that is at least `start`.
    pub(crate) fn first_from(&self, start: &[u64]) -> Result<Option<V>> {
        if self.is_empty() {
            return Ok(None);
        }
        let start = encode(start);
        let range = (Bound::Included(&start[..]), Bound::Excluded(KEYS_END));
        let first = self.state.scan(range, 1, REPLAY_READ_BYTES, &mut DiskReads::default())?;
        first.first().map(|(_, value)| decode(value)).transpose()
    }
}

impl<V: Serialize + DeserializeOwned> SpillMap<Vec<V>> {
    /// Applies `change` to the list that is stored under `key`, or to an empty list if there is
    /// none. An empty result is not stored, so `change` must not empty a list that has items.
    pub(crate) fn update(&self, key: &[u64], change: impl FnOnce(&mut Vec<V>)) -> Result<()> {
        let mut list = self.get(key)?.unwrap_or_default();
        change(&mut list);
        if list.is_empty() { Ok(()) } else { self.insert(key, &list) }
    }
}

/// Creates a map that needs no database and never spills to disk.
impl<V> Default for SpillMap<V> {
    fn default() -> Self {
        Self { state: LaneState::in_memory(), value: PhantomData }
    }
}

fn decode<V: DeserializeOwned>(value: &[u8]) -> Result<V> {
    Ok(REPAIR_PAGE.decode(Some(value))?.expect("it has a value"))
}

/// Encodes a key so that its bytes sort like its numbers. The leading zero keeps the state store from treating it as an
/// entry with a due time.
fn encode(key: &[u64]) -> Bytes {
    once(0).chain(key.iter().flat_map(|number| number.to_be_bytes())).collect()
}

/// Converts the position of a record into a [`SpillMap`] key: its topic ID, partition and offset.
pub(crate) fn key_of(RecordPosition { partition, offset }: RecordPosition) -> [u64; 3] {
    [partition.topic.0, partition.index.into(), offset.0]
}

/// Iterates over the keys in `start..end` of a key-value store and their values, in key order.
/// Reads one page at a time.
pub(crate) fn entries(
    state: &LaneState,
    start: Bytes,
    end: Bytes,
) -> impl Iterator<Item = Result<(Bytes, Bytes)>> {
    let mut next = Some(Bound::Included(start));
    let pages = std::iter::from_fn(move || {
        let start = next.take()?;
        let range = (start.as_ref().map(|key| &key[..]), Bound::Excluded(&end[..]));
        let page =
            state.scan(range, REPLAY_STEPS_MAX, REPLAY_READ_BYTES, &mut DiskReads::default());
        let last = page.as_ref().ok().and_then(|page| page.last());
        next = last.map(|(key, _)| Bound::Excluded(key.clone()));
        Some(page.map_err(Error::from))
    });
    pages.flatten_ok()
}
