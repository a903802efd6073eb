//! Converts the values that a module's code, the *guest*, returns into the broker's types, and
//! enforces the limits on outputs.

use std::collections::HashSet;

use bytes::Bytes;
use logmill_model::limits::CALL_OUTPUTS_MAX;
use logmill_model::{
    BatchBuilder, Due, FailureReason, HeaderRef, HeaderRole, HttpHeaderValue, HttpOutput, LogLevel,
    Output, OutputOptions, OutputRef, RECORD_OVERHEAD_BYTES, RecordParts, RecordView, RetryRequest,
    TimeDomain, Timestamp, Verdict, VerdictRef,
};

use crate::bindings::logmill::module::{host, http, keyed_state, types};
use crate::failure::reason;
use crate::{Failure, failure};

pub(crate) fn level(level: host::Level) -> LogLevel {
    match level {
        host::Level::Trace => LogLevel::Trace,
        host::Level::Debug => LogLevel::Debug,
        host::Level::Info => LogLevel::Info,
        host::Level::Warn => LogLevel::Warn,
        host::Level::Error => LogLevel::Error,
    }
}

/// Converts the lifetime of a keyed-state entry into the time at which it expires or fires as a
/// timer. Returns `None` for a permanent entry.
pub(crate) fn due(lifetime: keyed_state::Lifetime) -> Option<Due> {
    let (due, is_timer) = match lifetime {
        keyed_state::Lifetime::Permanent => return None,
        keyed_state::Lifetime::Expires(due) => (due, false),
        keyed_state::Lifetime::Timer(due) => (due, true),
    };
    let (domain, at) = match due {
        keyed_state::Due::ProcessingTime(at) => (TimeDomain::Processing, at),
        keyed_state::Due::EventTime(at) => (TimeDomain::Event, at),
    };
    Some(Due { domain, at: Timestamp(at), is_timer })
}

/// Builds a header of an output. A `value` of `None` makes it a null header.
#[inline]
pub(crate) fn header<'a>(name: &'a str, value: Option<&'a [u8]>) -> HeaderRef<'a> {
    match value {
        Some(value) => HeaderRef::new(name, value),
        None => HeaderRef { name, value: &[], role: HeaderRole::Null },
    }
}

/// Converts a consumer's verdict. Fails if its outputs exceed `bytes_max`, or are too many.
pub(crate) fn verdict(verdict: &types::Verdict, bytes_max: u64) -> Result<VerdictRef<'_>, Failure> {
    Ok(match verdict {
        types::Verdict::Done(list) => Verdict::Done(outputs(list, bytes_max)?),
        types::Verdict::Retry(request) => Verdict::Retry(RetryRequest {
            after_ms: request.after_ms,
            reason: reason(&request.reason),
        }),
        types::Verdict::DeadLetter(text) => Verdict::DeadLetter(reason(text)),
        types::Verdict::Drop(text) => Verdict::Drop(reason(text)),
    })
}

/// Converts the outputs that a guest has returned. Fails if they exceed `bytes_max`, or are too
/// many.
pub(crate) fn outputs(
    list: &[types::Output],
    bytes_max: u64,
) -> Result<Vec<OutputRef<'_>>, Failure> {
    let mut outputs = Outputs::new(list.len(), bytes_max);
    for output in list {
        let headers = output.headers.iter().map(|own| header(&own.name, own.value.as_deref()));
        let record = RecordParts {
            key: output.key.as_deref(),
            value: output.value.as_deref(),
            headers: headers.collect(),
            create_ts: Timestamp::ZERO,
        };
        let options = OutputOptions {
            create_ts: output.create_time.map(Timestamp),
            deliver_at: output.deliver_at.map(Timestamp),
            ttl_ms: output.ttl_ms,
            idempotency_key: output.idempotency_key.as_deref().map(Bytes::copy_from_slice),
        };
        let topic = output.topic.as_deref();
        outputs.push(OutputRef { topic, record, options: options.boxed() })?;
    }
    Ok(outputs.finish())
}

/// Collects the outputs of one attempt within their limits: at most [`CALL_OUTPUTS_MAX`], with at
/// most `bytes_max` bytes together. Empty outputs count too.
pub(crate) struct Outputs<'a> {
    list: Vec<OutputRef<'a>>,
    /// The least number of outputs that the guest is known to return, so that too many can be
    /// rejected at the first one.
    announced: usize,
    bytes: usize,
    bytes_max: u64,
}

impl<'a> Outputs<'a> {
    /// Prepares for at least `announced` outputs.
    pub(crate) fn new(announced: usize, bytes_max: u64) -> Self {
        let list = Vec::with_capacity(announced.min(CALL_OUTPUTS_MAX));
        Self { list, announced, bytes: 0, bytes_max }
    }

    #[inline]
    pub(crate) fn push(&mut self, output: OutputRef<'a>) -> Result<(), Failure> {
        let count = self.announced.max(self.list.len() + 1);
        if count > CALL_OUTPUTS_MAX {
            return Err(too_large(format!("{count} outputs, its limit is {CALL_OUTPUTS_MAX}")));
        }
        let topic_bytes = output.topic.map_or(0, str::len);
        self.bytes += BatchBuilder::encoded_bytes(&output.record) + topic_bytes;
        if let Some(options) = &output.options {
            self.bytes += options.idempotency_key.as_ref().map_or(0, Bytes::len);
        }
        let bytes = self.bytes as u64;
        let bytes_max = self.bytes_max;
        if bytes > bytes_max {
            let what = format!("{bytes} bytes of output or more, its limit is {bytes_max}");
            return Err(too_large(what));
        }
        self.list.push(output);
        Ok(())
    }

    pub(crate) fn finish(self) -> Vec<OutputRef<'a>> {
        self.list
    }
}

/// Gives the role *data* back to the output headers that a guest copied from data headers of its
/// `input` record.
///
/// An application of another protocol may use a header name that the broker or a gateway reserves,
/// such as `dlq-reason` or `sqs-group`. A guest sees only names and values, so its copy would
/// otherwise be rejected, or become metadata.
pub(crate) fn restore_roles(outputs: &mut [OutputRef<'_>], input: &impl RecordView) {
    let data_headers: HashSet<_> = input
        .header_refs()
        .filter(|header| header.role == HeaderRole::Data)
        .map(|header| (header.name, header.value))
        .collect();
    for header in outputs.iter_mut().flat_map(|output| &mut output.record.headers) {
        if header.role == HeaderRole::Native && data_headers.contains(&(header.name, header.value))
        {
            header.role = HeaderRole::Data;
        }
    }
}

/// Converts an HTTP request of the guest.
pub(crate) fn request(request: http::Request) -> HttpOutput {
    let http::Request { method, url, headers, body } = request;
    let headers = headers.into_iter().map(|(header, value)| match value {
        http::HeaderValue::Text(text) => (header, HttpHeaderValue::Text(text.into())),
        http::HeaderValue::Secret(http::Secret { name, prefix }) => {
            (header, HttpHeaderValue::Secret { prefix, name })
        }
    });
    HttpOutput { method, url, headers: headers.collect(), body: body.into() }
}

/// The approximate encoded size in bytes of the output that represents an HTTP request.
pub(crate) fn bytes_of(output: &Output) -> usize {
    let headers = output.headers.iter().map(|header| header.name.len() + header.value.len());
    let value = output.value.as_ref().map_or(0, |value| value.len());
    RECORD_OVERHEAD_BYTES + value + headers.sum::<usize>()
}

fn too_large(what: String) -> Failure {
    failure::lost(FailureReason::OutputLimit, format!("returned {what}"))
}
