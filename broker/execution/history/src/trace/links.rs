//! Links records to the copies that bindings made of them.
//!
//! A binding stores no decisions, so a link is inferred: a copy equals its source apart from the headers
//! that the binding sets, is in the same commit, and has one more hop. A link skips the route-only topics
//! between them.
//! A binding of that time must also route the record there. If equal records leave
//! more than one explanation, there is no link. The search runs in the shard of the commit, and includes the
//! records that it has forwarded.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use logmill_catalog::{Catalog, Role};
use logmill_matching::MatchInput;
use logmill_matching::bindings::{Binding, Bindings, destinations};
use logmill_matching::constant_headers::ConstantHeaders;
use logmill_model::internal::TopicRecord;
use logmill_model::{
    Csn, DeploymentKind, DeploymentName, DeploymentSpec, Header, Idempotency, Offset, OutputGrant,
    PartitionId, Record, RecordBatch, RecordConditions, Timestamp, TopicName, Unrouted, World,
};
use logmill_state::database::peers::{CommitQuery, Direction, ForwardedRecord, Links, Source};
use logmill_state::internal::{RecordPosition, VersionRecord};
use logmill_wire::TracedCopy;

use super::forwarded::{Lineage, commit_time, is_queued};
use super::{read_record, search_bytes_max, source_at};
use crate::Error;
use crate::backward::batch_bytes;
use crate::limits::{
    TRACE_EQUAL_MAX, TRACE_FORWARD_DELAY_MS, TRACE_PARTITIONS_MAX, TRACE_READ_BYTES,
};

/// For a record in another shard: its forwarding queue here, and its offset there.
type Position = (PartitionId, Offset);

/// The path of the record from one topic to another, past any route-only ones, with its last binding.
struct Step {
    binding: DeploymentName,
    version: u32,
    from: TopicName,
    to: TopicName,
    /// The hops that it adds.
    hops: u8,
    headers: ConstantHeaders,
}

/// A search for the source or the copies of one record.
pub(super) struct LinkSearch<'a> {
    lineage: &'a Lineage<'a>,
    catalog: &'a Catalog,
    position: Position,
    csn: Csn,
    /// The time of the commit, or a guess at an earlier one.
    ts: Timestamp,
    is_ts_guessed: bool,
    hops: u8,
    record: Record,
    /// The bindings at the time of the commit, with the numbers of their versions.
    bindings: Vec<(DeploymentName, u32, Arc<VersionRecord>)>,
    /// Bytes read so far.
    bytes: usize,
    /// Whether it may have missed forwarded records.
    may_lack_records: bool,
}

impl<'a> LinkSearch<'a> {
    /// Starts a search; `None` if the record was removed, or if there were no bindings.
    pub(super) async fn new(
        lineage: &'a Lineage<'a>,
        catalog: &'a Catalog,
        position: Position,
    ) -> Result<Option<Self>, Error> {
        let found =
            read_record(&lineage.traces.db.reader, position.0, position.1, lineage.quota).await?;
        let Some((envelope, record)) = found else { return Ok(None) };
        let search = Self {
            lineage,
            catalog,
            position,
            csn: envelope.csn,
            ts: envelope.append_ts,
            is_ts_guessed: false,
            hops: envelope.hops,
            record,
            bindings: bindings_at(catalog, envelope.append_ts),
            bytes: 0,
            may_lack_records: false,
        };
        Ok((!search.bindings.is_empty()).then_some(search))
    }

    /// Like [`new`](Self::new), for a record that has left through `queue`. `ts` is the time of its commit,
    /// if that is known.
    pub(super) fn of_sent(
        lineage: &'a Lineage<'a>,
        catalog: &'a Catalog,
        queue: PartitionId,
        sent: ForwardedRecord,
        ts: Option<Timestamp>,
    ) -> Option<Self> {
        let ForwardedRecord { offset, csn, arrived_ts, hops, record, .. } = sent;
        let search = Self {
            lineage,
            catalog,
            position: (queue, offset),
            csn,
            ts: ts.unwrap_or_else(|| arrived_ts.minus_ms(TRACE_FORWARD_DELAY_MS)),
            is_ts_guessed: ts.is_none(),
            hops,
            record: record?,
            bindings: bindings_at(catalog, ts.unwrap_or(arrived_ts)),
            bytes: 0,
            may_lack_records: false,
        };
        (!search.bindings.is_empty()).then_some(search)
    }

