//! Appends the records that another shard has sent from its *forwarding queues*, which hold its
//! records for this shard's partitions.
//!
//! The sender repeats a request after any failure, yet no record may be appended twice. So this
//! shard keeps a *receive cursor* for each queue: the first offset that is not appended here yet.
//! The cursor moves in the commit that appends the records, on the condition that it has not moved
//! since it was read. A repeated request, or one from a former owner of the other shard, therefore
//! appends nothing twice.
//!
//! Lanes order the batches of different partitions by commit. So in an *ordered* request, records
//! from two commits of the sender never share a commit here. The commits are proposed together, up
//! to the first rejection, and a crash leaves a prefix of them.
//!
//! A record's *copies* are the records that bindings write to other topics, in the same commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{
    BatchBuilder, BatchOrigin, CommitClass, DeploymentId, Envelope, LaneId, Offset, PartitionId,
    RecordBatch, Timestamp, TopicName,
};
use logmill_runtime::lanes::stream::upstream;
use logmill_runtime::rules::route_only::{Reach, omit_records};
use logmill_runtime::rules::table::RoutingTable;
use logmill_runtime::rules::{FanOut, OnFailure, Rules, count_duplicates};
use logmill_state::commit::CommitHandle;
use logmill_state::database::Database;
use logmill_state::database::peers::Forward;
use logmill_state::internal::{CursorRecord, CursorsRecord, Delay};
use logmill_state::views::cursors::{LaneCursor, revision_precondition};
use logmill_state::{Append, Commit, Precondition, Rejection};

use crate::limits::RECEIVED_BYTES_MAX;
use crate::{CatalogError, Error, StateError};

/// How long after it is built a commit may still be sequenced, in milliseconds. Each of its receive
/// cursors adds one more. The cursors store this deadline as the time at which the records arrived,
/// so a later commit is rejected.
const SEQUENCING_MS: u64 = 20;

/// The progress of appending the records of one forwarding request.
struct Receiving<'a> {
    db: &'a Database,
    rules: &'a Rules,
    table: Arc<RoutingTable>,
    forward: &'a Forward,
    /// The receive cursor of each queue in the request, as it will be after the commits in
    /// `proposed`.
    cursors: BTreeMap<PartitionId, CursorRecord>,
    /// The commits that were proposed and whose outcome is yet to be awaited.
    proposed: Vec<(CommitHandle, Reach)>,
    /// The number of leading batches of the request that are entirely before their receive cursors.
    done: usize,
    /// Whether any record of the request is before its receive cursor, from this or an earlier
    /// request.
    has_progress: bool,
}

/// The records of a request that go into one commit.
#[derive(Default)]
struct Part {
    appends: Vec<Append>,
    /// The move of the receive cursor of each queue that the records come from.
    queues: BTreeMap<PartitionId, CursorMove>,
    /// The size of the records and their copies, in bytes.
    bytes: usize,
    records: u64,
    /// Whether the bindings of the records' topics have yet to be applied to them.
    awaits_routing: bool,
}

/// How one commit moves the receive cursor of a queue.
struct CursorMove {
    /// A lower bound for the time at which the first of these records of the queue was originally
    /// committed, before any forwarding.
    committed_ts: Timestamp,
    /// The next offset to receive after the commit.
    next: Offset,
}

/// Appends as many of a request's records as fit into [`RECEIVED_BYTES_MAX`], and returns the next
/// offset to receive from each of its queues.
///
/// # Errors
/// If not even the first record can be appended, for example because its topic is missing or full,
/// or one of its bindings is paused.
pub(super) async fn receive(
    db: Arc<Database>,
    rules: Arc<Rules>,
    forward: Forward,
) -> Result<Vec<(PartitionId, Offset)>, Error> {
    db.peers.wait_until_current().await?;
    let _gate = db.peers.gate.read().await;
    let mut receiving = Receiving {
        db: &db,
        rules: &rules,
        table: rules.table(),
        forward: &forward,
        cursors: BTreeMap::new(),
        proposed: Vec::new(),
        done: 0,
        has_progress: false,
    };
    let result = receiving.propose_all().await;

    let Receiving { table, cursors, proposed, done, has_progress, .. } = receiving;
    for (handle, reach) in proposed {
        let committed = db.committer.outcome(handle).await?;
        count_duplicates(&committed.duplicates);
        reach.count_unrouted(&committed);
    }
    // After partial progress, the sender needs the offsets. Its next request gets the error.
    if !has_progress {
        result?;
    }

    // The sender's watermarks hold only once all records of the request are appended.
    if done == forward.batches.len() {
        db.peers.upstream.lock().retain(|(id, _), _| table.catalog.topic_name(*id).is_some());
        for (id, upstream) in forward.upstream {
            let Some(topic) = table.catalog.topic_name(id) else { continue };
            let before = db.peers.upstream.lock().insert((id, forward.shard), upstream.clone());
            if before != Some(upstream) {
                db.watermarks.of(topic).announce();
            }
        }
    }
    Ok(cursors.into_iter().map(|(queue, cursor)| (queue, cursor.next)).collect())
}

