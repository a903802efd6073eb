//! Parses the records of a produce request. Pure: the request and the time are arguments.
//!
//! | content type | records |
//! |---|---|
//! | `application/x-ndjson` | one for each line, as JSON |
//! | `application/cloudevents+json`, `application/cloudevents-batch+json`, or headers `ce-…` | events (`cloud_events.rs`) |
//! | any other | one, whose value is the body |
//!
//! A *control header* is a record header that the broker acts on: `ttl`, `deliver-at` or
//! `idempotency-key`. A request can set one as an HTTP header, or in its query.

use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap};
use bytes::Bytes;
use logmill_model::limits::COMMIT_BYTES;
use logmill_model::{DeliverAt, Header, Pointer, Record, TTL_HEADER, Timestamp, strip_bom};
use logmill_wire::{ErrorCode, Fault, record_from_json};

use super::{IDEMPOTENCY_KEY, cloud_events, number, parameters};
use crate::Failure;
use crate::limits::{HTTP_LINES_MAX, HTTP_RECORDS_BYTES_MAX};

/// The trace context header, which is propagated to the records.
pub(super) const TRACE: &str = "traceparent";
/// The vendor-specific part of the trace context, which is propagated with it.
pub(super) const TRACE_STATE: &str = "tracestate";

/// A parsed produce request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Posted {
    pub(super) records: Vec<Record>,
    /// The explicit partition, if any.
    pub(super) partition: Option<u32>,
    /// Whether the body is a list, even one with a single record.
    pub(super) is_list: bool,
    /// A warning if a header in the query differs from a control header, such as `ttl`, only in
    /// letter case.
    pub(super) warning: Option<String>,
}

/// The format of a produce request's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The value of a single record.
    Value,
    /// NDJSON, with one record on each line.
    Lines,
    /// A binary-mode `CloudEvent`: the attributes are headers, and the body is the data.
    Event,
    /// A structured-mode `CloudEvent`, which is a JSON object.
    StructuredEvent,
    /// A JSON array of structured-mode `CloudEvents`.
    Events,
}

impl Form {
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let kind =
            headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        match kind.as_str() {
            "application/x-ndjson" => Self::Lines,
            "application/cloudevents+json" => Self::StructuredEvent,
            "application/cloudevents-batch+json" => Self::Events,
            _ if headers.contains_key(cloud_events::VERSION) => Self::Event,
            _ => Self::Value,
        }
    }

    /// The maximum size of a body in this format, for a topic that accepts values of up to
    /// `value_bytes_max` bytes.
    pub(super) fn bytes_max(self, value_bytes_max: usize) -> usize {
        match self {
            Self::Value | Self::Event => value_bytes_max,
            // JSON is larger than the records in it.
            Self::Lines | Self::StructuredEvent | Self::Events => {
                HTTP_RECORDS_BYTES_MAX.max(2 * value_bytes_max)
            }
        }
    }

    /// Whether a body in this format may hold several records.
    pub(super) fn is_list(self) -> bool {
        matches!(self, Self::Lines | Self::Events)
    }
}

/// The query parameters of a produce request.
#[derive(Debug, Default)]
pub(super) struct Parameters {
    partition: Option<u32>,
    key: Option<Bytes>,
    /// A JSON pointer to the record key in the body.
    key_from: Option<Pointer>,
    /// The headers to add to each record.
    pub(super) headers: Vec<Header>,
    pub(super) is_tombstone: bool,
}

