//! Spans of produced records that belong to a trace.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{PlainBatch, Timestamp, TopicName};
use logmill_runtime::spans::{HEADER, Span, TraceParent, Tracer, Work};

use super::acks::Ack;
use super::{Produce, with_records};
use crate::Error;
use crate::topics::Topics;

/// The tracing state of a produce request.
pub(super) struct TracedProduce {
    tracer: Arc<dyn Tracer>,
    topic: TopicName,
    /// The partition of each batch, and its records that begin a span.
    batches: Vec<(u32, Vec<TracedRecord>)>,
    started: (Timestamp, Instant),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TracedRecord {
    parent: TraceParent,
    /// Its index in the batch.
    index: u32,
}

impl TracedProduce {
    /// Starts the spans, if tracing is enabled.
    pub(super) async fn begin(
        topics: &Topics,
        topic: &TopicName,
        batches: &[Produce],
    ) -> Result<Option<Self>, Error> {
        let Some(tracer) = &topics.supervisor.lane_services().tracer else { return Ok(None) };
        let started = (topics.db.clock.now(), Instant::now());
        let mut traced = Vec::new();
        for Produce { partition, batch, .. } in batches {
            let records =
                with_records(batch.clone(), |records| Ok(traced_records(&records))).await?;
            traced.push((*partition, records));
        }
        let tracer = Arc::clone(tracer);
        let topic = topic.clone();
        Ok(Some(Self { tracer, topic, batches: traced, started }))
    }

    /// Reports the spans.
    pub(super) fn end(self, result: &Result<Vec<Ack>, Error>) {
        let ids = RandomState::new();
        for (number, (partition, records)) in self.batches.into_iter().enumerate() {
            let ack = result.as_ref().ok().and_then(|acks| acks.get(number));
            for TracedRecord { parent, index } in records {
                self.tracer.report(Span {
                    trace: parent.trace,
                    parent: parent.span,
                    id: ids.hash_one((number, index)).max(1),
                    work: Work::Produce,
                    topic: self.topic.clone(),
                    partition,
                    offset: ack.and_then(|ack| ack.offset_of(index)),
                    failure: result.as_ref().err().map(ToString::to_string),
                    started: self.started.0,
                    duration: self.started.1.elapsed(),
                });
            }
        }
    }
}

/// The sampled records, without those that follow one with the same parent.
fn traced_records(records: &PlainBatch) -> Vec<TracedRecord> {
    let traced = records.iter().filter_map(|record| {
        let (_, header) = record.headers().find(|(name, _)| *name == HEADER)?;
        let parent = TraceParent::parse(header).filter(|parent| parent.is_sampled)?;
        Some(TracedRecord { parent, index: record.offset_delta })
    });
    let mut traced: Vec<_> = traced.collect();
    traced.dedup_by_key(|record| record.parent);
    traced
}
