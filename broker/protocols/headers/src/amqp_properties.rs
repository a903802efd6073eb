//! The properties of an AMQP message, as in section 4.2.6.1 of the AMQP 0-9-1 specification. A
//! record keeps them in the header [`AMQP_PROPERTIES`](logmill_model::Header::AMQP_PROPERTIES).
//!
//! The encoding is 16 bits of flags, which say which properties are present, followed by those
//! properties. A property's *position* is its index in the order of the specification.
//!
//! The properties are kept as bytes, because `amq-protocol` would sort and deduplicate the headers,
//! change the tags of some types, and reject a binary `correlation_id`.

use amq_protocol::frame::WriteContext;
use amq_protocol::types::AMQPValue;
use amq_protocol::types::generation::gen_value;
use amq_protocol::types::parsing::parse_value;
use serde_json::{Map, Value};

/// The number of properties that AMQP defines for a message.
pub const COUNT: usize = 14;
/// The position of the `headers` property, a field table.
pub const HEADERS: usize = 2;
/// The position of the `delivery_mode` property.
pub const DELIVERY_MODE: usize = 3;
/// The position of the `priority` property.
pub const PRIORITY: usize = 4;
/// The position of the `reply_to` property, the address for replies.
pub const REPLY_TO: usize = 6;
/// The position of the `expiration` property, the message's TTL.
pub const EXPIRATION: usize = 7;
/// The position of the `user_id` property, the publisher's name.
pub const USER_ID: usize = 11;

/// The name and encoding of the property at each position.
const LAYOUT: [(&str, Encoding); COUNT] = [
    ("content_type", Encoding::Text),
    ("content_encoding", Encoding::Text),
    ("headers", Encoding::Table),
    ("delivery_mode", Encoding::Number(1)),
    ("priority", Encoding::Number(1)),
    ("correlation_id", Encoding::Text),
    ("reply_to", Encoding::Text),
    ("expiration", Encoding::Text),
    ("message_id", Encoding::Text),
    ("timestamp", Encoding::Number(8)),
    ("type", Encoding::Text),
    ("user_id", Encoding::Text),
    ("app_id", Encoding::Text),
    ("cluster_id", Encoding::Text),
];

/// How a property is encoded. All numbers are big-endian.
#[derive(Clone, Copy)]
enum Encoding {
    /// A string, preceded by its length in one byte.
    Text,
    /// A field table, preceded by its length in four bytes.
    Table,
    /// An unsigned integer of this many bytes.
    Number(usize),
}

/// The encoded values of a message's properties by position, without length prefixes. `None` means
/// that a property is absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Properties<'a>(pub [Option<&'a [u8]>; COUNT]);

/// An entry of a field table.
#[derive(Debug)]
pub struct Field<'a> {
    /// The name of the entry, which may be any bytes.
    pub name: &'a [u8],
    /// The decoded value of the entry.
    pub value: AMQPValue,
    /// The whole entry as it was encoded, with both name and value.
    pub encoded: &'a [u8],
}

/// Returns the flag bit that says that the property at `position` is present.
fn flag(position: usize) -> u16 {
    0x8000 >> position
}

fn unsigned(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

/// Splits `bytes` into a value that is preceded by its length in `width` bytes, and the rest.
/// Returns `None` if the value is truncated.
fn split_sized(bytes: &[u8], width: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(width)?;
    rest.split_at_checked(usize::try_from(unsigned(length)).ok()?)
}

fn put_sized(out: &mut Vec<u8>, value: &[u8], width: usize) {
    out.extend_from_slice(&(value.len() as u64).to_be_bytes()[8 - width..]);
    out.extend_from_slice(value);
}

impl<'a> Properties<'a> {
    /// Parses the flags and the property list. Returns `None` if they are malformed.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (flags, mut rest) = bytes.split_first_chunk::<2>()?;
        let flags = u16::from_be_bytes(*flags);
        let mut properties = [None; COUNT];
        for position in (0..COUNT).filter(|position| flags & flag(*position) != 0) {
            let (value, after) = match LAYOUT[position].1 {
                Encoding::Text => split_sized(rest, 1)?,
                Encoding::Table => split_sized(rest, 4)?,
                Encoding::Number(width) => rest.split_at_checked(width)?,
            };
            properties[position] = Some(value);
            rest = after;
        }

        // The two lowest bits stand for no property, and must be zero.
        let is_valid = rest.is_empty() && flags.trailing_zeros() >= 2;
        is_valid.then_some(Self(properties))
    }

    /// Encodes the flags and the property list. Each string must have at most 255 bytes, and each
    /// number its exact width.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; 2];
        let mut flags = 0_u16;
        for (position, value) in self.0.iter().enumerate() {
            let Some(value) = value else { continue };
            flags |= flag(position);
            match LAYOUT[position].1 {
                Encoding::Text => put_sized(&mut out, value, 1),
                Encoding::Table => put_sized(&mut out, value, 4),
                Encoding::Number(_) => out.extend_from_slice(value),
            }
        }
        out[..2].copy_from_slice(&flags.to_be_bytes());
        out
    }

    /// Decodes the entries of the `headers` property, in their order. Returns `None` if they are
    /// malformed, or nested more than 64 levels deep.
    pub fn headers(&self) -> Option<Vec<Field<'a>>> {
        let mut rest = self.0[HEADERS].unwrap_or_default();
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let (name, after_name) = split_sized(rest, 1)?;
            let (after, value) = parse_value(after_name).ok()?;
            fields.push(Field { name, value, encoded: &rest[..rest.len() - after.len()] });
            rest = after;
        }
        Some(fields)
    }

    /// Converts the properties to a JSON object for people to read, which loses the exact types.
    /// Returns `None` if the headers are malformed.
    pub(crate) fn json(&self) -> Option<Value> {
        let mut object = Map::new();
        for ((name, encoding), value) in LAYOUT.into_iter().zip(self.0) {
            let Some(value) = value else { continue };
            let value: Value = match encoding {
                Encoding::Text => escaped(value).into(),
                Encoding::Table => {
                    let fields = self.headers()?;
                    fields
                        .iter()
                        .map(|field| (escaped(field.name), to_json(&field.value)))
                        .collect()
                }
                Encoding::Number(_) => unsigned(value).into(),
            };
            object.insert(name.to_owned(), value);
        }
        Some(Value::Object(object))
    }
}

