//! The decisions of a search: which partition to read next, which records match, and where to continue.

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

/// How much of a key or value a match keeps.
const EXCERPT_BYTES_MAX: usize = 1024;
/// The [`Position::newest`] of a partition that has not been read.
const UNKNOWN: Timestamp = Timestamp(u64::MAX);

/// The progress in one partition: the offsets `start..before` remain.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    pub(super) partition: u32,
    pub(super) start: Offset,
    pub(super) before: Offset,
    /// The end of the time range, until its offset has been looked up.
    pub(super) to: Option<Timestamp>,
    pub(super) reader: BackwardReader,
    /// No remaining record was appended later.
    newest: Timestamp,
    /// The offset after the newest match that is left to a later page.
    deferred: Offset,
}

impl Position {
    pub(super) fn is_done(&self) -> bool {
        self.before <= self.start
    }
}

/// The positions in all partitions, by partition number.
pub(super) struct Merge(Vec<Position>);

impl Merge {
    pub(super) fn new(partitions: &[PartitionDescription], search: &Search) -> Result<Self, Error> {
        let cursor = search.cursor.as_ref().map(|cursor| &cursor.0);
        if cursor.is_some_and(|offsets| offsets.len() > partitions.len()) {
            let text = "the cursor has more partitions than the topic; start the search again";
            return Err(Error::InvalidParameter(text.to_owned()));
        }
        let position =
            |&PartitionDescription { partition, start, end, .. }: &PartitionDescription| {
                let before = match cursor {
                    _ if search.partition.is_some_and(|only| only != partition) => start,
                    // A partition that was added after the first page has only newer records.
                    Some(offsets) => {
                        offsets.get(partition as usize).map_or(start, |at| end.min(*at))
                    }
                    None => end,
                };
                Position {
                    partition,
                    start,
                    before,
                    to: search.to,
                    reader: BackwardReader::default(),
                    newest: UNKNOWN,
                    deferred: Offset(0),
                }
            };
        Ok(Self(partitions.iter().map(position).collect()))
    }

    /// The position whose remaining records may be the newest.
    fn newest(&self) -> Option<Position> {
        let open = self.0.iter().filter(|position| !position.is_done());
        open.max_by_key(|position| position.newest).copied()
    }

    /// The position to scan next; None if no remaining record can belong on the page.
    pub(super) fn next_position(&self, page: &SearchPage) -> Option<Position> {
        let last = page.matches.get(SEARCH_MATCHES_MAX - 1);
        self.newest().filter(|position| last.is_none_or(|last| last.append_ts < position.newest))
    }

    /// Stores the position after a window, and keeps only the newest matches.
    pub(super) fn advance(&mut self, position: Position, page: &mut SearchPage) {
        self.0[position.partition as usize] = position;
        page.matches.sort_by_key(|found| Reverse((found.append_ts, found.partition, found.offset)));
        self.defer(page, SEARCH_MATCHES_MAX);
    }

    /// Leaves all but the first `kept` matches to later pages.
    fn defer(&mut self, page: &mut SearchPage, kept: usize) {
        for found in page.matches.split_off(kept.min(page.matches.len())) {
            let position = &mut self.0[found.partition as usize];
            position.deferred = position.deferred.max(found.offset.next());
        }
    }

    /// Sets the cursor, and defers the matches that a remaining record may precede.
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

/// The conditions and the limit of a request.
pub(super) struct Scanner {
    pub(super) topic: TopicName,
    pub(super) expression: Option<Expression>,
    pub(super) key: Option<Bytes>,
    pub(super) from: Option<Timestamp>,
    pub(super) bytes_max: u64,
}

impl Scanner {
    pub(super) fn is_at_limit(&self, page: &SearchPage) -> bool {
        page.records >= SEARCH_RECORDS_MAX || page.bytes >= self.bytes_max
    }

    /// Scans backward from a position to `from`. Blocks; stops early at a limit or after a time slice, but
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
            Some(expression) => expression.is_true(self.topic.as_str(), &MatchInput::new(record)),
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