    /// Whether a binding of a topic copies the record.
    pub(super) fn is_copied_from(&self, topic: &TopicName) -> Result<bool, Error> {
        Ok(!self.steps_from(topic)?.is_empty())
    }

    pub(super) async fn run(mut self, direction: Direction) -> Result<Links, Error> {
        let catalog = self.catalog;
        let mut links = Links::default();
        let Some(topic) = catalog.topic_name(self.position.0.topic) else { return Ok(links) };
        let steps = match direction {
            Direction::Source => self.steps_to(topic)?,
            Direction::Copies => self.steps_from(topic)?,
        };
        if self.is_ts_guessed && !steps.is_empty() {
            self.find_time(&steps).await?;
        }
        match direction {
            Direction::Source => {
                links.source = self.source(steps).await?;
                links.is_cut =
                    links.source.is_none() && (self.may_lack_records || !self.is_whole());
            }
            Direction::Copies => {
                self.add_copies(steps, &mut links).await?;
                links.is_cut |= !self.is_whole();
            }
        }
        Ok(links)
    }

    /// Whether the search has stayed within its limit.
    fn is_whole(&self) -> bool {
        self.bytes < search_bytes_max(self.lineage.quota)
    }

    /// Looks up the time of the commit in the topics of these steps. It may have forwarded all of their records.
    async fn find_time(&mut self, steps: &[Step]) -> Result<(), Error> {
        let mut partitions = Vec::new();
        let mut seen = BTreeSet::new();
        for step in steps {
            for name in [&step.from, &step.to] {
                if let Some(topic) = self.catalog.topic(name)
                    && seen.insert(name)
                {
                    partitions.extend(topic.local_partitions());
                }
            }
        }
        partitions.truncate(TRACE_PARTITIONS_MAX);
        match commit_time(&self.lineage.traces.db.reader, &partitions, self.csn).await? {
            Some(ts) => (self.ts, self.is_ts_guessed) = (ts, false),
            None => self.may_lack_records = true,
        }
        Ok(())
    }

    /// Adds the copies that the bindings of the record's topic made.
    async fn add_copies(&mut self, steps: Vec<Step>, links: &mut Links) -> Result<(), Error> {
        let position = self.position;
        for step in steps {
            let original = self.record.clone();
            let pairs = self.pairs(&step, &original, self.hops).await?;
            if let Some((_, (to, offset))) = pairs.into_iter().find(|pair| pair.0 == position) {
                let Step { binding: deployment, to: topic, .. } = step;
                links.copies.push(TracedCopy { deployment, topic, partition: to.index, offset });
            } else {
                // It may be on its way, or have been dropped on arrival.
                links.is_cut |= self.spans_shards(&step);
            }
        }
        Ok(())
    }

    /// The record that this one is a copy of.
    async fn source(&mut self, steps: Vec<Step>) -> Result<Option<Source>, Error> {
        let position = self.position;
        for step in steps {
            let Some(hops) = self.hops.checked_sub(step.hops) else { continue };
            // The headers that the binding replaced are unknown, so a source that had any is not found.
            let original = step.headers.removed_from(self.record.clone());
            let pairs = self.pairs(&step, &original, hops).await?;
            if let Some(((partition, offset), _)) =
                pairs.into_iter().find(|pair| pair.1 == position)
            {
                let (db, from) = (&self.lineage.traces.db, RecordPosition { partition, offset });
                let mut source = source_at(db, self.catalog, from, (step.binding, step.version));
                source.traced.copied = true;
                return Ok(Some(source));
            }
        }
        Ok(None)
    }

