//! Traces one record: every attempt of every consumer, and the offsets of its outputs.
//!
//! A trace needs only the log of decisions. A consumer's decisions are stored in the order in which they were
//! made, and none is older than its record, so the search starts at the record's time. The same commit has
//! appended the outputs of a decision, so its number identifies their batches.
//!
//! Every record that a trace examines counts against the caller's [`ScanQuota`]. Locating a batch by its
//! envelope does not.

mod copies;
mod forwarded;
mod links;
mod routed;
pub mod timeline;

use std::sync::Arc;

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_log::StoredBatch;
use logmill_matching::{Expression, MatchInput};
use logmill_model::limits::HOPS_MAX;
use logmill_model::{
    Csn, DeadLetter, DeploymentId, DeploymentName, Envelope, HttpOutput, LaneId, Offset,
    PartitionId, Record, RecordBatch, Timestamp, TopicId, TopicName, TransactionRole,
};
use logmill_runtime::rules::Rules;
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::peers::Source;
use logmill_state::database::{Database, Reader};
use logmill_state::internal::{
    AttemptOutcome, DecisionsRecord, RecordPosition, RecordedAttempt, StoredOutput,
};
use logmill_wire::{
    DecisionQuery, DecisionsPage, Trace, TracedAttempt, TracedCall, TracedCallResult,
    TracedDecision, TracedForwarding, TracedOutput, TracedSource,
};

use crate::backward::{ScanQuota, batch_bytes};
use crate::limits::{TRACE_BYTES_MAX, TRACE_READ_BYTES};
use crate::{CatalogError, Error, StateError};
use forwarded::Lineage;

/// Finds the lineage of records and the decisions of deployments.
pub struct Traces {
    pub db: Arc<Database>,
    pub rules: Arc<Rules>,
    pub supervisor: Arc<Supervisor>,
}

impl Traces {
    pub fn new(supervisor: &Arc<Supervisor>) -> Self {
        Self {
            db: Arc::clone(&supervisor.db),
            rules: Arc::clone(&supervisor.rules),
            supervisor: Arc::clone(supervisor),
        }
    }

