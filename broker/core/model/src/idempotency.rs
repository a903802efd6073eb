//! Extracts idempotency keys from a deployment's records.

use std::str::FromStr;

use bytes::Bytes;
use derive_more::Display;
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::limits::CLAIM_KEY_BYTES_MAX;
use crate::{Error, Pointer, RecordRef, RecordView, named_enum};

/// The source of a record's idempotency key. A record is skipped if its key is already claimed.
///
/// Text: `header:NAME`, `key`, `json:/POINTER` (into the value), or `none`.
#[derive(Debug, Clone, PartialEq, Eq, Default, SerializeDisplay, DeserializeFromStr, Display)]
pub enum Idempotency {
    /// No key: each record is handled.
    #[default]
    #[display("none")]
    None,
    /// The value of the first header of this name.
    #[display("header:{_0}")]
    Header(String),
    /// The record's key.
    #[display("key")]
    Key,
    /// The value at this JSON pointer: the text of a string, otherwise the exact source bytes.
    #[display("json:{_0}")]
    Json(Pointer),
}

named_enum! {
    /// Which records are duplicates if their idempotency keys are equal.
    #[derive(Default)]
    IdempotencyScope as "scope" {
        /// All records of a topic, or of a deployment's sources. In a cluster, one shard must have them all.
        #[default]
        Topic = "topic",
        /// Those with the same record key.
        Key = "key",
    }
}

/// Why a record has no usable key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoIdempotencyKey {
    /// The key is missing, null or empty. All records with an empty key would be duplicates of each
    /// other.
    #[error("the record has no idempotency key: {0}")]
    Missing(String),
    /// It is too long.
    #[error(
        "the record's idempotency key has {bytes} bytes, at most {CLAIM_KEY_BYTES_MAX} are allowed"
    )]
    TooLong {
        /// Its length.
        bytes: usize,
    },
}

impl Idempotency {
    /// The header with the idempotency key of a produced record; a record's first one counts.
    pub const HEADER: &'static str = "idempotency-key";
    /// In the key of a message for a recreated queue, precedes the time at which the previous queue on the
    /// topic was deleted, in milliseconds since 1970. Without this suffix, such a key has at most one space.
    pub const AFTER: &'static str = " after ";
    /// Default time for which a key stays claimed: 24 hours.
    pub const WINDOW_MS: u64 = 24 * 3_600_000;
    /// Maximum time for which a key stays claimed: 365 days.
    pub const WINDOW_MS_MAX: u64 = 365 * 24 * 3_600_000;

    /// Whether the bytes are a valid key. An empty one is not, because all records with it would be
    /// duplicates of each other. Applies to topics, deployments and modules alike.
    pub fn is_key(key: &[u8]) -> bool {
        !key.is_empty()
    }

    /// The key of a message in a FIFO queue. `group` is its group if the queue deduplicates within each group.
    ///
    /// Neither a group nor a deduplication ID has a space, so the two scopes share no key. Any other
    /// ID that resembles a key with a group gets an empty group.
    pub fn key_in_queue(group: Option<&str>, id: &str) -> String {
        match group {
            Some(group) => format!("{group} {id}"),
            None if id.contains(' ') => format!(" {id}"),
            None => id.to_owned(),
        }
    }

    /// The deduplication ID in the [key](Self::key_in_queue) of a message with this group.
    pub fn deduplication_id<'a>(key: &'a str, group: Option<&str>) -> &'a str {
        let split = key.rsplit_once(Self::AFTER).filter(|(_, time)| time.parse::<u64>().is_ok());
        let key = split.map_or(key, |(key, _)| key);
        key.strip_prefix(' ').or_else(|| key.strip_prefix(group?)?.strip_prefix(' ')).unwrap_or(key)
    }

    /// Whether no key is declared.
    pub fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Returns the key of a record, unless that requires parsing JSON.
    pub fn plain_key_of<'a>(&self, record: &RecordRef<'a>) -> Option<&'a [u8]> {
        match self {
            Self::None | Self::Json(_) => None,
            Self::Header(name) => {
                record.headers().find(|(header, _)| header == name).map(|(_, value)| value)
            }
            Self::Key => record.key,
        }
    }

    /// Returns the key of a record; None if none is declared, and for a tombstone if the key is in the value.
    ///
    /// # Errors
    /// [`NoIdempotencyKey`].
    pub fn key_of(&self, record: &impl RecordView) -> Result<Option<Bytes>, NoIdempotencyKey> {
        let missing = |what: String| NoIdempotencyKey::Missing(what);
        let key = match self {
            Self::None => return Ok(None),
            Self::Header(name) => {
                let value = record.find_header(name).map(Bytes::copy_from_slice);
                value.ok_or_else(|| missing(format!("header {name:?} is missing")))?
            }
            Self::Key => record
                .key()
                .map(Bytes::copy_from_slice)
                .ok_or_else(|| missing("its key is missing".into()))?,
            Self::Json(pointer) => {
                let Some(value) = record.value() else { return Ok(None) };
                let found = serde_json::from_slice(value).and_then(|json| pointer.bytes(json));
                let found =
                    found.map_err(|error| missing(format!("its value is not JSON: {error}")))?;
                found.ok_or_else(|| missing(format!("its value has nothing at {pointer}")))?
            }
        };
        match key.len() {
            _ if !Self::is_key(&key) => Err(missing("it is empty".to_owned())),
            bytes if bytes > CLAIM_KEY_BYTES_MAX => Err(NoIdempotencyKey::TooLong { bytes }),
            _ => Ok(Some(key)),
        }
    }
}