impl Receiving<'_> {
    /// Returns the lane ID under which the receive cursor of one of the sender's queues is stored.
    fn lane(&self, queue: PartitionId) -> LaneId {
        LaneId {
            deployment: DeploymentId::forwarder(self.forward.shard, queue.topic),
            source: queue,
        }
    }

    /// Returns the name of the topic that a queue forwards to, or an error if its records cannot be
    /// appended here. The sender may have learned of a catalog change before this shard; it then
    /// retries.
    fn topic_of(&self, queue: PartitionId) -> Result<&TopicName, Error> {
        let topic = self.forward.topics.iter().find(|(id, _)| *id == queue.topic);
        let (_, name) = topic.ok_or(Rejection::NoSuchPartition(queue))?;
        if self.db.topics.partition(name, queue.index)? != queue {
            return Err(CatalogError::UnknownTopic(name.clone()).into());
        }
        match self.db.quarantine.lane(self.lane(queue)) {
            Some(why) => Err(StateError::Quarantined(why.to_owned()).into()),
            None => Ok(name),
        }
    }

    /// Proposes commits until all records of the request are covered, or they and their copies have
    /// reached [`RECEIVED_BYTES_MAX`].
    async fn propose_all(&mut self) -> Result<(), Error> {
        let mut batches = Vec::new();
        for (queue, sent) in &self.forward.batches {
            let (envelope, batch) = sent.check()?;
            if let Some(cursor) = self.db.views.cursor(self.lane(*queue)) {
                self.has_progress |= cursor.record.next >= envelope.end_offset();
                self.cursors.insert(*queue, cursor.record);
            }
            batches.push((*queue, envelope, batch));
        }

        let mut room = RECEIVED_BYTES_MAX;
        loop {
            let is_done = |(queue, envelope, _): &&(_, Envelope, _)| {
                self.cursors.get(queue).is_some_and(|cursor| cursor.next >= envelope.end_offset())
            };
            self.done += batches[self.done..].iter().take_while(is_done).count();
            if self.done == batches.len() || (room == 0 && self.has_progress) {
                return Ok(());
            }

            let part = self.plan(&batches[self.done..], room)?;
            let Part { bytes, records, .. } = part;
            match self.propose(part).await {
                Ok(()) => room = room.saturating_sub(bytes),
                Err(Error::State(StateError::Rejected(
                    Rejection::TooLarge { .. } | Rejection::TooManyAppends { .. },
                ))) if records > 1 => room /= 2,
                // The sender repeats the rest at once.
                Err(Error::State(StateError::Rejected(Rejection::Late))) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Selects the records for the next commit from the start of `batches`: at most `room` bytes
    /// including their copies, but at least one record.
    fn plan(
        &self,
        batches: &[(PartitionId, Envelope, RecordBatch)],
        room: usize,
    ) -> Result<Part, Error> {
        let Forward { shard, is_ordered, .. } = *self.forward;
        let Envelope { csn, awaits_routing, .. } = batches[0].1;
        let mut part = Part { awaits_routing, ..Part::default() };
        for (queue, envelope, batch) in batches {
            if envelope.awaits_routing != awaits_routing || (is_ordered && envelope.csn != csn) {
                break;
            }

            let topic = self.topic_of(*queue)?;
            let next = if let Some(planned) = part.queues.get(queue) {
                planned.next
            } else if let Some(cursor) = self.cursors.get(queue) {
                cursor.next
            } else {
                envelope.base_offset
            };
            if next >= envelope.end_offset() {
                continue;
            }
            if next < envelope.base_offset {
                tracing::error!(%topic, shard = shard.0, from = %next, to = %envelope.base_offset, "forwarded records are lost: their queue no longer has them");
            }

            let next = next.max(envelope.base_offset);
            let fan_out =
                if awaits_routing { self.table.topic_fan_out(topic) } else { FanOut::NONE };
            let skipped = envelope.base_offset.distance_to(next);
            let room = room.saturating_sub(part.bytes);
            let is_first = part.records == 0;
            let Some(batch) = take(batch.clone(), skipped, fan_out, room, is_first)? else { break };

            let end = Offset(next.0 + batch.span());
            part.bytes += bytes_with_copies(&batch, fan_out);
            part.records += batch.span();
            // A relay is a topic whose records are copied on arrival, and so may be forwarded twice.
            // Ignore its earlier delays, or its shards would inflate each other's without end.
            let earlier =
                if self.table.catalog.is_relay(topic) { &[][..] } else { &self.forward.delays };
            let cursor_move = part.queues.entry(*queue).or_insert_with(|| CursorMove {
                committed_ts: Delay::earliest_commit(earlier, envelope.append_ts),
                next: end,
            });
            cursor_move.next = end;
            #[expect(clippy::cast_possible_truncation, reason = "the low bits are stored")]
            let origin = BatchOrigin { shard, csn: envelope.csn, queue_offset: next.0 as u32 };
            part.appends.push(Append {
                hops: envelope.hops,
                origin: Some(origin),
                ..Append::new(*queue, batch)
            });
            if end < envelope.end_offset() {
                break;
            }
        }
        Ok(part)
    }

    /// Proposes one commit with the records of a part, their copies and their receive cursors.
    /// Returns a rejection, but does not wait until the commit is durable.
    async fn propose(
        &mut self,
        Part { mut appends, queues, awaits_routing, .. }: Part,
    ) -> Result<(), Error> {
        let (_copying, reach) = if awaits_routing {
            // The sender has already committed the records, so a binding that fails on one cannot
            // reject it.
            self.rules.apply(&self.table, &mut appends, OnFailure::Store).await?
        } else {
            omit_records(&self.table.catalog, &mut appends);
            (None, Reach::default())
        };
        upstream::stamp(self.db, &mut appends, None);

        // This class is not limited by the backlog of the queues that the copies go to.
        let mut commit = Commit { appends, class: CommitClass::Progress, ..Commit::default() };
        let permit = self.db.sequencer.reserve(commit.batch_bytes()).await?;
        let now = self.db.entry_time();
        let deadline = now.plus_ms(SEQUENCING_MS + queues.len() as u64);
        commit.preconditions.push(Precondition::Deadline(deadline));

        let mut moved = Vec::new();
        for (queue, CursorMove { committed_ts, next }) in queues {
            let cursor = self.cursors.get(&queue);
            commit.preconditions.push(revision_precondition(self.lane(queue), cursor));
            // The sender's clock may be ahead of this one.
            let committed_ts = committed_ts.minus_ms(now.ms_until(self.forward.sent_ts));
            let known = cursor.and_then(|cursor| cursor.delays.as_deref()).unwrap_or_default();
            let delays = Some(Delay::add(known, committed_ts, deadline));
            let revision = cursor.map_or(1, |cursor| cursor.revision + 1);
            let record = CursorRecord { revision, delays, ..LaneCursor::new(1, next).record };
            moved.push((queue, record));
        }
        let cursor_records = moved.iter().map(|(queue, cursor)| {
            CursorsRecord::Cursor(self.lane(*queue), Some(cursor.clone())).encode()
        });
        for batch in RecordBatch::pack(cursor_records)? {
            commit.appends.push(Append::new(PartitionId::CURSORS, batch));
        }

        let handle = self.db.sequencer.propose_in(permit, commit).await?;
        if handle.is_rejected() {
            return Ok(self.db.committer.outcome(handle).await.map(drop)?);
        }
        self.proposed.push((handle, reach));
        self.cursors.extend(moved);
        self.has_progress = true;
        Ok(())
    }
}

/// Returns the bytes that a batch adds to a commit, including the copies that its topic's bindings
/// can make according to the estimate `fan_out`.
fn bytes_with_copies(batch: &RecordBatch, fan_out: FanOut) -> usize {
    fan_out.bytes(batch.record_count() as usize, batch.records_bytes())
}

/// Returns the records of `batch`, after its first `skipped`, that fit into `room` bytes with their
/// copies, or `None` if none fits. With `is_needed`, the first record is taken even if it does not
/// fit.
fn take(
    batch: RecordBatch,
    skipped: u64,
    fan_out: FanOut,
    room: usize,
    is_needed: bool,
) -> Result<Option<RecordBatch>, Error> {
    if skipped == 0 && (batch.record_count() == 0 || bytes_with_copies(&batch, fan_out) <= room) {
        return Ok(Some(batch));
    }

    let mut part = BatchBuilder::default();
    let mut bytes = 0;
    let records = batch.decompressed()?;
    for (_, record) in records.to_records().filter(|(delta, _)| u64::from(*delta) >= skipped) {
        bytes += fan_out.bytes(1, BatchBuilder::encoded_bytes(&record));
        if bytes > room && !(is_needed && part.is_empty()) {
            break;
        }
        part.push(&record)?;
    }
    Ok((!part.is_empty()).then(|| part.seal()))
}
