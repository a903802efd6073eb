//! Validates the message attributes of SQS and SNS, and converts them to and from JSON.
//! [`MessageAttribute`](Attribute) defines how a record's headers store them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
pub(crate) use logmill_model::MessageAttribute as Attribute;
use logmill_model::{Header, Record};
use serde::{Deserialize, Serialize};

use crate::{Error, Kind};

/// The record header that stores a delayed message's ID. The IDs of other messages are derived from
/// their position.
pub(crate) const MESSAGE_ID: &str = "sqs-message-id";
/// The record header that stores a message's X-Ray trace context, which SQS calls `AWSTraceHeader`.
pub const TRACE: &str = "sqs-trace";
/// The only system attribute that clients can send.
pub(crate) const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
/// The maximum number of attributes of a message.
const COUNT_MAX: usize = 10;
/// The maximum length of an attribute's name or data type, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// A message attribute as it appears in requests and responses.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AttributeJson {
    /// `String`, `Number` or `Binary`, optionally followed by a dot and a label.
    #[serde(default)]
    pub data_type: String,
    /// The value, unless it is binary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub string_value: Option<String>,
    /// A binary value, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binary_value: Option<String>,
}

impl From<&Attribute> for AttributeJson {
    fn from(attribute: &Attribute) -> Self {
        let data_type = attribute.data_type.clone();
        if attribute.is_binary() {
            let encoded = BASE64_STANDARD.encode(&attribute.value);
            Self { data_type, binary_value: Some(encoded), string_value: None }
        } else {
            let text = String::from_utf8_lossy(&attribute.value).into_owned();
            Self { data_type, string_value: Some(text), binary_value: None }
        }
    }
}

/// Validates one attribute of an incoming message.
///
/// # Errors
/// [`Kind::BadParameter`] for an invalid name or data type, or a missing or empty value.
pub fn parse_attribute(name: &str, json: AttributeJson) -> Result<Attribute, Error> {
    if !is_name(name) {
        let hint = "use up to 256 characters from A-Z a-z 0-9 _ - . without a reserved AWS prefix";
        return Err(Error::parameter("message attribute name", format!("{name:?}"), hint));
    }

    let bad = |reason: &str| Error::parameter("message attribute", name, reason);
    let AttributeJson { data_type, string_value, binary_value } = json;
    if data_type.len() > NAME_BYTES_MAX {
        return Err(bad("DataType is too long"));
    }

    let value: Bytes = match data_type.split('.').next() {
        Some(Attribute::TEXT | "Number") => {
            string_value.ok_or_else(|| bad("StringValue is required"))?.into()
        }
        Some(Attribute::BINARY) => {
            let text = binary_value.ok_or_else(|| bad("BinaryValue is required"))?;
            BASE64_STANDARD.decode(text).map_err(|_| bad("BinaryValue must be base64"))?.into()
        }
        _ => return Err(bad("DataType must be String, Number or Binary")),
    };
    if value.is_empty() {
        return Err(bad("the value must not be empty"));
    }
    Ok(Attribute { data_type, value })
}

/// Validates the attributes of an incoming message.
pub(crate) fn parse(
    attributes: BTreeMap<String, AttributeJson>,
) -> Result<BTreeMap<String, Attribute>, Error> {
    if attributes.len() > COUNT_MAX {
        let text = format!("a message must have at most {COUNT_MAX} attributes");
        return Err(Error::new(Kind::BadParameter, text));
    }

    let mut parsed = BTreeMap::new();
    for (name, json) in attributes {
        let attribute = parse_attribute(&name, json)?;
        parsed.insert(name, attribute);
    }
    Ok(parsed)
}

/// Whether AWS allows `name` as the name of a message attribute.
fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    let lower = name.to_ascii_lowercase();
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !(name.starts_with('.') || name.ends_with('.') || name.contains(".."))
        && !["aws.", "amazon."].iter().any(|prefix| lower.starts_with(prefix))
}

/// Converts attributes to record headers.
pub(crate) fn to_headers(attributes: &BTreeMap<String, Attribute>) -> Vec<Header> {
    attributes.iter().flat_map(|(name, attribute)| attribute.to_headers(name)).collect()
}

/// Returns the message attributes of `record` for whose names `wants` returns true. Of repeated
/// headers, the first wins.
pub(crate) fn from_record(
    record: &Record,
    wants: impl Fn(&str) -> bool,
) -> BTreeMap<String, Attribute> {
    let mut attributes = record.message_attributes();
    attributes.retain(|name, _| wants(name));
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum;

    fn json(data_type: &str, text: Option<&str>, binary: Option<&str>) -> AttributeJson {
        AttributeJson {
            data_type: data_type.to_owned(),
            string_value: text.map(str::to_owned),
            binary_value: binary.map(str::to_owned),
        }
    }

    /// The checksum was computed by another implementation.
    #[test]
    fn attributes_round_trip_through_headers() {
        let sent = BTreeMap::from([
            ("n".to_owned(), json("Number", Some("42"), None)),
            ("a".to_owned(), json("String", Some("é"), None)),
            ("b".to_owned(), json("Binary", None, Some("AAH/"))),
            ("c".to_owned(), json("String.json", Some("{}"), None)),
        ]);
        let parsed = parse(sent).unwrap();
        let sum = checksum::attributes_md5(&parsed);
        assert_eq!(sum.as_deref(), Some("bf3117fb06e6f59f262634e523ddab1b"));
        let record = Record { headers: to_headers(&parsed), ..Record::default() };
        assert_eq!(record.header("a").unwrap(), "é");
        assert_eq!(from_record(&record, |_| true), parsed);
        assert_eq!(from_record(&record, |name| name == "n").len(), 1);
        assert_eq!(checksum::attributes_md5(&BTreeMap::new()), None);
    }

    #[test]
    fn invalid_attributes_are_rejected() {
        let good = || json("String", Some("x"), None);
        for (name, json) in [
            ("", good()),
            ("a b", good()),
            ("a..b", good()),
            ("AWS.x", good()),
            (&"x".repeat(257), good()),
            ("a", json("", Some("x"), None)),
            ("a", json("String", None, Some("AAAA"))),
            ("a", json("String", Some(""), None)),
            ("a", json("Binary", None, Some("?"))),
        ] {
            let error = parse(BTreeMap::from([(name.to_owned(), json)])).unwrap_err();
            assert_eq!(error.kind, Kind::BadParameter, "{name}");
        }
        let many = (0..11).map(|number| (number.to_string(), good())).collect();
        assert!(parse(many).unwrap_err().text.contains("at most 10"));
    }

    #[test]
    fn headers_of_other_clients_are_attributes_too() {
        let headers = vec![
            Header::new("event", "push"),
            Header::new("event", "later"),
            Header::new("raw", vec![0xff]),
            Header::new("dlq-reason", "retry"),
        ];
        let found = from_record(&Record { headers, ..Record::default() }, |_| true);
        let types: Vec<_> = found
            .iter()
            .map(|(name, attribute)| (name.as_str(), attribute.data_type.as_str()))
            .collect();
        assert_eq!(types, [("event", "String"), ("raw", "Binary")]);
        assert_eq!(found["event"].value, "push");
    }
}
