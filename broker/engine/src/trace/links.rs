//! Links records to the copies that bindings made of them.
//!
//! A binding stores no decisions, so a link is inferred: a copy equals its source, is in the same commit,
//! and has one more hop. A binding of that time must also route the record there. If equal records leave
//! more than one explanation, there is no link.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{
    DeploymentKind, DeploymentName, Envelope, Idempotency, Offset, PartitionId, Record,
    RecordBatch, Timestamp, TopicName,
};
use logmill_state::internal::VersionRecord;
use logmill_state::views::catalog::Catalog;
use logmill_wire::{TracedCopy, TracedSource};

use super::{Traces, read_record, search_bytes_max};
use crate::Error;
use crate::backward::{ScanQuota, batch_bytes};
use crate::limits::TRACE_READ_BYTES;
use crate::matching::MatchInput;
use crate::matching::bindings::{Binding, Bindings};

type Position = (PartitionId, Offset);

/// A binding that sends the record from one topic to another.
struct Step {
    binding: DeploymentName,
    version: u32,
    from: TopicName,
    to: TopicName,
}

/// A search for the source and the copies of one record.
pub(super) struct LinkSearch<'a> {
    traces: &'a Traces,
    quota: &'a ScanQuota,
    catalog: &'a Catalog,
    position: Position,
    envelope: Envelope,
    record: Record,
    /// The bindings at the time of the commit, in name order, with the numbers of their versions.
    bindings: Vec<(DeploymentName, u32, Arc<VersionRecord>)>,
    /// Bytes read so far.
    bytes: usize,
}

impl<'a> LinkSearch<'a> {
    /// Starts a search; `None` if the record was removed, or if there were no bindings.
    pub(super) async fn new(
        traces: &'a Traces,
        catalog: &'a Catalog,
        position: Position,
        quota: &'a ScanQuota,
    ) -> Result<Option<Self>, Error> {
        let found = read_record(&traces.db, position.0, position.1, quota).await?;
        let Some((envelope, record)) = found else { return Ok(None) };
        let bindings = bindings_at(catalog, envelope.append_ts);
        let search =
            Self { traces, quota, catalog, position, envelope, record, bindings, bytes: 0 };
        Ok((!search.bindings.is_empty()).then_some(search))
    }

    /// Whether the search has stayed within its limit.
    pub(super) fn is_whole(&self) -> bool {
        self.bytes < search_bytes_max(self.quota)
    }

    /// The copies that the bindings of the record's topic made.
    pub(super) async fn copies(&mut self) -> Result<Vec<TracedCopy>, Error> {
        let (catalog, position) = (self.catalog, self.position);
        let mut copies = Vec::new();
        let Some(topic) = catalog.topic_name(position.0.topic) else { return Ok(copies) };
        let steps = self.steps_from(topic)?;
        for step in steps {
            let pairs = self.pairs(&step, self.envelope.hops).await?;
            if let Some((_, (to, offset))) = pairs.into_iter().find(|pair| pair.0 == position) {
                let Step { binding: deployment, to: topic, .. } = step;
                copies.push(TracedCopy { deployment, topic, partition: to.index, offset });
            }
        }
        Ok(copies)
    }

    /// The record that this one is a copy of.
    pub(super) async fn source(&mut self) -> Result<Option<(PartitionId, TracedSource)>, Error> {
        let (catalog, position) = (self.catalog, self.position);
        let Some(topic) = catalog.topic_name(position.0.topic) else { return Ok(None) };
        let Some(hops) = self.envelope.hops.checked_sub(1) else { return Ok(None) };
        let steps = self.steps_to(topic)?;
        for step in steps {
            let pairs = self.pairs(&step, hops).await?;
            if let Some(((from, offset), _)) = pairs.into_iter().find(|pair| pair.1 == position) {
                let source = TracedSource {
                    deployment: step.binding,
                    version: step.version,
                    copied: true,
                    topic: step.from.to_string(),
                    partition: from.index,
                    offset,
                };
                return Ok(Some((from, source)));
            }
        }
        Ok(None)
    }

    /// Where the bindings of a topic send the record.
    fn steps_from(&self, topic: &TopicName) -> Result<Vec<Step>, Error> {
        // The routing table lacks paused bindings and earlier versions.
        let mut compiled = Bindings::default();
        for (name, _, version) in &self.bindings {
            let settings = &version.settings;
            if let DeploymentKind::Binding { conditions, .. } = &settings.kind
                && settings.on.contains(topic)
                && let Ok(binding) = Binding::new(conditions, settings)
            {
                compiled.push(topic, (name.clone(), Arc::new(binding)));
            }
        }
        let records = RecordBatch::from_records([&self.record])?.decompressed(BATCH_BYTES_MAX)?;
        let Some(encoded) = records.iter().next() else { return Ok(Vec::new()) };
        let found = compiled.destinations(topic, &MatchInput::new(encoded)).found;
        let mut steps = Vec::new();
        for (name, version, _) in &self.bindings {
            steps.extend(found.iter().filter(|to| to.binding == Some(name)).map(|to| Step {
                binding: name.clone(),
                version: *version,
                from: topic.clone(),
                to: to.topic.clone(),
            }));
        }
        Ok(steps)
    }

