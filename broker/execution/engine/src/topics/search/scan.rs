//! The decisions of a search, which scans a topic from its newest record to its oldest: which
//! partition to read next, which records match, and where the next page continues.
//!
//! A *page* has the newest matches of all partitions. A match that was found but does not belong on
//! this page is *deferred*: the cursor is set so that a later page finds it again.
//!
//! The *cursor* of a search is the offset in each partition before which its next page continues. A
//! *window* is the batches that one read of a partition returns.

use std::cmp::Reverse;
use std::time::Instant;

use bytes::Bytes;
use logmill_history::backward::{BackwardReader, record_bytes};
use logmill_log::StoredBatch;
use logmill_matching::{Expression, MatchInput};
use logmill_model::limits::DETAIL_BYTES_MAX;
use logmill_model::{
    Offset, RecordBatch, RecordRef, Search, SearchCursor, SearchFailure, SearchMatch, SearchPage,
    Timestamp, TopicName,
};
use logmill_runtime::limits::FILTER_TIME_MAX;
use logmill_wire::PartitionDescription;

use crate::Error;
use crate::limits::{SEARCH_MATCHES_MAX, SEARCH_RECORDS_MAX};

/// The maximum number of bytes of a record's key, and of its value, that a match includes.
const EXCERPT_BYTES_MAX: usize = 1024;
/// The upper bound for the append times in a partition that has not been read yet: the highest
/// possible time.
const UNKNOWN: Timestamp = Timestamp(u64::MAX);

/// The progress of a search in one partition: the offsets `start..before` have yet to be scanned.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    pub(super) partition: u32,
    pub(super) start: Offset,
    pub(super) before: Offset,
    /// The end of the search's time range. `None` if it has none, or once it has been resolved to
    /// an offset and applied to `before`.
    pub(super) to: Option<Timestamp>,
    pub(super) reader: BackwardReader,
    /// An upper bound for the append times of the records that have yet to be scanned.
    newest: Timestamp,
    /// The offset after the partition's newest deferred match, or 0 if there is none.
    deferred: Offset,
}

impl Position {
    /// Returns whether all offsets of the partition have been scanned.
    pub(super) fn is_done(&self) -> bool {
        self.before <= self.start
    }
}

/// The positions of a search in all partitions of its topic, indexed by partition number.
pub(super) struct Merge(Vec<Position>);

impl Merge {
    /// Sets the initial position in each of the topic's `partitions`: at the search's cursor, or at
    /// the end for a first page. Fails if the cursor has more partitions than the topic.
    pub(super) fn new(partitions: &[PartitionDescription], search: &Search) -> Result<Self, Error> {
        let cursor = search.cursor.as_ref().map(|cursor| &cursor.0);
        if cursor.is_some_and(|offsets| offsets.len() > partitions.len()) {
            let text = "the cursor has more partitions than the topic; start the search again";
            return Err(Error::InvalidParameter(text.to_owned()));
        }

        let mut positions = Vec::with_capacity(partitions.len());
        for &PartitionDescription { partition, start, end, .. } in partitions {
            let before = if search.partition.is_some_and(|only| only != partition) {
                start
            } else if let Some(offsets) = cursor {
                // A partition that was added after the first page has only newer records.
                offsets.get(partition as usize).map_or(start, |offset| end.min(*offset))
            } else {
                end
            };
            positions.push(Position {
                partition,
                start,
                before,
                to: search.to,
                reader: BackwardReader::default(),
                newest: UNKNOWN,
                deferred: Offset(0),
            });
        }
        Ok(Self(positions))
    }

    /// Returns the position whose remaining records may be the newest, or `None` if all partitions
    /// are done.
    fn newest(&self) -> Option<Position> {
        let open = self.0.iter().filter(|position| !position.is_done());
        open.max_by_key(|position| position.newest).copied()
    }

    /// Returns the position to scan next, or `None` if no remaining record can belong on the page.
    pub(super) fn next_position(&self, page: &SearchPage) -> Option<Position> {
        let last = page.matches.get(SEARCH_MATCHES_MAX - 1);
        self.newest().filter(|position| last.is_none_or(|last| last.append_ts < position.newest))
    }

    /// Stores a partition's `position` after a window was scanned, and defers all but the newest
    /// [`SEARCH_MATCHES_MAX`] matches of the page.
    pub(super) fn advance(&mut self, position: Position, page: &mut SearchPage) {
        self.0[position.partition as usize] = position;
        page.matches.sort_by_key(|found| Reverse((found.append_ts, found.partition, found.offset)));
        self.defer(page, SEARCH_MATCHES_MAX);
    }

