//! `_state`: module state of the lanes, one partition per deployment.
//!
//! The state of a lane is one sorted map of bytes. The first byte of a key tells its kind, since no
//! UTF-8 text begins with 0xF8 or more. Integers are big-endian. A record key is *escaped* to keep its
//! order: 0x00 becomes 0x00 0xFF, and 0x00 0x01 ends it.
//!
//! | key | value |
//! |---|---|
//! | a key of the `lane-state` interface, in UTF-8 | its value |
//! | 0xF8, escaped record key, name in UTF-8 | a [`StoredEntry`] |
//! | 0xF9, record key | the timers of the key whose HTTP requests were sent before a repair |
//! | 0xFA, topic ID u64, record key | the latest value of the key in a table |
//! | 0xFB, 0, topic ID u64, partition u32, offset u64 | the [`CallHistory`](super::CallHistory) of the record or timer at that position |
//! | 0xFB, 1, the same position, kind u8, chunk u16, name of a call | a chunk of a [`CallPart`](super::CallPart) |
//! | 0xFC, clock u8, due time u64, and the key of an entry | empty: the index by due time, which is derived and never logged |

use bytes::{Buf, BufMut, Bytes};
use logmill_model::{
    BatchPacker, Due, Error, PartitionId, Record, RecordBatch, RecordParts, TimeDomain, Timestamp,
    TopicId,
};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const STATE: Kind = Kind(21, "state record");

const ENTRY: u8 = 0xF8;
const REARMED: u8 = 0xF9;
const TABLE: u8 = 0xFA;
pub(super) const CALLS: u8 = 0xFB;
const INDEX: u8 = 0xFC;
/// The bytes of an index key before the key of its entry.
const INDEX_HEAD_BYTES: usize = 10;
const ESCAPED_ZERO: [u8; 2] = [0x00, 0xFF];
const KEY_END: [u8; 2] = [0x00, 0x01];

const HAS_DUE: u8 = 1;
const IS_EVENT_TIME: u8 = 2;
const IS_TIMER: u8 = 4;

/// A clock and a time of it, in the order of the index.
pub type DueTime = (TimeDomain, Timestamp);

/// A key of a lane's state and its value; None if it was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateRecord {
    /// The lane's source; for a stream module, the lane's timers partition.
    pub source: PartitionId,
    /// An encoded [`StateKey`].
    pub key: Bytes,
    /// The value.
    pub value: Option<Bytes>,
}

impl StateRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        let mut key = Vec::with_capacity(PARTITION_BYTES + self.key.len());
        put_partition(&mut key, self.source);
        key.extend_from_slice(&self.key);
        let value = self.value.as_ref().map(|value| STATE.value(value));
        Record { key: Some(key.into()), value, ..Record::default() }
    }

    /// Encodes keys and values of one lane as [`encode`](Self::encode) does, in as few batches as possible.
    ///
    /// # Errors
    /// If a key and its value do not fit a batch.
    pub fn pack<'a>(
        source: PartitionId,
        changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<Vec<RecordBatch>, Error> {
        let mut packer = BatchPacker::default();
        let (mut key_bytes, mut value_bytes) = (Vec::new(), Vec::from(STATE.value(&[])));
        put_partition(&mut key_bytes, source);
        let value_at = value_bytes.len();
        for (key, value) in changes {
            key_bytes.truncate(PARTITION_BYTES);
            key_bytes.extend_from_slice(key);
            value_bytes.truncate(value_at);
            value_bytes.extend_from_slice(value.unwrap_or_default());
            let value = value.map(|_| &value_bytes[..]);
            packer.push(&RecordParts { key: Some(&key_bytes), value, ..RecordParts::default() })?;
        }
        Ok(packer.finish())
    }

    /// Decodes a record of `_state`.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let key = key.filter(|key| key.len() >= PARTITION_BYTES);
        let mut key = key.ok_or_else(|| STATE.bad("missing partition in key"))?;
        let source = get_partition(&mut key);
        let is_binary = matches!(key.first(), Some(&(ENTRY..=CALLS)));
        if !is_binary && std::str::from_utf8(key).is_err() {
            return Err(STATE.bad("key is not UTF-8"));
        }
        let value = value.map(|value| STATE.body(value).map(Bytes::copy_from_slice)).transpose()?;
        Ok(Self { source, key: Bytes::copy_from_slice(key), value })
    }
}

