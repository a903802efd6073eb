//! Reads the entries that a stream module's next records will probably use, if its state is on
//! disk.
//!
//! An *entry* is a named value in the state of a record key. A record is expected to use the names
//! that most records before it have used. The entries are read in the order of their keys, and by
//! several threads if that takes long. This changes no result: an entry that cannot be read is left
//! to the module invocation that needs it.

use std::thread;
use std::time::Duration;

use logmill_model::limits::ENTRY_KEY_BYTES_MAX;
use logmill_state::internal::StateKey;
use logmill_state::store::{DiskReads, LaneState, StateChange, StatePage};

use super::StateBuffer;
use crate::limits::RUN_TIME_MAX;

/// The maximum number of entries that one read-ahead fetches.
const KEYS_MAX: usize = 1024;
/// The maximum number of different entry names whose use is counted.
const NAMES_MAX: usize = 4;
/// The maximum number of threads that read at once.
const READERS_MAX: usize = 8;
/// The number of bytes after which each reading thread stops.
const READER_BYTES: usize = 256 << 10;
/// The number of keys that are read first, to measure how fast the disk is.
const SAMPLE_KEYS: usize = 16;
/// The expected reading time that justifies another thread.
const READER_TIME: Duration = Duration::from_millis(4);

/// Counts how many records have used each entry name since the last read-ahead.
#[derive(Default)]
pub(super) struct UsedNames {
    /// Whether names are counted, which they are only while the state has files on disk.
    is_counting: bool,
    /// The number of records since the last read-ahead.
    records: usize,
    /// The number of records whose entries the last read-ahead fetched.
    covered: usize,
    names: Vec<UsedName>,
}

/// An entry name, and how many records have used it.
struct UsedName {
    name: String,
    records: usize,
    /// The number of the last record that used the name, so that no record is counted twice.
    last_record: usize,
}

impl UsedNames {
    pub(super) fn begin_record(&mut self) {
        self.records += 1;
    }

    /// Notes that the current record uses the entry with this name.
    pub(super) fn add(&mut self, name: &str) {
        if !self.is_counting {
            return;
        }
        if let Some(used) = self.names.iter_mut().find(|used| used.name == name) {
            used.records += usize::from(used.last_record != self.records);
            used.last_record = self.records;
        } else if self.names.len() < NAMES_MAX {
            self.names.push(UsedName {
                name: name.to_owned(),
                records: 1,
                last_record: self.records,
            });
        }
    }

    /// Returns the names that more than three quarters of the records have used, and resets the
    /// counts. `is_counting` decides whether names are counted from now on.
    fn take_common(&mut self, is_counting: bool) -> Vec<String> {
        let Self { records, names, .. } =
            std::mem::replace(self, Self { is_counting, ..Self::default() });
        names
            .into_iter()
            .filter(|used| 4 * used.records > 3 * records)
            .map(|used| used.name)
            .collect()
    }
}

impl StateBuffer {
    /// Reads the commonly `used` entries of these record keys into the lane's cache. Does nothing
    /// until most records of the last read-ahead have been handled.
    pub(super) fn read_ahead<'a>(
        &mut self,
        used: &mut UsedNames,
        record_keys: impl Iterator<Item = &'a [u8]>,
    ) {
        if used.records < used.covered * 3 / 4 {
            return;
        }
        let names = used.take_common(self.lane.has_files());
        if names.is_empty() {
            return;
        }

        self.table.make_room();
        // A lane that takes turns with others loses its cache. This bound limits the share of
        // wasted reads.
        let count = (self.table.keys() / 4).clamp(SAMPLE_KEYS, KEYS_MAX);
        let mut keys: Vec<_> = record_keys
            .take(count / names.len())
            .inspect(|_| used.covered += 1)
            .filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX)
            .flat_map(|key| names.iter().map(|name| StateKey::entry(key, name)))
            .filter(|key| self.table.find(key).is_err())
            .collect();
        keys.sort_unstable();
        keys.dedup();

        for page in read_all(&self.lane, &keys, READER_TIME) {
            for StateChange { key, value, .. } in page.changes.iter() {
                if let Err(hash) = self.table.find(key) {
                    self.table.insert(hash, key, value);
                }
            }
        }
    }
}

/// Reads sorted keys, with one thread for each `reader_time` that this is expected to take.
fn read_all(lane: &LaneState, keys: &[Vec<u8>], reader_time: Duration) -> Vec<StatePage> {
    let (sample, rest) = keys.split_at(keys.len().min(SAMPLE_KEYS));
    let (first, time) = read(lane, sample);
    let expected = time * (rest.len() / SAMPLE_KEYS) as u32;
    let readers =
        (2..=READERS_MAX).rfind(|count| reader_time * *count as u32 <= expected).unwrap_or(1);

    let mut parts = rest.chunks(rest.len().div_ceil(readers).max(1));
    let own = parts.next().unwrap_or_default();
    thread::scope(|scope| {
        let spawn =
            |part| thread::Builder::new().spawn_scoped(scope, move || read(lane, part).0).ok();
        let others: Vec<_> = parts.filter_map(spawn).collect();
        let mut pages = vec![first, read(lane, own).0];
        pages.extend(others.into_iter().filter_map(|reader| reader.join().ok()));
        pages
    })
}

/// Reads sorted keys until it reaches a limit of bytes or time, or a read fails. Also returns the
/// time spent on the disk.
fn read(lane: &LaneState, keys: &[Vec<u8>]) -> (StatePage, Duration) {
    let mut page = StatePage::new(usize::MAX, READER_BYTES);
    let mut reads = DiskReads::default();
    for key in keys {
        let add = |value: Option<&[u8]>| page.fill([StateChange { key, value, existed: false }]);
        if lane.read_for_update(key, &mut reads, add).is_err()
            || page.is_full()
            || reads.time >= RUN_TIME_MAX / 2
        {
            break;
        }
    }
    (page, reads.time)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn common_names_are_read_ahead_and_replace_no_change() {
        let lane = LaneState::in_memory();
        let [changed, unread] = [b"a", b"b"].map(|key| StateKey::entry(key, "common"));
        let old = Some(Bytes::from("\0old"));
        lane.restore([&changed, &unread].map(|key| (key.clone().into(), old.clone()))).unwrap();
        let mut state = StateBuffer::new(lane);
        state.change_now(&changed, None).unwrap();
        let mut used = UsedNames { is_counting: true, ..UsedNames::default() };
        for names in [&["rare", "rare", "common"][..], &["common"]] {
            used.begin_record();
            names.iter().for_each(|name| used.add(name));
        }

        state.read_ahead(&mut used, [&b"b"[..], b"a", b"b"].into_iter());
        assert!(state.table.find(&unread).is_ok());
        assert!(state.table.find(&StateKey::entry(b"b", "rare")).is_err());
        assert_eq!((state.get(&changed).unwrap(), state.get(&unread).unwrap()), (None, old));
    }

    #[test]
    fn the_readers_of_a_slow_disk_cover_all_keys() {
        let lane = LaneState::in_memory();
        let entries: Vec<_> =
            (0..100).map(|key| (Bytes::from(vec![key]), Bytes::from(vec![!key]))).collect();
        lane.restore(entries.iter().cloned().map(|(key, value)| (key, Some(value)))).unwrap();
        let keys: Vec<_> = (0..120).map(|key| vec![key]).collect();
        let mut found: Vec<_> =
            read_all(&lane, &keys, Duration::ZERO).iter().flat_map(StatePage::to_pairs).collect();
        found.sort();
        assert_eq!(found, entries);
    }
}
