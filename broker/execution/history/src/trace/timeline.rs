//! The timeline of a key: its records, and what deployments did with them, as a list of *events*
//! from the newest to the oldest.
//!
//! **Problem.** Keys have no index, so a search must read every partition that may have events:
//! topics, and the recorded attempts, state changes, timers and HTTP requests of deployments. That
//! may be more than one request can read.
//!
//! **Approach.** The search reads all partitions backward, and always continues with the one that
//! is least far back. All events after the time that every partition has reached are then known. So
//! the search can end its *page* at any limit, and a time is all that the next request needs.
//!
//! **Invariant.** The search reads nothing that the caller may not see, so neither events nor
//! limits reveal it.

mod describe;
mod events;
mod keys;
mod read;
mod scope;

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;

use bytes::Bytes;
use logmill_model::{Csn, PartitionId, StartPosition, Timestamp};
use logmill_state::internal::RecordPosition;
use logmill_wire::{TimelineEvent, TimelineKind, TimelinePage, TimelineQuery};

use super::Traces;
use crate::Error;
use crate::backward::ScanQuota;
use crate::limits::{TIMELINE_BYTES_MAX, TIMELINE_EVENTS_HELD_MAX, TIMELINE_TIME_MAX};
use keys::KeyIndex;
use read::{Budget, Cursor, Reader, Stop};
pub use scope::TimelinePart;
use scope::{Allows, Scope};

/// The sort key of an event in the timeline. Within a commit, causes precede their effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    ts: Timestamp,
    csn: Csn,
    stage: Stage,
    /// The index of an attempt among those of its commit, or 0 for any other event.
    index: usize,
    /// The position of the record, timer, request or state change that the event is about.
    position: RecordPosition,
}

/// The order of the kinds of events within one commit. Records are ordered by their hops, so that a
/// copy follows its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Timer,
    Attempt,
    State,
    Request,
    Record { hops: u8 },
}

/// Identifies one value in the state of a deployment.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StateSlot {
    /// The deployment's partition of `_state`.
    partition: PartitionId,
    /// The source partition of the lane that has the value.
    lane: PartitionId,
    key: Bytes,
}

/// The state of the search for one page of a timeline.
struct Search<'a> {
    traces: &'a Traces,
    scope: &'a Scope<'a>,
    key: &'a [u8],
    /// The time range of the events that are kept.
    range: Range<Timestamp>,
    reader: Reader<'a>,
    keys: KeyIndex,
    events: BTreeMap<Place, TimelineKind>,
    /// The time of the newest event that was dropped because the search held more than
    /// [`TIMELINE_EVENTS_HELD_MAX`] events. `None` if none was.
    dropped_ts: Option<Timestamp>,
    /// The oldest change found so far of each state value. The next older change supplies the value
    /// that it replaced.
    oldest_changes: BTreeMap<StateSlot, Place>,
    /// Sentences for the user about what the page lacks.
    gaps: Vec<String>,
}

impl Traces {
    /// Finds one page of the events of a key in this shard, newest first. `allows` decides what the
    /// caller may see. Corrupt data is skipped, and reported in the page.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidParameter`] if the query is invalid, or if the search reaches its limits
    /// before it has read the newest batches of every partition.
    pub async fn timeline(
        &self,
        query: &TimelineQuery,
        allows: Allows<'_>,
        quota: &ScanQuota,
    ) -> Result<TimelinePage, Error> {
        let (range, max) = resolve(query, self.db.entry_time())?;
        let catalog = self.db.views.catalog();
        let scope = Scope::new(&catalog, &query.topics, allows);
        let budget = Budget::new(TIMELINE_BYTES_MAX, TIMELINE_TIME_MAX);
        let mut search = Search {
            traces: self,
            scope: &scope,
            key: &query.key,
            range: range.clone(),
            reader: Reader::new(&self.db, budget, quota),
            keys: KeyIndex::default(),
            events: BTreeMap::new(),
            dropped_ts: None,
            oldest_changes: BTreeMap::new(),
            gaps: Vec::new(),
        };

        let mut cursors = search.open().await?;
        let since = Box::pin(search.scan(&mut cursors, max)).await?;
        if since > range.start && since == range.end {
            return Err(too_wide());
        }
        let next = if since > range.start { Some(since) } else { None };

        search.discard_before(since);
        Box::pin(search.describe(&mut cursors)).await?;

        let events = search.events.into_iter().rev();
        let topics = query.topics.iter().filter(|topic| catalog.topic(topic).is_some());
        Ok(TimelinePage {
            events: events.map(|(place, kind)| TimelineEvent { ts: place.ts, kind }).collect(),
            from: range.start,
            to: range.end,
            next,
            gaps: search.gaps,
            topics: topics.cloned().collect(),
        })
    }
}