/// The meaning of a key in a lane's state. The functions that build keys do not need a value of this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateKey<'a> {
    /// A key of the `lane-state` interface.
    Plain(&'a str),
    /// An entry of a record key.
    Entry { key: Vec<u8>, name: &'a str },
    /// A row of a table.
    Row { table: TopicId, key: &'a [u8] },
    /// The index of an entry with a due time. `entry` is its encoded key.
    Index { domain: TimeDomain, at: Timestamp, entry: &'a [u8] },
}

impl<'a> StateKey<'a> {
    /// All plain keys are below this one, and all others are not.
    pub const PLAIN_END: &'static [u8] = &[ENTRY];
    /// The keys that a module sets, which are plain keys and entries, are those below this one.
    pub const MODULE_END: &'static [u8] = &[REARMED];
    /// The keys that a repair replaces, which are all but rows, call histories and the index, are those below this one.
    pub const REPAIRED_END: &'static [u8] = &[TABLE];

    /// The keys of call histories are those from the first of these up to the second, exclusive.
    pub const CALLS: (&'static [u8], &'static [u8]) = (&[CALLS], &[INDEX]);

    /// The key that lists the timers of a record key which a repair has armed again. With an empty `key`, it is the
    /// common prefix of all such lists.
    pub fn rearmed(key: &[u8]) -> Vec<u8> {
        [&[REARMED][..], key].concat()
    }

    /// Decodes a key; `None` if it has none of the known layouts.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        match bytes.split_first() {
            Some((&ENTRY, rest)) => {
                let (key, name) = unescape(rest)?;
                Some(Self::Entry { key, name: std::str::from_utf8(name).ok()? })
            }
            Some((&TABLE, mut key)) => {
                let table = TopicId(key.try_get_u64().ok()?);
                Some(Self::Row { table, key })
            }
            Some((&INDEX, mut entry)) => {
                let domain = *TimeDomain::ALL.get(usize::from(entry.try_get_u8().ok()?))?;
                let at = Timestamp(entry.try_get_u64().ok()?);
                Some(Self::Index { domain, at, entry })
            }
            _ => std::str::from_utf8(bytes).ok().map(Self::Plain),
        }
    }

    /// The key of an entry. It is also the common prefix of the key's entries whose names begin with `name`.
    pub fn entry(key: &[u8], name: &str) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 + key.len() + KEY_END.len() + name.len());
        Self::put_entry(&mut bytes, key, name);
        bytes
    }

    /// Appends the key of an [entry](Self::entry).
    #[inline]
    pub fn put_entry(bytes: &mut Vec<u8>, key: &[u8], name: &str) {
        put_escaped(bytes, key);
        bytes.extend(KEY_END);
        bytes.extend(name.as_bytes());
    }

    /// The common prefix of the entries of all record keys that begin with `key_prefix`.
    pub fn entries_of_prefix(key_prefix: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_escaped(&mut bytes, key_prefix);
        bytes
    }

    /// The key of a table's row. With an empty `key`, it is the common prefix of the table's rows.
    pub fn row(table: TopicId, key: &[u8]) -> Vec<u8> {
        [&[TABLE][..], &table.0.to_be_bytes(), key].concat()
    }

    /// The key that indexes the entry with the encoded key `entry` under its due time.
    pub fn index(due: Due, entry: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(INDEX_HEAD_BYTES + entry.len());
        Self::put_index(&mut bytes, (due.domain, due.at), entry);
        bytes
    }

    /// Appends a key of the [index](Self::index).
    pub fn put_index(bytes: &mut Vec<u8>, (domain, at): DueTime, entry: &[u8]) {
        bytes.extend(Self::index_prefix(domain));
        bytes.extend(at.0.to_be_bytes());
        bytes.extend(entry);
    }

    /// The common prefix of the index of one clock.
    pub fn index_prefix(domain: TimeDomain) -> [u8; 2] {
        [INDEX, domain as u8]
    }

    /// The due time in the value of a key, if the key is that of an entry.
    #[inline]
    pub(crate) fn due(key: &[u8], value: &[u8]) -> Option<Due> {
        let mut value = Some(value).filter(|_| key.first() == Some(&ENTRY))?;
        StoredEntry::get_due(&mut value).flatten().map(|(due, ..)| due)
    }

    /// The time under which the index has a key with this value, if it does.
    #[inline]
    pub fn due_time(key: &[u8], value: Option<&[u8]>) -> Option<DueTime> {
        Self::due(key, value?).map(|due| (due.domain, due.at))
    }

    /// Whether a key belongs to the index, which is not logged and does not count towards the quota.
    #[inline]
    pub fn is_derived(key: &[u8]) -> bool {
        key.first() == Some(&INDEX) && key.len() > INDEX_HEAD_BYTES
    }

    /// Whether a key is that of a table's row.
    pub fn is_row(key: &[u8]) -> bool {
        key.first() == Some(&TABLE)
    }

    /// Whether a key belongs to a call history.
    pub fn is_call(key: &[u8]) -> bool {
        key.first() == Some(&CALLS)
    }

    /// The lowest key above all keys that begin with `prefix`; `None` if there is none.
    pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
        let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        Some(end)
    }
}

