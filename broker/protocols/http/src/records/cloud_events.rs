//! Converts `CloudEvents` of any content mode to records, following the Kafka binding's binary
//! mode: the value is the event data, each attribute is a `ce_NAME` header, and the data's media
//! type is the `content-type` header.
//!
//! The `partitionkey` attribute is the record key. `source` and `id` identify an event uniquely, so
//! together they form the idempotency key.

use std::borrow::Cow;
use std::collections::BTreeMap;

use axum::http::header::{CONTENT_TYPE, HeaderMap};
use bytes::Bytes;
use logmill_model::{Header, Record};
use percent_encoding::percent_decode;
use serde_json::value::RawValue;

use super::IDEMPOTENCY_KEY;
use crate::Failure;

/// The HTTP header whose presence identifies a binary-mode event.
pub(super) const VERSION: &str = "ce-specversion";
/// The attributes that every event must have.
const REQUIRED: [&str; 4] = ["id", "source", "specversion", "type"];
const PARTITION_KEY: &str = "partitionkey";
const DATA_CONTENT_TYPE: &str = "datacontenttype";

/// The attributes of an event, as text.
type Attributes<'a> = BTreeMap<Cow<'a, str>, String>;

/// Whether a record header with this name, in any letter case, holds a `CloudEvents` attribute.
pub(super) fn is_attribute_header(name: &str) -> bool {
    name.get(..3).is_some_and(|prefix| prefix.eq_ignore_ascii_case("ce_"))
}

/// Parses a binary-mode event: attributes are headers, and the data is the body.
pub(super) fn binary(headers: &HeaderMap, body: &Bytes) -> Result<Record, Failure> {
    let mut attributes = Attributes::new();
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix("ce-") else { continue };
        let value = percent_decode(value.as_bytes()).decode_utf8();
        let value = value.map_err(|_| bad(format!("attribute {name} must be UTF-8")))?;
        if attributes.insert(name.into(), value.into_owned()).is_some() {
            return Err(bad(format!("duplicate attribute {name}")));
        }
    }
    let kind = headers.get(CONTENT_TYPE).map(|value| Bytes::copy_from_slice(value.as_bytes()));
    record(attributes, kind, Some(body.clone()))
}

/// Parses a structured-mode event, which is a JSON object.
pub(super) fn structured(body: &[u8]) -> Result<Record, Failure> {
    event(serde_json::from_slice(body).map_err(|error| bad(error.to_string()))?)
}

/// Parses a JSON array of events.
pub(super) fn batch(body: &[u8]) -> Result<Vec<Record>, Failure> {
    let events: Vec<Members<'_>> =
        serde_json::from_slice(body).map_err(|error| bad(error.to_string()))?;
    events.into_iter().map(event).collect()
}

/// The members of a structured-mode event's JSON object, with unparsed values.
type Members<'a> = BTreeMap<String, &'a RawValue>;

/// Converts a structured-mode event to a record. Members that are `null` count as absent.
fn event(mut members: Members<'_>) -> Result<Record, Failure> {
    members.retain(|_, value| value.get() != "null");
    let text = |value: &RawValue| serde_json::from_str::<String>(value.get()).ok();
    for name in REQUIRED.into_iter().chain([DATA_CONTENT_TYPE]) {
        if members.get(name).is_some_and(|value| text(value).is_none()) {
            return Err(bad(format!("attribute {name} must be a string")));
        }
    }

    let kind = members.remove(DATA_CONTENT_TYPE).and_then(text);
    let data = match (members.remove("data"), members.remove("data_base64")) {
        (None, None) => None,
        (Some(data), None) => Some(match text(data) {
            // Non-JSON data is stored as the unquoted string.
            Some(text) if !kind.as_deref().is_none_or(is_json) => text.into(),
            _ => Bytes::copy_from_slice(data.get().as_bytes()),
        }),
        (None, Some(data)) => {
            let json = format!("{{\"base64\":{}}}", data.get());
            let bytes = serde_json::from_str::<logmill_wire::BytesJson>(&json);
            Some(bytes.map_err(|error| bad(format!("data_base64: {error}")))?.0)
        }
        (Some(_), Some(_)) => {
            return Err(bad("data and data_base64 are mutually exclusive".to_owned()));
        }
    };

    let kind = kind.map(Bytes::from);
    let kind = kind.or_else(|| data.as_ref().map(|_| Bytes::from_static(b"application/json")));

    let attribute = |(name, value): (String, &RawValue)| {
        let value = text(value).unwrap_or_else(|| value.get().to_owned());
        (name.into(), value)
    };
    record(members.into_iter().map(attribute).collect(), kind, data)
}

fn is_json(kind: &str) -> bool {
    let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    kind.ends_with("/json") || kind.ends_with("+json")
}

