//! Runs `XADD`, `XTRIM` and `XDEL`.
//!
//! An ID is *explicit* if the client has chosen its time. Whether it is valid depends on the
//! stream's last entry, so its commit requires that no other entry was added in between, and is
//! retried otherwise.
//!
//! Removing an entry *discards* its record: Redis clients no longer see it, but it stays in the log
//! for other readers.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_model::{Offset, Right, Timestamp};
use logmill_service::{
    AtomicWrite, Batches, Discard, ErrorCode, Fault, Stored, Storing, WriteOrder,
};
use tokio::time::sleep;

use crate::command::{Add, NewId, Threshold, Trim};
use crate::entry::{self, EntryId};
use crate::error::{Error, Result};
use crate::limits::{APPEND_TRIES_MAX, CLOCK_SKEW_MS};
use crate::resp::Reply;
use crate::session::Context;
use crate::stream::Stream;

/// The decision about one `XADD`, made before its commit.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Plan {
    /// The entry is appended, with this explicit ID, or with a generated one for `None`.
    Append(Option<EntryId>),
    /// The command has this reply, and no effect.
    Skip(Reply),
}

/// The `XADD`s of a pipeline or transaction that add to one stream.
#[derive(Default)]
pub(crate) struct StreamAdds<'a> {
    /// The index of each command in its pipeline or transaction.
    pub(crate) indexes: Vec<usize>,
    pub(crate) adds: Vec<&'a Add>,
}

impl<'a> StreamAdds<'a> {
    pub(crate) fn push(&mut self, index: usize, add: &'a Add) {
        self.indexes.push(index);
        self.adds.push(add);
    }
}

/// `XADD`s for one stream, whose entries are part of a commit that may not be durable yet.
pub(crate) struct Submitted<'a> {
    adds: &'a [&'a Add],
    /// The decision about each of `adds`.
    plans: Vec<Plan>,
    /// The stream, and the future of the commit's result. `None` if no entry is appended.
    storing: Option<(Stream, Storing)>,
}

/// The result of an `XADD`.
pub(crate) struct Added {
    pub(crate) reply: Reply,
    /// The offset of the new entry; `None` if the command has added none.
    pub(crate) offset: Option<Offset>,
}

/// Runs `XADD`s with one commit per stream, and returns the reply to each, in order. A command that
/// is rejected does not affect the others.
pub(crate) async fn add_all(cx: &Context<'_>, adds: &[Add]) -> Vec<Reply> {
    let mut by_key = BTreeMap::<&str, StreamAdds<'_>>::new();
    for (index, add) in adds.iter().enumerate() {
        by_key.entry(&add.key).or_default().push(index, add);
    }
    let mut runs = Vec::from_iter(by_key.values());
    runs.sort_by_key(|run| run.indexes[0]);

    let mut submitted = Vec::new();
    for StreamAdds { adds, .. } in &runs {
        match submit(cx, adds).await {
            Err(Rejection::Record(_)) if adds.len() > 1 => {
                for add in adds.chunks(1) {
                    let alone = submit(cx, add).await;
                    submitted.push(alone.unwrap_or_else(|rejection| rejection.reject_all(add)));
                }
            }
            result => submitted.push(result.unwrap_or_else(|rejection| rejection.reject_all(adds))),
        }
    }

    let mut replies = vec![Reply::Null; adds.len()];
    let mut indexes = runs.iter().flat_map(|run| &run.indexes);
    for run in submitted {
        for (added, index) in run.finish(cx).await.into_iter().zip(indexes.by_ref()) {
            replies[*index] = added.reply;
        }
    }
    replies
}

/// Why no entry of a commit was appended.
enum Rejection {
    /// The cause may be a single entry or the size of the commit, so the entries may succeed one by
    /// one.
    Record(Error),
    /// The cause applies to every entry.
    All(Error),
}

impl Rejection {
    fn into_error(self) -> Error {
        let (Self::Record(error) | Self::All(error)) = self;
        error
    }

