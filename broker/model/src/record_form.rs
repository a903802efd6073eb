//! Serializes a record in messages and CBOR values, with key, value and headers as byte strings.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::byte_string::ByteString;
use crate::{Header, Record, Timestamp};

#[derive(Serialize, Deserialize)]
struct Fields {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<ByteString>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value: Option<ByteString>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    headers: Vec<(String, ByteString)>,
    #[serde(default)]
    create_ts: Timestamp,
}

pub fn serialize<S: Serializer>(record: &Record, serializer: S) -> Result<S::Ok, S::Error> {
    let Record { key, value, headers, create_ts } = record.clone();
    let headers = headers
        .into_iter()
        .map(|header| (header.stored_name(), ByteString(header.value)))
        .collect();
    let key = key.map(ByteString);
    let value = value.map(ByteString);
    Fields { key, value, headers, create_ts }.serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(source: D) -> Result<Record, D::Error> {
    let Fields { key, value, headers, create_ts } = Fields::deserialize(source)?;
    let headers = headers.into_iter().map(|(name, value)| Header::from_stored(&name, value.0));
    let key = key.map(|bytes| bytes.0);
    let value = value.map(|bytes| bytes.0);
    Ok(Record { key, value, headers: headers.collect(), create_ts })
}