    /// All attempts to handle a record, its copies, and the consumers that it still waits for.
    ///
    /// Its sources end before the first whose topic `shows` rejects; skipping that one would join records
    /// that are not adjacent. `shows` gets None for a deleted topic.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`]; [`StateError::OffsetOutOfRange`] if the record is
    /// missing; [`Error::InvalidParameter`] if it is not committed, or is a marker; [`StateError::Corrupt`].
    pub async fn trace(
        &self,
        topic: &TopicName,
        partition: u32,
        offset: Offset,
        shows: impl Fn(Option<&TopicName>) -> bool,
        quota: &ScanQuota,
    ) -> Result<Trace, Error> {
        let db = &self.db;
        let source = db.topics.partition(topic, partition)?;
        let start = db.log.start_offset(source);
        let end = db.log.end_offset(source);
        if !(start..end).contains(&offset) {
            return Err(StateError::OffsetOutOfRange { asked: offset, start, end }.into());
        }
        require_committed(&db.reader, source, offset).await?;
        let catalog = db.views.catalog();
        let mut waiting = Vec::new();
        // The expressions that have yet to see the record, each with its index in `waiting`.
        let mut expressions = Vec::new();
        let mut consumers = Vec::new();
        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
            consumers.push((name.clone(), record.id));
            let lane = LaneId { deployment: record.id, source };
            let Some(cursor) = db.views.cursor(lane) else { continue };
            let Some(found) = cursor.waiting(name, offset) else { continue };
            if !cursor.has_reached(offset)
                && let Some(version) = catalog.active_version(name)
                && let Some(expression) = version.settings.selection().expression
            {
                expressions.push((waiting.len(), expression));
            }
            waiting.push(found);
        }
        if !expressions.is_empty()
            && let Some((_, record)) = read_record(&db.reader, source, offset, quota).await?
        {
            for (index, expression) in expressions {
                waiting[index].unselected = is_unselected(&expression, topic, &record)?;
            }
        }
        let lineage = Lineage::new(self, quota);
        let search = Search { db, quota, catalog: &catalog, source, offset, lineage: &lineage };
        let (mut attempts, mut is_whole) = search.run(&consumers).await?;
        is_whole &= self.add_dropped_copies(topic, source, offset, quota, &mut attempts).await?;
        let copied = Box::pin(lineage.copies(source, offset)).await?;
        is_whole &= !copied.is_cut;
        let mut links = Box::pin(lineage.source(source, offset)).await?;
        let is_copy = links.source.as_ref().is_some_and(|found| found.traced.copied);
        let mut sources = Vec::new();
        while let Some(found) = links.source.take().filter(|found| shows(found.topic.as_ref())) {
            sources.push(found.traced.clone());
            // A record at the limit of hops may still pass as many bindings.
            if sources.len() > 2 * usize::from(HOPS_MAX) {
                break;
            }
            links = Box::pin(lineage.source_before(found)).await?;
        }
        is_whole &= !links.is_cut;
        let is_dlq = catalog.active_settings().any(|(_, settings)| settings.dlq() == Some(topic));
        let stored = if is_dlq && !is_copy {
            read_record(&db.reader, source, offset, quota).await?
        } else {
            None
        };
        let is_dead_letter =
            stored.is_some_and(|(_, record)| record.control(DeadLetter::MARKER).is_some());
        let position = RecordPosition { partition: source, offset };
        let dead_letter = is_dead_letter.then(|| db.views.dead_letters().status(position));
        Ok(Trace { sources, attempts, copies: copied.copies, waiting, dead_letter, is_whole })
    }

    /// The record that a consumer in this shard made this one from.
    async fn source(
        &self,
        partition: PartitionId,
        offset: Offset,
        quota: &ScanQuota,
    ) -> Result<Option<Source>, Error> {
        let db = &self.db;
        let envelope = envelope_at(&db.reader, partition, offset).await?;
        let Some(envelope) = envelope else { return Ok(None) };
        let csn = envelope.csn;
        let ts = envelope.append_ts;
        let Some(first) = find_in_commit(&db.reader, partition, csn, ts, 0).await? else {
            return Ok(None);
        };
        let found = self.decisions_in_commit(partition, (csn, ts), quota).await?;
        let Some((name, decisions)) = found else { return Ok(None) };
        let input = decisions.source_of(partition, first.distance_to(offset));
        Ok(input.map(|input| source_at(db, &db.views.catalog(), input, (name, decisions.version))))
    }

    /// The decisions of a commit with their consumer, if they have outputs for a partition or queue.
    async fn decisions_in_commit(
        &self,
        partition: PartitionId,
        commit: (Csn, Timestamp),
        quota: &ScanQuota,
    ) -> Result<Option<(DeploymentName, DecisionsRecord)>, Error> {
        self.find_decisions(commit, quota, |decisions| decisions.outputs_to(partition) > 0).await
    }

    /// The first decisions of a commit that are wanted, with their consumer.
    async fn find_decisions(
        &self,
        (csn, ts): (Csn, Timestamp),
        quota: &ScanQuota,
        is_wanted: impl Fn(&DecisionsRecord) -> bool,
    ) -> Result<Option<(DeploymentName, DecisionsRecord)>, Error> {
        let db = &self.db;
        let catalog = db.views.catalog();
        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
            let Some(decisions) = PartitionId::decisions_of(record.id) else { continue };
            let Some(at) = find_in_commit(&db.reader, decisions, csn, ts, 0).await? else {
                continue;
            };
            let batches = db.reader.read(decisions, at, 1).await?;
            quota.charge(batches.iter().map(batch_bytes).sum());
            let stored = batches.iter().find_map(|stored| stored.batch.plain());
            for record in stored.iter().flatten() {
                let decisions = DecisionsRecord::decode(record.value)?;
                if is_wanted(&decisions) {
                    return Ok(Some((name.clone(), decisions)));
                }
            }
        }
        Ok(None)
    }

    /// The decisions of a deployment, a page at a time. `quota` lowers the size of a page.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`StateError::Corrupt`].
    pub async fn decisions(
        &self,
        query: &DecisionQuery,
        quota: &ScanQuota,
    ) -> Result<DecisionsPage, Error> {
        let name = &query.name;
        let catalog = self.db.views.catalog();
        let deployment = catalog.existing(name)?;
        let partition = PartitionId::decisions_of(deployment.id);
        let is_selected = query.shard.is_none_or(|shard| shard == self.db.directory.shard);
        let Some(partition) = partition.filter(|_| is_selected && deployment.world.has_lanes())
        else {
            return Ok(DecisionsPage::default());
        };
        let next = match query.next {
            Some(next) => next.max(self.db.log.start_offset(partition)),
            None => self.db.reader.position(partition, query.from).await?,
        };
        let batches =
            self.db.reader.read(partition, next, TRACE_READ_BYTES.min(quota.bytes_max)).await?;
        quota.charge(batches.iter().map(batch_bytes).sum());
        let mut page = DecisionsPage::default();
        for stored in &batches {
            let ts = stored.envelope.append_ts;
            for record in stored.batch.plain().iter().flatten() {
                let decisions = DecisionsRecord::decode(record.value)?;
                if query.version.is_some_and(|version| version != decisions.version) {
                    continue;
                }
                let is_selected = |found: &RecordedAttempt<'_>| {
                    query.reason.is_none() || query.reason == found.decision.reason()
                };
                page.decisions.extend(decisions.attempts().filter(is_selected).map(|found| {
                    TracedDecision {
                        topic: catalog.display_topic(found.position.partition.topic),
                        partition: found.position.partition.number(),
                        offset: found.position.offset,
                        version: decisions.version,
                        attempt: found.attempt,
                        redriven: found.is_redriven,
                        verdict: found.decision.into(),
                        reason: found.decision.reason(),
                        ts,
                    }
                }));
            }
        }
        page.next = batches.last().map(|last| last.envelope.end_offset());
        Ok(page)
    }
}