    /// Gives each of `adds` this error as its reply.
    fn reject_all<'a>(self, adds: &'a [&'a Add]) -> Submitted<'a> {
        let error = self.into_error();
        Submitted { adds, plans: vec![Plan::Skip(Err(error).into()); adds.len()], storing: None }
    }
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Self {
        Self::All(error)
    }
}

impl From<Fault> for Rejection {
    fn from(fault: Fault) -> Self {
        use ErrorCode::{BatchTooLarge, RecordTooLarge, RouterRejected, TopicFull};
        if [RecordTooLarge, BatchTooLarge, RouterRejected, TopicFull].contains(&fault.code) {
            Self::Record(fault.into())
        } else {
            Self::All(fault.into())
        }
    }
}

/// Submits the `XADD`s for one stream as one commit, without waiting until that is durable. Retries
/// while concurrent appends outdate their explicit IDs.
async fn submit<'a>(cx: &Context<'_>, adds: &'a [&'a Add]) -> Result<Submitted<'a>, Rejection> {
    let mut tries = 0;
    loop {
        let (plans, entries) = prepare(cx, adds).await?;
        let Some((stream, batches)) = entries else {
            return Ok(Submitted { adds, plans, storing: None });
        };
        tries += 1;
        match cx.caller.writer(&stream.topic)?.write(batches, WriteOrder::Strict).await {
            Err(fault) if fault.code == ErrorCode::EndMoved && tries < APPEND_TRIES_MAX => {
                sleep(Duration::from_millis(tries.into())).await;
            }
            storing => return Ok(Submitted { adds, plans, storing: Some((stream, storing?)) }),
        }
    }
}

/// Adds the `XADD`s for one stream to the commit `atomic` of a transaction.
pub(crate) async fn submit_in<'a>(
    cx: &Context<'_>,
    atomic: &mut AtomicWrite,
    adds: &'a [&'a Add],
) -> Result<Submitted<'a>> {
    let (plans, entries) = prepare(cx, adds).await.map_err(Rejection::into_error)?;
    let Some((stream, batches)) = entries else {
        return Ok(Submitted { adds, plans, storing: None });
    };
    let storing = atomic.append(&cx.caller.writer(&stream.topic)?, batches).await?;
    Ok(Submitted { adds, plans, storing: Some((stream, storing)) })
}

/// Decides each of the `XADD`s for one stream, which must be at least one. If any adds an entry,
/// also returns the stream, which is created if necessary, and the batch of new entries.
async fn prepare(
    cx: &Context<'_>,
    adds: &[&Add],
) -> Result<(Vec<Plan>, Option<(Stream, Batches)>), Rejection> {
    let found = Stream::find(cx.topology, &adds[0].key, Right::Produce).await?;
    let may_trim = found.as_ref().is_none_or(|stream| stream.record.policy.allow_discards);

    // An explicit ID must precede its append. If the client's clock is slightly ahead, waiting
    // achieves that.
    let explicit_ms = adds.iter().filter_map(|add| explicit_ms(add.id));
    let ahead_ms = explicit_ms.map(|ms| cx.now().ms_until(Timestamp(ms).plus_ms(1)));
    if let Some(ms) = ahead_ms.filter(|ms| (1..=CLOCK_SKEW_MS).contains(ms)).max() {
        sleep(Duration::from_millis(ms + 1)).await;
    }

    let existed = found.is_some();
    let stream = match found {
        Some(stream) => stream,
        None => {
            let plans = plan(adds, false, may_trim, EntryId::MIN, cx.now());
            if plans.iter().all(|plan| matches!(plan, Plan::Skip(_))) {
                return Ok((plans, None));
            }
            if !cx.caller.metadata().creates_topics() {
                let text = "no such key, and this broker creates no topics on first use; create the stream with XGROUP CREATE and MKSTREAM";
                return Err(Error::new(text).into());
            }
            Stream::create(cx, &adds[0].key).await?
        }
    };

    let has_explicit_id = adds.iter().any(|add| add.id != NewId::Generated);
    let mut last = EntryId::MIN;
    let mut end = Offset::ZERO;
    if has_explicit_id {
        let mut view = stream.view_of_ids(cx.caller).await?;
        end = view.end();
        last = view.id_before(end).await?;
    }

    let now = cx.now();
    let plans = plan(adds, existed, may_trim, last, now);
    let mut records = Vec::with_capacity(adds.len());
    for (add, plan) in adds.iter().zip(&plans) {
        let Plan::Append(id) = plan else { continue };
        let mut record = entry::to_record(&add.fields, now);
        let offset = Offset(end.0 + records.len() as u64);
        record.headers.extend(id.map(|id| id.to_header(stream.record.identity(), offset)));
        records.push(record);
    }

    if records.is_empty() {
        return Ok((plans, None));
    }
    let mut batches = Batches::new(&records, Some(0), 1)?;
    if has_explicit_id {
        batches.expect_end(end);
    }
    Ok((plans, Some((stream, batches))))
}

