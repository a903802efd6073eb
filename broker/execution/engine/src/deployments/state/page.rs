//! Translates a request for module state into a range of stored keys, and reads one page of that
//! range from the lanes.
//!
//! A stream module has state per record key: named *entries*, each stored under a key that combines
//! the record key and the entry's name. All other state has *plain* keys, which are stored as they
//! are.

use std::ops::Bound;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::{Buf as _, Bytes};
use logmill_history::state_value::decode_value;
use logmill_model::limits::{ENTRY_KEY_BYTES_MAX, STATE_KEY_BYTES_MAX};
use logmill_model::{PartitionId, TopicId};
use logmill_state::internal::StateKey;
use logmill_state::store::{DiskReads, LaneState, StateUnavailable};
use logmill_wire::limits::STATE_ENTRIES_MAX;
use logmill_wire::{StateLane, StatePage, StateRequest};

use crate::Error;
use crate::limits::STATE_PAGE_BYTES_MAX;

/// A lane that a query reads. Its state has caught up with its cursor.
pub(super) struct QueriedLane {
    /// The name of the lane in the response.
    pub(super) label: StateLane,
    /// The partition that identifies the lane's state.
    pub(super) source: PartitionId,
    pub(super) state: Arc<LaneState>,
}

/// The lane and the last stored key of a page, after which the next page continues. Clients can
/// forge a position, so it can only narrow a request, never widen it.
#[derive(Debug)]
pub(super) struct PagePosition {
    pub(super) source: PartitionId,
    pub(super) key: Bytes,
}

impl PagePosition {
    /// Encodes the position as the opaque text that clients pass to get the next page.
    pub(super) fn encode(&self) -> String {
        let PartitionId { topic, index } = self.source;
        let bytes = [&topic.0.to_be_bytes()[..], &index.to_be_bytes()[..], &self.key[..]].concat();
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses the result of [`encode`](Self::encode). Returns `None` if `text` is invalid.
    fn decode(text: &str) -> Option<Self> {
        let mut key = Bytes::from(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?);
        let source = PartitionId::new(TopicId(key.try_get_u64().ok()?), key.try_get_u32().ok()?);
        // Escaping at most doubles a record key.
        (key.len() <= 3 * ENTRY_KEY_BYTES_MAX).then_some(Self { source, key })
    }
}

/// The stored keys that a request selects. They are either all plain keys or all entries. They
/// never include the keys that the broker keeps in the same store for itself: the copied rows of
/// tables, and the index of entries by due time.
#[derive(Debug)]
enum Keys {
    /// No key, because the request names one that cannot exist.
    Nothing,
    /// A single key. A Bloom filter makes the lookup cheap in the lanes that lack it.
    One(Vec<u8>),
    /// The keys from the first, inclusive, to the second, exclusive.
    Range(Vec<u8>, Vec<u8>),
}

impl Keys {
    /// Validates the selection in `request`, and translates it into stored keys. `is_stream` is
    /// whether the deployment is a stream module.
    fn new(request: &StateRequest, is_stream: bool) -> Result<Self, Error> {
        let invalid = |text: &str| Err(Error::InvalidParameter(text.to_owned()));
        let StateRequest { key, prefix, entry, entry_prefix, .. } = request;
        let is_keyed = is_stream && !request.unkeyed;
        if key.is_some() && prefix.is_some() {
            return invalid("a key and a prefix are mutually exclusive");
        }
        if entry.is_some() && entry_prefix.is_some() {
            return invalid("an entry name and an entry prefix are mutually exclusive");
        }
        let name = entry.as_deref().or(entry_prefix.as_deref());
        if name.is_some() && !(is_keyed && key.is_some()) {
            return invalid("selecting entries by name requires a record key of a stream module");
        }

        let name = name.unwrap_or_default();
        let start: &[u8] = key.as_deref().or(prefix.as_deref()).unwrap_or_default();
        let is_too_long = start.len() > ENTRY_KEY_BYTES_MAX || name.len() > STATE_KEY_BYTES_MAX;
        if is_too_long || (!is_keyed && start >= StateKey::PLAIN_END) {
            return Ok(Self::Nothing);
        }
        Ok(match (is_keyed, key.is_some()) {
            (true, true) if entry.is_some() => Self::One(StateKey::entry(start, name)),
            (true, true) => Self::with_prefix(StateKey::entry(start, name)),
            (true, false) => Self::with_prefix(StateKey::entries_of_prefix(start)),
            (false, true) => Self::One(start.to_vec()),
            (false, false) => Self::with_prefix(start.to_vec()),
        })
    }

    fn with_prefix(prefix: Vec<u8>) -> Self {
        // Only the empty prefix of plain keys has no end of its own.
        let end = StateKey::prefix_end(&prefix).unwrap_or_else(|| StateKey::PLAIN_END.to_vec());
        Self::Range(prefix, end)
    }