impl Search<'_> {
    /// Creates the position of a backward scan, at the end of the time range, for each partition
    /// that has batches within that range.
    async fn open(&mut self) -> Result<Vec<Cursor>, Error> {
        let scope = self.scope;
        let mut cursors = Vec::new();
        for (partition, source) in &scope.sources {
            match self.reader.open(*partition, *source, self.range.clone()).await {
                Ok(cursor) => cursors.extend(cursor),
                Err(Stop::Exhausted) => return Err(too_wide()),
                Err(Stop::Failed(error)) => return Err(*error),
            }
        }
        Ok(cursors)
    }

    /// Reads backward until the page has `max` events, or a limit is reached. Returns the time from
    /// which all events have been found.
    async fn scan(&mut self, cursors: &mut [Cursor], max: usize) -> Result<Timestamp, Error> {
        // The partitions with unread batches. The one that is least far back comes first.
        let mut unread = BinaryHeap::new();
        for (index, cursor) in cursors.iter().enumerate() {
            unread.extend(cursor.unread_before().map(|before| (before, index)));
        }
        loop {
            // The time of the last event that fits into the page, once there are that many.
            let last = self.events.keys().rev().nth(max - 1).map(|place| place.ts);
            let Some((before, index)) = unread.pop() else {
                let oldest = self.events.keys().next().map(|place| place.ts);
                let has_more = oldest < last || self.dropped_ts.is_some();
                return Ok(match last {
                    Some(last) if has_more => last,
                    _ => self.range.start,
                });
            };
            if let Some(last) = last
                && last >= before
            {
                return Ok(last);
            }

            // The quota ends only a page that has made progress, or a low one would allow none.
            if before < self.range.end && self.reader.is_at_quota() {
                return Ok(before.max(self.range.start));
            }
            let cursor = &mut cursors[index];
            match self.step(cursor).await {
                Ok(()) => unread.extend(cursor.unread_before().map(|before| (before, index))),
                Err(Stop::Exhausted) => return Ok(before.max(self.range.start)),
                Err(Stop::Failed(error)) => return Err(*error),
            }
        }
    }

    /// Adds an event if it is in the range, and drops the oldest one if there are too many.
    fn add(&mut self, place: Place, kind: TimelineKind) {
        if !self.range.contains(&place.ts) {
            return;
        }
        self.events.insert(place, kind);
        if self.events.len() > TIMELINE_EVENTS_HELD_MAX {
            let dropped = self.events.pop_first().map(|(place, _)| place.ts);
            self.dropped_ts = self.dropped_ts.max(dropped);
        }
    }

    /// Drops the events before the time `since`, at which the page ends. Adds a note for the user
    /// if events within the page were dropped for lack of room.
    fn discard_before(&mut self, since: Timestamp) {
        self.range.start = since;
        self.events.retain(|place, _| place.ts >= since);
        if let Some(ts) = self.dropped_ts.filter(|ts| *ts >= since) {
            self.gaps.push(format!(
                "the key has too many events at {}, so the first of them are missing",
                ts.to_rfc3339()
            ));
        }
    }
}

/// Validates a query, and returns its time range and the number of events after which a page ends.
fn resolve(query: &TimelineQuery, now: Timestamp) -> Result<(Range<Timestamp>, usize), Error> {
    let invalid = |text: String| Err(Error::InvalidParameter(text));
    if query.key.is_empty() {
        return invalid("a timeline needs a key that is not empty".to_owned());
    }

    let max = query.max.unwrap_or(TimelineQuery::EVENTS);
    let limit = TimelineQuery::EVENTS_MAX;
    if !(1..=limit).contains(&max) {
        return invalid(format!("the number of events must be between 1 and {limit}, got {max}"));
    }

    let end = now.plus_ms(1);
    let time = |position: StartPosition| match position {
        StartPosition::Earliest => Ok(Timestamp::ZERO),
        StartPosition::Latest => Ok(end),
        StartPosition::Time(time) => Ok(time.min(end)),
        StartPosition::Ago(ms) => Ok(now.minus_ms(ms)),
        StartPosition::Offset(offset) => Err(Error::InvalidParameter(format!(
            "a timeline spans partitions, so it has no offset {offset}; use earliest, @TIME or -DURATION"
        ))),
    };
    let to = match query.to {
        Some(position) => time(position)?,
        None => end,
    };
    let from = match query.from {
        Some(position) => time(position)?,
        None => to.minus_ms(TimelineQuery::RANGE_MS),
    };
    if from > to {
        let [from, to] = [from, to].map(|time| time.to_rfc3339());
        return invalid(format!("the time range starts at {from}, which is after its end, {to}"));
    }
    Ok((from..to, max as usize))
}

/// Creates the error for a search that has reached its limits without making any progress.
fn too_wide() -> Error {
    let text = "the search reached its limit before it had read the newest records of every partition; select fewer topics";
    Error::InvalidParameter(text.to_owned())
}

#[cfg(test)]
mod tests {
    use logmill_model::Offset;

    use super::*;

    #[test]
    fn the_default_range_is_the_day_before_its_end_and_bad_queries_are_rejected() {
        let day = TimelineQuery::RANGE_MS;
        let now = Timestamp(3 * day);
        let all = TimelineQuery::new("k");
        let range = |query: &TimelineQuery| resolve(query, now).map(|(range, _)| range).ok();
        assert_eq!(range(&all), Some(Timestamp(2 * day + 1)..Timestamp(3 * day + 1)));
        let earlier = TimelineQuery { to: Some(StartPosition::Ago(day)), ..all.clone() };
        assert_eq!(range(&earlier), Some(Timestamp(day)..Timestamp(2 * day)));
        for bad in [
            TimelineQuery::new(""),
            TimelineQuery { from: Some(StartPosition::Latest), ..earlier },
            TimelineQuery { from: Some(StartPosition::Offset(Offset(1))), ..all.clone() },
            TimelineQuery { max: Some(0), ..all.clone() },
            TimelineQuery { max: Some(TimelineQuery::EVENTS_MAX + 1), ..all },
        ] {
            assert_eq!(range(&bad), None, "{bad:?}");
        }
    }
}
