//! The internal topic `_state`: the module state of lanes, with one partition per deployment.
//!
//! The state of a lane is one sorted map from *state keys* to bytes, and each record changes one key.
//! It holds the module's *plain* keys; the *entries* of a stream module, which are named values or
//! timers that belong to a record key, and may have a due time; the *rows* of its tables; call
//! histories; and the layouts that the module has declared for its windows and other state.
//!
//! The first byte of a state key shows its kind, since no UTF-8 text begins with 0xF8 or more.
//! Integers are big-endian. A record key is *escaped*, so that it can be followed by a name and still
//! sort in the same order: 0x00 becomes 0x00 0xFF, and 0x00 0x01 ends it.
//!
//! | key | value |
//! |---|---|
//! | a key of the `lane-state` interface, in UTF-8 | its value |
//! | 0xF8, escaped record key, name in UTF-8 | a [`StoredEntry`] |
//! | 0xF9, record key | the timers of the key whose HTTP requests were sent before a repair |
//! | 0xFA, topic ID u64, record key | the latest value of the key in a table |
//! | 0xFB, 0, topic ID u64, partition u32, offset u64 | the [`CallHistory`](super::CallHistory) of the record or timer at that position |
//! | 0xFB, 1, the same position, kind u8, chunk u16, name of a call | a chunk of a [`CallPart`](super::CallPart) |
//! | 0xFB, 2 | the number of bytes that the following keys use |
//! | 0xFB, 2, the hash of a name u128 | the layout that the module has declared under that name |
//! | 0xFC, clock u8, due time u64, and the key of an entry | empty: the index by due time, which is derived and never logged |

use bytes::{Buf, BufMut, Bytes};
use logmill_model::{
    BatchPacker, Due, Error, Lineage, PartitionId, Record, RecordBatch, RecordParts, TimeDomain,
    Timestamp, TopicId,
};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};
use crate::fingerprints;

const STATE: Kind = Kind(21, "state record");

// The first byte of each kind of state key, as in the table above.
const ENTRY: u8 = 0xF8;
const REARMED: u8 = 0xF9;
const TABLE: u8 = 0xFA;
pub(super) const CALLS: u8 = 0xFB;
const INDEX: u8 = 0xFC;
/// The start of the keys of declared layouts. They share their first byte with call histories, since
/// the index must sort last.
const LAYOUTS: &[u8] = &[CALLS, 2];
/// The size of the part of an index key that precedes the key of its entry: the kind, the clock and
/// the due time.
const INDEX_HEAD_BYTES: usize = 10;
/// The replacement for a zero byte in an escaped record key.
const ESCAPED_ZERO: [u8; 2] = [0x00, 0xFF];
/// The terminator of an escaped record key.
const KEY_END: [u8; 2] = [0x00, 0x01];

// The flags in the first byte of a `StoredEntry`.
const HAS_DUE: u8 = 1;
const IS_EVENT_TIME: u8 = 2;
const IS_TIMER: u8 = 4;
/// The flag of a [`StoredEntry`] that is a timer with a lineage.
const HAS_LINEAGE: u8 = 8;

/// The clock by which an entry is due, and its due time. These pairs sort in the same order as the
/// index.
pub type DueTime = (TimeDomain, Timestamp);

/// A record of `_state`, which sets or deletes one key of a lane's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateRecord {
    /// The source partition that identifies the lane; for a stream module, the lane's timers
    /// partition.
    pub source: PartitionId,
    /// The state key, in the encoding that [`StateKey`] describes.
    pub key: Bytes,
    /// The key's new value; `None` deletes the key.
    pub value: Option<Bytes>,
}

impl StateRecord {
    /// Encodes this value as a record to append to `_state`.
    pub fn encode(&self) -> Record {
        let mut key = Vec::with_capacity(PARTITION_BYTES + self.key.len());
        put_partition(&mut key, self.source);
        key.extend_from_slice(&self.key);
        let value = self.value.as_ref().map(|value| STATE.value(value));
        Record { key: Some(key.into()), value, ..Record::default() }
    }

