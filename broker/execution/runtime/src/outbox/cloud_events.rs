//! Converts the `CloudEvents` attributes of a record, which are headers as in the Kafka binding, to
//! the binary content mode of the [HTTP
//! binding](https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/http-protocol-binding.md).
//! Performs no IO.

use http::header::{CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue};
use logmill_model::Record;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// The ASCII characters that the HTTP binding requires to be percent-encoded, in addition to all
/// non-ASCII ones.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
const PARTITION_KEY: &str = "partitionkey";

/// Returns the HTTP headers for a record's `CloudEvents` attributes. The record's key becomes the
/// attribute `partitionkey`, since that is where the broker keeps it for an event that was posted
/// to it.
pub(super) fn headers(record: &Record) -> HeaderMap {
    let attributes = record.headers.iter().filter_map(|header| {
        let name = header.name.strip_prefix("ce_").filter(|name| is_attribute(name))?;
        Some((name, &header.value[..]))
    });
    let key = record.key.as_deref().filter(|key| {
        record.header("ce_specversion").is_some()
            && !key.is_empty()
            && std::str::from_utf8(key).is_ok()
    });

    let mut headers = HeaderMap::new();
    // An explicit `partitionkey` replaces the key.
    for (name, value) in key.map(|key| (PARTITION_KEY, key)).into_iter().chain(attributes) {
        let header = match name {
            "datacontenttype" => Some(CONTENT_TYPE).zip(HeaderValue::from_bytes(value).ok()),
            _ => {
                let value = HeaderValue::try_from(percent_encode(value, ENCODED).to_string());
                HeaderName::try_from(format!("ce-{name}")).ok().zip(value.ok())
            }
        };
        if let Some((name, value)) = header {
            headers.insert(name, value);
        }
    }
    headers
}

/// Whether `name` is a valid name of a `CloudEvents` attribute.
fn is_attribute(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use logmill_model::Header;

    use super::*;

    #[test]
    fn attributes_are_percent_encoded_and_other_headers_are_not_forwarded() {
        let stored = [
            ("ce_specversion", "1.0"),
            // The example of the binding.
            ("ce_subject", "Euro € 😀"),
            ("ce_source", "/a%\"\r\nhost:b"),
            ("ce_datacontenttype", "text/xml; charset=utf-8"),
            ("ce_no attribute", "x"),
            ("authorization", "x"),
        ];
        let stored = stored.map(|(name, value)| Header::new(name, value)).to_vec();
        let record = Record { key: Some("k".into()), headers: stored, ..Record::default() };
        let sent = headers(&record);
        assert_eq!(sent["ce-subject"], "Euro%20%E2%82%AC%20%F0%9F%98%80");
        assert_eq!(sent["ce-source"], "/a%25%22%0D%0Ahost:b");
        assert_eq!(sent["content-type"], "text/xml; charset=utf-8");
        assert_eq!(sent["ce-partitionkey"], "k");
        assert_eq!(sent.len(), 5, "{sent:?}");
        assert!(headers(&Record { headers: Vec::new(), ..record }).is_empty(), "not an event");
    }
}