struct Search<'a> {
    db: &'a Database,
    quota: &'a ScanQuota,
    catalog: &'a Catalog,
    source: PartitionId,
    offset: Offset,
    lineage: &'a Lineage<'a>,
}

impl Search<'_> {
    /// All attempts, ordered by deployment and time, and whether they are complete.
    async fn run(
        &self,
        consumers: &[(DeploymentName, DeploymentId)],
    ) -> Result<(Vec<TracedAttempt>, bool), Error> {
        let Some(appended) =
            self.db.reader.read(self.source, self.offset, 1).await?.first().map(appended)
        else {
            return Ok((Vec::new(), true));
        };
        let mut attempts = Vec::<TracedAttempt>::new();
        let mut is_whole = true;
        for (name, id) in consumers {
            let Some(decisions) = PartitionId::decisions_of(*id) else { continue };
            is_whole &= self.scan(decisions, appended, name, &mut attempts).await?;
        }
        let mut outputs = attempts.iter().flat_map(|attempt| &attempt.outputs);
        is_whole &= outputs.all(|output| output.forwarding != Some(TracedForwarding::Unknown));
        Ok((attempts, is_whole))
    }

    /// Adds the attempts among the decisions that a deployment has made since this time; returns whether it
    /// has read all of them.
    async fn scan(
        &self,
        decisions: PartitionId,
        since: Timestamp,
        deployment: &DeploymentName,
        attempts: &mut Vec<TracedAttempt>,
    ) -> Result<bool, Error> {
        let mut next = self.db.log.offset_at(decisions, since).await?;
        let end = self.db.log.end_offset(decisions);
        let mut bytes = 0;
        while next < end {
            let batches = self.db.reader.read(decisions, next, TRACE_READ_BYTES).await?;
            let Some(last) = batches.last() else { break };
            next = last.envelope.end_offset();
            for stored in &batches {
                bytes += stored.bytes();
                self.quota.charge(batch_bytes(stored));
                let Some(records) = stored.batch.plain() else { continue };
                for record in &records {
                    let entry = DecisionsRecord::decode(record.value)?;
                    if !entry.reads(self.source) {
                        continue;
                    }
                    let position = RecordPosition { partition: self.source, offset: self.offset };
                    for found in entry.outcomes_at(position) {
                        let deployment = deployment.clone();
                        attempts.push(self.attempt(deployment, &entry, stored, found).await?);
                    }
                }
            }
            if bytes >= search_bytes_max(self.quota) {
                return Ok(next >= end);
            }
        }
        Ok(true)
    }

    async fn attempt(
        &self,
        deployment: DeploymentName,
        decisions: &DecisionsRecord,
        stored: &StoredBatch,
        found: AttemptOutcome,
    ) -> Result<TracedAttempt, Error> {
        let csn = stored.envelope.csn;
        let ts = stored.envelope.append_ts;
        let version = decisions.version;
        let mut outputs = Vec::new();
        for (partition, position) in found.outputs {
            let topic = self.catalog.topic_name(partition.topic).cloned();
            let http = partition.topic == TopicId::REQUESTS;
            let place = decisions.stored(partition, position);
            let duplicate = matches!(place, StoredOutput::DuplicateOf(..));
            let mut forwarding = None;
            let (partition, offset) = match place {
                StoredOutput::DuplicateOf(queue, _)
                    if self
                        .catalog
                        .forwarded_to(queue)
                        .is_some_and(|to| !self.db.directory.siblings_at(csn).contains(&to)) =>
                {
                    forwarding = Some(TracedForwarding::Unknown);
                    (queue, None)
                }
                StoredOutput::At(position) if self.catalog.forwarded_to(partition).is_some() => {
                    let locating = self.lineage.locate(
                        self.catalog,
                        partition,
                        (csn, ts),
                        decisions,
                        position,
                    );
                    let found = Box::pin(locating).await?;
                    forwarding = found.err();
                    (partition, found.ok())
                }
                StoredOutput::DuplicateOf(partition, offset) => (partition, Some(offset)),
                StoredOutput::At(position) if http || topic.is_some() => (
                    partition,
                    find_in_commit(&self.db.reader, partition, csn, ts, position).await?,
                ),
                StoredOutput::At(_) => (partition, None),
            };
            let record = match offset.filter(|_| http) {
                Some(offset) => read_record(&self.db.reader, partition, offset, self.quota).await?,
                None => None,
            };
            let request = record.map(|(_, record)| {
                HttpOutput::from_record(&record)
                    .map_or_else(|error| error.to_string(), |request| request.line())
            });
            let delayed = partition == PartitionId::SCHEDULES;
            outputs.push(TracedOutput {
                delayed,
                http,
                duplicate,
                request,
                topic,
                partition: partition.index,
                offset,
                forwarding,
            });
        }
        let calls = found.calls.unwrap_or_default();
        let call_result = TracedCallResult { status: calls.status, failed: calls.has_failed };
        Ok(TracedAttempt {
            deployment,
            version,
            attempt: found.attempt,
            redriven: found.is_redriven,
            verdict: found.decision.into(),
            reason: found.decision.reason(),
            ts,
            outputs,
            call_result: calls.is_resumed.then_some(call_result),
            call: calls.awaited.map(|(name, host)| TracedCall { name, host: Some(host) }),
        })
    }
}

