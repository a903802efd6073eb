//! The HTTP requests that modules make, and their encoding as records of the internal topic `_requests`.
//!
//! | part of the record | content |
//! |---|---|
//! | value | the body |
//! | headers `http-method`, `http-url` | the method and the URL |
//! | header `http-secret` | `NAME: PREFIX$SECRET`: a header with the value of a secret after a prefix |
//! | other headers | those of the request |
//!
//! So a request that failed can be read, and its body edited, like any other dead letter.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Error, Header, Output, Record, TopicName};

/// The name of the record header that holds a request's method.
const METHOD: &str = "http-method";
/// The name of the record header that holds a request's URL.
const URL: &str = "http-url";
/// The name of the record headers that each stand for a request header with a secret.
const SECRET: &str = "http-secret";

/// An HTTP request from a module.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpOutput {
    /// The HTTP method, such as `POST`.
    pub method: String,
    /// The URL to which the request is sent.
    pub url: String,
    /// The request's headers, as pairs of name and value.
    pub headers: Vec<(String, HttpHeaderValue)>,
    /// The request's body, which may be empty.
    pub body: Bytes,
}

/// The value of a request's header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HttpHeaderValue {
    /// A header value that the module provides literally.
    Text(Bytes),
    /// A header value that ends with one of the deployment's secrets. The broker inserts the secret
    /// when it sends the request.
    Secret {
        /// The text before the secret, such as `Bearer `.
        prefix: String,
        /// The name under which the secret was granted to the module.
        name: String,
    },
}

impl HttpOutput {
    /// The name of the header that identifies the record which has caused a stored request. The
    /// request's dead letter has it too. The request's own position cannot identify it, since that can
    /// change in a restore.
    pub const ORIGIN_HEADER: &'static str = "logmill-origin";

    /// The name of the header with the text from which a stored request's idempotency key derives.
    /// Without it, the key derives from the [origin](Self::ORIGIN_HEADER).
    pub const KEY_HEADER: &'static str = "logmill-key-source";

    /// The name of the header that a request's dead letter has if one of its tries may have reached
    /// the receiver.
    pub const MAY_HAVE_ARRIVED_HEADER: &'static str = "logmill-may-have-arrived";

    /// Returns whether the request of this dead letter may have reached its receiver in any of its
    /// tries.
    pub fn may_have_arrived(dead_letter: &Record) -> bool {
        dead_letter.control(Self::MAY_HAVE_ARRIVED_HEADER).is_some()
    }

    /// Builds the record key of a stored request from its `host` and the key of its `source`
    /// record, so that requests for the same key are sent in order.
    pub fn ordering_key(host: &[u8], source: &[u8]) -> Bytes {
        [host, b" ", source].concat().into()
    }

    /// Returns the key of the source record from an [ordering key](Self::ordering_key), or `None`
    /// if `key` is not one.
    pub fn source_key(key: &[u8]) -> Option<&[u8]> {
        let space = key.iter().position(|byte| *byte == b' ')?;
        Some(&key[space + 1..])
    }

    /// The name of the internal topic that stores the HTTP requests of modules.
    pub const TOPIC: &str = "_requests";

    /// Returns whether a header name starts with `http-`, in any case. Such names are reserved for
    /// the record encoding, and are not allowed in a request.
    pub fn is_reserved(name: &str) -> bool {
        name.get(..5).is_some_and(|start| start.eq_ignore_ascii_case("http-"))
    }

    /// Deserializes the name of the topic that an output goes to. Unlike the topics that clients
    /// name, it may be [`TOPIC`](Self::TOPIC).
    ///
    /// # Errors
    /// If the value is neither that name nor a valid topic name.
    pub fn deserialize_destination<'de, D: Deserializer<'de>>(
        source: D,
    ) -> Result<TopicName, D::Error> {
        match String::deserialize(source)?.as_str() {
            Self::TOPIC => Ok(TopicName::requests()),
            name => name.parse().map_err(serde::de::Error::custom),
        }
    }

    /// Returns the request's method and URL, separated by a space.
    pub fn line(&self) -> String {
        format!("{} {}", self.method, self.url)
    }

