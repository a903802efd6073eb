//! The message attributes and IDs that the SQS and SNS APIs have in common.
//!
//! A `String` attribute is a plain header, so modules and other clients see what they expect. Any
//! other data type is stored in a second header, `sqs-type-NAME`.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{Header, Record};

/// The data type and value of an SQS or SNS message attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageAttribute {
    /// The data type: `String`, `Number` or `Binary`, optionally followed by a dot and a custom
    /// label.
    pub data_type: String,
    /// The value of the attribute, which is never empty.
    pub value: Bytes,
}

impl MessageAttribute {
    /// The data type of an attribute that holds text.
    pub const TEXT: &str = "String";
    /// The data type of an attribute that holds arbitrary bytes.
    pub const BINARY: &str = "Binary";

    /// Returns whether the attribute's data type is `Binary`, with or without a label.
    pub fn is_binary(&self) -> bool {
        self.data_type.split('.').next() == Some(Self::BINARY)
    }

    /// Returns how many bytes the attribute with this `name` counts toward the size limit of a
    /// message.
    pub fn bytes(&self, name: &str) -> usize {
        name.len() + self.data_type.len() + self.value.len()
    }

    /// Returns the headers that store the attribute under `name`: its value, and its data type
    /// unless that is `String`.
    pub fn to_headers(&self, name: &str) -> impl Iterator<Item = Header> + use<> {
        let data_type = (self.data_type != Self::TEXT).then(|| {
            Header::new(format!("{}{name}", Header::ATTRIBUTE_TYPE_PREFIX), self.data_type.clone())
        });
        std::iter::once(Header::data(name, self.value.clone())).chain(data_type)
    }
}

impl Record {
    /// Returns the record's headers as message attributes by name, without the broker's metadata
    /// and without empty values. If a name repeats, the first header counts.
    pub fn message_attributes(&self) -> BTreeMap<String, MessageAttribute> {
        let mut attributes = BTreeMap::new();
        for Header { name, value, role } in &self.headers {
            if role.is_metadata(name) || value.is_empty() || attributes.contains_key(name) {
                continue;
            }
            let data_type = match self.control(&format!("{}{name}", Header::ATTRIBUTE_TYPE_PREFIX))
            {
                Some(bytes) => String::from_utf8_lossy(bytes).into_owned(),
                None if std::str::from_utf8(value).is_ok() => MessageAttribute::TEXT.to_owned(),
                None => MessageAttribute::BINARY.to_owned(),
            };
            attributes.insert(name.clone(), MessageAttribute { data_type, value: value.clone() });
        }
        attributes
    }
}

/// Formats the first 16 bytes as a version 8 (custom) UUID.
///
/// # Panics
/// If `bytes` has fewer than 16 bytes.
pub fn as_uuid(bytes: &[u8]) -> String {
    let mut digits = hex::encode(&bytes[..16]);
    digits.replace_range(12..13, "8");
    digits.replace_range(16..17, "8");
    let parts = [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]];
    parts.join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_native_header_with_the_amqp_prefix_is_an_attribute_unless_it_is_metadata() {
        let headers =
            vec![Header::new("amqp-source", "a"), Header::new(Header::AMQP_EXCHANGE, "x")];
        let record = Record { headers, ..Record::default() };
        assert_eq!(record.message_attributes().into_keys().collect::<Vec<_>>(), ["amqp-source"]);
    }
}