    /// Encodes the changed keys and values of one lane as records of `_state`, in as few batches as
    /// possible. A value of `None` deletes its key.
    ///
    /// # Errors
    /// If a key and its value do not fit a batch.
    pub fn pack<'a>(
        source: PartitionId,
        changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<Vec<RecordBatch>, Error> {
        let mut packer = BatchPacker::default();
        // These buffers keep their prefixes, and are reused for each change.
        let mut key_bytes = Vec::new();
        put_partition(&mut key_bytes, source);
        let mut value_bytes = Vec::from(STATE.value(&[]));
        let value_at = value_bytes.len();
        for (key, value) in changes {
            key_bytes.truncate(PARTITION_BYTES);
            key_bytes.extend_from_slice(key);
            value_bytes.truncate(value_at);
            value_bytes.extend_from_slice(value.unwrap_or_default());
            let value = value.is_some().then_some(&value_bytes[..]);
            packer.push(&RecordParts { key: Some(&key_bytes), value, ..RecordParts::default() })?;
        }
        Ok(packer.finish())
    }

    /// Decodes a record of `_state`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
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

/// A decoded key of a lane's state. The associated functions build and inspect encoded keys
/// directly, without a value of this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateKey<'a> {
    /// A key that a module has chosen, through the `lane-state` interface.
    Plain(&'a str),
    /// The entry with this `name` that a stream module keeps for a record `key`.
    Entry { key: Vec<u8>, name: &'a str },
    /// The row of a table that has the latest value of a record `key`.
    Row { table: TopicId, key: &'a [u8] },
    /// A key of the index of entries by due time. The entry with the encoded key `entry` is due
    /// `at` this time of the clock `domain`.
    Index { domain: TimeDomain, at: Timestamp, entry: &'a [u8] },
}

impl<'a> StateKey<'a> {
    /// The exclusive upper bound of the plain keys: they all sort below it, and no other key does.
    pub const PLAIN_END: &'static [u8] = &[ENTRY];
    /// The exclusive upper bound of the keys that a module sets itself: its plain keys and entries.
    pub const MODULE_END: &'static [u8] = &[REARMED];
    /// The exclusive upper bound of the keys that a repair replaces, besides the
    /// [layouts](Self::LAYOUTS). It leaves table rows, call histories and the index as they are.
    pub const REPAIRED_END: &'static [u8] = &[TABLE];

    /// The inclusive lower and the exclusive upper bound of the keys of call histories.
    pub const CALLS: (&'static [u8], &'static [u8]) = (&[CALLS], LAYOUTS);
    /// The inclusive lower and the exclusive upper bound of the keys of declared layouts.
    pub const LAYOUTS: (&'static [u8], &'static [u8]) = (LAYOUTS, &[INDEX]);

    /// Returns the state key of the layout that a module has declared under `name`. It has only a
    /// hash, since a module may derive the name from a record, which an erasure must not leave behind.
    pub fn layout(name: &str) -> Vec<u8> {
        [LAYOUTS, &fingerprints::from_key(name.as_bytes()).to_be_bytes()[..]].concat()
    }

    /// Returns the state key that lists the *rearmed* timers of a record `key`: those that had
    /// already fired and sent HTTP requests, but that a repair has made pending again. With an
    /// empty `key`, returns the common prefix of all such lists.
    pub fn rearmed(key: &[u8]) -> Vec<u8> {
        [&[REARMED][..], key].concat()
    }

    /// Decodes a state key. Returns `None` if it is malformed, or of a kind that has no variant
    /// here.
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

    /// Returns the state key of the entry `name` of a record `key`. That is also the common prefix
    /// of the record key's entries whose names begin with `name`.
    pub fn entry(key: &[u8], name: &str) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 + key.len() + KEY_END.len() + name.len());
        Self::put_entry(&mut bytes, key, name);
        bytes
    }

    /// Appends the state key of an [entry](Self::entry) to `bytes`.
    #[inline]
    pub fn put_entry(bytes: &mut Vec<u8>, key: &[u8], name: &str) {
        put_escaped(bytes, key);
        bytes.extend(KEY_END);
        bytes.extend(name.as_bytes());
    }

    /// Returns the common prefix of the entries of all record keys that begin with `key_prefix`.
    pub fn entries_of_prefix(key_prefix: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_escaped(&mut bytes, key_prefix);
        bytes
    }

    /// Returns the state key of a table's row. With an empty `key`, returns the common prefix of
    /// the table's rows.
    pub fn row(table: TopicId, key: &[u8]) -> Vec<u8> {
        [&[TABLE][..], &table.0.to_be_bytes(), key].concat()
    }

    /// Returns the key that lists an entry in the index by due time. `entry` is the entry's own
    /// state key.
    pub fn index(due: Due, entry: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(INDEX_HEAD_BYTES + entry.len());
        Self::put_index(&mut bytes, (due.domain, due.at), entry);
        bytes
    }

    /// Appends the key of an entry in the [index by due time](Self::index) to `bytes`.
    pub fn put_index(bytes: &mut Vec<u8>, (domain, at): DueTime, entry: &[u8]) {
        bytes.extend(Self::index_prefix(domain));
        bytes.extend(at.0.to_be_bytes());
        bytes.extend(entry);
    }

    /// Returns the common prefix of the index keys for one clock.
    pub fn index_prefix(domain: TimeDomain) -> [u8; 2] {
        [INDEX, domain as u8]
    }

    /// Returns the due time that is stored in `value`. Returns `None` if `key` is not that of an
    /// entry, or the entry has no due time.
    #[inline]
    pub(crate) fn due(key: &[u8], value: &[u8]) -> Option<Due> {
        if key.first() != Some(&ENTRY) {
            return None;
        }
        EntryHead::take(&mut &value[..])?.due
    }

    /// Returns the clock and time under which the index lists a state key that has this value.
    /// Returns `None` unless it is an entry with a due time.
    #[inline]
    pub fn due_time(key: &[u8], value: Option<&[u8]>) -> Option<DueTime> {
        Self::due(key, value?).map(|due| (due.domain, due.at))
    }

    /// Whether a state key belongs to the index by due time, which is not stored in `_state`, and
    /// does not count toward the module's quota.
    #[inline]
    pub fn is_derived(key: &[u8]) -> bool {
        key.first() == Some(&INDEX) && key.len() > INDEX_HEAD_BYTES
    }

    /// Returns the record key that a state key belongs to, if it is that of an entry, a timer, or the
    /// note of a [rearmed](Self::rearmed) timer.
    pub fn record_key(key: &[u8]) -> Option<Vec<u8>> {
        match key.split_first()? {
            (&ENTRY, rest) => Some(unescape(rest)?.0),
            (&REARMED, rest) => Some(rest.to_vec()),
            _ => None,
        }
    }

    /// Whether a state key is that of a table's row.
    pub fn is_row(key: &[u8]) -> bool {
        key.first() == Some(&TABLE)
    }

    /// Whether a state key belongs to a call history.
    pub fn is_call(key: &[u8]) -> bool {
        key.first() == Some(&CALLS) && !Self::is_layout(key)
    }

    /// Whether a state key belongs to the declared layouts.
    #[inline]
    pub fn is_layout(key: &[u8]) -> bool {
        key.starts_with(LAYOUTS)
    }

    /// Returns the lowest key that sorts above all keys that begin with `prefix`; `None` if there
    /// is no such key.
    pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
        let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        Some(end)
    }
}

/// Appends the first byte of an entry's state key, and the escaped record `key` without its
/// terminator.
fn put_escaped(bytes: &mut Vec<u8>, key: &[u8]) {
    bytes.push(ENTRY);
    for (index, part) in key.split(|byte| *byte == 0).enumerate() {
        if index > 0 {
            bytes.extend(ESCAPED_ZERO);
        }
        bytes.extend(part);
    }
}

/// Decodes the escaped record key at the front of `bytes`, and returns it with the bytes after its
/// terminator. Returns `None` if it is malformed.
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

/// The stored value of an entry in a stream module's state, with its due time.
///
/// The layout is a byte of flags (1: has a due time, 2: in event time, 4: is a timer, 8: has a
/// lineage); with a due time, that time as a u64; for a timer, its hops as a u8, its depth as a u32
/// and any lineage; and then the module's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredEntry {
    /// The value that the module has stored.
    pub value: Bytes,
    /// When the entry is removed or, if it is a timer, fires; `None` if it is kept indefinitely.
    pub due: Option<Due>,
    /// For a timer, the hop count that it has inherited from the invocation that set it; 0 for
    /// other entries.
    pub hops: u8,
    /// For a timer, the length of the chain of timers before it that each set the next one to a
    /// time that had already passed. It is limited, to end loops. It is 0 for other entries.
    pub depth: u32,
    /// For a timer that can lead to an HTTP request, its lineage; `None` for other entries.
    pub lineage: Option<Lineage>,
}