impl FromStr for Idempotency {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::Idempotency(text.to_owned());
        match text.split_once(':') {
            None if text == "key" => Ok(Self::Key),
            None if text == "none" => Ok(Self::None),
            Some(("header", name)) if !name.is_empty() => Ok(Self::Header(name.to_owned())),
            Some(("json", pointer)) => pointer.parse().map(Self::Json).map_err(|_| bad()),
            _ => Err(bad()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, Record};

    #[test]
    fn a_declaration_round_trips_through_text() {
        for text in ["none", "key", "header:delivery", "header:a:b", "json:/a~1b/0", "json:"] {
            assert_eq!(text.parse::<Idempotency>().unwrap().to_string(), text);
        }
        for bad in ["", "keys", "header", "header:", "json", "json:a", "json:/~2", "key:x", "none:"]
        {
            assert_eq!(bad.parse::<Idempotency>(), Err(Error::Idempotency(bad.to_owned())));
        }
    }

    #[test]
    fn the_keys_of_a_fifo_queue_are_distinct_in_both_scopes_and_keep_their_ids() {
        for (group, id, stored) in [
            (None, "x", "x"),
            (None, "g/x", "g/x"),
            (None, "g x", " g x"),
            (Some("g"), "x", "g x"),
            (Some("g"), "g/x", "g g/x"),
            (Some("g/g"), "x", "g/g x"),
            (Some("g"), "after", "g after"),
        ] {
            assert_eq!(Idempotency::key_in_queue(group, id), stored);
            for key in [stored.to_owned(), format!("{stored} after 7")] {
                assert_eq!(Idempotency::deduplication_id(&key, group.or(Some("g"))), id, "{key}");
            }
        }
    }

    #[test]
    fn a_key_has_the_exact_bytes_of_its_source() {
        let record = Record {
            key: Some(Bytes::from_static(b"\xffk")),
            value: Some(
                br#" {"id": 1.50 , "text": "x\u00e9", "deep": [{"a": {"b":1}}], "no": null, "": "", " ": " "}"#[..]
                    .into(),
            ),
            headers: vec![
                Header::new("other", "o"),
                Header::new("id", "first"),
                Header::new("id", "second"),
                Header::new("empty", ""),
                Header::new("long", "x".repeat(1024)),
                Header::new("longer", "x".repeat(1025)),
            ],
            ..Record::default()
        };
        let empty = Record::default();
        let text = Record { value: Some("no json".into()), ..Record::default() };
        let long = "x".repeat(1024);
        let missing = "the record has no idempotency key: ";
        for (declared, record, expected) in [
            ("none", &record, Ok(None)),
            ("key", &record, Ok(Some(&b"\xffk"[..]))),
            ("key", &empty, Err("its key is missing")),
            ("header:id", &record, Ok(Some(b"first"))),
            ("header:ID", &record, Err("header \"ID\" is missing")),
            ("header:empty", &record, Err("it is empty")),
            ("header:long", &record, Ok(Some(long.as_bytes()))),
            ("header:longer", &record, Err("1025 bytes, at most 1024")),
            ("json:/id", &record, Ok(Some(b"1.50"))),
            ("json:/text", &record, Ok(Some("xé".as_bytes()))),
            ("json:/deep/0/a", &record, Ok(Some(br#"{"b":1}"#))),
            ("json:/no", &record, Err("nothing at /no")),
            ("json:/nothing", &record, Err("nothing at /nothing")),
            ("json:/", &record, Err("it is empty")),
            ("json:/ ", &record, Ok(Some(b" "))),
            ("json:/id", &text, Err("its value is not JSON")),
            ("json:/id", &empty, Ok(None)),
        ] {
            let key = declared.parse::<Idempotency>().unwrap().key_of(record);
            match expected {
                Ok(expected) => {
                    assert_eq!(key, Ok(expected.map(Bytes::copy_from_slice)), "{declared}")
                }
                Err(why) => {
                    let error = key.unwrap_err();
                    let is_missing = matches!(error, NoIdempotencyKey::Missing(_));
                    assert_eq!(is_missing, error.to_string().starts_with(missing), "{error}");
                    assert!(error.to_string().contains(why), "{declared}: {error}");
                }
            }
        }
    }
}
