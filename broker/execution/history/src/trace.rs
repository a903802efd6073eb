//! Traces one record: every attempt of every deployment at it, the offsets of its outputs and
//! copies, and the records that it was derived from, its *sources*.
//!
//! A trace needs no index. Each commit of a lane stores its *decisions*, the outcomes of its
//! attempts, in the deployment's partition of the internal topic `_decisions`. Decisions are stored
//! in the order in which they were made, and none is older than its record, so the search starts at
//! the record's time. The same commit has appended the outputs of a decision, so the commit's
//! number identifies their batches.
//!
//! Every record that a trace examines counts against the caller's [`ScanQuota`]. Locating a batch
//! by its envelope does not.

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
    Csn, DeadLetter, DeploymentName, Envelope, HttpOutput, LaneId, Offset, PartitionId, Record,
    RecordBatch, Timestamp, TopicId, TopicName, TransactionRole,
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
    TracedDecision, TracedForwarding, TracedOutput, TracedSource, Waiting,
};

use crate::backward::{ScanQuota, batch_bytes};
use crate::limits::{TRACE_BYTES_MAX, TRACE_READ_BYTES};
use crate::{CatalogError, Error, StateError};
use forwarded::Lineage;

/// Traces records and keys in one shard, and lists the decisions of its deployments.
pub struct Traces {
    pub db: Arc<Database>,
    pub rules: Arc<Rules>,
    pub supervisor: Arc<Supervisor>,
}

/// Identifies a commit of this shard.
#[derive(Clone, Copy)]
struct CommitId {
    csn: Csn,
    /// The commit's append time. The log is indexed by time, so a search for the commit starts here.
    ts: Timestamp,
}

impl From<&Envelope> for CommitId {
    fn from(envelope: &Envelope) -> Self {
        Self { csn: envelope.csn, ts: envelope.append_ts }
    }
}

impl Traces {
    pub fn new(supervisor: &Arc<Supervisor>) -> Self {
        Self {
            db: Arc::clone(&supervisor.db),
            rules: Arc::clone(&supervisor.rules),
            supervisor: Arc::clone(supervisor),
        }
    }

    /// Traces a record: finds all attempts at it, its copies, its sources, and the deployments that
    /// have not handled it yet.
    ///
    /// `shows` decides whether the caller may see a topic, and gets `None` for a deleted one. The
    /// list of sources ends before the first topic that it rejects, since skipping that source
    /// would join records that are not adjacent.
    ///
    /// # Errors
    ///
    /// - [`CatalogError::UnknownTopic`] or [`StateError::UnknownPartition`].
    /// - [`StateError::OffsetOutOfRange`] if the record is missing.
    /// - [`Error::InvalidParameter`] if the record is not committed, or is a transaction marker.
    /// - [`StateError::Corrupt`] if data that the trace needs is corrupt.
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
        let position = RecordPosition { partition: source, offset };
        let waiting = self.waiting_deployments(&catalog, topic, position, quota).await?;

        let lineage = Lineage::new(self, quota);
        let search = Search { db, quota, catalog: &catalog, source, offset, lineage: &lineage };
        let (mut attempts, mut is_whole) = search.run().await?;
        is_whole &= self.add_dropped_copies(topic, source, offset, quota, &mut attempts).await?;

        let copied = Box::pin(lineage.copies(source, offset)).await?;
        is_whole &= !copied.is_cut;

        let mut links = Box::pin(lineage.source(source, offset)).await?;
        let copied_from = links.source.as_ref().filter(|found| found.traced.copied);
        let binding = copied_from.map(|found| found.traced.deployment.clone());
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

