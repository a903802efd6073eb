//! A compact serde representation of a [`Record`], for protocol messages and stored CBOR values.
//! Use it with `#[serde(with = "record_form")]`.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Header, Record, Timestamp};

/// The serialized fields of a record. Headers are pairs of their stored name, which includes their
/// role, and their value.
#[derive(Serialize, Deserialize)]
struct Fields {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    headers: Vec<(String, Bytes)>,
    #[serde(default)]
    create_ts: Timestamp,
}

/// Serializes a record as a map, with its key, value and header values as byte strings. Absent
/// parts are omitted.
pub fn serialize<S: Serializer>(record: &Record, serializer: S) -> Result<S::Ok, S::Error> {
    let Record { key, value, headers, create_ts } = record.clone();
    let headers = headers.into_iter().map(|header| (header.stored_name(), header.value)).collect();
    Fields { key, value, headers, create_ts }.serialize(serializer)
}

/// Deserializes a record that [`serialize`] has written.
pub fn deserialize<'de, D: Deserializer<'de>>(source: D) -> Result<Record, D::Error> {
    let Fields { key, value, headers, create_ts } = Fields::deserialize(source)?;
    let headers = headers.into_iter().map(|(name, value)| Header::from_stored(&name, value));
    Ok(Record { key, value, headers: headers.collect(), create_ts })
}