impl Parameters {
    fn read(query: Option<&str>) -> Result<Self, Failure> {
        let mut read = Self::default();
        for (name, value) in parameters(query)? {
            match &*name {
                "partition" => read.partition = Some(number("partition", &value)?),
                "key" => read.key = Some(value.into_owned().into()),
                "key-from" => read.key_from = Some(value.parse()?),
                "header" => match value.split_once('=') {
                    Some((name, value)) if !name.is_empty() => {
                        read.headers.push(Header::new(Header::typed_name(name), value.to_owned()));
                    }
                    _ => {
                        return Err(Failure::bad(format!(
                            "invalid header {value:?}; use header=NAME=VALUE"
                        )));
                    }
                },
                "tombstone" => {
                    read.is_tombstone = match &*value {
                        "" | "true" | "1" => true,
                        "false" | "0" => false,
                        _ => {
                            return Err(Failure::bad(format!(
                                "invalid tombstone {value:?}; use true or false"
                            )));
                        }
                    }
                }
                _ => {
                    let text = format!(
                        "unknown parameter {name:?}; expected partition, key, key-from, header or tombstone"
                    );
                    return Err(Failure::bad(text));
                }
            }
        }

        if read.key.is_some() && read.key_from.is_some() {
            return Err(Failure::bad("key and key-from are mutually exclusive"));
        }
        Ok(read)
    }

    /// Adds the HTTP headers for a TTL and a delivery time to the record headers. Rejects a
    /// compressed body, and a control header that is given twice.
    fn with_headers(mut self, headers: &HeaderMap) -> Result<Self, Failure> {
        if let Some(encoding) =
            headers.get(CONTENT_ENCODING).filter(|encoding| *encoding != "identity")
        {
            return Err(Failure::bad(format!(
                "content-encoding {encoding:?} is not supported; send the body uncompressed"
            )));
        }

        for name in Header::CONTROLS {
            let in_query = self.headers.iter().filter(|header| header.name == name).count();
            if in_query + headers.get_all(name).iter().count() > 1 {
                return Err(Failure::bad(format!("duplicate header {name}")));
            }
        }

        for name in [TTL_HEADER, DeliverAt::HEADER] {
            self.headers.extend(
                headers.get(name).map(|value| Header::new(name, value.as_bytes().to_vec())),
            );
        }
        Ok(self)
    }
}

/// Returns the query parameters of a request, with the control headers among its HTTP headers,
/// including the idempotency key, added to the record headers.
pub(super) fn options(headers: &HeaderMap, query: Option<&str>) -> Result<Parameters, Failure> {
    let mut found = Parameters::read(query)?.with_headers(headers)?;
    let key = headers.get(IDEMPOTENCY_KEY);
    found.headers.extend(key.map(|key| Header::new(IDEMPOTENCY_KEY, key.as_bytes().to_vec())));
    Ok(found)
}