    /// The bindings that would send the record to a topic, one for each topic that it may come from.
    fn steps_to(&self, topic: &TopicName) -> Result<Vec<Step>, Error> {
        let mut sources = BTreeSet::new();
        for (_, _, version) in &self.bindings {
            if version.settings.outputs().any(|to| to == topic) {
                sources.extend(version.settings.on.iter());
            }
        }
        let mut steps = Vec::new();
        for source in sources {
            steps.extend(self.steps_from(source)?.into_iter().filter(|step| step.to == *topic));
        }
        Ok(steps)
    }

    /// The equal records with this number of hops that took a step, each with its copy. Empty if in doubt.
    async fn pairs(&mut self, step: &Step, hops: u8) -> Result<Vec<(Position, Position)>, Error> {
        let sources = self.equal_records(&step.from, hops).await?;
        if sources.is_empty() {
            return Ok(Vec::new());
        }
        let copies = self.equal_records(&step.to, hops.saturating_add(1)).await?;
        let pairs = pair_in_order(&sources, &copies);
        let Some((_, copy)) = pairs.first().copied() else { return Ok(pairs) };
        let may_be_dropped = self.record.control(Idempotency::HEADER).is_some()
            && self.catalog.topic(&step.to).is_some_and(|to| to.policy.dedupe_window_ms.is_some());
        // The count proves nothing if a dedupe window dropped the copy in favor of an equal record.
        let is_doubtful = may_be_dropped && self.has_other_origin(step, hops, copy).await?;
        Ok(if is_doubtful || !self.is_whole() { Vec::new() } else { pairs })
    }

    /// Whether a router, a module or the binding of another topic may have written a supposed copy.
    async fn has_other_origin(
        &mut self,
        step: &Step,
        hops: u8,
        copy: Position,
    ) -> Result<bool, Error> {
        let is_routed = !self.traces.rules.table().routers_of(&step.from).is_empty();
        if is_routed || self.traces.source(copy.0, copy.1, self.quota).await?.is_some() {
            return Ok(true);
        }
        let others = self.steps_to(&step.to)?;
        for other in others {
            if other.from != step.from && !self.equal_records(&other.from, hops).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The records of the commit in a topic that equal the record and have this number of hops.
    async fn equal_records(&mut self, topic: &TopicName, hops: u8) -> Result<Vec<Position>, Error> {
        let (traces, catalog) = (self.traces, self.catalog);
        let db = &traces.db;
        let csn = self.envelope.csn;
        let mut found = Vec::new();
        let Some(topic) = catalog.topic(topic) else { return Ok(found) };
        for index in 0..topic.partitions {
            let partition = PartitionId::new(topic.id, index);
            let mut next = db.log.offset_at(partition, self.envelope.append_ts).await?;
            let end = db.log.end_offset(partition);
            while next < end && self.is_whole() {
                let batches = db.read(partition, next, TRACE_READ_BYTES).await?;
                let Some(last) = batches.last() else { break };
                next = if last.envelope.csn > csn { end } else { last.envelope.end_offset() };
                for stored in batches.iter().filter(|stored| stored.envelope.csn <= csn) {
                    self.bytes += stored.bytes();
                    self.quota.charge(batch_bytes(stored));
                    if stored.envelope.csn != csn || stored.envelope.hops != hops {
                        continue;
                    }
                    let base = stored.envelope.base_offset;
                    let records = stored.batch.decompressed(BATCH_BYTES_MAX)?;
                    for record in &records {
                        if record.to_record(records.bytes()) == self.record {
                            let offset = RecordBatch::offset_at(base, record.offset_delta);
                            found.push((partition, offset));
                        }
                    }
                }
            }
        }
        Ok(found)
    }
}

/// The bindings that existed at a time, each with its active version, or else the newest one of that time.
fn bindings_at(catalog: &Catalog, ts: Timestamp) -> Vec<(DeploymentName, u32, Arc<VersionRecord>)> {
    let mut bindings = Vec::new();
    for (name, record) in catalog.deployments().filter(|(_, record)| !record.world.has_lanes()) {
        let newest_first = catalog.version_numbers(name).into_iter().rev();
        let found = std::iter::once(record.active_version)
            .chain(newest_first)
            .filter_map(|number| Some((number, catalog.version(name, number)?)))
            .find(|(_, version)| version.created_ts <= ts);
        if let Some((number, version)) = found
            && matches!(version.settings.kind, DeploymentKind::Binding { .. })
        {
            bindings.push((name.clone(), number, Arc::clone(version)));
        }
    }
    bindings
}

/// Pairs equal records with their copies. Copying keeps the order, which is known only within a partition.
fn pair_in_order(sources: &[Position], copies: &[Position]) -> Vec<(Position, Position)> {
    let is_ordered = |all: &[Position]| all.windows(2).all(|pair| pair[0].0 == pair[1].0);
    if sources.len() != copies.len() || !is_ordered(sources) || !is_ordered(copies) {
        return Vec::new();
    }
    sources.iter().copied().zip(copies.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn equal_records_are_paired_only_if_their_number_and_order_leave_no_doubt() {
        let at = |index, offset| (PartitionId::new(TopicId::REQUESTS, index), Offset(offset));
        let sources = [at(0, 1), at(0, 3)];
        let expected = [(at(0, 1), at(1, 7)), (at(0, 3), at(1, 8))];
        assert_eq!(pair_in_order(&sources, &[at(1, 7), at(1, 8)]), expected);
        assert!(pair_in_order(&sources, &[at(1, 7)]).is_empty());
        assert!(pair_in_order(&sources, &[at(1, 7), at(2, 0)]).is_empty());
    }
}
