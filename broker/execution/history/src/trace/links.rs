//! Links records to the copies that bindings made of them.
//!
//! **Problem.** Unlike a module, a binding does not record what it did with a record.
//!
//! **Approach.** A link is inferred. A copy equals its *source* apart from the headers that the
//! binding sets, is in the same commit, and has one more hop. A binding of that time must also
//! route the record there. A *step* is such a route from one topic to another. It skips any
//! *route-only* topics between them, which store nothing. The search runs in the shard of the
//! commit, and includes the records that this shard has forwarded to others.
//!
//! **Invariant.** If equal records leave more than one explanation, there is no link.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use logmill_catalog::dependencies::written_topics;
use logmill_catalog::{Catalog, Role};
use logmill_matching::MatchInput;
use logmill_matching::bindings::{Binding, Bindings, destinations};
use logmill_matching::constant_headers::ConstantHeaders;
use logmill_model::internal::TopicRecord;
use logmill_model::{
    Csn, DeadLetter, DeploymentKind, DeploymentName, DeploymentSpec, Header, Idempotency,
    OutputGrant, PartitionId, Record, RecordBatch, RecordConditions, Timestamp, TopicName,
    Unrouted, World,
};
use logmill_state::database::peers::{CommitQuery, Direction, ForwardedRecord, Links, Source};
use logmill_state::internal::{RecordPosition, VersionRecord};
use logmill_wire::TracedCopy;

use super::forwarded::{Lineage, commit_time, is_queued};
use super::{CommitId, read_record, search_bytes_max, source_at};
use crate::Error;
use crate::backward::batch_bytes;
use crate::limits::{
    TRACE_EQUAL_MAX, TRACE_FORWARD_DELAY_MS, TRACE_PARTITIONS_MAX, TRACE_READ_BYTES,
};

/// A binding in the version that it had at the time of a commit.
struct BindingVersion {
    name: DeploymentName,
    number: u32,
    version: Arc<VersionRecord>,
}

/// A record and the copy that a binding made of it.
///
/// As everywhere in this file, the position of a record in another shard consists of its
/// forwarding queue here and its offset there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pair {
    source: RecordPosition,
    copy: RecordPosition,
}

/// Whether equal records of one commit can be in several partitions of a topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spread {
    OnePartition,
    AnyPartitions,
}

/// A route that bindings give the record from one storing topic to another, past any route-only
/// ones.
struct Step {
    /// The last binding on the route.
    binding: DeploymentName,
    version: u32,
    from: TopicName,
    to: TopicName,
    /// The number of hops that the route adds.
    hops: u8,
    /// The headers that the bindings on the route set.
    headers: ConstantHeaders,
}

/// A search for the source or the copies of one record.
pub(super) struct LinkSearch<'a> {
    lineage: &'a Lineage<'a>,
    catalog: &'a Catalog,
    /// The position of the record. For a forwarded one, the partition is its forwarding queue.
    position: RecordPosition,
    /// The commit that wrote the record.
    csn: Csn,
    /// The time of the record's commit. While that is unknown, this is a guess that should be
    /// earlier, and `is_ts_guessed` is set.
    ts: Timestamp,
    is_ts_guessed: bool,
    hops: u8,
    record: Record,
    /// The bindings that existed at the time of the commit.
    bindings: Vec<BindingVersion>,
    /// The number of bytes that the search has read so far.
    bytes: usize,
    /// Whether the search may have missed records that were forwarded to other shards.
    may_lack_records: bool,
}

impl<'a> LinkSearch<'a> {
    /// Prepares the search for a record in this shard. Returns `None` if the record was removed, or
    /// if there were no bindings at its time.
    pub(super) async fn new(
        lineage: &'a Lineage<'a>,
        catalog: &'a Catalog,
        position: RecordPosition,
    ) -> Result<Option<Self>, Error> {
        let RecordPosition { partition, offset } = position;
        let found =
            read_record(&lineage.traces.db.reader, partition, offset, lineage.quota).await?;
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
        Ok(if search.bindings.is_empty() { None } else { Some(search) })
    }