impl StoredEntry {
    /// Encodes this entry as a value for the lane's state.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(14 + self.value.len());
        Self::put_head(&mut bytes, self.due, self.hops, self.depth, self.lineage.as_ref());
        bytes.extend(&self.value[..]);
        bytes.into()
    }

    /// Appends the part of an encoded entry that precedes the module's value to `bytes`.
    #[inline]
    pub fn put_head(
        bytes: &mut Vec<u8>,
        due: Option<Due>,
        hops: u8,
        depth: u32,
        lineage: Option<&Lineage>,
    ) {
        match due {
            None => bytes.put_u8(0),
            Some(Due { domain, at, is_timer }) => {
                let clock = if domain == TimeDomain::Event { IS_EVENT_TIME } else { 0 };
                let timer = if lineage.is_some() { IS_TIMER | HAS_LINEAGE } else { IS_TIMER };
                bytes.put_u8(HAS_DUE | clock | if is_timer { timer } else { 0 });
                bytes.put_u64(at.0);
                if is_timer {
                    bytes.put_u8(hops);
                    bytes.put_u32(depth);
                    if let Some(lineage) = lineage {
                        bytes.put_slice(&lineage.encode());
                    }
                }
            }
        }
    }

    /// Returns the module's value from an encoded entry.
    ///
    /// # Errors
    /// [`Error::Layout`] if the entry is truncated.
    #[inline]
    pub fn value_of(mut bytes: &[u8]) -> Result<&[u8], Error> {
        EntryHead::take(&mut bytes).ok_or_else(|| STATE.bad("truncated entry"))?;
        Ok(bytes)
    }

    /// Returns the lineage of an encoded entry, if that is a timer with this due time.
    pub fn lineage_of(mut bytes: &[u8], due: Due) -> Option<Lineage> {
        EntryHead::take(&mut bytes).filter(|head| head.due == Some(due))?.lineage
    }

    /// Returns whether two encoded entries are the same for their module, which sees no lineage.
    pub fn are_alike(one: &Bytes, other: &Bytes) -> bool {
        let visible = |bytes| Some(Self { lineage: None, ..Self::decode(bytes).ok()? });
        visible(one).is_some_and(|one| Some(one) == visible(other))
    }

    /// Decodes an entry, without copying the module's value.
    ///
    /// # Errors
    /// [`Error::Layout`] if the entry is truncated.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let mut rest = &bytes[..];
        let EntryHead { due, hops, depth, lineage } =
            EntryHead::take(&mut rest).ok_or_else(|| STATE.bad("truncated entry"))?;
        let value = bytes.slice(bytes.len() - rest.len()..);
        Ok(Self { value, due, hops, depth, lineage })
    }
}

