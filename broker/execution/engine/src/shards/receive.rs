//! Appends the records that another shard has forwarded.
//!
//! The *mark* of a forwarding queue is the first offset that is not appended here yet. It is a cursor, and moves
//! in the commit that appends the records, on the condition that it has not moved since it was read. So a
//! repeated request, or one from a former owner of the other shard, appends nothing twice.

use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{
    BatchBuilder, BatchOrigin, CommitClass, DeploymentId, LaneId, Offset, PartitionId, RecordBatch,
};
use logmill_runtime::limits::ROUTE_BYTES_MAX;
use logmill_runtime::rules::{FanOut, OnFailure, Rules, count_duplicates, route_only};
use logmill_state::database::Database;
use logmill_state::database::peers::Forward;
use logmill_state::internal::{CursorRecord, CursorsRecord};
use logmill_state::views::cursors::{LaneCursor, revision_precondition};
use logmill_state::{Append, Commit, Rejection};

use crate::{CatalogError, Error, StateError};

/// A commit that appends the first records of a request.
#[derive(Default)]
struct Prefix {
    commit: Commit,
    cursors: Vec<CursorsRecord>,
    marks: Vec<(u32, Offset)>,
    records: u64,
    /// Whether later records of the request are left for the next one.
    is_partial: bool,
    /// Whether the bindings of the topic are yet to be applied to the records.
    awaits_routing: bool,
}

/// Appends as many of the records as fit one commit, and returns the marks of their queues.
///
/// # Errors
/// Nothing is appended while the topic is missing or full, or one of its bindings is paused.
pub(super) async fn receive(
    db: Arc<Database>,
    rules: Arc<Rules>,
    forward: Forward,
) -> Result<Vec<(u32, Offset)>, Error> {
    db.peers.wait_until_current().await?;
    let _gate = db.peers.gate.read().await;
    let topic = db.topic(&forward.topic)?;
    if topic.id != forward.id {
        return Err(CatalogError::UnknownTopic(forward.topic).into());
    }
    let table = rules.table();
    let fan_out = table.topic_fan_out(&forward.topic);
    let mut bytes_max = ROUTE_BYTES_MAX;
    let (marks, is_partial) = loop {
        let Prefix { mut commit, cursors, marks, records, is_partial, awaits_routing } =
            plan(&db, &topic, &forward, fan_out, bytes_max)?;
        if records == 0 {
            break (marks, is_partial);
        }
        // Their writer has committed them, so a binding that fails on one cannot reject it.
        let (_copying, reach) = match awaits_routing {
            false => {
                route_only::omit_records(&table.catalog, &mut commit.appends);
                (None, route_only::Reach::default())
            }
            true => rules.apply(&table, &mut commit.appends, OnFailure::Store).await?,
        };
        let cursors = RecordBatch::pack(cursors.iter().map(CursorsRecord::encode))?;
        commit
            .appends
            .extend(cursors.into_iter().map(|batch| Append::new(PartitionId::CURSORS, batch)));
        match db.commit(commit).await {
            Ok(committed) => {
                count_duplicates(&committed.duplicates);
                reach.count_unrouted(&committed);
                break (marks, is_partial);
            }
            Err(StateError::Rejected(
                Rejection::TooLarge { .. } | Rejection::TooManyAppends { .. },
            )) if records > 1 => {
                bytes_max /= 2;
            }
            Err(error) => return Err(error.into()),
        }
    };
    if let Some(upstream) = forward.upstream.filter(|_| !is_partial) {
        let mut reported = db.peers.upstream.lock();
        reported.retain(|(id, _), _| table.catalog.topic_name(*id).is_some());
        reported.insert((topic.id, forward.shard), upstream);
    }
    Ok(marks)
}

/// Plans the commit for the records after the marks: at least one, and otherwise at most `bytes_max` bytes
/// with their copies.
fn plan(
    db: &Database,
    topic: &TopicRecord,
    forward: &Forward,
    fan_out: FanOut,
    bytes_max: usize,
) -> Result<Prefix, Error> {
    let mut prefix = Prefix::default();
    // Not limited by the backlog of the queues that their copies go to.
    prefix.commit.class = CommitClass::Progress;
    let mut bytes = 0;
    for (index, batches) in &forward.partitions {
        // The sender may learn of an added partition first, and then retries.
        let partition = db.partition(&forward.topic, *index)?;
        let deployment = DeploymentId::forwarder(forward.shard, forward.id);
        let lane = LaneId { deployment, source: PartitionId::new(topic.id, *index) };
        if let Some(why) = db.quarantine.lane(lane) {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
        let cursor = db.views.cursor(lane).map(|cursor| cursor.record);
        let mut mark = cursor.as_ref().map(|cursor| cursor.next);
        for sent in batches {
            let (envelope, batch) = sent.check()?;
            let next = *mark.get_or_insert(envelope.base_offset);
            if next < envelope.base_offset {
                let (topic, shard) = (&forward.topic, forward.shard.0);
                tracing::error!(%topic, shard, from = %next, to = %envelope.base_offset, "forwarded records are lost: their queue no longer has them");
            }
            let next = next.max(envelope.base_offset);
            if next >= envelope.end_offset() {
                continue;
            }
            if prefix.records == 0 {
                prefix.awaits_routing = envelope.awaits_routing;
            }
            prefix.is_partial |= prefix.awaits_routing != envelope.awaits_routing;
            let fan_out = if envelope.awaits_routing { fan_out } else { FanOut::NONE };
            let skipped = envelope.base_offset.distance_to(next);
            let room = bytes_max.saturating_sub(bytes);
            let part = if prefix.is_partial {
                None
            } else {
                take(batch, skipped, fan_out, room, prefix.records == 0)?
            };
            let Some(part) = part else {
                prefix.is_partial = true;
                break;
            };
            let end = Offset(next.0 + part.span());
            bytes += bytes_with_copies(&part, fan_out);
            prefix.records += part.span();
            prefix.is_partial = end < envelope.end_offset();
            mark = Some(end);
            #[expect(clippy::cast_possible_truncation, reason = "the low bits are stored")]
            let origin = BatchOrigin {
                shard: forward.shard,
                csn: envelope.csn,
                queue_offset: next.0 as u32,
            };
            prefix.commit.appends.push(Append {
                hops: envelope.hops,
                origin: Some(origin),
                ..Append::new(partition, part)
            });
            if prefix.is_partial {
                break;
            }
        }
        let Some(mark) = mark else { continue };
        prefix.marks.push((*index, mark));
        if cursor.as_ref().is_none_or(|cursor| cursor.next != mark) {
            let revision = cursor.as_ref().map_or(1, |cursor| cursor.revision + 1);
            let moved = CursorRecord { revision, ..LaneCursor::new(1, mark).record };
            prefix.commit.preconditions.push(revision_precondition(lane, cursor.as_ref()));
            prefix.cursors.push(CursorsRecord::Cursor(lane, Some(moved)));
        }
    }
    Ok(prefix)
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
    if skipped == 0 && bytes_with_copies(&batch, fan_out) <= room {
        return Ok(Some(batch));
    }
    let mut part = BatchBuilder::default();
    let mut bytes = 0;
    let records = batch.decompressed(BATCH_BYTES_MAX)?;
    for (_, record) in records.to_records().filter(|(delta, _)| u64::from(*delta) >= skipped) {
        bytes += fan_out.bytes(1, BatchBuilder::encoded_bytes(&record));
        if bytes > room && !(is_needed && part.is_empty()) {
            break;
        }
        part.push(&record)?;
    }
    Ok((!part.is_empty()).then(|| part.seal()))
}
