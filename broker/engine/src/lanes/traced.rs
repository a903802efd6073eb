//! Traces a module call as a span and propagates the trace to its outputs.

use std::time::Instant;

use logmill_model::Timestamp;
use logmill_state::delivery::RecordWrite;
use logmill_state::seed::mix;

use super::call::{Call, CallOutcome, LaneContext};
use crate::spans::{HEADER, Span, TraceParent, Work};

/// An attempt that is traced.
pub(super) struct TracedCall {
    parent: TraceParent,
    /// Deterministic, so an attempt repeated after a crash gets the same ID.
    id: u64,
    started: (Timestamp, Instant),
}

impl TracedCall {
    /// Starts a span if tracing is enabled and the record belongs to a trace.
    #[inline]
    pub(super) fn begin(context: &LaneContext, call: &Call<'_>) -> Option<Self> {
        context.tracer.as_ref()?;
        let parent = TraceParent::parse(call.message.record.header(HEADER)?)?;
        let seed = context.policy.seed ^ u64::from(context.version);
        let id = mix(seed, call.offset.0, call.message.attempt);
        let started = (context.clock.now(), Instant::now());
        Some(Self { parent, id: id.max(1), started })
    }

    /// Reports the span.
    pub(super) fn end(&self, context: &LaneContext, call: &Call<'_>, outcome: &CallOutcome) {
        let Some(tracer) = context.tracer.as_ref().filter(|_| self.parent.is_sampled) else {
            return;
        };
        let failure = match outcome {
            CallOutcome::Failed(failure, _) => {
                Some(format!("{}: {}", failure.reason, failure.detail))
            }
            _ => None,
        };
        tracer.report(Span {
            trace: self.parent.trace,
            parent: self.parent.span,
            id: self.id,
            work: Work::Attempt {
                deployment: context.deployment.clone(),
                version: context.version,
                attempt: call.message.attempt,
            },
            topic: context.topic.clone(),
            partition: context.partition,
            offset: Some(call.offset),
            failure,
            started: self.started.0,
            duration: self.started.1.elapsed(),
        });
    }

    /// Returns the output with a trace header, or `None` if the module set one itself.
    pub(super) fn continued(&self, write: &RecordWrite) -> Option<RecordWrite> {
        if write.record.header(HEADER).is_some() {
            return None;
        }
        let mut write = write.clone();
        write.record.headers.push(TraceParent { span: self.id, ..self.parent }.header());
        Some(write)
    }
}