/// The fields of a [`StoredEntry`] that precede the module's value.
#[derive(Default)]
struct EntryHead {
    due: Option<Due>,
    hops: u8,
    depth: u32,
    lineage: Option<Lineage>,
}

impl EntryHead {
    /// Takes the head from the front of an encoded entry. Returns `None` if it is truncated.
    #[inline]
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let mut head = Self::default();
        let flags = bytes.try_get_u8().ok()?;
        if flags & HAS_DUE == 0 {
            return Some(head);
        }

        let is_event_time = flags & IS_EVENT_TIME != 0;
        let domain = if is_event_time { TimeDomain::Event } else { TimeDomain::Processing };
        let at = Timestamp(bytes.try_get_u64().ok()?);
        let is_timer = flags & IS_TIMER != 0;
        head.due = Some(Due { domain, at, is_timer });
        if is_timer {
            head.hops = bytes.try_get_u8().ok()?;
            head.depth = bytes.try_get_u32().ok()?;
        }
        if flags & HAS_LINEAGE != 0 {
            head.lineage = Lineage::decode(bytes.split_off(..Lineage::BYTES)?);
        }
        Some(head)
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
        let timer =
            StoredEntry { value: "v".into(), due: Some(due), hops: 2, depth: 3, lineage: None };
        let plain = StoredEntry { value: "v".into(), due: None, hops: 0, depth: 0, lineage: None };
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
