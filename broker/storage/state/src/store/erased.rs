//! Finds the keys of a lane's module state that an erasure deletes. The live lanes and their
//! replays use the same rule.

use std::ops::Bound;

use bytes::Bytes;
use logmill_model::{DeploymentId, TopicId};

use crate::Error;
use crate::cache::lane::LaneState;
use crate::cache::{DiskReads, StateUnavailable};
use crate::internal::{
    CallHistory, CallPart, ErasureRecord, RecordPosition, StateKey, StoredEntry, StoredInput,
};

/// The most keys in one read of a lane's state.
const PAGE_KEYS: usize = 4096;
/// The size at which one read of a lane's state ends, in bytes.
const PAGE_BYTES: usize = 4 << 20;

impl LaneState {
    /// Lists the keys that an erasure deletes from this lane of a deployment: the rows of its keys
    /// in erased tables and, if the deployment reads an erased topic, their entries and timers. Call
    /// histories are not included. May read from disk.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    pub fn erased_keys(
        &self,
        deployment: DeploymentId,
        erasure: &ErasureRecord,
    ) -> Result<Vec<Bytes>, StateUnavailable> {
        let mut tables = self.tables()?;
        tables.retain(|table| erasure.scope.topics.contains(table));
        let is_reader = erasure.scope.readers.contains(&deployment);

        let mut found = Vec::new();
        for key in erasure.keys.plain() {
            let mut exact: Vec<Vec<u8>> =
                tables.iter().map(|table| StateKey::row(*table, key)).collect();
            if is_reader {
                found.extend(self.keys_with_prefix(&StateKey::entry(key, ""))?);
                exact.push(StateKey::rearmed(key));
            }
            for key in exact {
                if self.get(&key, &mut DiskReads::default())?.is_some() {
                    found.push(key.into());
                }
            }
        }
        Ok(found)
    }

    /// Counts the pending timers among these state keys. May read from disk.
    ///
    /// # Errors
    /// As for [`get`](Self::get); [`Error::Invalid`] if an entry is malformed.
    pub fn count_timers(&self, keys: &[Bytes]) -> Result<usize, Error> {
        let mut timers = 0;
        for key in keys {
            if matches!(StateKey::decode(key), Some(StateKey::Entry { .. }))
                && let Some(entry) = self.get(key, &mut DiskReads::default())?
            {
                timers +=
                    usize::from(StoredEntry::decode(&entry)?.due.is_some_and(|due| due.is_timer));
            }
        }
        Ok(timers)
    }

    /// Lists the records with one of an erasure's keys for which the lane has a call history, each
    /// with all keys of that history. May read from disk.
    ///
    /// # Errors
    /// As for [`get`](Self::get); [`Error::Invalid`] if a history is malformed.
    pub fn erased_calls(
        &self,
        erasure: &ErasureRecord,
    ) -> Result<Vec<(RecordPosition, Vec<Bytes>)>, Error> {
        let get = |key: &[u8]| Ok::<_, Error>(self.get(key, &mut DiskReads::default())?);
        let mut found = Vec::new();
        for history_key in self.keys_with_prefix(&CallHistory::KEY_PREFIX)? {
            let Some(record) = CallHistory::record_of(&history_key) else { continue };
            // A running lane may have deleted the history since it was listed.
            if get(&CallPart::Input.key(record, 0))?.is_none() {
                continue;
            }
            let input: StoredInput = CallPart::Input.read(record, get)?;
            if input.record.key.is_some_and(|key| erasure.keys.plain().contains(&key)) {
                let mut keys = self.keys_with_prefix(&CallPart::prefix(record))?;
                // Deleted in this order, the keys by which the history was found are the last to go.
                keys.reverse();
                keys.push(history_key);
                found.push((record, keys));
            }
        }
        Ok(found)
    }

    /// Lists all keys that begin with `prefix`. May read from disk.
    fn keys_with_prefix(&self, prefix: &[u8]) -> Result<Vec<Bytes>, StateUnavailable> {
        let end = StateKey::prefix_end(prefix);
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut keys: Vec<Bytes> = Vec::new();
        loop {
            let start = keys.last().map_or(Bound::Included(prefix), |last| Bound::Excluded(last));
            let page = self.scan((start, end), PAGE_KEYS, PAGE_BYTES, &mut DiskReads::default())?;
            if page.is_empty() {
                return Ok(keys);
            }
            // A slice would keep the page's values in memory.
            keys.extend(page.iter().map(|(key, _)| Bytes::copy_from_slice(key)));
        }
    }

    /// Whether the lane has *plain* keys, which a module sets for itself and which belong to no
    /// record key. May read from disk.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    pub fn has_plain_keys(&self) -> Result<bool, StateUnavailable> {
        let plain = (Bound::Unbounded, Bound::Excluded(StateKey::PLAIN_END));
        Ok(!self.scan(plain, 1, 1, &mut DiskReads::default())?.is_empty())
    }

    /// Lists the topics of which the lane has table rows, with one read for each.
    fn tables(&self) -> Result<Vec<TopicId>, StateUnavailable> {
        let mut tables = Vec::new();
        let mut next = TopicId(0);
        loop {
            let from = StateKey::row(next, &[]);
            let rest = (Bound::Included(&from[..]), Bound::Unbounded);
            let first = self.scan(rest, 1, 1, &mut DiskReads::default())?;
            match first.first().and_then(|(key, _)| StateKey::decode(key)) {
                Some(StateKey::Row { table, .. }) => {
                    tables.push(table);
                    next = TopicId(table.0 + 1);
                }
                _ => return Ok(tables),
            }
        }
    }
}