/// Describes the record that a version of a deployment has read. The partition of a record in another shard
/// is its forwarding queue or its table copy.
fn source_at(
    db: &Database,
    catalog: &Catalog,
    RecordPosition { partition, offset }: RecordPosition,
    (deployment, version): (DeploymentName, u32),
) -> Source {
    let remote = catalog.forwarded_to(PartitionId::new(partition.topic, partition.number()));
    Source {
        traced: TracedSource {
            deployment,
            version,
            copied: false,
            topic: catalog.display_topic(partition.topic),
            partition: partition.number(),
            offset,
        },
        topic: catalog.topic_name(partition.topic).cloned(),
        shard: remote.unwrap_or_else(|| db.directory.shard),
        partition: remote.is_none().then_some(partition),
    }
}

/// Whether a queue or webhook with this expression drops a record. An evaluation that is too costly is a
/// failed attempt instead.
fn is_unselected(expression: &str, topic: &TopicName, record: &Record) -> Result<bool, Error> {
    let records = RecordBatch::from_records([record])?.decompressed()?;
    let Some(encoded) = records.iter().next() else { return Ok(false) };
    let matches = Expression::new(expression)
        .map_err(CatalogError::from)?
        .matches(topic.as_str(), &MatchInput::new(encoded));
    Ok(matches == Ok(false))
}

