//! Delivers the entries of a consumer group, and lists, claims and acknowledges those that are
//! pending.
//!
//! An entry is *pending* from its delivery until it is acknowledged, and is then a lease in the
//! group's queue. An entry is *discarded* once `XDEL` or a trim has removed it. Its record stays in
//! the log, and it may still be pending.
//!
//! The terms are those of Redis Streams: an entry is a record of a stream, and to *claim* a pending
//! one is to transfer it to another consumer.

use std::ops::Bound;

use logmill_model::Offset;
use logmill_service::{LeaseAction, LeaseTable, TransferAttempt};
use logmill_wire::QueuePoll;

use crate::command::{Ack, Claim, ClaimTargets, PendingRange};
use crate::entry::EntryId;
use crate::error::Result;
use crate::group::Group;
use crate::resp::Reply;
use crate::session::Context;
use crate::view::View;

/// `XAUTOCLAIM` examines this many pending entries for each that it may claim, as in Redis.
const SCAN_FACTOR: usize = 10;

/// Runs `XREADGROUP` with `>` on one stream: delivers up to `count` new entries of `group` to
/// `consumer`, and returns them. With `acks_at_once`, they do not stay pending.
pub(crate) async fn deliver(
    cx: &mut Context<'_>,
    group: &Group,
    consumer: &str,
    count: usize,
    acks_at_once: bool,
) -> Result<Vec<Reply>> {
    let table = group.queue.lease_table().await?;
    let view = group.stream.view(cx.caller).await?;
    let mut queue = group.queue.clone();
    queue.worker = Some(consumer.to_owned());

    let mut entries = Vec::new();
    // The offsets to acknowledge.
    let mut done = Vec::new();
    while entries.len() < count && cx.output.has_room() {
        let max =
            u32::try_from(count - entries.len()).unwrap_or(u32::MAX).min(QueuePoll::RECORDS_MAX);
        let records = match Box::pin(queue.receive_reserved(max, 0, None)).await {
            // These entries are delivered by now. The next read reports the error.
            Err(_) if !entries.is_empty() => break,
            polled => polled?.records,
        };
        for (_, queued) in &records {
            // The queue may have read it before it was discarded.
            let is_discarded = view.extent.discarded.contains(queued.offset);
            if !is_discarded {
                let id = EntryId::from_record(
                    &queued.record,
                    view.topic,
                    queued.offset,
                    queued.append_ts,
                );
                entries.push(cx.entry(id, &queued.record));
            }
            if is_discarded || acks_at_once {
                done.push(queued.offset);
            }
        }
        if records.last().is_none_or(|(_, last)| last.offset.next() >= view.end()) {
            break;
        }
    }

    group.ack(&done, Some(consumer)).await?;
    cx.shared.consumers.touch(table.queue, consumer, cx.now(), !entries.is_empty());
    Ok(entries)
}

/// Runs `XREADGROUP` with an ID on one stream: delivers again up to `count` of the entries `after`
/// that ID that are pending for `consumer`. A discarded one is returned without its fields.
pub(crate) async fn history(
    cx: &mut Context<'_>,
    group: &Group,
    consumer: &str,
    after: EntryId,
    count: usize,
) -> Result<Vec<Reply>> {
    let (table, mut view) = group.pending(cx.caller).await?;
    cx.shared.consumers.touch(table.queue, consumer, cx.now(), false);
    let start = view.find_start(Bound::Excluded(after)).await?;
    let held = table.range(start..).filter(|lease| lease.worker == consumer);
    let held = held.take(count.min(count_of(&table, consumer)));

    let mut entries = Vec::new();
    let mut delivered = Vec::new();
    for offset in Vec::from_iter(held.map(|lease| lease.offset)) {
        if !cx.output.has_room() {
            break;
        }
        let Some(entry) = view.record_at(offset).await? else { continue };
        if view.extent.has(offset) {
            entries.push(cx.send_entry(entry.id, &entry.record));
            delivered.push(offset);
        } else {
            cx.output.charge(0);
            entries.push(Reply::Array(vec![Reply::text(entry.id), Reply::NullArray]));
        }
    }

    let worker = consumer.to_owned();
    let again = LeaseAction::Transfer { worker, since: None, attempt: TransferAttempt::Next };
    group.change(&delivered, Some(consumer), 0, &again).await?;
    Ok(entries)
}

