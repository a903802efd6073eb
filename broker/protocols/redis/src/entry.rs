//! Converts between the entries of Redis streams and records.
//!
//! | Entry | Record |
//! |---|---|
//! | Fields of UTF-8 with distinct names | A JSON object of strings, and the header `redis-format: json` |
//! | Other fields | A CBOR array of alternating names and values as byte strings, and `redis-format: cbor` |
//! | The fields `key` and `value` | Any other record |
//! | A generated ID | Its append time and its offset |
//! | An explicit ID | The header `redis-id: TOPIC_ID/OFFSET/ID`, which a copy at another position ignores |

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use logmill_model::{Header, Offset, Record, RecordView, Timestamp};
use serde::de::{self, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serializer as _};
use serde_json::value::RawValue;

use crate::limits::ARGUMENTS_MAX;
use crate::resp::{put_bulk, put_line};

/// The record header that says how the value encodes an entry's fields: [`JSON`] or [`CBOR`].
const FORMAT_HEADER: &str = "redis-format";
/// The record header with an ID that the client has chosen, and the position for which it is valid.
const ID_HEADER: &str = "redis-id";
/// The format of fields that are stored as a JSON object of strings.
pub(crate) const JSON: &[u8] = b"json";
/// The format of fields that are stored as a CBOR array of alternating names and values.
pub(crate) const CBOR: &[u8] = b"cbor";

/// The ID of an entry, `MS-SEQUENCE`. IDs increase with offsets, because an ID that a client
/// chooses must exceed the previous one, and its `MS` must be earlier than the entry's append time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct EntryId {
    /// A Unix time in milliseconds. In a generated ID, it is the record's append time.
    pub(crate) ms: u64,
    /// Orders the IDs with the same time. In a generated ID, it is the record's offset.
    pub(crate) sequence: u64,
}

impl EntryId {
    pub(crate) const MIN: Self = Self { ms: 0, sequence: 0 };
    pub(crate) const MAX: Self = Self { ms: u64::MAX, sequence: u64::MAX };

    /// Parses `MS-SEQUENCE`, or `MS` alone, which gets `default_sequence`.
    pub(crate) fn parse(text: &[u8], default_sequence: u64) -> Option<Self> {
        let text = str::from_utf8(text).ok()?;
        let Some((ms, sequence)) = text.split_once('-') else {
            return Some(Self { ms: text.parse().ok()?, sequence: default_sequence });
        };
        Some(Self { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? })
    }

    /// Returns the ID that the broker generates for a record with this append time and offset.
    pub(crate) fn generated(append_ts: Timestamp, offset: Offset) -> Self {
        Self { ms: append_ts.0, sequence: offset.0 }
    }

    /// Returns the ID of the `record` at `offset`: the one that its client has chosen, or else the
    /// generated one. `topic` is the [identity](logmill_model::internal::TopicRecord::identity) of
    /// its topic, a number that no other topic has.
    pub(crate) fn from_record(
        record: &impl RecordView,
        topic: u64,
        offset: Offset,
        append_ts: Timestamp,
    ) -> Self {
        let explicit = record.find_header(ID_HEADER).and_then(|value| {
            Self::parse(value.strip_prefix(format!("{topic}/{offset}/").as_bytes())?, 0)
        });
        explicit
            .filter(|id| id.ms < append_ts.0)
            .unwrap_or_else(|| Self::generated(append_ts, offset))
    }

    /// Returns the header that gives this ID to the record at `offset` of a topic. `topic` is that
    /// topic's identity, a number that no other topic has. A copy of the record at any other
    /// position ignores the header.
    pub(crate) fn to_header(self, topic: u64, offset: Offset) -> Header {
        Header::new(ID_HEADER, format!("{topic}/{offset}/{self}"))
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

/// Converts an entry's `fields`, which are alternating names and values, to a record.
pub(crate) fn to_record(fields: &[Bytes], create_ts: Timestamp) -> Record {
    let (format, value) = match to_json(fields) {
        Some(json) => (JSON, json),
        None => (CBOR, minicbor_serde::to_vec(fields).expect("bytes can be encoded")),
    };
    let headers = vec![Header::new(FORMAT_HEADER, format)];
    Record { key: None, value: Some(value.into()), headers, create_ts }
}

/// Encodes alternating names and values as a JSON object. Returns `None` if any is not UTF-8, or a
/// name is repeated.
fn to_json(fields: &[Bytes]) -> Option<Vec<u8>> {
    let mut names = HashSet::new();
    if fields.len() > 2 && !fields.iter().step_by(2).all(|name| names.insert(name)) {
        return None;
    }

    let text = |field| str::from_utf8(field).ok();
    let pairs = fields.chunks_exact(2).map(|pair| text(&pair[0]).zip(text(&pair[1])));
    let pairs: Vec<_> = pairs.collect::<Option<_>>()?;
    let mut json =
        Vec::with_capacity(fields.iter().map(|field| field.len() + 3).sum::<usize>() + 1);
    serde_json::Serializer::new(&mut json).collect_map(pairs).ok()?;
    Some(json)
}

/// Encodes `record` as a reply has an entry: a RESP array of its `id` and its fields. A record that
/// was not added through Redis has the field `value`, and `key` if it has a key.
pub(crate) fn encode(id: EntryId, record: &impl RecordView) -> Vec<u8> {
    let decoded = record.find_header(FORMAT_HEADER).zip(record.value());
    let fields = decoded.and_then(|(format, value)| decode_fields(format, value));
    let fields = fields.unwrap_or_else(|| {
        let key = record.key().map(|key| [b"key".as_slice(), key]);
        let value = [b"value".as_slice(), record.value().unwrap_or_default()];
        key.into_iter().chain([value]).flatten().map(Cow::Borrowed).collect()
    });

    let mut out =
        Vec::with_capacity(fields.iter().map(|field| field.len() + 12).sum::<usize>() + 48);
    put_line(&mut out, '*', 2);
    put_bulk(&mut out, id.to_string().as_bytes());
    put_line(&mut out, '*', fields.len());
    for field in &fields {
        put_bulk(&mut out, field);
    }
    out
}

/// Decodes a record's `value` to alternating names and values. Returns `None` unless it is valid in
/// `format` and has a field. A JSON value other than a string, which a module may have written,
/// becomes its JSON text.
pub(crate) fn decode_fields<'a>(format: &[u8], value: &'a [u8]) -> Option<Vec<Cow<'a, [u8]>>> {
    let fields: Vec<_> = match format {
        JSON => {
            let mut json = serde_json::Deserializer::from_slice(value);
            let raw: Vec<&RawValue> = json.deserialize_map(Flatten(PhantomData)).ok()?;
            json.end().ok()?;
            raw.into_iter().map(|raw| unquote(raw.get())).collect::<Option<_>>()?
        }
        CBOR => {
            let mut cbor = minicbor_serde::Deserializer::new(value);
            let items: Vec<&[u8]> = cbor.deserialize_seq(Flatten(PhantomData)).ok()?;
            items.into_iter().map(Cow::Borrowed).collect()
        }
        _ => return None,
    };
    (!fields.is_empty() && fields.len().is_multiple_of(2)).then_some(fields)
}

