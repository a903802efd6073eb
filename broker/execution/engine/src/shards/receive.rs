//! Appends the records that another shard has forwarded.
//!
//! The *receive cursor* of another shard's forwarding queue has the first offset that is not appended here yet. It moves
//! in the commit that appends the records, on the condition that it has not moved since it was read. So a
//! repeated request, or one from a former owner of the other shard, appends nothing twice.
//!
//! Lanes order the batches of different partitions by commit. So in an ordered request, the records of two commits of
//! the sender never share one here. The commits are proposed together up to the first rejection, and a crash leaves a prefix.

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

/// How long after it is built a commit may be sequenced, in milliseconds, plus one for each of its receive cursors. These state
/// when it has arrived.
const SEQUENCING_MS: u64 = 20;

/// A request whose records are being appended.
struct Receiving<'a> {
    db: &'a Database,
    rules: &'a Rules,
    table: Arc<RoutingTable>,
    forward: &'a Forward,
    /// The receive cursors of its queues, including those in `proposed`.
    cursors: BTreeMap<PartitionId, CursorRecord>,
    proposed: Vec<(CommitHandle, Reach)>,
    /// The number of its batches that are before the receive cursors.
    done: usize,
    /// Whether any of its records are.
    has_progress: bool,
}

/// The records of one commit.
#[derive(Default)]
struct Part {
    appends: Vec<Append>,
    /// For each of their queues: when the sender committed the first, and the next offset to receive.
    queues: BTreeMap<PartitionId, (Timestamp, Offset)>,
    /// Their size with their copies.
    bytes: usize,
    records: u64,
    /// Whether the bindings of their topics are yet to be applied to them.
    awaits_routing: bool,
}

/// Appends the first records of a request, and returns the next offset to receive from each of its queues.
///
/// # Errors
/// The first record cannot be appended, because its topic is missing or full, or one of its bindings is paused.
pub(super) async fn receive(
    db: Arc<Database>,
    rules: Arc<Rules>,
    forward: Forward,
) -> Result<Vec<(PartitionId, Offset)>, Error> {
    db.peers.wait_until_current().await?;
    let _gate = db.peers.gate.read().await;
    let (cursors, proposed, done, has_progress) = Default::default();
    let mut receiving = Receiving {
        db: &db,
        rules: &rules,
        table: rules.table(),
        forward: &forward,
        cursors,
        proposed,
        done,
        has_progress,
    };
    let result = receiving.propose_all().await;
    let Receiving { table, cursors, proposed, done, has_progress, .. } = receiving;
    for (handle, reach) in proposed {
        let committed = db.committer.outcome(handle).await?;
        count_duplicates(&committed.duplicates);
        reach.count_unrouted(&committed);
    }
    // Otherwise the sender needs the offsets, and its next request gets the error.
    if !has_progress {
        result?;
    }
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
    fn lane(&self, queue: PartitionId) -> LaneId {
        LaneId {
            deployment: DeploymentId::forwarder(self.forward.shard, queue.topic),
            source: queue,
        }
    }

    /// The topic of a queue, if its records can be appended. The sender may learn of a change first, and then retries.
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

    /// Proposes commits until the records are done, or have reached [`RECEIVED_BYTES_MAX`] with their copies.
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

    /// Selects the records of the next commit: at least one, and otherwise at most `room` bytes with their copies.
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
            let planned = part.queues.get(queue).map(|(_, next)| *next);
            let next = planned
                .or_else(|| Some(self.cursors.get(queue)?.next))
                .unwrap_or(envelope.base_offset);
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
            let Some(batch) = take(batch.clone(), skipped, fan_out, room, part.records == 0)?
            else {
                break;
            };
            let end = Offset(next.0 + batch.span());
            part.bytes += bytes_with_copies(&batch, fan_out);
            part.records += batch.span();
            // Otherwise the shards of one relay would inflate each other's delays without end.
            let earlier =
                if self.table.catalog.is_relay(topic) { &[][..] } else { &self.forward.delays };
            part.queues
                .entry(*queue)
                .or_insert_with(|| (Delay::earliest_commit(earlier, envelope.append_ts), end))
                .1 = end;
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

    /// Proposes records together with their copies and receive cursors. Waits only for a rejection.
    async fn propose(
        &mut self,
        Part { mut appends, queues, awaits_routing, .. }: Part,
    ) -> Result<(), Error> {
        let (_copying, reach) = if awaits_routing {
            // Their writer has committed them, so a binding that fails on one cannot reject it.
            self.rules.apply(&self.table, &mut appends, OnFailure::Store).await?
        } else {
            omit_records(&self.table.catalog, &mut appends);
            (None, Reach::default())
        };
        upstream::stamp(self.db, &mut appends, None);
        // Not limited by the backlog of the queues that their copies go to.
        let mut commit = Commit { appends, class: CommitClass::Progress, ..Commit::default() };
        let permit = self.db.sequencer.reserve(commit.batch_bytes()).await?;
        let now = self.db.entry_time();
        let deadline = now.plus_ms(SEQUENCING_MS + queues.len() as u64);
        commit.preconditions.push(Precondition::Deadline(deadline));
        let mut moved = Vec::new();
        for (queue, (committed, next)) in queues {
            let cursor = self.cursors.get(&queue);
            commit.preconditions.push(revision_precondition(self.lane(queue), cursor));
            // The sender's clock may be ahead of this one.
            let committed = committed.minus_ms(now.ms_until(self.forward.sent_ts));
            let known = cursor.and_then(|cursor| cursor.delays.as_deref()).unwrap_or_default();
            let delays = Some(Delay::add(known, committed, deadline));
            let revision = cursor.map_or(1, |cursor| cursor.revision + 1);
            moved.push((
                queue,
                CursorRecord { revision, delays, ..LaneCursor::new(1, next).record },
            ));
        }
        let cursor_records = moved.iter().map(|(queue, cursor)| {
            CursorsRecord::Cursor(self.lane(*queue), Some(cursor.clone())).encode()
        });
        commit.appends.extend(
            RecordBatch::pack(cursor_records)?
                .into_iter()
                .map(|batch| Append::new(PartitionId::CURSORS, batch)),
        );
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

fn bytes_with_copies(batch: &RecordBatch, fan_out: FanOut) -> usize {
    fan_out.bytes(batch.record_count() as usize, batch.records_bytes())
}

/// The records of a batch after the first `skipped` that fit into `room` bytes with their copies; None if none
/// does and none `is_needed`.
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