/// Returns the number of entries that are pending for `consumer`. A search for them can end once it
/// has found that many.
fn count_of(table: &LeaseTable, consumer: &str) -> usize {
    let count = table.workers().find(|(name, _)| *name == consumer).map_or(0, |(_, count)| count);
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Runs `XACK`s for one group together, and returns the reply to each. `acks` must not be empty.
pub(crate) async fn ack_all(cx: &Context<'_>, acks: &[Ack]) -> Vec<Reply> {
    let counts = async {
        let Some(group) = Group::find(cx, &acks[0].name).await? else {
            return Ok(vec![Reply::Integer(0); acks.len()]);
        };
        let mut view = group.stream.view(cx.caller).await?;
        let mut found = Vec::with_capacity(acks.len());
        for ack in acks {
            found.push(view.find_all(&ack.ids).await?);
        }

        // The flags of all commands are in one list, in order.
        let mut acked = group.ack(&found.concat(), None).await?.into_iter();
        let mut replies = Vec::with_capacity(acks.len());
        for offsets in &found {
            let count =
                acked.by_ref().take(offsets.len()).filter(|was_pending| *was_pending).count();
            replies.push(Reply::count(count));
        }
        Ok(replies)
    };
    counts.await.unwrap_or_else(|error| vec![Err(error).into(); acks.len()])
}

/// Returns the ID of the entry at `offset`, even if it is discarded. `None` if there is no offset,
/// or no record at it.
async fn id_at(view: &mut View, offset: Option<Offset>) -> Result<Option<EntryId>> {
    let Some(offset) = offset else { return Ok(None) };
    Ok(view.record_at(offset).await?.map(|entry| entry.id))
}

/// Runs `XPENDING` without a range, which replies with the number of pending entries, their first
/// and last ID, and their number per consumer.
pub(crate) async fn summary(cx: &Context<'_>, group: &Group) -> Result<Reply> {
    let (table, mut view) = group.pending(cx.caller).await?;
    let first = table.range(..).next().map(|lease| lease.offset);
    let first = id_at(&mut view, first).await?.map_or(Reply::Null, Reply::text);
    let last = id_at(&mut view, table.last()).await?.map_or(Reply::Null, Reply::text);

    let mut workers = Vec::from_iter(table.workers());
    workers.sort_unstable();
    let pair = |(name, count)| Reply::Array(vec![Reply::text(name), Reply::text(count)]);
    let consumers = if workers.is_empty() {
        Reply::NullArray
    } else {
        Reply::Array(workers.into_iter().map(pair).collect())
    };
    Ok(Reply::Array(vec![Reply::count(table.count()), first, last, consumers]))
}

/// Runs `XPENDING` with a range, which lists the ID, consumer, idle time and delivery count of each
/// pending entry.
pub(crate) async fn list(
    cx: &mut Context<'_>,
    group: &Group,
    range: PendingRange,
) -> Result<Reply> {
    let PendingRange { min_idle_ms, ids, count, consumer } = range;
    cx.ready_to_read().await?;
    let (table, mut view) = group.pending(cx.caller).await?;
    let count = consumer.as_ref().map_or(count, |name| count.min(count_of(&table, name)));
    let mut offsets = view.find_range(ids).await?;
    let now = cx.now();

    let mut listed = Vec::new();
    while listed.len() < count {
        let next = table.range(offsets.clone()).find(|lease| {
            lease.since.ms_until(now) >= min_idle_ms
                && consumer.as_ref().is_none_or(|name| name == lease.worker)
        });
        let Some(lease) = next else { break };
        offsets.start = lease.offset.next();
        let Some(id) = id_at(&mut view, Some(lease.offset)).await? else { continue };
        cx.require_room().await?;
        cx.output.charge(4 * size_of::<Reply>() + lease.worker.len());
        listed.push(Reply::Array(vec![
            Reply::text(id),
            Reply::text(lease.worker),
            Reply::count(lease.since.ms_until(now)),
            Reply::count(lease.attempt),
        ]));
    }
    Ok(Reply::Array(listed))
}

/// Pending entries that a claim has selected.
#[derive(Default)]
struct Selected {
    offsets: Vec<Offset>,
    /// The reply item for each offset.
    replies: Vec<Reply>,
}

impl Selected {
    /// Returns the reply items of the entries that the command has actually transferred or
    /// acknowledged. `changed` has a flag for each selected entry, in order.
    fn into_changed(self, changed: Vec<bool>) -> Vec<Reply> {
        let flagged = self.replies.into_iter().zip(changed);
        flagged.filter_map(|(reply, is_changed)| is_changed.then_some(reply)).collect()
    }
}

/// Runs `XCLAIM` or `XAUTOCLAIM`, which transfer idle pending entries to another consumer. Both
/// acknowledge the discarded entries that they find.
pub(crate) async fn claim(
    cx: &mut Context<'_>,
    group: &Group,
    claim: &Claim,
    targets: ClaimTargets,
) -> Result<Reply> {
    cx.ready_to_read().await?;
    let (table, mut view) = group.pending(cx.caller).await?;
    let (offsets, count) = match &targets {
        ClaimTargets::Ids(ids) => (view.find_all(ids).await?, usize::MAX),
        ClaimTargets::Scan { start, count } => {
            let start = view.find_start(*start).await?;
            let leases = table.range(start..).take(count.saturating_mul(SCAN_FACTOR));
            (Vec::from_iter(leases.map(|lease| lease.offset)), *count)
        }
    };

    let now = cx.now();
    let mut idle = Selected::default();
    let mut discarded = Selected::default();
    let mut examined = None;
    for offset in offsets {
        if idle.offsets.len() + discarded.offsets.len() == count || !cx.output.has_room() {
            break;
        }
        examined = Some(offset);
        let Some(lease) = table.range(offset..=offset).next() else { continue };
        let is_discarded = !view.extent.has(offset);
        if !is_discarded && lease.since.ms_until(now) < claim.min_idle_ms {
            continue;
        }
        let Some(entry) = view.record_at(offset).await? else { continue };
        let Selected { offsets, replies } = if is_discarded { &mut discarded } else { &mut idle };
        offsets.push(offset);
        replies.push(if is_discarded || claim.is_just_id {
            cx.output.charge(0);
            Reply::text(entry.id)
        } else {
            cx.send_entry(entry.id, &entry.record)
        });
    }
    let rest = examined.and_then(|offset| Some(table.range(offset.next()..).next()?.offset));
    let cursor = id_at(&mut view, rest).await?.unwrap_or(EntryId::MIN);

    let transfer = LeaseAction::Transfer {
        worker: claim.consumer.clone(),
        since: claim.delivered_ts.or_else(|| claim.idle_ms.map(|ms| now.minus_ms(ms))),
        attempt: match claim.deliveries {
            Some(number) => TransferAttempt::Number(number),
            None if claim.is_just_id => TransferAttempt::Same,
            None => TransferAttempt::Next,
        },
    };
    // Another consumer may have been faster, so the reply has only the entries that this command
    // has changed.
    let acked = group.ack(&discarded.offsets, None).await?;
    let deleted = discarded.into_changed(acked);
    let transferred = group.change(&idle.offsets, None, claim.min_idle_ms, &transfer).await?;
    let claimed = idle.into_changed(transferred);

    cx.shared.consumers.touch(table.queue, &claim.consumer, now, !claimed.is_empty());
    Ok(Reply::Array(match targets {
        ClaimTargets::Ids(_) => claimed,
        ClaimTargets::Scan { .. } => {
            vec![Reply::text(cursor), Reply::Array(claimed), Reply::Array(deleted)]
        }
    }))
}