/// The bytes after which one search of a trace stops. A trace has no next page, so a low quota still
/// allows a full read.
fn search_bytes_max(quota: &ScanQuota) -> usize {
    quota.bytes_max.clamp(TRACE_READ_BYTES, TRACE_BYTES_MAX)
}

/// Rejects an offset at which a transaction leaves readers no record.
async fn require_committed(
    reader: &Reader,
    partition: PartitionId,
    offset: Offset,
) -> Result<(), Error> {
    let is_stable = offset < reader.views.stable_end(partition);
    let envelope = envelope_at(reader, partition, offset).await?;
    let what = match envelope.filter(|envelope| envelope.base_offset <= offset) {
        _ if !is_stable => "is in or behind an open transaction; trace it once that has ended",
        Some(envelope) if envelope.transaction.is_some_and(TransactionRole::is_marker) => {
            "marks the end of a transaction, and has no record"
        }
        Some(envelope) if reader.views.transactions().index.is_aborted(partition, &envelope) => {
            "is part of an aborted transaction, so no deployment gets its record"
        }
        _ => return Ok(()),
    };
    Err(Error::InvalidParameter(format!("offset {offset} {what}")))
}

/// The envelope of the batch at an offset, or else of the next one; None if there is none.
async fn envelope_at(
    reader: &Reader,
    partition: PartitionId,
    offset: Offset,
) -> Result<Option<Envelope>, Error> {
    match reader.read(partition, offset, 1).await {
        Err(StateError::OffsetOutOfRange { .. }) => Ok(None),
        batches => Ok(batches?.into_iter().next().map(|stored| stored.envelope)),
    }
}

/// Reads a record and charges it to the quota; None if it was removed.
async fn read_record(
    reader: &Reader,
    partition: PartitionId,
    offset: Offset,
    quota: &ScanQuota,
) -> Result<Option<(Envelope, Record)>, Error> {
    let found = reader.record_at(partition, offset).await?;
    if let Some((_, Record { key, value, headers, .. })) = &found {
        let payload = [key, value].into_iter().flatten().map(Bytes::len);
        let headers = headers.iter().map(|header| header.name.len() + header.value.len());
        quota.charge(payload.chain(headers).sum());
    }
    Ok(found)
}

/// The offset of a commit's `position`th record in a partition; None if it was removed.
pub(crate) async fn find_in_commit(
    reader: &Reader,
    partition: PartitionId,
    csn: Csn,
    ts: Timestamp,
    mut position: u64,
) -> Result<Option<Offset>, Error> {
    let mut next = reader.log.offset_at(partition, ts).await?;
    let end = reader.log.end_offset(partition);
    while next < end {
        let batches = reader.read(partition, next, TRACE_READ_BYTES).await?;
        let Some(last) = batches.last() else { break };
        next = last.envelope.end_offset();
        for StoredBatch { envelope, .. } in &batches {
            if envelope.csn > csn {
                return Ok(None);
            }
            if envelope.csn < csn {
                continue;
            }
            let records = envelope.base_offset.distance_to(envelope.end_offset());
            if position < records {
                return Ok(envelope.base_offset.checked_add(position));
            }
            position -= records;
        }
    }
    Ok(None)
}

fn appended(stored: &StoredBatch) -> Timestamp {
    stored.envelope.append_ts
}
