//! Idempotency keys: where a deployment finds them in its records, and how SQS deduplication IDs
//! map to them.
//!
//! A consumer *claims* the idempotency key of each record that it processes, and skips later
//! records with a claimed key.

use std::str::FromStr;

use bytes::Bytes;
use derive_more::Display;
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::limits::CLAIM_KEY_BYTES_MAX;
use crate::{Error, Pointer, RecordRef, RecordView, named_enum};

/// Where a consumer finds the idempotency key of a record. It skips a record whose key is already
/// claimed.
///
/// The text form is `header:NAME`, `key`, `json:/POINTER` or `none`.
#[derive(Debug, Clone, PartialEq, Eq, Default, SerializeDisplay, DeserializeFromStr, Display)]
pub enum Idempotency {
    /// Records have no idempotency key, so every record is processed.
    #[default]
    #[display("none")]
    None,
    /// The idempotency key is the value of the first header with this name.
    #[display("header:{_0}")]
    Header(String),
    /// The idempotency key is the record's key.
    #[display("key")]
    Key,
    /// The idempotency key is at this JSON pointer in the record's value. A string counts as its
    /// text, and any other JSON value as its exact source bytes.
    #[display("json:{_0}")]
    Json(Pointer),
}

named_enum! {
    /// Which records are duplicates if their idempotency keys are equal.
    #[derive(Default)]
    IdempotencyScope as "scope" {
        /// Keys are compared among all records of a topic, or of a deployment's sources. In a
        /// cluster, one shard must then have all of these records.
        #[default]
        Topic = "topic",
        /// Keys are compared only among records with the same record key.
        Key = "key",
    }
}

/// Why a record has no usable idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoIdempotencyKey {
    /// The idempotency key is missing, null or empty; the text says which. All records with an
    /// empty key would be duplicates of each other.
    #[error("the record has no idempotency key: {0}")]
    Missing(String),
    /// The idempotency key is longer than [`CLAIM_KEY_BYTES_MAX`].
    #[error(
        "the record's idempotency key has {bytes} bytes, at most {CLAIM_KEY_BYTES_MAX} are allowed"
    )]
    TooLong {
        /// The length of the idempotency key, in bytes.
        bytes: usize,
    },
}

impl Idempotency {
    /// The name of the header with the idempotency key of a produced record. If a record has
    /// several, the first counts.
    pub const HEADER: &'static str = "idempotency-key";
    /// The separator before a suffix in the idempotency key of a message for a recreated FIFO
    /// queue. The suffix is the time at which the previous queue on the topic was deleted, in
    /// milliseconds since the Unix epoch. Without the suffix, such a key has at most one space.
    pub const AFTER: &'static str = " after ";
    /// The default time for which an idempotency key stays claimed, in milliseconds: 24 hours.
    pub const WINDOW_MS: u64 = 24 * 3_600_000;
    /// The maximum time for which an idempotency key stays claimed, in milliseconds: 365 days.
    pub const WINDOW_MS_MAX: u64 = 365 * 24 * 3_600_000;

    /// Returns whether the bytes are a valid idempotency key, for topics, deployments and modules
    /// alike. An empty key is not, because all records with it would be duplicates of each other.
    pub fn is_key(key: &[u8]) -> bool {
        !key.is_empty()
    }

    /// Returns the idempotency key for the message of an SQS FIFO queue that has the deduplication
    /// ID `id`. `group` is its message group if the queue deduplicates within each group.
    ///
    /// The key is `GROUP ID`, or only the ID. Neither an SQS group nor an ID contains a space, so
    /// the two forms share no key. Any other ID with a space gets an empty group, so that it cannot
    /// resemble the first form.
    pub fn key_in_queue(group: Option<&str>, id: &str) -> String {
        match group {
            Some(group) => format!("{group} {id}"),
            None if id.contains(' ') => format!(" {id}"),
            None => id.to_owned(),
        }
    }

    /// Extracts the deduplication ID from the [idempotency key](Self::key_in_queue) of a message
    /// with this message group.
    pub fn deduplication_id<'a>(key: &'a str, group: Option<&str>) -> &'a str {
        let key = match key.rsplit_once(Self::AFTER) {
            Some((before, time)) if time.parse::<u64>().is_ok() => before,
            _ => key,
        };
        let without_group = || key.strip_prefix(group?)?.strip_prefix(' ');
        key.strip_prefix(' ').or_else(without_group).unwrap_or(key)
    }

    /// Returns whether no source of idempotency keys is configured.
    pub fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Returns the idempotency key of `record` if it is in a header or is the record's key, without
    /// validating it. Returns `None` if it is missing, or would require parsing JSON.
    pub fn plain_key_of<'a>(&self, record: &RecordRef<'a>) -> Option<&'a [u8]> {
        match self {
            Self::None | Self::Json(_) => None,
            Self::Header(name) => {
                record.headers().find(|(header, _)| header == name).map(|(_, value)| value)
            }
            Self::Key => record.key,
        }
    }

    /// Returns the idempotency key of `record`. The result is `None` for [`Idempotency::None`], and
    /// for a tombstone if the key is taken from the record's value.
    ///
    /// # Errors
    /// [`NoIdempotencyKey`] if the key is missing, empty or too long.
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

        if !Self::is_key(&key) {
            return Err(missing("it is empty".to_owned()));
        }
        if key.len() > CLAIM_KEY_BYTES_MAX {
            return Err(NoIdempotencyKey::TooLong { bytes: key.len() });
        }
        Ok(Some(key))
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
