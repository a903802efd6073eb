//! The properties of an AMQP message, as in section 4.2.6.1 of the AMQP 0-9-1 specification. A record keeps
//! them in the header [`AMQP_PROPERTIES`](logmill_model::Header::AMQP_PROPERTIES).
//!
//! They stay bytes. `amq-protocol` would sort and deduplicate the headers, change the tags of some types,
//! and reject a binary `correlation_id`.

use amq_protocol::frame::WriteContext;
use amq_protocol::types::AMQPValue;
use amq_protocol::types::generation::gen_value;
use amq_protocol::types::parsing::parse_value;
use serde_json::{Map, Value};

/// The number of properties.
pub const COUNT: usize = 14;
/// The position of the table of headers.
pub const HEADERS: usize = 2;
/// The position of the delivery mode.
pub const DELIVERY_MODE: usize = 3;
/// The position of the priority.
pub const PRIORITY: usize = 4;
/// The position of the address for replies.
pub const REPLY_TO: usize = 6;
/// The position of the TTL.
pub const EXPIRATION: usize = 7;
/// The position of the publisher's name.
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
    /// It follows its length of one byte.
    Text,
    /// It follows its length of four bytes.
    Table,
    /// It has this many bytes.
    Number(usize),
}

/// The values of the properties by position, without their lengths.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Properties<'a>(pub [Option<&'a [u8]>; COUNT]);

/// An entry of a field table.
#[derive(Debug)]
pub struct Field<'a> {
    /// Its name, which may be any bytes.
    pub name: &'a [u8],
    /// Its value.
    pub value: AMQPValue,
    /// The whole entry.
    pub encoded: &'a [u8],
}

/// The bit that marks the property at a position as present.
fn flag(position: usize) -> u16 {
    0x8000 >> position
}

fn unsigned(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

/// Splits off a value that follows its length of `width` bytes; None if it is truncated.
fn split_sized(bytes: &[u8], width: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(width)?;
    rest.split_at_checked(usize::try_from(unsigned(length)).ok()?)
}

fn put_sized(out: &mut Vec<u8>, value: &[u8], width: usize) {
    out.extend_from_slice(&(value.len() as u64).to_be_bytes()[8 - width..]);
    out.extend_from_slice(value);
}

impl<'a> Properties<'a> {
    /// Splits the flags and the property list; None if they are malformed.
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
        (rest.is_empty() && flags.trailing_zeros() >= 2).then_some(Self(properties))
    }

    /// The flags and the property list. A text must have at most 255 bytes, and a number its exact width.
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

    /// The headers in their order; None if they are malformed, or nested more than 64 levels deep.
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

    /// A JSON object for people to read, which loses the exact types; None if the headers are malformed.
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

/// Text as it is, and other bytes with escapes.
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

/// Encodes an entry of a field table; None if AMQP cannot represent it.
pub fn encode_field(name: &str, value: &AMQPValue) -> Option<Vec<u8>> {
    let mut out = vec![u8::try_from(name.len()).ok()?];
    out.extend_from_slice(name.as_bytes());
    let written = gen_value(value)(WriteContext::from(Vec::<u8>::new()));
    out.extend_from_slice(&written.ok()?.write);
    Some(out)
}

/// A long string.
pub fn text(bytes: impl AsRef<[u8]>) -> AMQPValue {
    AMQPValue::LongString(bytes.as_ref().to_vec().into())
}

/// The bytes of a string or byte array.
pub fn as_bytes(value: &AMQPValue) -> Option<&[u8]> {
    match value {
        AMQPValue::LongString(text) => Some(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice()),
        _ => None,
    }
}

/// The value of an integer of any width.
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