/// Returns the time in milliseconds that the client has chosen for an ID, or `None` if the broker
/// generates it.
fn explicit_ms(id: NewId) -> Option<u64> {
    match id {
        NewId::Generated => None,
        NewId::NextAt(ms) | NewId::Exact(EntryId { ms, .. }) => Some(ms),
    }
}

/// Decides each of the `XADD`s for one stream, in order. `exists` is whether the stream exists,
/// `may_trim` whether its topic allows discards, and `last` is the ID of its last entry.
fn plan(
    adds: &[&Add],
    mut exists: bool,
    may_trim: bool,
    mut last: EntryId,
    now: Timestamp,
) -> Vec<Plan> {
    let reject = |error: Error| Plan::Skip(Err(error).into());
    let plans = adds.iter().map(|add| {
        if !exists && !add.creates_stream {
            return Plan::Skip(Reply::Null);
        }
        if add.trim.is_some() && !may_trim {
            return reject(Error::new(
                "this topic does not allow discards; enable them with `logmill topic alter --allow-discards`",
            ));
        }
        let id = match add.id {
            NewId::Generated => None,
            NewId::NextAt(ms) if ms == last.ms => {
                Some(EntryId { ms, sequence: last.sequence.saturating_add(1) })
            }
            NewId::NextAt(ms) => Some(EntryId { ms, sequence: 0 }),
            NewId::Exact(id) => Some(id),
        };
        match id {
            Some(id) if id <= last => reject(Error::new(
                "The ID specified in XADD is equal or smaller than the target stream top item",
            )),
            Some(id) if id.ms >= now.0 => reject(Error::unsupported("IDs in the future; use *")),
            _ => {
                exists = true;
                last = id.unwrap_or(EntryId { ms: now.0, sequence: u64::MAX });
                Plan::Append(id)
            }
        }
    });
    plans.collect()
}

impl Submitted<'_> {
    /// Waits until the entries are durable, applies their trim options, and returns the result of
    /// each `XADD`.
    pub(crate) async fn finish(self, cx: &Context<'_>) -> Vec<Added> {
        let (stream, storing) = self.storing.unzip();
        let mut published = match storing {
            None => Ok(Vec::new().into_iter()),
            Some(storing) => storing.await.map_err(Error::from).and_then(|stored| match stored {
                Stored::At(published) => Ok(published.into_iter()),
                Stored::Forwarded { .. } => Err(Error::new("the stream was replaced meanwhile")),
            }),
        };

        let mut replies = Vec::new();
        // The trim options of the added entries, each with the end of the entries that it applies
        // to.
        let mut trims = Vec::new();
        // The index of the reply and the new ID of each command in `trims`.
        let mut trimming = Vec::new();
        for (add, plan) in self.adds.iter().zip(self.plans) {
            replies.push(match (plan, &mut published) {
                (Plan::Skip(reply), _) => Added { reply, offset: None },
                (Plan::Append(_), Err(error)) => {
                    Added { reply: Err(error.clone()).into(), offset: None }
                }
                (Plan::Append(id), Ok(published)) => {
                    let record = published.next().expect("each record has a position");
                    let append_ts = record.append_ts.unwrap_or_default();
                    let id = id.unwrap_or_else(|| EntryId::generated(append_ts, record.offset));
                    if let Some(trim) = add.trim {
                        trims.push((trim, record.offset.next()));
                        trimming.push((replies.len(), id));
                    }
                    Added { reply: Reply::text(id), offset: Some(record.offset) }
                }
            });
        }

        if !trims.is_empty()
            && let Some(stream) = stream
            && let Err(error) = cap(cx, &stream, &trims).await
        {
            for (index, id) in trimming {
                let text = format!("entry {id} was added, but trimming failed: {error}");
                replies[index].reply = Err(Error::new(text)).into();
            }
        }
        replies
    }
}