    /// Whether a topic of a step has partitions in other shards.
    fn spans_shards(&self, step: &Step) -> bool {
        let mut topics =
            [&step.from, &step.to].into_iter().filter_map(|name| self.catalog.topic(name));
        topics.any(|topic| !topic.is_local())
    }

    /// A topic, and the route-only topics that bindings connect it to through no storing one.
    fn with_route_only(&self, topic: &TopicName, direction: Direction) -> BTreeSet<TopicName> {
        let mut found = BTreeSet::from([topic.clone()]);
        let mut pending = vec![topic.clone()];
        while let Some(topic) = pending.pop() {
            for (_, _, version) in &self.bindings {
                let settings = &version.settings;
                let next: Vec<&TopicName> = match direction {
                    Direction::Copies if settings.on.contains(&topic) => {
                        settings.outputs().collect()
                    }
                    Direction::Source if settings.outputs().any(|to| *to == topic) => {
                        settings.on.iter().collect()
                    }
                    Direction::Copies | Direction::Source => continue,
                };
                for name in next {
                    if self.catalog.topic(name).is_some_and(|record| record.policy.route_only)
                        && found.insert(name.clone())
                    {
                        pending.push(name.clone());
                    }
                }
            }
        }
        found
    }

    /// Where the bindings of a topic send the record.
    fn steps_from(&self, topic: &TopicName) -> Result<Vec<Step>, Error> {
        // The routing table lacks paused bindings and earlier versions.
        let mut compiled = Bindings::default();
        let passed = self.with_route_only(topic, Direction::Copies);
        for route_only in passed.iter().filter(|passed| *passed != topic) {
            compiled.mark_route_only(route_only);
        }
        for (name, _, version) in &self.bindings {
            let settings = &version.settings;
            if let DeploymentKind::Binding { conditions, .. } = &settings.kind
                && settings.on.iter().any(|source| passed.contains(source))
                && let Ok(binding) = Binding::new(conditions, settings)
            {
                let binding = Arc::new(binding);
                for source in settings.on.iter().filter(|source| passed.contains(*source)) {
                    compiled.insert(source, name, &binding);
                }
            }
        }
        let records = RecordBatch::from_records([&self.record])?.decompressed()?;
        let Some(encoded) = records.iter().next() else { return Ok(Vec::new()) };
        let found = destinations(&compiled, topic, &MatchInput::new(encoded)).found;
        let mut steps = Vec::new();
        for (name, version, _) in &self.bindings {
            steps.extend(found.iter().filter(|to| to.binding == Some(name)).map(|to| Step {
                binding: name.clone(),
                version: *version,
                from: topic.clone(),
                to: to.topic.clone(),
                hops: to.hops,
                // `is_equal` allows for a rewritten key.
                headers: to.headers.without_idempotency_key(),
            }));
        }
        Ok(steps)
    }

    /// The bindings that would send the record to a topic, one for each topic that it may come from.
    fn steps_to(&self, topic: &TopicName) -> Result<Vec<Step>, Error> {
        let passed = self.with_route_only(topic, Direction::Source);
        let mut sources = BTreeSet::new();
        for (_, _, version) in &self.bindings {
            if version.settings.outputs().any(|to| passed.contains(to)) {
                sources.extend(version.settings.on.iter());
            }
        }
        let mut steps = Vec::new();
        for source in sources {
            steps.extend(self.steps_from(source)?.into_iter().filter(|step| step.to == *topic));
        }
        Ok(steps)
    }

