//! Decodes the binary headers of records, for the AMQP listener, the console and the command line.
//!
//! This is not part of the model, because client applications would then depend on an AMQP library.

#![forbid(unsafe_code)]

pub mod amqp_properties;

use bytes::Bytes;
use logmill_model::{DeathHistory, Header, Timer, format_entry_name};

use crate::amqp_properties::Properties;

/// Returns a header's value in a form for people to read. A valid [death history](DeathHistory) or
/// valid [AMQP properties](Properties) are decoded to text, the name of a timer is
/// [made readable](format_entry_name), and any other value is returned unchanged. The result may
/// contain control characters.
#[must_use]
pub fn readable_value(header: &Header) -> Bytes {
    let text = if header.is_control(DeathHistory::HEADER) {
        DeathHistory::decode(&header.value).map(|history| history.to_string())
    } else if header.is_control(Header::AMQP_PROPERTIES) {
        let json = Properties::parse(&header.value).and_then(|properties| properties.json());
        json.map(|json| json.to_string())
    } else if header.name == Timer::NAME_HEADER {
        std::str::from_utf8(&header.value).ok().map(format_entry_name)
    } else {
        None
    };
    text.map_or_else(|| header.value.clone(), Bytes::from)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn readable(properties: &[u8]) -> Bytes {
        readable_value(&Header::new(Header::AMQP_PROPERTIES, properties.to_vec()))
    }

    fn as_json(properties: &[u8]) -> Value {
        serde_json::from_slice(&readable(properties)).unwrap()
    }

    #[test]
    fn properties_read_as_json() {
        let bytes = b"\xb0\0\x01t\0\0\0\x11\x01xA\0\0\0\x0aF\0\0\0\x05\x01ns\xff\xfe\x02";
        let expected =
            json!({"content_type": "t", "headers": {"x": [{"n": -2}]}, "delivery_mode": 2});
        assert_eq!(as_json(bytes), expected);
        for end in 0..bytes.len() {
            assert_eq!(readable(&bytes[..end]), bytes[..end].to_vec());
        }
    }

    #[test]
    fn the_timer_of_a_window_has_a_readable_name() {
        let header = Header::new(Timer::NAME_HEADER, "week/00000001485752400000");
        assert_eq!(readable_value(&header), "week/2017-01-30T05:00:00Z");
    }

    #[test]
    fn a_decimal_keeps_its_sign() {
        let bytes = b"\x20\0\0\0\0\x08\x01dD\x01\xff\xff\xff\xfb";
        assert_eq!(as_json(bytes), json!({"headers": {"d": "-5e-1"}}));
    }
}