/// Runs `XTRIM` on the entries before the offset `end`. Returns the number of removed entries.
pub(crate) async fn trim(
    cx: &Context<'_>,
    stream: &Stream,
    rule: Trim,
    end: Offset,
) -> Result<u64> {
    discard(cx, stream, to_discards(cx, stream, &[(rule, end)]).await?).await
}

/// Applies the options `MAXLEN` and `MINID` of `XADD`s. Each of the `trims` is paired with an
/// offset, and considers only the entries before it. Unlike `XTRIM`, this needs no right to
/// consume.
async fn cap(cx: &Context<'_>, stream: &Stream, trims: &[(Trim, Offset)]) -> Result<()> {
    let discards = to_discards(cx, stream, trims).await?;
    Box::pin(cx.caller.writer(&stream.topic)?.cap(stream.partition(), discards)).await?;
    Ok(())
}

/// Converts each of the `trims` to a request that discards the oldest entries. Each is paired with
/// an offset, and considers only the entries before it.
async fn to_discards(
    cx: &Context<'_>,
    stream: &Stream,
    trims: &[(Trim, Offset)],
) -> Result<Vec<Discard>> {
    let mut view = None;
    let mut discards = Vec::with_capacity(trims.len());
    for &(Trim { threshold, limit: max }, end) in trims {
        discards.push(match threshold {
            Threshold::MaxLength(keep) => Discard::Oldest { end, keep, max, spare_from: None },
            Threshold::MinId(id) => {
                let view = match &mut view {
                    Some(view) => view,
                    None => view.insert(stream.view_of_ids(cx.caller).await?),
                };
                let end = view.find(id).await?.start.min(end);
                Discard::Oldest { end, keep: 0, max, spare_from: None }
            }
        });
    }
    Ok(discards)
}

/// Runs `XDEL`, and returns the number of removed entries.
pub(crate) async fn delete(cx: &Context<'_>, stream: &Stream, ids: &[EntryId]) -> Result<u64> {
    let offsets = stream.view_of_ids(cx.caller).await?.find_all(ids).await?;
    discard(cx, stream, vec![Discard::Offsets(offsets)]).await
}

/// Discards entries of `stream`, and returns their total number.
async fn discard(cx: &Context<'_>, stream: &Stream, discards: Vec<Discard>) -> Result<u64> {
    let writer = cx.caller.writer(&stream.topic)?;
    Ok(Box::pin(writer.discard(stream.partition(), discards)).await?.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn appended(ids: &[NewId], last: EntryId) -> Vec<Option<String>> {
        let add = |id: &NewId| Add {
            key: String::new(),
            creates_stream: true,
            trim: None,
            id: *id,
            fields: Vec::new(),
        };
        let adds = Vec::from_iter(ids.iter().map(add));
        let plans = plan(&Vec::from_iter(&adds), true, true, last, Timestamp(100));
        let text = |plan| match plan {
            Plan::Append(id) => Some(id.map_or_else(|| "*".to_owned(), |id| id.to_string())),
            Plan::Skip(_) => None,
        };
        plans.into_iter().map(text).collect()
    }

    #[test]
    fn an_explicit_id_is_above_the_last_one_and_before_the_current_time() {
        let exact = |ms, sequence| NewId::Exact(EntryId { ms, sequence });
        let cases = [
            (NewId::NextAt(0), Some("0-1")),
            (exact(5, 5), Some("5-5")),
            (exact(5, 5), None),
            (NewId::NextAt(4), None),
            (NewId::NextAt(5), Some("5-6")),
            (exact(6, u64::MAX), Some("6-18446744073709551615")),
            (NewId::NextAt(6), None),
            (exact(100, 0), None),
            (NewId::Generated, Some("*")),
            (exact(99, 0), None),
        ];
        let expected = cases.map(|(_, id)| id.map(str::to_owned));
        assert_eq!(appended(&cases.map(|(id, _)| id), EntryId::MIN), expected);
    }
}