    /// The records that equal `original`, have this number of hops and took a step, each with its copy.
    /// Empty if in doubt.
    async fn pairs(
        &mut self,
        step: &Step,
        original: &Record,
        hops: u8,
    ) -> Result<Vec<(Position, Position)>, Error> {
        let sources = self.equal_records(&step.from, original, hops, false).await?;
        if sources.is_empty() {
            return Ok(Vec::new());
        }
        // Equal records with a key are copied to one partition.
        let is_scattered = self.record.key.is_none();
        let copied = step.headers.set_on(original.clone());
        let copies = self
            .equal_records(&step.to, &copied, hops.saturating_add(step.hops), is_scattered)
            .await?;
        let pairs = pair_in_order(&sources, &copies);
        let Some((_, copy)) = pairs.first().copied() else { return Ok(pairs) };
        let may_be_dropped = self.record.control(Idempotency::HEADER).is_some()
            && self.catalog.topic(&step.to).is_none_or(|to| to.policy.dedupe_window_ms.is_some());
        // The count proves nothing if a dedupe window dropped the copy in favor of an equal record.
        let is_doubtful =
            may_be_dropped && self.has_other_origin(step, original, hops, copy).await?;
        Ok(if is_doubtful || !self.is_whole() { Vec::new() } else { pairs })
    }

