//! Runs the commands on one stream, such as `XRANGE`, and the reads that may block: `XREAD` and
//! `XREADGROUP`.
//!
//! A Redis *stream* is a topic with one partition, and an *entry* is one of its records.

use std::ops::Bound;

use futures_util::future::{BoxFuture, select_all};
use logmill_model::{Offset, Right};
use logmill_service::unless_missing;
use tokio::sync::futures::Notified;
use tokio::time::timeout;

use crate::command::{Direction, GroupName, IdRange, Read, ReadFrom, StreamCommand};
use crate::entry::EntryId;
use crate::error::{Error, Result};
use crate::group::Group;
use crate::groups;
use crate::limits::MISSING_STREAM_POLL;
use crate::resp::Reply;
use crate::session::Context;
use crate::stream::Stream;
use crate::{pending, write};

/// Runs `command` on the stream `key`, and returns its reply. A missing stream counts as empty,
/// except for `XINFO`.
pub(crate) async fn run(cx: &mut Context<'_>, key: &str, command: StreamCommand) -> Result<Reply> {
    use StreamCommand::{Delete, Groups, Info, Length, Range, Trim};
    let right =
        if matches!(command, Delete(_) | Trim(_)) { Right::Produce } else { Right::Consume };
    let Some(stream) = Stream::find(cx.topology, key, right).await? else {
        return match command {
            Length | Delete(_) | Trim(_) => Ok(Reply::Integer(0)),
            Range { .. } => Ok(Reply::Array(Vec::new())),
            Info | Groups => Err(Error::new("no such key")),
        };
    };

    match command {
        Length => Ok(Reply::count(stream.view(cx.caller).await?.extent.count_from(Offset::ZERO))),
        Range { count: Some(0), .. } => Ok(Reply::NullArray),
        Range { ids, count, direction } => {
            range(cx, &stream, ids, count.unwrap_or(usize::MAX), direction).await
        }
        Delete(ids) => write::delete(cx, &stream, &ids).await.map(Reply::count),
        Trim(trim) => write::trim(cx, &stream, trim, Offset(u64::MAX)).await.map(Reply::count),
        Info => info(cx, key, &stream).await,
        Groups => groups::describe_all(cx, key, &stream).await,
    }
}

/// Runs `XRANGE` or `XREVRANGE`, which return up to `count` entries within `ids`. Fails if the
/// reply would be too large.
async fn range(
    cx: &mut Context<'_>,
    stream: &Stream,
    ids: IdRange,
    count: usize,
    direction: Direction,
) -> Result<Reply> {
    cx.ready_to_read().await?;
    let mut view = stream.view(cx.caller).await?;
    let mut offsets = view.find_range(ids).await?;
    let mut entries = Vec::new();
    while entries.len() < count {
        let next = match direction {
            Direction::Forward => view.pop_first(&mut offsets).await?,
            Direction::Reverse => view.pop_last(&mut offsets).await?,
        };
        let Some(entry) = next else { break };
        cx.require_room().await?;
        entries.push(cx.send_entry(entry.id, &entry.record));
    }
    Ok(Reply::Array(entries))
}

/// Runs `XINFO STREAM` for `stream`, whose key is `key`.
async fn info(cx: &mut Context<'_>, key: &str, stream: &Stream) -> Result<Reply> {
    cx.ready_to_read().await?;
    let mut view = stream.view(cx.caller).await?;
    let all = view.extent.offsets.clone();
    let first = view.pop_first(&mut all.clone()).await?;
    let last = view.pop_last(&mut all.clone()).await?;
    let discarded_end = view.extent.discarded.last().map_or(Offset::ZERO, Offset::next);
    let first_id = first.as_ref().map_or(EntryId::MIN, |entry| entry.id);
    let [first, last] = [first, last]
        .map(|entry| entry.map_or(Reply::Null, |entry| cx.send_entry(entry.id, &entry.record)));

    Ok(Reply::map([
        ("length", Reply::count(view.extent.count_from(Offset::ZERO))),
        // Some clients read the fields by position.
        ("radix-tree-keys", Reply::Integer(0)),
        ("radix-tree-nodes", Reply::Integer(0)),
        ("last-generated-id", Reply::text(view.id_before(all.end).await?)),
        ("max-deleted-entry-id", Reply::text(view.id_before(discarded_end).await?)),
        ("entries-added", Reply::count(all.end.0)),
        ("recorded-first-entry-id", Reply::text(first_id)),
        ("groups", Reply::count(groups::list(cx.topology, key, stream).await?.len())),
        ("first-entry", first),
        ("last-entry", last),
    ]))
}

/// An `XREAD` or `XREADGROUP` in progress.
pub(crate) struct Reading {
    read: Read,
    /// For each stream in which the latest attempt found nothing, a future that resolves when it
    /// may have new entries or is deleted.
    changes: Vec<BoxFuture<'static, Result<()>>>,
    /// Whether the latest attempt has named a stream that does not exist yet.
    has_missing_stream: bool,
}