    /// Removes all but the first `kept` matches from the page, and notes that later pages must find
    /// them again.
    fn defer(&mut self, page: &mut SearchPage, kept: usize) {
        for found in page.matches.split_off(kept.min(page.matches.len())) {
            let position = &mut self.0[found.partition as usize];
            position.deferred = position.deferred.max(found.offset.next());
        }
    }

    /// Completes a page: defers the matches that an unscanned record may be newer than, and sets
    /// the cursor for the next page.
    pub(super) fn finish(mut self, mut page: SearchPage) -> SearchPage {
        match self.newest().map(|position| position.newest) {
            // Deferring every match would repeat this page forever.
            Some(UNKNOWN) => page.is_unordered = true,
            Some(newest) => {
                let kept = page.matches.partition_point(|found| found.append_ts >= newest);
                self.defer(&mut page, kept);
            }
            None => {}
        }

        let offset = |position: &Position| {
            if position.is_done() {
                position.deferred
            } else {
                position.deferred.max(position.before)
            }
        };
        let offsets: Vec<Offset> = self.0.iter().map(offset).collect();
        let has_more = offsets.iter().any(|offset| offset.0 > 0);
        page.next = has_more.then_some(SearchCursor(offsets));
        page
    }
}

/// The conditions that a record must meet to match a search, and the search's limit on bytes.
pub(super) struct Scanner {
    pub(super) topic: TopicName,
    pub(super) expression: Option<Expression>,
    /// The key that a record must have, if any.
    pub(super) key: Option<Bytes>,
    /// The earliest append time that a record may have, if any.
    pub(super) from: Option<Timestamp>,
    /// The maximum number of bytes of records to scan for one page.
    pub(super) bytes_max: u64,
}

impl Scanner {
    /// Returns whether the scan for `page` has reached its limit on records or bytes.
    pub(super) fn is_at_limit(&self, page: &SearchPage) -> bool {
        page.records >= SEARCH_RECORDS_MAX || page.bytes >= self.bytes_max
    }

    /// Scans the records of `batches` backward, from `position.before` down to the offset `from`,
    /// and adds the matches to `page`. Blocks. Stops early at a limit or after a time slice, but
    /// always moves the position.
    pub(super) fn scan(
        &self,
        batches: &[StoredBatch],
        from: Offset,
        position: &mut Position,
        page: &mut SearchPage,
    ) {
        let started = Instant::now();
        let enough = page.matches.len() + SEARCH_MATCHES_MAX;
        for stored in batches.iter().rev() {
            let base = stored.envelope.base_offset;
            let append_ts = stored.envelope.append_ts;
            position.newest = position.newest.min(append_ts);
            let offsets = base.max(from)..stored.envelope.end_offset().min(position.before);
            if offsets.is_empty() {
                continue;
            }
            if self.from.is_some_and(|earliest| append_ts < earliest) {
                position.before = position.start;
                return;
            }

            let Ok(plain) = stored.batch.decompressed() else {
                page.corrupt += offsets.start.distance_to(offsets.end);
                continue;
            };
            let offset_of = |delta: u32| RecordBatch::offset_at(base, delta);
            let records: Vec<RecordRef<'_>> = plain
                .iter()
                .filter(|record| offsets.contains(&offset_of(record.offset_delta)))
                .collect();
            for record in records.into_iter().rev() {
                position.before = offset_of(record.offset_delta);
                self.visit(record, position.partition, position.before, append_ts, page);
                let is_slice_over = started.elapsed() > FILTER_TIME_MAX;
                if is_slice_over || page.matches.len() >= enough || self.is_at_limit(page) {
                    return;
                }
            }
        }
        position.before = from;
    }

    /// Tests one record, and adds it to the page's matches or failures, and to its counts.
    fn visit(
        &self,
        record: RecordRef<'_>,
        partition: u32,
        offset: Offset,
        append_ts: Timestamp,
        page: &mut SearchPage,
    ) {
        page.records += 1;
        page.bytes += record_bytes(record) as u64;
        if self.key.is_some() && self.key.as_deref() != record.key {
            return;
        }
        let result = match &self.expression {
            Some(expression) => expression.matches(self.topic.as_str(), &MatchInput::new(record)),
            None => Ok(true),
        };
        match result {
            Ok(true) => {
                let key = record.key.map(excerpt);
                let value = record.value.map(excerpt);
                page.matches.push(SearchMatch { partition, offset, append_ts, key, value });
            }
            Ok(false) => {}
            Err(cause) => {
                page.failures += 1;
                if page.first_failure.is_none() {
                    let mut error = cause.to_string();
                    error.truncate(error.floor_char_boundary(DETAIL_BYTES_MAX));
                    page.first_failure = Some(SearchFailure { partition, offset, error });
                }
            }
        }
    }
}

/// Copies the start of a key or value, so that a match does not keep its batch in memory.
fn excerpt(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&bytes[..bytes.len().min(EXCERPT_BYTES_MAX)])
}
