//! Message attributes, stored as record headers.
//!
//! A `String` attribute is a plain header, so modules and other clients see what they expect. Any
//! other data type is stored in a second header, `sqs-type-NAME`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use logmill_model::{Header, Record};
use serde::{Deserialize, Serialize};

use crate::{Error, Kind};

const TYPE: &str = Header::SQS_TYPE_PREFIX;
/// The header that stores a delayed message's ID. Other message IDs are computed.
pub(crate) const MESSAGE_ID: &str = "sqs-message-id";
/// The trace context header.
pub(crate) const TRACE: &str = "sqs-trace";
/// The only system attribute that clients can send.
pub(crate) const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
/// Maximum attributes per message.
const COUNT_MAX: usize = 10;
/// Maximum length of a name or data type.
const NAME_BYTES_MAX: usize = 256;
const TEXT: &str = "String";
const BINARY: &str = "Binary";

/// An attribute of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attribute {
    pub(crate) data_type: String,
    pub(crate) value: Bytes,
}

/// The JSON form of an attribute.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AttributeJson {
    #[serde(default)]
    data_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    string_value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    binary_value: Option<String>,
}

impl Attribute {
    pub(crate) fn is_binary(&self) -> bool {
        self.data_type.split('.').next() == Some(BINARY)
    }

    fn parse(name: &str, json: AttributeJson) -> Result<Self, Error> {
        let bad = |reason: &str| Error::parameter("message attribute", name, reason);
        let AttributeJson { data_type, string_value, binary_value } = json;
        if data_type.len() > NAME_BYTES_MAX {
            return Err(bad("DataType is too long"));
        }
        let value: Bytes = match data_type.split('.').next() {
            Some(TEXT | "Number") => {
                string_value.ok_or_else(|| bad("StringValue is required"))?.into()
            }
            Some(BINARY) => {
                let text = binary_value.ok_or_else(|| bad("BinaryValue is required"))?;
                BASE64_STANDARD.decode(text).map_err(|_| bad("BinaryValue must be base64"))?.into()
            }
            _ => return Err(bad("DataType must be String, Number or Binary")),
        };
        if value.is_empty() {
            return Err(bad("the value must not be empty"));
        }
        Ok(Self { data_type, value })
    }

    pub(crate) fn to_json(&self) -> AttributeJson {
        let data_type = self.data_type.clone();
        match self.is_binary() {
            true => AttributeJson {
                data_type,
                binary_value: Some(BASE64_STANDARD.encode(&self.value)),
                string_value: None,
            },
            false => AttributeJson {
                data_type,
                string_value: Some(String::from_utf8_lossy(&self.value).into_owned()),
                binary_value: None,
            },
        }
    }
}

/// Validates the attributes of an incoming message.
pub(crate) fn parse(
    attributes: BTreeMap<String, AttributeJson>,
) -> Result<BTreeMap<String, Attribute>, Error> {
    if attributes.len() > COUNT_MAX {
        let text = format!("a message must have at most {COUNT_MAX} attributes");
        return Err(Error::new(Kind::BadParameter, text));
    }
    let parsed = attributes.into_iter().map(|(name, json)| {
        if !is_name(&name) {
            let hint =
                "use up to 256 characters from A-Z a-z 0-9 _ - . without a reserved AWS prefix";
            return Err(Error::parameter("message attribute name", format!("{name:?}"), hint));
        }
        let attribute = Attribute::parse(&name, json)?;
        Ok((name, attribute))
    });
    parsed.collect()
}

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
    let mut headers = Vec::new();
    for (name, Attribute { data_type, value }) in attributes {
        headers.push(Header::data(name.clone(), value.clone()));
        if data_type != TEXT {
            headers.push(Header::new(format!("{TYPE}{name}"), data_type.clone()));
        }
    }
    headers
}

/// Returns the attributes that `wants` selects by name. The first header of each name wins.
pub(crate) fn from_record(
    record: &Record,
    wants: impl Fn(&str) -> bool,
) -> BTreeMap<String, Attribute> {
    let mut attributes = BTreeMap::new();
    for Header { name, value, role } in &record.headers {
        if role.is_metadata(name)
            || value.is_empty()
            || !wants(name)
            || attributes.contains_key(name)
        {
            continue;
        }
        let data_type = record.control(&format!("{TYPE}{name}"));
        let data_type = data_type.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        let is_text = || std::str::from_utf8(value).is_ok();
        let default = || if is_text() { TEXT } else { BINARY }.to_owned();
        let attribute =
            Attribute { data_type: data_type.unwrap_or_else(default), value: value.clone() };
        attributes.insert(name.clone(), attribute);
    }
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
