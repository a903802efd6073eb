//! The properties of a message, as in section 4.2.6.1 of the AMQP 0-9-1 specification.
//!
//! They stay bytes. `amq-protocol` would sort and deduplicate the headers, change the tags of some types,
//! and reject a binary `correlation_id`.

use amq_protocol::frame::WriteContext;
use amq_protocol::types::AMQPValue;
use amq_protocol::types::generation::gen_value;
use amq_protocol::types::parsing::parse_value;
use logmill_model::amqp_properties::{COUNT, PRIORITY, TIMESTAMP, flag, split, split_sized};
pub(crate) use logmill_model::amqp_properties::{DELIVERY_MODE, HEADERS};

/// The position of a property.
pub(crate) const REPLY_TO: usize = 6;
pub(crate) const EXPIRATION: usize = 7;
pub(crate) const USER_ID: usize = 11;

/// The values of the properties by position, without their lengths.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Properties<'a>(pub(crate) [Option<&'a [u8]>; COUNT]);

/// An entry of a field table.
#[derive(Debug)]
pub(crate) struct Field<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) value: AMQPValue,
    /// The whole entry.
    pub(crate) encoded: &'a [u8],
}

fn put_sized(out: &mut Vec<u8>, value: &[u8], width: usize) {
    out.extend_from_slice(&(value.len() as u64).to_be_bytes()[8 - width..]);
    out.extend_from_slice(value);
}

impl<'a> Properties<'a> {
    /// Splits the flags and the property list; None if they are malformed.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        split(bytes).map(Self)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; 2];
        let mut flags = 0_u16;
        for (position, value) in self.0.iter().enumerate() {
            let Some(value) = value else { continue };
            flags |= flag(position);
            match position {
                HEADERS => put_sized(&mut out, value, 4),
                DELIVERY_MODE | PRIORITY | TIMESTAMP => out.extend_from_slice(value),
                _ => put_sized(&mut out, value, 1),
            }
        }
        out[..2].copy_from_slice(&flags.to_be_bytes());
        out
    }

    /// The headers in their order; None if they are malformed, or nested more than 64 levels deep.
    pub(crate) fn headers(&self) -> Option<Vec<Field<'a>>> {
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
}

/// Encodes an entry of a field table; None if AMQP cannot represent it.
pub(crate) fn encode_field(name: &str, value: &AMQPValue) -> Option<Vec<u8>> {
    let mut out = vec![u8::try_from(name.len()).ok()?];
    out.extend_from_slice(name.as_bytes());
    let written = gen_value(value)(WriteContext::from(Vec::<u8>::new()));
    out.extend_from_slice(&written.ok()?.write);
    Some(out)
}

/// A long string.
pub(crate) fn text(bytes: impl AsRef<[u8]>) -> AMQPValue {
    AMQPValue::LongString(bytes.as_ref().to_vec().into())
}

/// The bytes of a string or byte array.
pub(crate) fn as_bytes(value: &AMQPValue) -> Option<&[u8]> {
    match value {
        AMQPValue::LongString(text) => Some(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice()),
        _ => None,
    }
}

/// The value of an integer of any width.
pub(crate) fn as_integer(value: &AMQPValue) -> Option<i64> {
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