    /// Returns the request's method and its URL without the query, which often holds credentials.
    pub fn line_without_query(&self) -> String {
        format!("{} {}", self.method, self.url_without_query())
    }

    /// Returns the request's URL up to its query or fragment.
    pub fn url_without_query(&self) -> &str {
        self.url.split(['?', '#']).next().unwrap_or_default()
    }

    /// Returns the size of the request's method, URL and headers, in bytes. A secret counts with
    /// its name instead of its value.
    pub fn head_bytes(&self) -> usize {
        let mut bytes = self.method.len() + self.url.len();
        for (name, value) in &self.headers {
            bytes += name.len();
            bytes += match value {
                HttpHeaderValue::Text(text) => text.len(),
                HttpHeaderValue::Secret { prefix, name } => prefix.len() + name.len(),
            };
        }
        bytes
    }

    /// Encodes the request as an output of its module to the topic [`TOPIC`](Self::TOPIC).
    pub fn into_output(self) -> Output {
        let Self { method, url, headers, body } = self;
        let own = [Header::new(METHOD, method), Header::new(URL, url)];
        let headers = headers.into_iter().map(|(header, value)| match value {
            HttpHeaderValue::Text(value) => Header::data(header, value),
            HttpHeaderValue::Secret { prefix, name } => {
                Header::new(SECRET, format!("{header}: {prefix}${name}"))
            }
        });
        Output {
            topic: Some(Self::TOPIC.to_owned()),
            value: Some(body),
            headers: own.into_iter().chain(headers).collect(),
            ..Output::default()
        }
    }

    /// Decodes the request that a record of `_requests` holds.
    ///
    /// # Errors
    /// [`Error::RequestHeader`] if the header for the method, the URL or a secret is malformed.
    pub fn from_record(record: &Record) -> Result<Self, Error> {
        let body = record.value.clone().unwrap_or_default();
        let mut request = Self { body, ..Self::default() };
        for Header { name, value, .. } in
            record.headers.iter().filter(|header| !header.is_reserved())
        {
            let invalid = || Error::RequestHeader(name.clone());
            let text = || String::from_utf8(value.to_vec()).map_err(|_| invalid());
            match name.as_str() {
                METHOD => request.method = text()?,
                URL => request.url = text()?,
                SECRET => request.headers.push(parse_secret_header(&text()?).ok_or_else(invalid)?),
                _ => request.headers.push((name.clone(), HttpHeaderValue::Text(value.clone()))),
            }
        }
        Ok(request)
    }
}

/// Parses `NAME: PREFIX$SECRET` to the name and the value of a request header, or returns `None` if it is malformed.
fn parse_secret_header(text: &str) -> Option<(String, HttpHeaderValue)> {
    let (header, value) = text.split_once(": ")?;
    let (prefix, name) = value.rsplit_once('$')?;
    let value = HttpHeaderValue::Secret { prefix: prefix.to_owned(), name: name.to_owned() };
    Some((header.to_owned(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_round_trips_through_a_record() {
        let secret = |prefix: &str| HttpHeaderValue::Secret {
            prefix: prefix.to_owned(),
            name: "token".to_owned(),
        };
        let request = HttpOutput {
            method: "PUT".to_owned(),
            url: "https://example.com/a?b=$c".to_owned(),
            headers: vec![
                ("accept".to_owned(), HttpHeaderValue::Text("*/*".into())),
                ("authorization".to_owned(), secret("Bearer $a: ")),
                ("x-key".to_owned(), secret("")),
            ],
            body: "body".into(),
        };
        let Output { key, value, headers, .. } = request.clone().into_output();
        let record = Record { key, value, headers, ..Record::default() };
        assert_eq!(HttpOutput::from_record(&record), Ok(request));
        let bad = Record { headers: vec![Header::new("http-secret", "x")], ..Record::default() };
        assert!(HttpOutput::from_record(&bad).is_err());
        assert!(HttpOutput::is_reserved("HTTP-Url") && !HttpOutput::is_reserved("accept"));
    }
}
