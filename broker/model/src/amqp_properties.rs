//! The header in which a record keeps the properties of an AMQP message, as in section 4.2.6.1 of the
//! AMQP 0-9-1 specification.

use serde_json::{Map, Value};

/// The name of the header.
pub const HEADER: &str = "amqp-properties";
/// The number of properties.
pub const COUNT: usize = 14;
/// The position of the table of headers.
pub const HEADERS: usize = 2;
/// The position of the delivery mode, one byte.
pub const DELIVERY_MODE: usize = 3;
/// The position of the priority, one byte.
pub const PRIORITY: usize = 4;
/// The position of the timestamp, eight bytes.
pub const TIMESTAMP: usize = 9;

const NAMES: [&str; COUNT] = [
    "content_type",
    "content_encoding",
    "headers",
    "delivery_mode",
    "priority",
    "correlation_id",
    "reply_to",
    "expiration",
    "message_id",
    "timestamp",
    "type",
    "user_id",
    "app_id",
    "cluster_id",
];
/// The deepest nesting of tables and arrays that is shown.
const DEPTH_MAX: usize = 64;

/// The bit that marks the property at a position below [`COUNT`] as present.
pub fn flag(position: usize) -> u16 {
    0x8000 >> position
}

/// Splits off a value that follows its big-endian length of `width` bytes; `None` if it is truncated.
pub fn split_sized(bytes: &[u8], width: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(width)?;
    rest.split_at_checked(usize::try_from(unsigned(length)).ok()?)
}

/// Splits the header into the properties by position, without their lengths; `None` if it is malformed.
pub fn split(bytes: &[u8]) -> Option<[Option<&[u8]>; COUNT]> {
    let (flags, mut rest) = bytes.split_first_chunk::<2>()?;
    let flags = u16::from_be_bytes(*flags);
    let mut properties = [None; COUNT];
    for position in (0..COUNT).filter(|position| flags & flag(*position) != 0) {
        let (value, after) = match position {
            HEADERS => split_sized(rest, 4)?,
            DELIVERY_MODE | PRIORITY => rest.split_at_checked(1)?,
            TIMESTAMP => rest.split_at_checked(8)?,
            _ => split_sized(rest, 1)?,
        };
        properties[position] = Some(value);
        rest = after;
    }
    (rest.is_empty() && flags.trailing_zeros() >= 2).then_some(properties)
}

/// The properties as a JSON object for people to read, which loses their exact types; `None` if they are
/// malformed.
pub(crate) fn to_json(bytes: &[u8]) -> Option<Value> {
    let mut object = Map::new();
    for (position, (name, value)) in NAMES.into_iter().zip(split(bytes)?).enumerate() {
        let Some(value) = value else { continue };
        let value = match position {
            HEADERS => table(value, DEPTH_MAX)?,
            DELIVERY_MODE | PRIORITY | TIMESTAMP => Value::from(unsigned(value)),
            _ => Value::from(text(value)),
        };
        object.insert(name.to_owned(), value);
    }
    Some(Value::Object(object))
}

fn unsigned(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn text(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

fn table(mut rest: &[u8], depth: usize) -> Option<Value> {
    let mut object = Map::new();
    while !rest.is_empty() {
        let (name, after_name) = split_sized(rest, 1)?;
        let (value, after) = field(after_name, depth)?;
        object.insert(text(name), value);
        rest = after;
    }
    Some(Value::Object(object))
}

fn array(mut rest: &[u8], depth: usize) -> Option<Value> {
    let mut values = Vec::new();
    while !rest.is_empty() {
        let (value, after) = field(rest, depth)?;
        values.push(value);
        rest = after;
    }
    Some(Value::Array(values))
}

/// Splits off a value with one of RabbitMQ's type tags.
fn field(bytes: &[u8], depth: usize) -> Option<(Value, &[u8])> {
    let (&tag, rest) = bytes.split_first()?;
    let (bytes, rest) = match tag {
        b'V' => rest.split_at_checked(0)?,
        b't' | b'b' | b'B' => rest.split_at_checked(1)?,
        b's' | b'U' | b'u' => rest.split_at_checked(2)?,
        b'I' | b'i' | b'f' => rest.split_at_checked(4)?,
        b'D' => rest.split_at_checked(5)?,
        b'l' | b'L' | b'd' | b'T' => rest.split_at_checked(8)?,
        b'S' | b'x' | b'A' | b'F' => split_sized(rest, 4)?,
        _ => return None,
    };
    let value = match tag {
        b'V' => Value::Null,
        b't' => Value::from(unsigned(bytes) != 0),
        b'B' | b'u' | b'i' | b'T' => Value::from(unsigned(bytes)),
        b'f' => Value::from(f32::from_be_bytes(bytes.try_into().ok()?)),
        b'd' => Value::from(f64::from_be_bytes(bytes.try_into().ok()?)),
        b'D' => Value::from(format!("{}e-{}", unsigned(&bytes[1..]), bytes[0])),
        b'S' | b'x' => Value::from(text(bytes)),
        b'A' => array(bytes, depth.checked_sub(1)?)?,
        b'F' => table(bytes, depth.checked_sub(1)?)?,
        _ => {
            let unused_bits = 64 - 8 * bytes.len();
            Value::from(((unsigned(bytes) << unused_bits) as i64) >> unused_bits)
        }
    };
    Some((value, rest))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn properties_read_as_json() {
        let bytes = b"\xb0\0\x01t\0\0\0\x11\x01xA\0\0\0\x0aF\0\0\0\x05\x01ns\xff\xfe\x02";
        let expected =
            json!({"content_type": "t", "headers": {"x": [{"n": -2}]}, "delivery_mode": 2});
        assert_eq!(to_json(bytes), Some(expected));
        for end in 0..bytes.len() {
            assert_eq!(to_json(&bytes[..end]), None);
        }
    }

    #[test]
    fn deep_nesting_is_not_followed() {
        let mut bytes = Vec::new();
        for inner in (0..20_000_u32).rev() {
            bytes.push(b'A');
            bytes.extend_from_slice(&(inner * 5).to_be_bytes());
        }
        assert_eq!(field(&bytes, DEPTH_MAX), None);
    }
}