/// Returns `bytes` unchanged if they are UTF-8, and otherwise with ASCII escapes.
fn escaped(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

fn to_json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Boolean(boolean) => Value::from(*boolean),
        AMQPValue::Float(number) => Value::from(*number),
        AMQPValue::Double(number) => Value::from(*number),
        AMQPValue::Timestamp(seconds) => Value::from(*seconds),
        // The library reads the signed mantissa as unsigned.
        AMQPValue::DecimalValue(decimal) => {
            Value::from(format!("{}e-{}", decimal.value.cast_signed(), decimal.scale))
        }
        AMQPValue::FieldArray(array) => array.as_slice().iter().map(to_json).collect(),
        AMQPValue::FieldTable(table) => {
            table.inner().iter().map(|(name, value)| (name.as_str(), to_json(value))).collect()
        }
        _ => match as_bytes(value) {
            Some(bytes) => Value::from(escaped(bytes)),
            None => as_integer(value).map_or(Value::Null, Value::from),
        },
    }
}

/// Encodes an entry of a field table. Returns `None` if AMQP cannot represent the name or the
/// value.
pub fn encode_field(name: &str, value: &AMQPValue) -> Option<Vec<u8>> {
    let mut out = vec![u8::try_from(name.len()).ok()?];
    out.extend_from_slice(name.as_bytes());
    let written = gen_value(value)(WriteContext::from(Vec::<u8>::new()));
    out.extend_from_slice(&written.ok()?.write);
    Some(out)
}

/// Wraps `bytes` in an AMQP long string.
pub fn text(bytes: impl AsRef<[u8]>) -> AMQPValue {
    AMQPValue::LongString(bytes.as_ref().to_vec().into())
}

/// Returns the bytes of a long string or byte array, or `None` for a value of another type.
pub fn as_bytes(value: &AMQPValue) -> Option<&[u8]> {
    match value {
        AMQPValue::LongString(text) => Some(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice()),
        _ => None,
    }
}

/// Returns the value of an integer of any width, or `None` for a value of another type.
pub fn as_integer(value: &AMQPValue) -> Option<i64> {
    match *value {
        AMQPValue::ShortShortInt(number) => Some(number.into()),
        AMQPValue::ShortShortUInt(number) => Some(number.into()),
        AMQPValue::ShortInt(number) => Some(number.into()),
        AMQPValue::ShortUInt(number) => Some(number.into()),
        AMQPValue::LongInt(number) => Some(number.into()),
        AMQPValue::LongUInt(number) => Some(number.into()),
        AMQPValue::LongLongInt(number) => Some(number),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMESTAMP: usize = 9;

    #[test]
    fn all_properties_survive_a_round_trip() {
        let mut properties = Properties([Some(b"\xff".as_slice()); COUNT]);
        properties.0[HEADERS] = Some(b"\x01aV".as_slice());
        properties.0[TIMESTAMP] = Some(b"12345678".as_slice());
        let encoded = properties.encode();
        assert_eq!(Properties::parse(&encoded), Some(properties));
        for end in 0..encoded.len() {
            assert_eq!(Properties::parse(&encoded[..end]), None);
        }
        assert_eq!(Properties::parse(b"\0\x01"), None);
        assert_eq!(Properties::parse(b"\0\0\0"), None);
    }

    #[test]
    fn deep_nesting_is_rejected() {
        let mut table = b"\x01a".to_vec();
        for inner in (0..20_000_u32).rev() {
            table.push(b'A');
            table.extend_from_slice(&(inner * 5).to_be_bytes());
        }
        let mut properties = Properties::default();
        properties.0[HEADERS] = Some(table.as_slice());
        assert!(properties.headers().is_none());
    }
}
