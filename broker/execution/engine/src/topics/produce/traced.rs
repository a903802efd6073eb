//! Reports tracing spans for produced records that belong to a distributed trace, which a record
//! shows by a sampled `traceparent` header.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{PlainBatch, Timestamp, TopicName};
use logmill_runtime::spans::{HEADER, Span, TraceParent, Tracer, Work};

use super::acks::Ack;
use super::{Produce, with_records};
use crate::Error;
use crate::topics::Topics;

/// The spans of a produce request, from its start until its outcome is known.
pub(super) struct TracedProduce {
    tracer: Arc<dyn Tracer>,
    topic: TopicName,
    /// The partition of each batch, and its records that begin a span.
    batches: Vec<(u32, Vec<TracedRecord>)>,
    /// When the request began, on the broker's clock.
    started_ts: Timestamp,
    /// When the request began, for measuring its duration.
    started: Instant,
}

/// A produced record for which a span is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TracedRecord {
    parent: TraceParent,
    /// The index of the record in its batch.
    index: u32,
}

impl TracedProduce {
    /// Finds the traced records in `batches`, and starts timing their spans. Returns `None` if
    /// tracing is disabled.
    pub(super) async fn begin(
        topics: &Topics,
        topic: &TopicName,
        batches: &[Produce],
    ) -> Result<Option<Self>, Error> {
        let Some(tracer) = &topics.supervisor.lane_services().tracer else { return Ok(None) };
        let started_ts = topics.db.clock.now();
        let started = Instant::now();
        let mut traced = Vec::new();
        for Produce { partition, batch, .. } in batches {
            let records =
                with_records(batch.clone(), |records| Ok(traced_records(&records))).await?;
            traced.push((*partition, records));
        }
        let tracer = Arc::clone(tracer);
        let topic = topic.clone();
        Ok(Some(Self { tracer, topic, batches: traced, started_ts, started }))
    }

    /// Reports one span per traced record to the tracer, with the record's offset or the request's
    /// error.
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
                    started: self.started_ts,
                    duration: self.started.elapsed(),
                });
            }
        }
    }
}

/// Returns the records of a batch that have a sampled trace parent. Of consecutive ones with the
/// same parent, only the first is included.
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