fn put_escaped(bytes: &mut Vec<u8>, key: &[u8]) {
    bytes.push(ENTRY);
    for (index, part) in key.split(|byte| *byte == 0).enumerate() {
        if index > 0 {
            bytes.extend(ESCAPED_ZERO);
        }
        bytes.extend(part);
    }
}

/// Splits an escaped record key from the bytes that follow it.
fn unescape(mut bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut key = Vec::new();
    loop {
        let (part, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == 0)?);
        key.extend(part);
        if let Some(rest) = rest.strip_prefix(&KEY_END) {
            return Some((key, rest));
        }
        bytes = rest.strip_prefix(&ESCAPED_ZERO)?;
        key.push(0);
    }
}

/// The value of an entry, with its due time.
///
/// Layout: flags u8 (1 has a due time, 2 in event time, 4 is a timer); with a due time, the time u64;
/// for a timer, hops u8 and depth u32; then the module's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredEntry {
    /// The module's value.
    pub value: Bytes,
    /// When the entry is removed.
    pub due: Option<Due>,
    /// As in [`Timer`](logmill_model::Timer); 0 for other entries.
    pub hops: u8,
    /// As in [`Timer`](logmill_model::Timer); 0 for other entries.
    pub depth: u32,
}

impl StoredEntry {
    /// Encodes the value of the entry's key.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(14 + self.value.len());
        Self::put_head(&mut bytes, self.due, self.hops, self.depth);
        bytes.extend(&self.value[..]);
        bytes.into()
    }

    /// Appends what precedes the module's value.
    #[inline]
    pub fn put_head(bytes: &mut Vec<u8>, due: Option<Due>, hops: u8, depth: u32) {
        match due {
            None => bytes.put_u8(0),
            Some(Due { domain, at, is_timer }) => {
                let clock = if domain == TimeDomain::Event { IS_EVENT_TIME } else { 0 };
                bytes.put_u8(HAS_DUE | clock | if is_timer { IS_TIMER } else { 0 });
                bytes.put_u64(at.0);
                if is_timer {
                    bytes.put_u8(hops);
                    bytes.put_u32(depth);
                }
            }
        }
    }

    /// The module's value in the value of an entry's key.
    ///
    /// # Errors
    /// [`Error::Layout`].
    #[inline]
    pub fn value_of(mut bytes: &[u8]) -> Result<&[u8], Error> {
        Self::get_due(&mut bytes).ok_or_else(|| STATE.bad("truncated entry"))?;
        Ok(bytes)
    }

    /// Decodes the value of an entry's key, without copying.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let mut rest = &bytes[..];
        let due = Self::get_due(&mut rest).ok_or_else(|| STATE.bad("truncated entry"))?;
        let value = bytes.slice(bytes.len() - rest.len()..);
        let (hops, depth) = due.map_or((0, 0), |(_, hops, depth)| (hops, depth));
        Ok(Self { value, due: due.map(|(due, ..)| due), hops, depth })
    }

    /// Reads the due time, hops and depth before the module's value; `None` if they are truncated.
    #[inline]
    fn get_due(bytes: &mut &[u8]) -> Option<Option<(Due, u8, u32)>> {
        let flags = bytes.try_get_u8().ok()?;
        if flags & HAS_DUE == 0 {
            return Some(None);
        }
        let is_event_time = flags & IS_EVENT_TIME != 0;
        let domain = if is_event_time { TimeDomain::Event } else { TimeDomain::Processing };
        let at = Timestamp(bytes.try_get_u64().ok()?);
        let due = Due { domain, at, is_timer: flags & IS_TIMER != 0 };
        Some(Some(match due.is_timer {
            true => (due, bytes.try_get_u8().ok()?, bytes.try_get_u32().ok()?),
            false => (due, 0, 0),
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_state_record_has_golden_bytes() {
        let source = PartitionId::new(TopicId(0x0102), 3);
        let mut state = StateRecord { source, key: "k".into(), value: Some("v".into()) };
        let record = state.encode();
        assert_eq!(record.key.as_deref(), Some(&b"\0\0\0\0\0\0\x01\x02\0\0\0\x03k"[..]));
        assert_eq!(record.value.as_deref(), Some(&b"\x15\x01v"[..]));
        let decode =
            |record: &Record| StateRecord::decode(record.key.as_deref(), record.value.as_deref());
        assert_eq!(decode(&record), Ok(state.clone()));
        state.value = None;
        assert_eq!(state.encode().value, None);
        assert_eq!(decode(&state.encode()), Ok(state.clone()));
        (state.key, state.value) = (Bytes::new(), Some(Bytes::new()));
        assert_eq!(decode(&state.encode()), Ok(state));
        for (key, value) in [
            (&record.key.as_deref().unwrap()[..11], &b"\x15\x01v"[..]),
            (b"\0\0\0\0\0\0\x01\x02\0\0\0\x03\xff", b"\x15\x01v"),
            (record.key.as_deref().unwrap(), b"\x14\x01v"),
            (record.key.as_deref().unwrap(), b"\x15\x02v"),
            (record.key.as_deref().unwrap(), b"\x15"),
        ] {
            assert!(StateRecord::decode(Some(key), Some(value)).is_err(), "{key:?} {value:?}");
        }
        assert!(StateRecord::decode(None, None).is_err());
    }

    #[test]
    fn entries_rows_and_the_index_have_golden_bytes() {
        let key = StateKey::entry(b"a\0", "n");
        assert_eq!(key, b"\xf8a\0\xff\0\x01n");
        assert_eq!(StateKey::decode(&key), Some(StateKey::Entry { key: b"a\0".into(), name: "n" }));
        let row = StateKey::row(TopicId(17), b"k");
        assert_eq!(row, b"\xfa\0\0\0\0\0\0\0\x11k");
        assert_eq!(StateKey::decode(&row), Some(StateKey::Row { table: TopicId(17), key: b"k" }));
        let due = Due { domain: TimeDomain::Event, at: Timestamp(5), is_timer: true };
        let timer = StoredEntry { value: "v".into(), due: Some(due), hops: 2, depth: 3 };
        let plain = StoredEntry { value: "v".into(), due: None, hops: 0, depth: 0 };
        for (entry, bytes) in
            [(&timer, &b"\x07\0\0\0\0\0\0\0\x05\x02\0\0\0\x03v"[..]), (&plain, b"\0v")]
        {
            assert_eq!(entry.encode(), bytes);
            assert_eq!(StoredEntry::decode(&entry.encode()).as_ref(), Ok(entry));
        }
        assert!(StoredEntry::decode(&timer.encode().slice(..9)).is_err());
        assert_eq!(StateKey::due(&key, &plain.encode()), None);
        assert_eq!(StateKey::due(b"plain", &timer.encode()), None);
        let index = StateKey::index(StateKey::due(&key, &timer.encode()).unwrap(), &key);
        let expected = StateKey::Index { domain: due.domain, at: due.at, entry: &key };
        assert_eq!(StateKey::decode(&index), Some(expected));
        assert!(StateKey::is_derived(&index) && !StateKey::is_derived(&key));
    }

    proptest! {
        #[test]
        fn entries_sort_by_key_and_then_by_name(
            first in (prop::collection::vec(prop::sample::select(vec![0_u8, 1, 255]), 0..4), "[\0a]{0,2}"),
            second in (prop::collection::vec(prop::sample::select(vec![0_u8, 1, 255]), 0..4), "[\0a]{0,2}"),
        ) {
            let [one, other] = [&first, &second].map(|(key, name)| StateKey::entry(key, name));
            prop_assert_eq!(one.cmp(&other), first.cmp(&second));
            let prefix = StateKey::entries_of_prefix(&second.0);
            prop_assert_eq!(one.starts_with(&prefix), first.0.starts_with(&second.0));
            let end = StateKey::prefix_end(&prefix).unwrap();
            prop_assert_eq!(one.starts_with(&prefix), (prefix..end).contains(&one));
            let expected = StateKey::Entry { key: first.0.clone(), name: &first.1 };
            prop_assert_eq!(StateKey::decode(&one), Some(expected));
        }
    }
}