        // A binding's copy of another deployment's dead letter has the same headers, but no status.
        let is_dlq = catalog.active_settings().any(|(_, settings)| settings.dlq() == Some(topic));
        let mut dead_letter = None;
        if is_dlq
            && let Some((_, record)) = read_record(&db.reader, source, offset, quota).await?
            && let Some(failed) = DeadLetter::deployment_of(&record)
            && binding.is_none_or(|binding| binding.as_str().as_bytes() == failed)
        {
            dead_letter = Some(db.views.dead_letters().status(position));
        }
        Ok(Trace { sources, attempts, copies: copied.copies, waiting, dead_letter, is_whole })
    }

    /// Lists the deployments that have not handled a record of `topic` yet. For a queue or webhook
    /// that selects its records by an expression, also finds out whether it will drop this one.
    async fn waiting_deployments(
        &self,
        catalog: &Catalog,
        topic: &TopicName,
        RecordPosition { partition: source, offset }: RecordPosition,
        quota: &ScanQuota,
    ) -> Result<Vec<Waiting>, Error> {
        let db = &self.db;
        let mut waiting = Vec::new();
        // The expressions that have yet to see the record, each with its index in `waiting`.
        let mut expressions = Vec::new();
        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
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
        Ok(waiting)
    }

    /// Finds the record from which a deployment in this shard derived the record at this position.
    /// Returns `None` if that record is not the output of a decision, or was removed.
    async fn source(
        &self,
        partition: PartitionId,
        offset: Offset,
        quota: &ScanQuota,
    ) -> Result<Option<Source>, Error> {
        let db = &self.db;
        let envelope = envelope_at(&db.reader, partition, offset).await?;
        let Some(envelope) = envelope else { return Ok(None) };
        let commit = CommitId::from(&envelope);
        let Some(first) = find_in_commit(&db.reader, partition, commit.csn, commit.ts, 0).await?
        else {
            return Ok(None);
        };

        let found = self.decisions_in_commit(partition, commit, quota).await?;
        let Some((name, decisions)) = found else { return Ok(None) };
        let input = decisions.source_of(partition, first.distance_to(offset));
        Ok(input.map(|input| source_at(db, &db.views.catalog(), input, name, decisions.version)))
    }

    /// Finds the decisions in a commit that have written to `partition`, which may be a forwarding
    /// queue. Returns them with the name of their deployment.
    async fn decisions_in_commit(
        &self,
        partition: PartitionId,
        commit: CommitId,
        quota: &ScanQuota,
    ) -> Result<Option<(DeploymentName, DecisionsRecord)>, Error> {
        self.find_decisions(commit, quota, |decisions| decisions.outputs_to(partition) > 0).await
    }

    /// Finds the first decisions in a commit that `is_wanted` accepts, and returns them with the
    /// name of their deployment.
    async fn find_decisions(
        &self,
        CommitId { csn, ts }: CommitId,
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

    /// Lists one page of a deployment's decisions, oldest first. A low `quota` makes the page
    /// smaller.
    ///
    /// # Errors
    ///
    /// [`CatalogError::UnknownDeployment`], or [`StateError::Corrupt`].
    pub async fn decisions(
        &self,
        query: &DecisionQuery,
        quota: &ScanQuota,
    ) -> Result<DecisionsPage, Error> {
        let name = &query.name;
        let catalog = self.db.views.catalog();
        let deployment = catalog.existing(name)?;
        let is_own_shard = query.shard.is_none_or(|shard| shard == self.db.directory.shard);
        if !is_own_shard || !deployment.world.has_lanes() {
            return Ok(DecisionsPage::default());
        }
        let Some(partition) = PartitionId::decisions_of(deployment.id) else {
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

/// The search for all attempts at the record at `offset` of the partition `source`.
struct Search<'a> {
    db: &'a Database,
    quota: &'a ScanQuota,
    catalog: &'a Catalog,
    source: PartitionId,
    offset: Offset,
    lineage: &'a Lineage<'a>,
}

impl Search<'_> {
    /// Finds the attempts of all deployments, ordered by deployment and time. Also returns whether
    /// the result is complete.
    async fn run(&self) -> Result<(Vec<TracedAttempt>, bool), Error> {
        let batches = self.db.reader.read(self.source, self.offset, 1).await?;
        let Some(append_ts) = batches.first().map(|stored| stored.envelope.append_ts) else {
            return Ok((Vec::new(), true));
        };
        drop(batches);

        let mut attempts = Vec::<TracedAttempt>::new();
        let mut is_whole = true;
        for (name, deployment) in self.catalog.deployments() {
            if deployment.world.has_lanes()
                && let Some(decisions) = PartitionId::decisions_of(deployment.id)
            {
                is_whole &= self.scan(decisions, append_ts, name, &mut attempts).await?;
            }
        }

        let mut outputs = attempts.iter().flat_map(|attempt| &attempt.outputs);
        is_whole &= outputs.all(|output| output.forwarding != Some(TracedForwarding::Unknown));
        Ok((attempts, is_whole))
    }

    /// Scans the decisions that a deployment has made since the time `since`, and adds its attempts
    /// at the record. Returns `false` if the scan has stopped at its limit.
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

    /// Describes one attempt, and locates its outputs. `stored` is the batch of its `decisions`.
    async fn attempt(
        &self,
        deployment: DeploymentName,
        decisions: &DecisionsRecord,
        stored: &StoredBatch,
        found: AttemptOutcome,
    ) -> Result<TracedAttempt, Error> {
        let commit = CommitId::from(&stored.envelope);
        let mut outputs = Vec::new();
        for (partition, position) in found.outputs {
            outputs.push(self.output(commit, decisions, partition, position).await?);
        }

        let calls = found.calls.unwrap_or_default();
        let call_result = TracedCallResult { status: calls.status, failed: calls.has_failed };
        Ok(TracedAttempt {
            deployment,
            version: decisions.version,
            attempt: found.attempt,
            redriven: found.is_redriven,
            verdict: found.decision.into(),
            reason: found.decision.reason(),
            ts: commit.ts,
            outputs,
            call_result: calls.is_resumed.then_some(call_result),
            call: calls.awaited.map(|(name, host)| TracedCall { name, host: Some(host) }),
        })
    }

    /// Locates the output with the index `position` among those that a commit has written to
    /// `partition`.
    async fn output(
        &self,
        commit: CommitId,
        decisions: &DecisionsRecord,
        partition: PartitionId,
        position: u64,
    ) -> Result<TracedOutput, Error> {
        let CommitId { csn, ts } = commit;
        let topic = self.catalog.topic_name(partition.topic).cloned();
        let http = partition.topic == TopicId::REQUESTS;
        let place = decisions.stored(partition, position);
        let duplicate = matches!(place, StoredOutput::DuplicateOf(..));

        // Before a split, a partition that is now in another shard was in this one.
        let was_remote = |partition| {
            let shard = self.catalog.forwarded_to(partition);
            shard.is_some_and(|shard| !self.db.directory.siblings_at(csn).contains(&shard))
        };
        let mut forwarding = None;
        let (partition, offset) = match place {
            StoredOutput::DuplicateOf(queue, _) if was_remote(queue) => {
                forwarding = Some(TracedForwarding::Unknown);
                (queue, None)
            }
            StoredOutput::DuplicateOf(partition, offset) => (partition, Some(offset)),
            StoredOutput::At(position) if self.catalog.forwarded_to(partition).is_some() => {
                let locating =
                    self.lineage.locate(self.catalog, partition, commit, decisions, position);
                let found = Box::pin(locating).await?;
                forwarding = found.err();
                (partition, found.ok())
            }
            StoredOutput::At(position) if http || topic.is_some() => {
                (partition, find_in_commit(&self.db.reader, partition, csn, ts, position).await?)
            }
            StoredOutput::At(_) => (partition, None),
        };

        let mut request = None;
        if http
            && let Some(offset) = offset
            && let Some((_, record)) =
                read_record(&self.db.reader, partition, offset, self.quota).await?
        {
            request = Some(match HttpOutput::from_record(&record) {
                Ok(request) => request.line(),
                Err(error) => error.to_string(),
            });
        }
        Ok(TracedOutput {
            delayed: partition == PartitionId::SCHEDULES,
            http,
            duplicate,
            request,
            topic,
            partition: partition.index,
            offset,
            forwarding,
        })
    }
}

/// Describes the record that another one was derived from: the record at this position, which the
/// given version of a deployment has read. If it is in another shard, the position's partition is
/// the one that stands for it here: its forwarding queue, or the local copy of a table.
fn source_at(
    db: &Database,
    catalog: &Catalog,
    RecordPosition { partition, offset }: RecordPosition,
    deployment: DeploymentName,
    version: u32,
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
        shard: remote.unwrap_or(db.directory.shard),
        partition: if remote.is_none() { Some(partition) } else { None },
    }
}