/// Returns the content of a JSON string, or the text of any other JSON value. Copies only a string
/// with escapes.
fn unquote(json: &str) -> Option<Cow<'_, [u8]>> {
    match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(text) if text.contains('\\') => {
            serde_json::from_str::<String>(json).ok().map(|text| text.into_bytes().into())
        }
        text => Some(text.unwrap_or(json).as_bytes().into()),
    }
}

/// A visitor that collects the keys and values of a map in their order, or the items of an array.
/// It fails beyond [`ARGUMENTS_MAX`] items, which no request could have added.
struct Flatten<T>(PhantomData<T>);

/// Appends `item` to `items`, and fails if they are then more than [`ARGUMENTS_MAX`].
fn push<T, E: de::Error>(items: &mut Vec<T>, item: T) -> Result<(), E> {
    items.push(item);
    if items.len() > ARGUMENTS_MAX { Err(E::custom("too many fields")) } else { Ok(()) }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Flatten<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the fields of an entry")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        while let Some((name, value)) = map.next_entry()? {
            items.push(name);
            push(&mut items, value)?;
        }
        Ok(items)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = array.next_element()? {
            push(&mut items, item)?;
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn field() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            8 => "[ab\"\\\\\n\u{0}é😀]{0,3}".prop_map(String::into_bytes),
            1 => prop::collection::vec(any::<u8>(), 0..4),
        ]
    }

    proptest! {
        #[test]
        fn fields_keep_their_bytes_and_their_order(
            pairs in prop::collection::vec([field(), field()], 1..5),
        ) {
            let fields = Vec::from_iter(pairs.into_iter().flatten().map(Bytes::from));
            let record = to_record(&fields, Timestamp(1));
            let format = record.find_header(FORMAT_HEADER).unwrap();
            let decoded = decode_fields(format, record.value().unwrap()).unwrap();
            prop_assert_eq!(Vec::from_iter(decoded.iter().map(|field| field.to_vec())), fields);
        }
    }

    #[test]
    fn text_is_stored_as_a_json_object() {
        let record = to_record(&["b", "1", "a", "2"].map(Bytes::from), Timestamp(1));
        assert_eq!(record.value.unwrap(), r#"{"b":"1","a":"2"}"#);
    }

    #[test]
    fn other_json_values_become_their_text() {
        let fields = decode_fields(JSON, br#"{"n": 1.50, "list": [true]}"#).unwrap();
        assert_eq!(fields, ["n", "1.50", "list", "[true]"].map(str::as_bytes));
    }

    #[test]
    fn a_record_in_no_format_has_a_key_and_a_value() {
        let mut record = to_record(&["a", "1"].map(Bytes::from), Timestamp(1));
        (record.key, record.value) = (Some("k".into()), Some("[]".into()));
        let expected =
            "*2\r\n$3\r\n0-0\r\n*4\r\n$3\r\nkey\r\n$1\r\nk\r\n$5\r\nvalue\r\n$2\r\n[]\r\n";
        assert_eq!(encode(EntryId::MIN, &record), expected.as_bytes());
    }

    #[test]
    fn an_explicit_id_counts_only_at_its_position_and_before_its_append() {
        let id = EntryId { ms: 5, sequence: 6 };
        let record = Record { headers: vec![id.to_header(1, Offset(2))], ..Record::default() };
        assert_eq!(EntryId::from_record(&record, 1, Offset(2), Timestamp(9)), id);
        for (topic, offset, ms) in [(7, 2, 9), (1, 3, 9), (1, 2, 5)] {
            let generated = EntryId { ms, sequence: offset };
            assert_eq!(
                EntryId::from_record(&record, topic, Offset(offset), Timestamp(ms)),
                generated
            );
        }
    }
}