/// Parses the records of a produce request. `signed_key` is set for a webhook delivery to a topic
/// that takes record keys from the signed body; any other source of a key is then rejected or
/// ignored.
pub(super) fn read(
    headers: &HeaderMap,
    query: Option<&str>,
    body: &Bytes,
    signed_key: Option<&Pointer>,
    now: Timestamp,
) -> Result<Posted, Failure> {
    let form = Form::from_headers(headers);
    let parameters = Parameters::read(query)?.with_headers(headers)?;
    let mut records = match form {
        Form::Value if parameters.is_tombstone && !body.is_empty() => {
            return Err(Failure::bad("a tombstone has no value; send an empty body"));
        }
        Form::Value => {
            let value = (!parameters.is_tombstone).then(|| body.clone());
            vec![Record { value, ..Record::default() }]
        }
        Form::Event | Form::StructuredEvent if parameters.is_tombstone => {
            return Err(Failure::bad("a CloudEvent cannot be a tombstone"));
        }
        Form::Lines => lines(body)?,
        Form::Event => vec![cloud_events::binary(headers, body)?],
        Form::StructuredEvent => vec![cloud_events::structured(json_text(body)?)?],
        Form::Events => cloud_events::batch(json_text(body)?)?,
    };
    if records.is_empty() {
        return Err(Failure::bad("the request has no records"));
    }

    let idempotency_key =
        headers.get(IDEMPOTENCY_KEY).map(|value| Bytes::copy_from_slice(value.as_bytes()));
    if let Some(pointer) = signed_key
        && (parameters.partition.is_some()
            || parameters.key.is_some()
            || parameters.key_from.as_ref().is_some_and(|own| own != pointer))
    {
        return Err(Failure::bad(format!(
            "this topic takes the key of a webhook delivery from {pointer} in its body; remove key, key-from and partition from the URL"
        )));
    }
    let key = match signed_key.or(parameters.key_from.as_ref()) {
        Some(pointer) => extract_key(pointer, body)?,
        None => parameters.key.clone(),
    };

    let has_per_record_options = idempotency_key.is_some()
        || parameters.headers.iter().any(|header| header.name == IDEMPOTENCY_KEY)
        || key.is_some()
        || parameters.key_from.is_some()
        || parameters.is_tombstone;
    if form.is_list() && has_per_record_options {
        let text = "a list must set keys, tombstones and idempotency keys on each record; remove them from the request";
        return Err(Failure::bad(text));
    }

    let trace = headers.get(TRACE).map(|value| Bytes::copy_from_slice(value.as_bytes()));
    let states = headers.get_all(TRACE_STATE).iter().map(|value| value.as_bytes());
    let state = Bytes::from(states.collect::<Vec<_>>().join(&b','));
    let header_bytes: usize = parameters
        .headers
        .iter()
        .map(|header| size_of::<Header>() + header.name.len() + header.value.len())
        .sum();
    let trace_bytes = trace.as_ref().map_or(0, |trace| trace.len() + state.len());
    if (header_bytes + trace_bytes) * records.len() > COMMIT_BYTES {
        return Err(Failure::bad(
            "the request's headers are too large to add to each record; send fewer records",
        ));
    }

    for record in &mut records {
        if key.is_some() || signed_key.is_some() {
            record.key.clone_from(&key);
        }
        record.headers.extend(parameters.headers.iter().cloned());
        if let Some(key) = &idempotency_key {
            record.headers.retain(|header| header.name != IDEMPOTENCY_KEY);
            record.headers.push(Header::new(IDEMPOTENCY_KEY, key.clone()));
        }
        if let Some(trace) = &trace
            && record.header(TRACE).is_none()
        {
            record.headers.push(Header::new(TRACE, trace.clone()));
            if !state.is_empty() {
                record.headers.push(Header::new(TRACE_STATE, state.clone()));
            }
        }
        if record.create_ts == Timestamp::default() {
            record.create_ts = now;
        }
    }

    let warning = parameters.headers.iter().find_map(|header| Header::case_warning(&header.name));
    Ok(Posted { records, partition: parameters.partition, is_list: form.is_list(), warning })
}

/// Returns JSON text without its UTF-8 byte order mark, and rejects other encodings.
fn json_text(text: &[u8]) -> Result<&[u8], Failure> {
    strip_bom(text).map_err(|error| Failure::bad(format!("the body is {error}")))
}

/// Extracts the record key at `pointer` from a JSON body. Returns `None` if the key is missing or
/// null, as the command line does.
fn extract_key(pointer: &Pointer, body: &[u8]) -> Result<Option<Bytes>, Failure> {
    let found =
        serde_json::from_slice(json_text(body)?).and_then(|document| pointer.bytes(document));
    found.map_err(|error| Failure::bad(format!("key-from requires a JSON body: {error}")))
}

