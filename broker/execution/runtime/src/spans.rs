//! The tracing spans that the broker reports for a traced record: one for producing it, and one for
//! each attempt at it, whose outputs continue the trace.
//!
//! A record is traced if it has a [`traceparent`](https://www.w3.org/TR/trace-context/) header.
//! Without a tracer, the only cost is checking an `Option`.

use std::time::Duration;

use logmill_model::{DeploymentName, Header, Offset, Record, Timestamp, TopicName};

/// The name of the header that has a record's trace ID and parent span.
pub const HEADER: &str = "traceparent";
/// The name of the header with the vendor-specific part of a trace context.
pub const STATE_HEADER: &str = "tracestate";
/// The maximum size of a trace header that is forwarded, in bytes. The W3C specification asks for
/// at least 512.
const FORWARDED_BYTES_MAX: usize = 2048;

/// Receives finished spans. An implementation must not block.
pub trait Tracer: Send + Sync {
    /// Reports a finished span.
    fn report(&self, span: Span);
}

/// An operation that the broker performed on a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    /// The ID of the trace to which the span belongs.
    pub trace: u128,
    /// The ID of the parent span.
    pub parent: u64,
    /// The ID of this span.
    pub id: u64,
    /// The kind of operation.
    pub work: Work,
    /// The topic of the record.
    pub topic: TopicName,
    /// The index of the record's partition.
    pub partition: u32,
    /// The record's offset; `None` if it was not appended.
    pub offset: Option<Offset>,
    /// The failure reason, if the operation failed.
    pub failure: Option<String>,
    /// When the operation began.
    pub started: Timestamp,
    /// How long the operation took.
    pub duration: Duration,
}

/// The kind of operation that a span describes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work {
    /// The record was appended. Consecutive records of a batch with the same parent share a span.
    Produce,
    /// A module, a queue or a webhook made an attempt at the record.
    Attempt {
        /// The deployment that made the attempt.
        deployment: DeploymentName,
        /// The version of that deployment.
        version: u32,
        /// The number of the attempt, from 1.
        attempt: u32,
    },
}

/// The trace context of a record, as its `traceparent` header encodes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    /// The ID of the trace.
    pub trace: u128,
    /// The ID of the span that is the parent of whatever handles the record.
    pub span: u64,
    /// Whether the spans of this trace are to be reported.
    pub is_sampled: bool,
}

impl TraceParent {
    /// Parses the value of a `traceparent` header; `None` if it is invalid.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(header).ok()?;
        let mut parts = text.split('-');
        let version = parts.next()?;
        let trace = parts.next()?;
        let span = parts.next()?;
        let flags = parts.next()?;
        if version.len() != 2 || version == "ff" || (trace.len(), span.len()) != (32, 16) {
            return None;
        }

        let trace = u128::from_str_radix(trace, 16).ok().filter(|id| *id != 0)?;
        let span = u64::from_str_radix(span, 16).ok().filter(|id| *id != 0)?;
        let is_sampled = u8::from_str_radix(flags, 16).ok()? & 1 == 1;
        Some(Self { trace, span, is_sampled })
    }

    pub fn header(self) -> Header {
        let Self { trace, span, is_sampled } = self;
        Header::new(HEADER, format!("00-{trace:032x}-{span:016x}-{:02x}", u8::from(is_sampled)))
    }
}

/// Returns the headers that continue a record's trace in an HTTP request: `traceparent`, then
/// `tracestate` if the record has one. As the W3C specification requires, invalid ones are not
/// forwarded. The values are valid in HTTP.
pub(crate) fn trace_headers(record: &Record) -> Vec<Header> {
    let is_text = |value: &[u8]| {
        value.len() <= FORWARDED_BYTES_MAX && value.iter().all(|byte| matches!(byte, b' '..=b'~'))
    };
    let parent = record.header(HEADER);
    let Some(parent) = parent.filter(|value| is_text(value) && TraceParent::parse(value).is_some())
    else {
        return Vec::new();
    };

    let states = record.headers.iter().filter(|header| header.name == STATE_HEADER);
    let state = states.map(|header| &header.value[..]).collect::<Vec<_>>().join(&b',');
    let mut headers = vec![Header::new(HEADER, parent.clone())];
    if !state.is_empty() && is_text(&state) {
        headers.push(Header::new(STATE_HEADER, state));
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_round_trips_and_invalid_values_are_rejected() {
        let text = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let parent = TraceParent::parse(text.as_bytes()).unwrap();
        assert_eq!((parent.span, parent.is_sampled), (0x00f0_67aa_0ba9_02b7, true));
        assert_eq!(parent.header(), Header::new(HEADER, text));
        for bad in [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-xbf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        ] {
            assert_eq!(TraceParent::parse(bad.as_bytes()), None, "{bad}");
        }
    }
}