    /// Prepares the search for a record that this shard has forwarded through `queue`. `ts` is the
    /// time of its commit, if that is known. Returns `None` if the record was removed, or if there
    /// were no bindings at its time.
    pub(super) fn for_forwarded(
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
            position: RecordPosition { partition: queue, offset },
            csn,
            ts: ts.unwrap_or_else(|| arrived_ts.minus_ms(TRACE_FORWARD_DELAY_MS)),
            is_ts_guessed: ts.is_none(),
            hops,
            record: record?,
            bindings: bindings_at(catalog, ts.unwrap_or(arrived_ts)),
            bytes: 0,
            may_lack_records: false,
        };
        if search.bindings.is_empty() { None } else { Some(search) }
    }

    /// Whether a binding of a topic copies the record.
    pub(super) fn is_copied_from(&self, topic: &TopicName) -> Result<bool, Error> {
        Ok(!self.steps_from(topic)?.is_empty())
    }

    /// Finds the record's source or its copies. The result's `is_cut` is set if the search may have
    /// missed some.
    pub(super) async fn run(mut self, direction: Direction) -> Result<Links, Error> {
        let catalog = self.catalog;
        let mut links = Links::default();
        let Some(topic) = catalog.topic_name(self.position.partition.topic) else {
            return Ok(links);
        };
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

    /// Whether the search has stayed within its limit of bytes to read.
    fn is_whole(&self) -> bool {
        self.bytes < search_bytes_max(self.lineage.quota)
    }

    /// Replaces the guessed time of the commit with the actual one, which it looks up in the local
    /// partitions of these steps' topics. If none has a batch of the commit, as when the commit has
    /// forwarded all its records for them, the guess stays and the search counts as incomplete.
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
            Some(ts) => {
                self.ts = ts;
                self.is_ts_guessed = false;
            }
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
            if let Some(Pair { copy, .. }) = pairs.into_iter().find(|pair| pair.source == position)
            {
                links.copies.push(TracedCopy {
                    deployment: step.binding,
                    topic: step.to,
                    partition: copy.partition.index,
                    offset: copy.offset,
                });
            } else {
                // A copy for another shard may be on its way, or have been dropped on arrival.
                links.is_cut |= self.spans_shards(&step);
            }
        }
        Ok(())
    }

    /// Finds the record that this one is a copy of, by trying each of the `steps` that lead to its
    /// topic.
    async fn source(&mut self, steps: Vec<Step>) -> Result<Option<Source>, Error> {
        let position = self.position;
        for step in steps {
            let Some(hops) = self.hops.checked_sub(step.hops) else { continue };
            // The headers that the binding replaced are unknown, so a source that had any is not found.
            let original = step.headers.removed_from(self.record.clone());
            let pairs = self.pairs(&step, &original, hops).await?;
            if let Some(pair) = pairs.into_iter().find(|pair| pair.copy == position) {
                let db = &self.lineage.traces.db;
                let mut source =
                    source_at(db, self.catalog, pair.source, step.binding, step.version);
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

    /// Returns `topic` and the route-only topics that bindings connect it to, in this direction,
    /// without passing a topic that stores its records.
    fn with_route_only(&self, topic: &TopicName, direction: Direction) -> BTreeSet<TopicName> {
        let mut found = BTreeSet::from([topic.clone()]);
        let mut pending = vec![topic.clone()];
        while let Some(topic) = pending.pop() {
            for BindingVersion { version, .. } in &self.bindings {
                let settings = &version.settings;
                let next: Vec<&TopicName> = match direction {
                    Direction::Copies if settings.on.contains(&topic) => {
                        written_topics(settings).collect()
                    }
                    Direction::Source if written_topics(settings).any(|to| *to == topic) => {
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

    /// Returns the steps that the bindings of `topic` give the record.
    fn steps_from(&self, topic: &TopicName) -> Result<Vec<Step>, Error> {
        // The live routing table lacks paused bindings and earlier versions, so the bindings are
        // compiled again.
        let mut compiled = Bindings::default();
        let passed = self.with_route_only(topic, Direction::Copies);
        for route_only in passed.iter().filter(|passed| *passed != topic) {
            compiled.mark_route_only(route_only);
        }
        for BindingVersion { name, version, .. } in &self.bindings {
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
        for BindingVersion { name, number, .. } in &self.bindings {
            steps.extend(found.iter().filter(|to| to.binding == Some(name)).map(|to| Step {
                binding: name.clone(),
                version: *number,
                from: topic.clone(),
                to: to.topic.clone(),
                hops: to.hops,
                // `is_equal` allows for a rewritten key.
                headers: to.headers.without_idempotency_key(),
            }));
        }
        Ok(steps)
    }

    /// Returns the steps that would bring the record to `topic`, one for each topic that it may
    /// come from.
    fn steps_to(&self, topic: &TopicName) -> Result<Vec<Step>, Error> {
        let passed = self.with_route_only(topic, Direction::Source);
        let mut sources = BTreeSet::new();
        for BindingVersion { version, .. } in &self.bindings {
            if written_topics(&version.settings).any(|to| passed.contains(to)) {
                sources.extend(version.settings.on.iter());
            }
        }

        let mut steps = Vec::new();
        for source in sources {
            steps.extend(self.steps_from(source)?.into_iter().filter(|step| step.to == *topic));
        }
        Ok(steps)
    }

    /// Finds the records of the commit that equal `original`, have this number of hops and took a
    /// step, and pairs each with its copy. Returns no pairs if they are ambiguous.
    async fn pairs(
        &mut self,
        step: &Step,
        original: &Record,
        hops: u8,
    ) -> Result<Vec<Pair>, Error> {
        let sources = self.equal_records(&step.from, original, hops, Spread::OnePartition).await?;
        if sources.is_empty() {
            return Ok(Vec::new());
        }

        // Equal records with a key are copied to one partition.
        let spread =
            if self.record.key.is_some() { Spread::OnePartition } else { Spread::AnyPartitions };
        let copied = step.headers.set_on(original.clone());
        let copies =
            self.equal_records(&step.to, &copied, hops.saturating_add(step.hops), spread).await?;
        let pairs = pair_in_order(&sources, &copies);
        let Some(Pair { copy, .. }) = pairs.first().copied() else { return Ok(pairs) };

        // Equal counts prove nothing if a dedupe window dropped the copy in favor of an equal record.
        let may_be_dropped = self.record.control(Idempotency::HEADER).is_some()
            && self.catalog.topic(&step.to).is_none_or(|to| to.policy.dedupe_window_ms.is_some());
        let is_ambiguous =
            may_be_dropped && self.has_other_origin(step, original, hops, copy).await?;
        Ok(if is_ambiguous || !self.is_whole() { Vec::new() } else { pairs })
    }

    /// Whether the supposed `copy` may instead have been written by a router, a module, or the
    /// binding of another topic.
    async fn has_other_origin(
        &mut self,
        step: &Step,
        original: &Record,
        hops: u8,
        copy: RecordPosition,
    ) -> Result<bool, Error> {
        let Lineage { traces, quota, .. } = *self.lineage;
        let is_routed = traces.db.views.catalog().has_user(&step.from, Role::Router);
        let is_output = match self.catalog.forwarded_to(copy.partition) {
            Some(_) => {
                traces.decisions_in_commit(copy.partition, self.commit(), quota).await?.is_some()
            }
            None => traces.source(copy.partition, copy.offset, quota).await?.is_some(),
        };
        if is_routed || is_output {
            return Ok(true);
        }

        let others = self.steps_to(&step.to)?;
        for other in others {
            let Some(hops) = hops.saturating_add(step.hops).checked_sub(other.hops) else {
                continue;
            };
            if other.from == step.from {
                continue;
            }
            let equal = self.equal_records(&other.from, original, hops, Spread::OnePartition);
            if !equal.await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn commit(&self) -> CommitId {
        CommitId { csn: self.csn, ts: self.ts }
    }

    /// Finds the records that the commit has written to a topic, and that equal `wanted` and have
    /// this number of hops. Other shards are searched only if this one has none, or if the records
    /// may be in any partitions.
    async fn equal_records(
        &mut self,
        topic: &TopicName,
        wanted: &Record,
        hops: u8,
        spread: Spread,
    ) -> Result<Vec<RecordPosition>, Error> {
        let catalog = self.catalog;
        let Some(record) = catalog.topic(topic) else { return Ok(Vec::new()) };
        let mut found = self.equal_here(record, wanted, hops).await?;
        if found.is_empty() || spread == Spread::AnyPartitions {
            found.extend(Box::pin(self.equal_elsewhere(topic, record, wanted, hops)).await?);
        }
        Ok(found)
    }

    /// Requests the commit's records that equal `wanted` from the other shards that have partitions
    /// of a topic.
    async fn equal_elsewhere(
        &mut self,
        name: &TopicName,
        topic: &TopicRecord,
        wanted: &Record,
        hops: u8,
    ) -> Result<Vec<RecordPosition>, Error> {
        let lineage = self.lineage;
        let db = &lineage.traces.db;
        let queues: Vec<_> = topic.queues().collect();
        let mut shards = BTreeSet::new();
        for (queue, shard) in queues {
            shards.insert(shard);
            // This is checked before the requests: a record that has left its queue by now has arrived.
            let is_waiting = is_queued(&db.reader, queue, self.commit()).await?;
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
                let partition = PartitionId::new(topic.id, index);
                found.push(RecordPosition { partition, offset: offsets.start });
            }
        }
        Ok(found)
    }

    /// Scans this shard's partitions of a topic for the commit's records that equal `wanted`.
    async fn equal_here(
        &mut self,
        topic: &TopicRecord,
        wanted: &Record,
        hops: u8,
    ) -> Result<Vec<RecordPosition>, Error> {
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
                            found.push(RecordPosition { partition, offset });
                        }
                    }
                }
            }
        }
        Ok(found)
    }
}

/// Whether any binding had `topic` as a destination at the time `ts`.
pub(super) fn is_copied_to(catalog: &Catalog, topic: &TopicName, ts: Timestamp) -> bool {
    let bindings = bindings_at(catalog, ts);
    bindings.iter().any(|binding| written_topics(&binding.version.settings).any(|to| to == topic))
}

/// Lists the bindings that existed at the time `ts`. Each has its active version if that existed
/// then, and otherwise the newest one that did.
fn bindings_at(catalog: &Catalog, ts: Timestamp) -> Vec<BindingVersion> {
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
            let version = Arc::clone(version);
            bindings.push(BindingVersion { name: name.clone(), number, version });
        }
    }
    bindings
        .extend(catalog.topics().filter_map(|(name, topic)| alternate_of(catalog, name, topic)));
    bindings
}

/// If the topic `source` is an exchange with an alternate, which gets the records that match no
/// binding, builds a binding that routes in the same way. Only the current alternate is known, and
/// no earlier one.
fn alternate_of(
    catalog: &Catalog,
    source: &TopicName,
    record: &TopicRecord,
) -> Option<BindingVersion> {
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
            dlq: None,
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
    Some(BindingVersion { name, number: 1, version: Arc::new(version) })
}

/// Whether two records are equal, apart from what a binding does to the idempotency key of a copy
/// for a FIFO queue: it adds or removes the message group, which is the record's key, adds a
/// [suffix](Idempotency::AFTER) for a recreated queue, and moves that header to the end. Of the
/// provenance of a dead letter, only the deployment counts, since the routes do not tell the rest.
pub(super) fn is_equal(one: &Record, other: &Record) -> bool {
    let is_other = |header: &&Header| {
        !header.is_control(Idempotency::HEADER) && !DeadLetter::is_provenance(header)
    };
    (&one.key, &one.value, one.create_ts) == (&other.key, &other.value, other.create_ts)
        && one.headers.iter().filter(is_other).eq(other.headers.iter().filter(is_other))
        && published_key(one) == published_key(other)
        && DeadLetter::deployment_of(one) == DeadLetter::deployment_of(other)
}

/// Returns the idempotency key of a record as its producer published it: without the prefix for the
/// message group, which is the record's key, and without the suffixes for recreated FIFO queues.
/// Bindings add both.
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

/// Pairs equal records with their copies, in order. Copying keeps the order, but that is known only
/// within a partition. So this returns no pairs unless each side is in one partition, and their
/// numbers are equal.
fn pair_in_order(sources: &[RecordPosition], copies: &[RecordPosition]) -> Vec<Pair> {
    let is_one_partition = |positions: &[RecordPosition]| {
        positions.windows(2).all(|pair| pair[0].partition == pair[1].partition)
    };
    if sources.len() != copies.len() || !is_one_partition(sources) || !is_one_partition(copies) {
        return Vec::new();
    }
    sources.iter().zip(copies).map(|(&source, &copy)| Pair { source, copy }).collect()
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, TopicId};

    use super::*;

    #[test]
    fn equal_records_are_paired_only_if_their_number_and_order_leave_no_doubt() {
        let at = |index, offset| RecordPosition {
            partition: PartitionId::new(TopicId::REQUESTS, index),
            offset: Offset(offset),
        };
        let sources = [at(0, 1), at(0, 3)];
        let expected =
            [Pair { source: at(0, 1), copy: at(1, 7) }, Pair { source: at(0, 3), copy: at(1, 8) }];
        assert_eq!(pair_in_order(&sources, &[at(1, 7), at(1, 8)]), expected);
        assert!(pair_in_order(&sources, &[at(1, 7)]).is_empty());
        assert!(pair_in_order(&sources, &[at(1, 7), at(2, 0)]).is_empty());
    }
}