/// Parses an NDJSON body into records, skipping blank lines.
fn lines(body: &[u8]) -> Result<Vec<Record>, Failure> {
    let mut records = Vec::new();
    for (line, number) in body.split(|byte| *byte == b'\n').zip(1_u64..) {
        // Concatenated files have a byte order mark each.
        let line = json_text(line)?;
        if line.trim_ascii().is_empty() {
            continue;
        }
        if records.len() == HTTP_LINES_MAX {
            let text = format!("a request may have at most {HTTP_LINES_MAX} records");
            return Err(Fault::new(ErrorCode::BatchTooLarge, text).into());
        }
        let bad = |error| {
            Failure::bad(format!(
                "line {number} is not a valid record: {error}; application/x-ndjson has one JSON object on each line, and no array around them"
            ))
        };
        records.push(record_from_json(line).map_err(bad)?);
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    const NOW: Timestamp = Timestamp(9);

    fn headers(all: &[(&'static str, &str)]) -> HeaderMap {
        let header = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), value.parse().unwrap())
        };
        all.iter().map(header).collect()
    }

    fn read_all(
        all: &[(&'static str, &str)],
        query: &str,
        body: &'static str,
    ) -> Result<Posted, String> {
        read(&headers(all), Some(query), &Bytes::from_static(body.as_bytes()), None, NOW)
            .map_err(|failure| format!("{failure:?}"))
    }

    #[test]
    fn a_body_of_any_type_is_the_value_of_one_record() {
        let query = "key=a%20b&partition=3&header=event=push&header=x=%3D";
        let all = [("content-type", "application/json"), ("idempotency-key", "7")];
        let posted = read_all(&all, query, "{}").unwrap();
        let headers = vec![
            Header::new("event", "push"),
            Header::new("x", "="),
            Header::new("idempotency-key", "7"),
        ];
        let record =
            Record { key: Some("a b".into()), value: Some("{}".into()), headers, create_ts: NOW };
        assert_eq!(
            posted,
            Posted { records: vec![record], partition: Some(3), is_list: false, warning: None }
        );
        let pointed = read_all(&[], "key-from=/a/b", "{\"a\":{\"b\":\"o/r\"}}").unwrap();
        assert_eq!(pointed.records[0].key.as_deref(), Some(&b"o/r"[..]));
        assert_eq!(read_all(&[], "tombstone&key=k", "").unwrap().records[0].value, None);
        assert_eq!(read_all(&[], "", "").unwrap().records[0].value, Some(Bytes::new()));
    }

    #[test]
    fn records_inherit_the_request_trace_unless_they_have_one() {
        let all = [("content-type", "application/x-ndjson"), ("traceparent", "a")];
        let lines = "{\"value\":\"1\"}\n{\"value\":\"2\",\"headers\":[[\"traceparent\",\"b\"]]}";
        let posted = read_all(&all, "", lines).unwrap();
        let traces = posted.records.iter().map(|record| record.headers.clone());
        let expected = ["a", "b"].map(|trace| vec![Header::new("traceparent", trace)]);
        assert_eq!(traces.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn each_line_is_a_record() {
        let kind = ("content-type", "Application/X-NDJSON; charset=utf-8");
        let posted = read_all(
            &[kind],
            "header=a=b",
            "{\"value\":\"1\",\"key\":\"k\"}\r\n\n{\"value\":null,\"create_ts\":5}",
        )
        .unwrap();
        assert!(posted.is_list);
        assert_eq!(posted.records.len(), 2);
        assert_eq!(
            (posted.records[0].key.as_deref(), posted.records[0].create_ts),
            (Some(&b"k"[..]), NOW)
        );
        assert_eq!(
            (posted.records[1].value.as_deref(), posted.records[1].create_ts),
            (None, Timestamp(5))
        );
        assert_eq!(posted.records[1].headers, [Header::new("a", "b")]);
        for (all, query, body, expected) in [
            (&[kind][..], "", "{\"value\":\"1\"}\nx", "line 2"),
            (&[kind], "", "\n\n", "no records"),
            (&[kind], "", "[\n  {\"value\":\"1\"}\n]\n", "one JSON object on each line"),
            (&[kind], "", "{\n  \"value\": \"1\"\n}\n", "one JSON object on each line"),
            (&[kind], "key=k", "{\"value\":\"1\"}", "a list"),
            (&[kind, ("idempotency-key", "1")], "", "{\"value\":\"1\"}", "a list"),
            (&[], "partition=x", "", "invalid partition"),
            (&[], "partition=-1", "", "invalid partition"),
            (&[], "header=x", "", "NAME=VALUE"),
            (&[], "key-from=/a", "x", "JSON"),
            (&[], "kye=x", "", "unknown parameter"),
            (&[], "tombstone", "v", "no value"),
        ] {
            let error = read_all(all, query, body).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
