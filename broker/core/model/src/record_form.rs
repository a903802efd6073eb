//! Serializes a record in messages and CBOR values, with key, value and headers as byte strings.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Header, Record, Timestamp};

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

pub fn serialize<S: Serializer>(record: &Record, serializer: S) -> Result<S::Ok, S::Error> {
    let Record { key, value, headers, create_ts } = record.clone();
    let headers = headers.into_iter().map(|header| (header.stored_name(), header.value)).collect();
    Fields { key, value, headers, create_ts }.serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(source: D) -> Result<Record, D::Error> {
    let Fields { key, value, headers, create_ts } = Fields::deserialize(source)?;
    let headers = headers.into_iter().map(|(name, value)| Header::from_stored(&name, value));
    Ok(Record { key, value, headers: headers.collect(), create_ts })
}