    /// Reads the selected keys that follow `after` in one lane, with their values. A scan of a
    /// range returns at most `max`, and stops with the key at which the keys and values reach
    /// `bytes_max` bytes.
    fn read(
        &self,
        state: &LaneState,
        after: Option<&[u8]>,
        max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StateUnavailable> {
        let reads = &mut DiskReads::default();
        match self {
            Self::One(key) if after.is_none_or(|after| after < key.as_slice()) => {
                let found = state.get(key, reads)?;
                Ok(Vec::from_iter(found.map(|value| (Bytes::copy_from_slice(key), value))))
            }
            Self::One(_) | Self::Nothing => Ok(Vec::new()),
            Self::Range(start, end) => {
                let start = match after {
                    Some(after) if after >= start.as_slice() => Bound::Excluded(after),
                    _ => Bound::Included(start.as_slice()),
                };
                state.scan((start, Bound::Excluded(end.as_slice())), max, bytes_max, reads)
            }
        }
    }
}

/// A validated request for one page of module state.
#[derive(Debug)]
pub(super) struct PageQuery {
    keys: Keys,
    /// Where the previous page ended, or `None` for the first page.
    after: Option<PagePosition>,
    /// The maximum number of values on the page.
    max: usize,
}

impl PageQuery {
    pub(super) fn new(request: &StateRequest, is_stream: bool) -> Result<Self, Error> {
        let decode = |text: &str| {
            let problem = "invalid page position; pass the one that the previous page returned";
            PagePosition::decode(text).ok_or_else(|| Error::InvalidParameter(problem.to_owned()))
        };
        if request.max == Some(0) {
            return Err(Error::InvalidParameter("max must be at least 1, got 0".to_owned()));
        }
        Ok(Self {
            keys: Keys::new(request, is_stream)?,
            after: request.after.as_deref().map(decode).transpose()?,
            max: request.max.unwrap_or(u32::MAX).min(STATE_ENTRIES_MAX) as usize,
        })
    }

    /// Reads the page from `lanes`, which must be sorted by `source`. Blocks, since it may read
    /// from disk.
    pub(super) fn read(&self, lanes: &[QueriedLane]) -> Result<StatePage, Error> {
        let mut values = Vec::new();
        let mut bytes = 0;
        for lane in lanes {
            let mut after = match &self.after {
                Some(position) if position.source > lane.source => continue,
                Some(position) if position.source == lane.source => Some(position.key.clone()),
                _ => None,
            };
            loop {
                let max = self.max - values.len();
                let bytes_max = STATE_PAGE_BYTES_MAX - bytes;
                let found = self.keys.read(&lane.state, after.as_deref(), max, bytes_max)?;
                if found.is_empty() {
                    break;
                }
                for (key, value) in found {
                    bytes += key.len() + value.len();
                    values.push(decode_value(&lane.label, &key, value)?);
                    if values.len() >= self.max || bytes >= STATE_PAGE_BYTES_MAX {
                        let next = PagePosition { source: lane.source, key }.encode();
                        return Ok(StatePage { values, next: Some(next) });
                    }
                    after = Some(key);
                }
            }
        }
        Ok(StatePage { values, next: None })
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Due, TimeDomain, Timestamp};
    use logmill_state::internal::StoredEntry;
    use logmill_wire::StateValue;

    use super::*;

    const TIMER: Due = Due { domain: TimeDomain::Event, at: Timestamp(5), is_timer: true };

    fn entry(key: &[u8], name: &str, due: Option<Due>) -> (Vec<u8>, Bytes) {
        let entry = StoredEntry { value: "v".into(), due, hops: 0, depth: 0, lineage: None };
        (StateKey::entry(key, name), entry.encode())
    }

    fn lane(index: u32, stored: Vec<(Vec<u8>, Bytes)>) -> QueriedLane {
        let state = LaneState::in_memory();
        state.restore(stored.into_iter().map(|(key, value)| (key.into(), Some(value)))).unwrap();
        let source = PartitionId::new(TopicId(36), index);
        QueriedLane { label: StateLane::Stream { lane: index }, source, state }
    }

    /// Two lanes with every kind of stored key. The timer adds one to the index.
    fn lanes() -> [QueriedLane; 2] {
        let first = vec![
            entry(b"a", "left/1", None),
            entry(b"a", "left/2", Some(TIMER)),
            entry(b"a", "right", None),
            entry(b"a\0", "n", None),
            entry(b"b", "n", None),
            (b"a".to_vec(), "plain".into()),
            (StateKey::row(TopicId(37), b"a"), "row".into()),
        ];
        [lane(0, first), lane(1, vec![entry(b"ab", "n", None), entry(b"\xff", "", None)])]
    }

    fn all() -> StateRequest {
        StateRequest::new("m".parse().unwrap())
    }

    fn with_key(key: &[u8]) -> StateRequest {
        StateRequest { key: Some(Bytes::copy_from_slice(key)), ..all() }
    }