/// Validates the attributes of an event, and builds its record. `kind` is the media type of
/// `value`.
fn record(
    mut attributes: Attributes<'_>,
    kind: Option<Bytes>,
    value: Option<Bytes>,
) -> Result<Record, Failure> {
    for name in REQUIRED {
        if attributes.get(name).is_none_or(String::is_empty) {
            return Err(bad(format!("attribute {name} is missing")));
        }
    }
    let version = &attributes["specversion"];
    if version != "1.0" {
        return Err(bad(format!("specversion must be 1.0, got {version}")));
    }
    let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    if let Some(name) = attributes.keys().find(|name| !is_name(name)) {
        return Err(bad(format!("attribute {name:?} must contain only a-z and 0-9")));
    }

    let key = attributes.remove(PARTITION_KEY).map(Bytes::from);
    let source = &attributes["source"];
    // The idempotency key is `SOURCE ID`, which is unambiguous because a valid source has no
    // spaces. A source with spaces is prefixed with a space and its length.
    let prefix = if source.contains(' ') { format!(" {} ", source.len()) } else { String::new() };
    let idempotency_key = format!("{prefix}{source} {}", attributes["id"]);

    let mut headers: Vec<Header> = attributes
        .into_iter()
        .map(|(name, value)| Header::new(format!("ce_{name}"), value))
        .collect();
    headers.extend(kind.map(|kind| Header::new("content-type", kind)));
    headers.push(Header::new(IDEMPOTENCY_KEY, idempotency_key));
    Ok(Record { key, value, headers, ..Record::default() })
}

fn bad(reason: String) -> Failure {
    Failure::bad(format!("not a CloudEvent: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expected(value: &'static str, kind: &'static str) -> Record {
        let headers =
            [("ce_id", "1"), ("ce_source", "/s"), ("ce_specversion", "1.0"), ("ce_type", "t é")];
        let mut headers = headers.map(|(name, value)| Header::new(name, value)).to_vec();
        headers.extend([Header::new("content-type", kind), Header::new("idempotency-key", "/s 1")]);
        Record { key: Some("k".into()), value: Some(value.into()), headers, ..Record::default() }
    }

    #[test]
    fn all_forms_of_an_event_are_the_same_record() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("ce-id", "1"),
            ("ce-source", "/s"),
            ("ce-specversion", "1.0"),
            ("ce-type", "t%20%C3%A9"),
            ("ce-partitionkey", "k"),
            ("content-type", "application/json"),
            ("user-agent", "curl"),
        ] {
            headers.insert(name, value.parse().unwrap());
        }
        let json = |data: &str| {
            format!(
                r#"{{"specversion":"1.0","id":"1","source":"/s","type":"t é","partitionkey":"k","subject":null,{data}}}"#
            )
        };
        let object = expected(r#"{"a": 1.0}"#, "application/json");
        assert_eq!(binary(&headers, &r#"{"a": 1.0}"#.into()).unwrap(), object);
        let event = json(r#""data":{"a": 1.0}"#);
        assert_eq!(structured(event.as_bytes()).unwrap(), object);
        let list = format!("[{event},{event}]");
        assert_eq!(batch(list.as_bytes()).unwrap(), [object.clone(), object]);
        for (data, record) in [
            (r#""data":"x","datacontenttype":"text/plain""#, expected("x", "text/plain")),
            (r#""data":"x""#, expected("\"x\"", "application/json")),
            (r#""data_base64":"eA==","datacontenttype":"image/png""#, expected("x", "image/png")),
        ] {
            assert_eq!(structured(json(data).as_bytes()).unwrap(), record);
        }
    }

    #[test]
    fn distinct_events_have_distinct_idempotency_keys() {
        let events =
            [("a", "b c d"), ("a b", "c d"), ("a b c", "d"), ("a%20b", "c d"), ("3", "a b c d")];
        let keys = events.map(|(source, id)| {
            let event =
                format!(r#"{{"specversion":"1.0","type":"t","source":"{source}","id":"{id}"}}"#);
            structured(event.as_bytes()).unwrap().headers.pop().unwrap().value
        });
        assert_eq!(keys[0], "a b c d");
        assert_eq!(std::collections::BTreeSet::from(keys).len(), events.len());
    }

    #[test]
    fn invalid_events_are_rejected() {
        for (bad, expected) in [
            ("[]", "not a CloudEvent"),
            (r#"{"specversion":"1.0","id":"1","type":"t"}"#, "source is missing"),
            (r#"{"specversion":"1.0","id":{},"type":"t","source":"s"}"#, "id must be a string"),
            (
                r#"{"specversion":"1.0","id":"1","type":"t","source":"s","datacontenttype":1}"#,
                "datacontenttype must be a string",
            ),
            (r#"{"specversion":"0.3","id":"1","type":"t","source":"s"}"#, "0.3"),
            (r#"{"specversion":"1.0","id":"1","type":"t","source":"s","A-b":"1"}"#, "A-b"),
            (
                r#"{"specversion":"1.0","id":"1","type":"t","source":"s","data_base64":"%"}"#,
                "base64",
            ),
            (
                r#"{"specversion":"1.0","id":"1","type":"t","source":"s","data":1,"data_base64":""}"#,
                "mutually exclusive",
            ),
        ] {
            let text = format!("{:?}", structured(bad.as_bytes()).unwrap_err());
            assert!(text.contains(expected), "{text}");
        }
    }
}
