//! The JSON record format of `consume -o json`, `produce --format record` and the HTTP API.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use logmill_model::{Header, HeaderRole, Offset, Record, Timestamp};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that are serialized as a JSON string if they are UTF-8, and otherwise as `{"base64":"…"}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BytesJson(pub Bytes);

impl Serialize for BytesJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Ok(text) = std::str::from_utf8(&self.0) {
            return serializer.serialize_str(text);
        }
        let mut map = serializer.serialize_map(Some(1))?;
        map.serialize_entry("base64", &BASE64_STANDARD.encode(&self.0))?;
        map.end()
    }
}

/// The two JSON forms from which a [`BytesJson`] is parsed.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a string or {\"base64\":\"…\"}")]
enum BytesForm {
    Text(String),
    #[serde(rename_all = "lowercase")]
    Encoded {
        base64: String,
    },
}

impl<'de> Deserialize<'de> for BytesJson {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        match BytesForm::deserialize(source)? {
            BytesForm::Text(text) => Ok(Self(text.into())),
            BytesForm::Encoded { base64 } => BASE64_STANDARD
                .decode(base64)
                .map(|bytes| Self(bytes.into()))
                .map_err(|error| serde::de::Error::custom(format!("invalid base64: {error}"))),
        }
    }
}

/// A record with its position, in the form in which it is printed as JSON.
#[derive(Debug, Serialize)]
pub struct RecordJson<'a> {
    topic: &'a str,
    partition: u32,
    offset: Offset,
    key: Option<BytesJson>,
    value: Option<BytesJson>,
    /// The name and value of each header. The value is `None` if a Kafka client sent it as null.
    headers: Vec<(&'a str, Option<BytesJson>)>,
    /// The indices of the headers that are plain application data, although the broker would
    /// otherwise interpret their names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    data_headers: Vec<usize>,
    create_ts: Timestamp,
    append_ts: Timestamp,
}

impl<'a> RecordJson<'a> {
    /// Prepares `record` for printing, with its position and the time at which it was appended.
    pub fn new(
        (topic, partition, offset): (&'a str, u32, Offset),
        append_ts: Timestamp,
        record: &'a Record,
    ) -> Self {
        let mut headers = Vec::with_capacity(record.headers.len());
        let mut data_headers = Vec::new();
        for (index, header) in record.headers.iter().enumerate() {
            let value = (header.role != HeaderRole::Null).then(|| BytesJson(header.value.clone()));
            headers.push((header.name.as_str(), value));
            if header.role == HeaderRole::Data {
                data_headers.push(index);
            }
        }

        Self {
            topic,
            partition,
            offset,
            key: record.key.clone().map(BytesJson),
            value: record.value.clone().map(BytesJson),
            headers,
            data_headers,
            create_ts: record.create_ts,
            append_ts,
        }
    }
}

/// A record that is parsed from JSON. The position and append time that [`RecordJson`] prints are
/// accepted and ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadRecord {
    key: Option<BytesJson>,
    /// The record's value. The field is required, so a tombstone must be an explicit null.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<BytesJson>,
    #[serde(default)]
    headers: Vec<(String, Option<BytesJson>)>,
    #[serde(default)]
    data_headers: BTreeSet<usize>,
    create_ts: Option<Timestamp>,
    #[serde(default, rename = "topic")]
    _topic: serde::de::IgnoredAny,
    #[serde(default, rename = "partition")]
    _partition: serde::de::IgnoredAny,
    #[serde(default, rename = "offset")]
    _offset: serde::de::IgnoredAny,
    #[serde(default, rename = "append_ts")]
    _append_ts: serde::de::IgnoredAny,
}

/// Parses a record from a JSON object. If that has no `create_ts`, the record's create time is 0.
///
/// # Errors
/// If `line` is not a JSON object with the fields that [`RecordJson`] prints.
pub fn record_from_json(line: &[u8]) -> Result<Record, serde_json::Error> {
    // Serde would read an array as the fields in order.
    if !line.trim_ascii_start().starts_with(b"{") {
        return Err(serde::de::Error::custom("a record must be a JSON object"));
    }
    let read: ReadRecord = serde_json::from_slice(line)?;
    if read.data_headers.last().is_some_and(|index| *index >= read.headers.len()) {
        return Err(serde::de::Error::custom("data_headers has an index without a header"));
    }

    let header = |(index, (name, value))| match value {
        None => Header::null(name),
        Some(BytesJson(value)) if read.data_headers.contains(&index) => Header::data(name, value),
        Some(BytesJson(value)) => Header::new(name, value),
    };
    Ok(Record {
        key: read.key.map(|bytes| bytes.0),
        value: read.value.map(|bytes| bytes.0),
        headers: read.headers.into_iter().enumerate().map(header).collect(),
        create_ts: read.create_ts.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_prints_text_as_text_and_other_bytes_as_base64() {
        let record = Record {
            key: Some("k".into()),
            value: Some(Bytes::from_static(&[0xff, 0x00])),
            headers: vec![Header::new("h", "1"), Header::new("h", vec![0x80])],
            create_ts: Timestamp(5),
        };
        for (record, expected) in [
            (
                record,
                r#"{"topic":"orders","partition":3,"offset":77,"key":"k","value":{"base64":"/wA="},"headers":[["h","1"],["h",{"base64":"gA=="}]],"create_ts":5,"append_ts":9}"#,
            ),
            (
                Record::default(),
                r#"{"topic":"orders","partition":3,"offset":77,"key":null,"value":null,"headers":[],"create_ts":0,"append_ts":9}"#,
            ),
        ] {
            let json = RecordJson::new(("orders", 3, Offset(77)), Timestamp(9), &record);
            let printed = serde_json::to_string(&json).unwrap();
            assert_eq!(printed, expected);
            assert_eq!(record_from_json(printed.as_bytes()).unwrap(), record);
        }
    }

    #[test]
    fn a_record_needs_only_a_value() {
        let read = |text: &str| record_from_json(text.as_bytes());
        assert_eq!(read(r#"{"value":null}"#).unwrap(), Record::default());
        assert_eq!(read(r#"{"value":"v"}"#).unwrap().value, Some("v".into()));
        for bad in [
            "{}",
            r#"{"valve":"v"}"#,
            r#"{"value":1}"#,
            r#"{"value":{"base64":"%"}}"#,
            r#"{"headers":[["h"]]}"#,
            "[]",
            "nonsense",
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