impl Reading {
    pub(crate) fn new(read: Read) -> Self {
        Self { read, changes: Vec::new(), has_missing_stream: false }
    }

    /// Reads the streams once, without waiting. Returns the reply, or `None` if no stream has
    /// anything to report.
    pub(crate) async fn attempt(&mut self, cx: &mut Context<'_>) -> Result<Option<Reply>> {
        self.changes.clear();
        self.has_missing_stream = false;
        cx.ready_to_read().await?;
        let found = match self.read.group.clone() {
            Some((group, consumer)) => self.read_groups(cx, &group, &consumer).await?,
            None => self.read_streams(cx).await?,
        };
        Ok((!found.is_empty()).then_some(Reply::Pairs(found)))
    }

    /// Waits until another attempt is worthwhile. `stream_created` resolves when a Redis client
    /// creates any stream.
    pub(crate) async fn changed(&mut self, stream_created: Notified<'_>) -> Result<()> {
        let mut changes: Vec<BoxFuture<'_, _>> = std::mem::take(&mut self.changes);
        if self.has_missing_stream {
            changes.push(Box::pin(async {
                // Either way, the next attempt looks for the stream.
                let _ = timeout(MISSING_STREAM_POLL, stream_created).await;
                Ok(())
            }));
        }
        if changes.is_empty() {
            return Ok(());
        }
        let (first, ..) = select_all(changes).await;
        first
    }

    /// Makes one attempt of `XREAD`, and returns the key and the entries of each stream that has
    /// any. It replaces the positions `$` and `+` with IDs, so that a later attempt finds the
    /// entries that are added in between.
    async fn read_streams(&mut self, cx: &mut Context<'_>) -> Result<Vec<(Reply, Reply)>> {
        let mut found = Vec::new();
        for (key, from) in &mut self.read.streams {
            let Some(stream) = Stream::find(cx.topology, key, Right::Consume).await? else {
                if !matches!(from, ReadFrom::After(_)) {
                    *from = ReadFrom::After(EntryId::MIN);
                }
                self.has_missing_stream = true;
                continue;
            };

            // The watch starts before the view is taken, so that no entry is missed in between.
            let mut end = cx.caller.reader(&stream.topic)?.watch_end(0)?;
            end.mark_unchanged();
            self.changes.push(Box::pin(async move {
                // This fails if the stream is deleted, which the next attempt finds.
                let _ = end.changed().await;
                Ok(())
            }));

            let mut view = stream.view(cx.caller).await?;
            let mut offsets = view.extent.offsets.clone();
            let mut entries = Vec::new();
            if let ReadFrom::After(id) = *from {
                offsets.start = view.find_start(Bound::Excluded(id)).await?;
                while entries.len() < self.read.count
                    && cx.output.has_room()
                    && let Some(entry) = view.pop_first(&mut offsets).await?
                {
                    entries.push(cx.send_entry(entry.id, &entry.record));
                }
            } else {
                if *from == ReadFrom::Last && cx.output.has_room() {
                    let last = view.pop_last(&mut offsets).await?;
                    entries.extend(last.map(|entry| cx.send_entry(entry.id, &entry.record)));
                }
                *from = ReadFrom::After(view.id_before(view.end()).await?);
            }
            if !entries.is_empty() {
                found.push((Reply::text(key), Reply::Array(entries)));
            }
        }
        Ok(found)
    }

    /// Makes one attempt of `XREADGROUP` for `consumer`, and returns the key and the entries of
    /// each stream that has something to report. Fails without delivering anything if any stream
    /// lacks the `group`.
    async fn read_groups(
        &mut self,
        cx: &mut Context<'_>,
        group: &str,
        consumer: &str,
    ) -> Result<Vec<(Reply, Reply)>> {
        let mut groups = Vec::new();
        for (key, _) in &self.read.streams {
            let name = GroupName { key: key.clone(), group: group.to_owned() };
            groups.push((Group::open(cx, &name).await?, name));
        }

        let mut found = Vec::new();
        for ((key, from), (group, name)) in self.read.streams.iter().zip(groups) {
            let Read { count, acks_at_once, .. } = self.read;
            let entries = match *from {
                ReadFrom::After(id) => pending::history(cx, &group, consumer, id, count).await,
                _ => pending::deliver(cx, &group, consumer, count, acks_at_once).await,
            };
            match entries {
                // The entries of the other streams are delivered by now. The next read reports the
                // error.
                Err(_) if !found.is_empty() => break,
                // Workers recreate a group on `NOGROUP`, so report a concurrent deletion as that.
                Err(error) => return Group::open(cx, &name).await.and(Err(error)),
                Ok(entries) if entries.is_empty() && *from == ReadFrom::New => {
                    self.changes.push(Box::pin(async move {
                        unless_missing(group.queue.wait_for_records().await)?;
                        Ok(())
                    }));
                }
                Ok(entries) => found.push((Reply::text(key), Reply::Array(entries))),
            }
        }
        Ok(found)
    }
}