    /// Whether a router, a module or the binding of another topic may have written a supposed copy.
    async fn has_other_origin(
        &mut self,
        step: &Step,
        original: &Record,
        hops: u8,
        copy: Position,
    ) -> Result<bool, Error> {
        let (traces, quota) = (self.lineage.traces, self.lineage.quota);
        let is_routed = traces.db.views.catalog().has_user(&step.from, Role::Router);
        let is_output = match self.catalog.forwarded_to(copy.0) {
            Some(_) => {
                traces.decisions_in_commit(copy.0, (self.csn, self.ts), quota).await?.is_some()
            }
            None => traces.source(copy.0, copy.1, quota).await?.is_some(),
        };
        if is_routed || is_output {
            return Ok(true);
        }
        let others = self.steps_to(&step.to)?;
        for other in others {
            let Some(hops) = hops.saturating_add(step.hops).checked_sub(other.hops) else {
                continue;
            };
            if other.from != step.from
                && !self.equal_records(&other.from, original, hops, false).await?.is_empty()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The records of the commit in a topic that equal `wanted` and have this number of hops. Other shards
    /// are asked if this one has none, or if they may be `scattered` over partitions.
    async fn equal_records(
        &mut self,
        topic: &TopicName,
        wanted: &Record,
        hops: u8,
        scattered: bool,
    ) -> Result<Vec<Position>, Error> {
        let catalog = self.catalog;
        let Some(record) = catalog.topic(topic) else { return Ok(Vec::new()) };
        let mut found = self.equal_here(record, wanted, hops).await?;
        if found.is_empty() || scattered {
            found.extend(Box::pin(self.equal_elsewhere(topic, record, wanted, hops)).await?);
        }
        Ok(found)
    }

    async fn equal_elsewhere(
        &mut self,
        name: &TopicName,
        topic: &TopicRecord,
        wanted: &Record,
        hops: u8,
    ) -> Result<Vec<Position>, Error> {
        let lineage = self.lineage;
        let db = &lineage.traces.db;
        let queues: Vec<_> = topic.queues().collect();
        let mut shards = BTreeSet::new();
        for (queue, shard) in queues {
            shards.insert(shard);
            // Before the requests: a record that has left its queue by then has arrived.
            let is_waiting = is_queued(&db.reader, queue, (self.csn, self.ts)).await?;
            self.may_lack_records |= is_waiting;
        }
        let mut calls = Vec::new();
        for shard in shards {
            let query = CommitQuery {
                topic: name.clone(),
                partition: None,
                shard: db.directory.shard,
                csn: self.csn,
                ts: self.ts,
                equal_to: Some((hops, wanted.clone())),
                max: TRACE_EQUAL_MAX,
            };
            calls.push(lineage.received(shard, query));
        }
        let mut found = Vec::new();
        for received in join_all(calls).await {
            self.may_lack_records |= received
                .as_ref()
                .is_none_or(|received| received.is_partial || received.count() >= TRACE_EQUAL_MAX);
            for (index, offsets) in received.unwrap_or_default().offsets {
                found.push((PartitionId::new(topic.id, index), offsets.start));
            }
        }
        Ok(found)
    }

    async fn equal_here(
        &mut self,
        topic: &TopicRecord,
        wanted: &Record,
        hops: u8,
    ) -> Result<Vec<Position>, Error> {
        let lineage = self.lineage;
        let db = &lineage.traces.db;
        let csn = self.csn;
        let mut found = Vec::new();
        for partition in topic.local_partitions() {
            let mut next = db.log.offset_at(partition, self.ts).await?;
            let end = db.log.end_offset(partition);
            while next < end && self.is_whole() {
                let batches = db.reader.read(partition, next, TRACE_READ_BYTES).await?;
                let Some(last) = batches.last() else { break };
                next = if last.envelope.csn > csn { end } else { last.envelope.end_offset() };
                for stored in batches.iter().filter(|stored| stored.envelope.csn <= csn) {
                    self.bytes += stored.bytes();
                    lineage.quota.charge(batch_bytes(stored));
                    if stored.envelope.csn != csn || stored.envelope.hops != hops {
                        continue;
                    }
                    let base = stored.envelope.base_offset;
                    let records = stored.batch.decompressed()?;
                    for record in &records {
                        if is_equal(&record.to_record(records.bytes()), wanted) {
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

/// Whether a binding had a topic as a destination at a time.
pub(super) fn is_copied_to(catalog: &Catalog, topic: &TopicName, ts: Timestamp) -> bool {
    let bindings = bindings_at(catalog, ts);
    bindings.iter().any(|(_, _, version)| version.settings.outputs().any(|to| to == topic))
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
        .extend(catalog.topics().filter_map(|(name, topic)| alternate_of(catalog, name, topic)));
    bindings
}

/// A binding that routes like the current alternate of an exchange. Earlier alternates are not known.
fn alternate_of(
    catalog: &Catalog,
    source: &TopicName,
    record: &TopicRecord,
) -> Option<(DeploymentName, u32, Arc<VersionRecord>)> {
    let alternate = record.alternate()?;
    let topic = catalog.exchange(alternate).filter(|topic| alternate.allows(topic))?;
    let name = source.as_str().parse().ok()?;
    let conditions =
        RecordConditions { expression: Some("false".to_owned()), ..Default::default() };
    let settings = DeploymentSpec {
        on: vec![source.clone()],
        out: vec![OutputGrant { alias: None, topic: topic.clone() }],
        kind: DeploymentKind::Binding {
            conditions,
            unrouted: Unrouted::Alternate(topic),
            queue: None,
            subscription: None,
        },
        ..DeploymentSpec::new(&name, World::Binding)
    };
    let version = VersionRecord {
        digest: None,
        settings,
        created_ts: record.created_ts,
        note: None,
        records: 0,
    };
    Some((name, 1, Arc::new(version)))
}

/// Whether two records are equal, apart from what a binding does to the idempotency key of a copy for a
/// queue: it adds or removes the group, adds a [suffix](Idempotency::AFTER), and moves that header to the end.
fn is_equal(one: &Record, other: &Record) -> bool {
    let is_other = |header: &&Header| !header.is_control(Idempotency::HEADER);
    (&one.key, &one.value, one.create_ts) == (&other.key, &other.value, other.create_ts)
        && one.headers.iter().filter(is_other).eq(other.headers.iter().filter(is_other))
        && published_key(one) == published_key(other)
}

/// The idempotency key of a record, without its group and the suffixes for recreated queues.
fn published_key(record: &Record) -> Option<&[u8]> {
    let mut key: &[u8] = record.control(Idempotency::HEADER)?;
    loop {
        let digits = key.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        match key[..key.len() - digits].strip_suffix(Idempotency::AFTER.as_bytes()) {
            Some(rest) if digits > 0 => key = rest,
            _ => break,
        }
    }
    let group = record.key.as_deref().unwrap_or_default();
    // A leading space ends an empty group.
    key = key.trim_ascii_start();
    while let Some([b'/' | b' ', id @ ..]) = key.strip_prefix(group) {
        key = id.trim_ascii_start();
    }
    Some(key)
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