/// Whether a queue or webhook that selects its records by this expression drops a record. Returns
/// `false` if the expression cannot be decided, since the record then becomes a dead letter.
fn is_unselected(expression: &str, topic: &TopicName, record: &Record) -> Result<bool, Error> {
    let records = RecordBatch::from_records([record])?.decompressed()?;
    let Some(encoded) = records.iter().next() else { return Ok(false) };
    let matches = Expression::new(expression)
        .map_err(CatalogError::from)?
        .matches(topic.as_str(), &MatchInput::new(encoded));
    Ok(matches == Ok(false))
}

/// Returns the number of bytes after which one search of a trace stops: the client's quota, clamped
/// to between the size of one read and [`TRACE_BYTES_MAX`]. The lower bound exists because a trace
/// has no next page.
fn search_bytes_max(quota: &ScanQuota) -> usize {
    quota.bytes_max.clamp(TRACE_READ_BYTES, TRACE_BYTES_MAX)
}

/// Rejects an offset at which readers get no record because of a transaction: it is in or behind an
/// open one, is part of an aborted one, or is a transaction marker.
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

/// Returns the envelope of the batch at an offset, or else of the next batch. Returns `None` if
/// there is none, or if the offset was removed.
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

/// Reads a record with the envelope of its batch, and charges it to the quota. Returns `None` if it
/// was removed.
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

/// Returns the offset of the record with the index `position` among those that the commit `csn`,
/// made at the time `ts`, has appended to a partition. Returns `None` if there is no such record,
/// or it was removed.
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
