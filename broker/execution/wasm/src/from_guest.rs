//! Converts a guest's results to the broker's types, within limits.

use std::collections::HashMap;

use logmill_model::limits::CALL_OUTPUTS_MAX;
use logmill_model::{
    BatchBuilder, Due, FailureReason, HeaderRef, HeaderRole, HttpHeaderValue, HttpOutput, LogLevel,
    Output, OutputRef, RECORD_OVERHEAD_BYTES, RecordParts, RecordView, RetryRequest, TimeDomain,
    Timestamp, Verdict, VerdictRef,
};

use crate::bindings::logmill::module::{http, keyed, log, types};
use crate::failure::reason;
use crate::{Failure, failure};

pub(crate) fn level(level: log::Level) -> LogLevel {
    match level {
        log::Level::Trace => LogLevel::Trace,
        log::Level::Debug => LogLevel::Debug,
        log::Level::Info => LogLevel::Info,
        log::Level::Warn => LogLevel::Warn,
        log::Level::Error => LogLevel::Error,
    }
}

pub(crate) fn due(due: keyed::Due) -> Due {
    let domain = match due.time {
        keyed::Time::Processing => TimeDomain::Processing,
        keyed::Time::Event => TimeDomain::Event,
    };
    Due { domain, at: Timestamp(due.at), is_timer: due.call }
}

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

/// Converts the outputs if they are within the limits of [`Outputs`].
pub(crate) fn outputs(
    list: &[types::Output],
    bytes_max: u64,
) -> Result<Vec<OutputRef<'_>>, Failure> {
    let mut outputs = Outputs::new(list.len(), bytes_max);
    for types::Output { topic, key, value, headers } in list {
        let headers = headers.iter().map(|(name, value)| HeaderRef::new(name, value)).collect();
        let record = RecordParts {
            key: key.as_deref(),
            value: value.as_deref(),
            headers,
            create_ts: Timestamp::ZERO,
        };
        outputs.push(OutputRef { topic: topic.as_deref(), record })?;
    }
    Ok(outputs.finish())
}

/// The outputs of one attempt: at most [`CALL_OUTPUTS_MAX`], whose records have at most `bytes_max` bytes
/// together. Empty outputs count too.
pub(crate) struct Outputs<'a> {
    list: Vec<OutputRef<'a>>,
    /// How many the guest is known to return.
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
        let (bytes, bytes_max) = (self.bytes as u64, self.bytes_max);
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

/// Gives copied headers the role that they have in the input, since a guest sees only names and values.
pub(crate) fn restore_roles(outputs: &mut [OutputRef<'_>], input: &impl RecordView) {
    let marked = input.header_refs().filter(|header| header.role != HeaderRole::Native);
    let roles: HashMap<_, _> =
        marked.map(|header| ((header.name, header.value), header.role)).collect();
    for header in outputs.iter_mut().flat_map(|output| &mut output.record.headers) {
        header.role = roles.get(&(header.name, header.value)).copied().unwrap_or(header.role);
    }
}

/// An HTTP request.
pub(crate) fn request(request: http::Request) -> HttpOutput {
    let http::Request { method, url, headers, body, reply_to } = request;
    let headers = headers.into_iter().map(|(header, value)| match value {
        http::HeaderValue::Text(text) => (header, HttpHeaderValue::Text(text.into())),
        http::HeaderValue::Secret((prefix, name)) => {
            (header, HttpHeaderValue::Secret { prefix, name })
        }
    });
    HttpOutput { method, url, headers: headers.collect(), body: body.into(), reply_to }
}

/// The approximate encoded size of an output.
pub(crate) fn bytes_of(output: &Output) -> usize {
    let headers = output.headers.iter().map(|header| header.name.len() + header.value.len());
    let value = output.value.as_ref().map_or(0, |value| value.len());
    RECORD_OVERHEAD_BYTES + value + headers.sum::<usize>()
}

fn too_large(what: String) -> Failure {
    failure::lost(FailureReason::OutputLimit, format!("returned {what}"))
}