    fn with_prefix(prefix: &[u8]) -> StateRequest {
        StateRequest { prefix: Some(Bytes::copy_from_slice(prefix)), ..all() }
    }

    fn page(request: &StateRequest, lanes: &[QueriedLane]) -> StatePage {
        PageQuery::new(request, true).unwrap().read(lanes).unwrap()
    }

    /// The first page, as `LANE KEY NAME`.
    fn listed(request: &StateRequest) -> Vec<String> {
        let line = |value: StateValue| {
            let name = value.name.as_deref().unwrap_or("-");
            let StateLane::Stream { lane } = value.lane else { panic!("{value:?}") };
            format!("{lane} {} {name}", value.key.escape_ascii())
        };
        page(request, &lanes()).values.into_iter().map(line).collect()
    }

    #[test]
    fn a_record_key_has_its_entries_and_not_those_of_longer_keys() {
        assert_eq!(listed(&with_key(b"a")), ["0 a left/1", "0 a left/2", "0 a right"]);
        assert_eq!(listed(&with_key(b"\xff")), ["1 \\xff "]);
        let left = StateRequest { entry_prefix: Some("left/".to_owned()), ..with_key(b"a") };
        assert_eq!(listed(&left), ["0 a left/1", "0 a left/2"]);
        let named = |name: &str| StateRequest { entry: Some(name.to_owned()), ..with_key(b"a") };
        assert!(listed(&named("left")).is_empty());
        let timer = page(&named("left/2"), &lanes()).values.remove(0);
        assert_eq!((timer.value, timer.due), (Bytes::from("v"), Some(TIMER)));
    }

    #[test]
    fn a_prefix_applies_to_record_keys_in_all_lanes() {
        let expected = ["0 a left/1", "0 a left/2", "0 a right", "0 a\\x00 n", "1 ab n"];
        assert_eq!(listed(&with_prefix(b"a")), expected);
        assert_eq!(listed(&with_prefix(b"a\0")), ["0 a\\x00 n"]);
        assert_eq!(listed(&with_prefix(b"\xff")), ["1 \\xff "]);
    }

    #[test]
    fn no_request_reaches_rows_or_the_index() {
        assert_eq!(listed(&all()).len(), 7);
        assert_eq!(listed(&StateRequest { unkeyed: true, ..all() }), ["0 a -"]);
        let row = StateKey::row(TopicId(37), b"a");
        for request in
            [with_key(&row), with_prefix(b"\xf8"), with_prefix(b"\xf9"), with_prefix(b"\xfa")]
        {
            assert!(listed(&StateRequest { unkeyed: true, ..request }).is_empty());
        }
        let forged = |key: &'static [u8]| {
            let source = PartitionId::new(TopicId(36), 0);
            let after = Some(PagePosition { source, key: key.into() }.encode());
            listed(&StateRequest { after, ..with_key(b"b") })
        };
        assert_eq!(forged(b""), ["0 b n"]);
        assert!(forged(b"\xf9").is_empty());
    }

    #[test]
    fn pages_of_any_size_have_each_entry_once() {
        let lanes = lanes();
        let expected = page(&all(), &lanes).values;
        for max in 1..=8 {
            let mut request = StateRequest { max: Some(max), ..all() };
            let mut values = Vec::new();
            for _ in 0..=7 / max {
                let page = page(&request, &lanes);
                values.extend(page.values);
                request.after = page.next;
            }
            assert_eq!((&values, request.after), (&expected, None), "{max}");
        }
    }

    #[test]
    fn a_page_ends_at_its_size_limit() {
        let large = |key: u8| (vec![key], Bytes::from(vec![0_u8; STATE_PAGE_BYTES_MAX / 2]));
        let lanes = [lane(0, vec![large(b'a')]), lane(1, vec![large(b'a'), large(b'b')])];
        let request = StateRequest { unkeyed: true, ..all() };
        let first = page(&request, &lanes);
        let second = page(&StateRequest { after: first.next, ..request }, &lanes);
        assert_eq!((first.values.len(), second.values.len(), second.next), (2, 1, None));
    }

    #[test]
    fn contradictory_requests_are_rejected() {
        let name = || Some("n".to_owned());
        for (request, is_stream) in [
            (StateRequest { prefix: Some(Bytes::new()), ..with_key(b"a") }, true),
            (StateRequest { entry: name(), entry_prefix: name(), ..with_key(b"a") }, true),
            (StateRequest { entry: name(), ..with_prefix(b"a") }, true),
            (StateRequest { entry: name(), unkeyed: true, ..with_key(b"a") }, true),
            (StateRequest { entry_prefix: name(), ..with_key(b"a") }, false),
            (StateRequest { after: name(), ..all() }, true),
            (StateRequest { max: Some(0), ..all() }, true),
        ] {
            let result = PageQuery::new(&request, is_stream);
            assert!(matches!(result, Err(Error::InvalidParameter(_))), "{request:?}");
        }
    }
}
