//! Traces an attempt at a record as a span, and propagates the trace to its outputs.

use std::time::Instant;

use logmill_model::limits::PRODUCED_HEADERS_MAX;
use logmill_model::{Header, HttpHeaderValue, HttpOutput, Offset, Record, RecordView, Timestamp};
use logmill_state::clock::Clock;
use logmill_state::internal::RecordWrite;
use logmill_state::seed::mix;
use logmill_wasm::Failure;

use super::spec::LaneSpec;
use crate::spans::{HEADER, Span, TraceParent, Work, trace_headers};

/// The span of an attempt at a record that belongs to a trace. The attempt is a module invocation
/// or a lease.
pub(crate) struct TracedAttempt {
    parent: TraceParent,
    /// The span's ID. It is deterministic, so an attempt that is repeated after a crash gets the
    /// same ID.
    id: u64,
    offset: Offset,
    attempt: u32,
    started_ts: Timestamp,
    started: Instant,
}

impl TracedAttempt {
    /// Starts a span if tracing is enabled and the record belongs to a trace.
    #[inline]
    pub(crate) fn begin(
        spec: &LaneSpec,
        clock: &Clock,
        record: &impl RecordView,
        offset: Offset,
        attempt: u32,
    ) -> Option<Self> {
        spec.tracer.as_ref()?;
        let parent = TraceParent::parse(record.find_header(HEADER)?)?;
        let id = mix(spec.policy.seed ^ u64::from(spec.version), offset.0, attempt).max(1);
        Some(Self { parent, id, offset, attempt, started_ts: clock.now(), started: Instant::now() })
    }

    /// Ends the span, and reports it to the tracer if its trace is sampled.
    pub(crate) fn end(&self, spec: &LaneSpec, failure: Option<&Failure>) {
        let Some(tracer) = &spec.tracer else { return };
        if !self.parent.is_sampled {
            return;
        }
        tracer.report(Span {
            trace: self.parent.trace,
            parent: self.parent.span,
            id: self.id,
            work: Work::Attempt {
                deployment: spec.deployment.clone(),
                version: spec.version,
                attempt: self.attempt,
            },
            topic: spec.topic.clone(),
            partition: spec.source.index,
            offset: Some(self.offset),
            failure: failure.map(Failure::to_string),
            started: self.started_ts,
            duration: self.started.elapsed(),
        });
    }

    /// Replaces the trace header among a record's `headers`, so that this span becomes the parent
    /// of whatever handles the record next.
    pub(crate) fn propagate(&self, headers: &mut [Header]) {
        if let Some(header) = headers.iter_mut().find(|header| header.name == HEADER) {
            *header = self.header();
        }
    }

    /// The header that makes this span the parent of an output.
    pub(super) fn header(&self) -> Header {
        TraceParent { span: self.id, ..self.parent }.header()
    }
}

/// Returns a copy of a module's HTTP request with the trace context of its `source` record, even if
/// the broker reports no spans. Returns `None` if there is no context or no room for it, or if the
/// module set one itself.
pub(super) fn continued_request(
    request: &RecordWrite,
    source: &Record,
    attempt: Option<&TracedAttempt>,
) -> Option<RecordWrite> {
    let own = &request.record.headers;
    let context = trace_context(own.iter().map(|header| header.name.as_str()), source, attempt);
    if context.is_empty() || own.len() + context.len() > PRODUCED_HEADERS_MAX {
        return None;
    }
    let mut request = request.clone();
    request.record.headers.extend(context);
    Some(request)
}

/// Adds the trace context of its `source` record to the request of an HTTP call, unless the module
/// has set one itself.
pub(super) fn continue_http_call(
    request: &mut HttpOutput,
    source: &Record,
    attempt: Option<&TracedAttempt>,
) {
    let own = request.headers.iter().map(|(name, _)| name.as_str());
    for header in trace_context(own, source, attempt) {
        request.headers.push((header.name, HttpHeaderValue::Text(header.value)));
    }
}

/// Returns the headers that continue the trace of a `source` record in an HTTP request. Returns
/// none if the request's `own_names` already include one of them.
fn trace_context<'a>(
    mut own_names: impl Iterator<Item = &'a str>,
    source: &Record,
    attempt: Option<&TracedAttempt>,
) -> Vec<Header> {
    let mut context = trace_headers(source);
    if own_names.any(|own| context.iter().any(|added| own.eq_ignore_ascii_case(&added.name))) {
        return Vec::new();
    }
    if let Some(attempt) = attempt {
        attempt.propagate(&mut context);
    }
    context
}
