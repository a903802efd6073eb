//! Selects the records on a topic's page: the newest ones, those from a position, or those of the
//! *corrected view*, which has the corrections of repairs applied.
//!
//! The log can only be read forward. So the newest records are found by *scanning* short ranges of
//! offsets, from the end of a partition toward its start.

use std::cmp::Reverse;

use axum::http::StatusCode;
use bytes::Bytes;
use logmill_model::{
    BatchBuilder, Correction, Offset, ReadRecord, Record, SearchMatch, StartPosition, Timestamp,
    TopicName,
};
use logmill_wire::{PartitionDescription, TopicDescription};
use serde::Deserialize;

use crate::broker::{Broker, ErrorResponse};
use crate::{form, value};

/// The maximum number of records on one page.
const RECORDS_SHOWN: usize = 50;
/// The maximum number of partitions that are read if the user has chosen none.
const PARTITIONS_READ: usize = 16;
/// The number of offsets after which a backward scan stops.
const SEARCHED_MAX: u64 = 20_000;
/// The maximum number of offsets in one range of a backward scan.
const SEARCHED_AT_ONCE: u64 = 1000;
/// The maximum number of offsets in the first range of a backward scan.
const SEARCHED_FIRST: u64 = 10;
/// The bytes after which a backward scan for the records of one key stops.
const SEARCHED_BYTES_MAX: u64 = 16 << 20;
/// The bytes after which a backward scan for a partition's newest records stops. It is low because
/// browsers poll the page every few seconds.
const LISTED_BYTES_MAX: u64 = 1 << 20;
/// The size that one range of a backward scan aims for, in bytes.
const SEARCHED_BYTES_AT_ONCE: u64 = 1 << 20;

/// The URL query that selects the records on a topic's page. An empty field is not set.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct RecordQuery {
    pub(super) partition: String,
    pub(super) from: String,
    /// A key to search for. If it is set, the page redirects to the search page.
    pub(super) key: String,
    /// The offset before which the newest records are listed, to page backward.
    before: String,
    /// Any non-empty text selects the corrected view.
    pub(super) corrected: String,
    /// The record after which the corrected view continues, to page forward: its offset, or its ID
    /// if a repair has added it.
    after: String,
}

pub(super) struct RecordList {
    /// The heading of the list.
    pub(super) title: String,
    pub(super) rows: Vec<Row>,
    /// The links to further pages of records.
    pub(super) more: Vec<Link>,
}

/// A link to another page of the topic's records.
pub(super) struct Link {
    pub(super) query: String,
    pub(super) text: String,
}

/// A record in a list, with its key and value shortened for display.
pub(crate) struct Row {
    pub(crate) partition: u32,
    pub(crate) offset: Offset,
    pub(crate) append_ts: Timestamp,
    pub(crate) key: String,
    pub(crate) value: String,
}

impl From<&SearchMatch> for Row {
    fn from(found: &SearchMatch) -> Self {
        Self {
            partition: found.partition,
            offset: found.offset,
            append_ts: found.append_ts,
            key: value::key(found.key.as_deref()),
            value: value::preview(found.value.as_deref()),
        }
    }
}

impl Row {
    /// Whether a repair has added the record, so that it has an ID in place of an offset.
    pub(crate) fn is_added(&self) -> bool {
        Correction::is_added_id(self.offset)
    }

    fn new(partition: u32, ReadRecord { offset, append_ts, record }: &ReadRecord) -> Self {
        let key = value::key(record.key.as_deref());
        let value = value::preview(record.value.as_deref());
        Self { partition, offset: *offset, append_ts: *append_ts, key, value }
    }
}

impl RecordQuery {
    /// Reads the records that this query selects.
    pub(super) async fn find(
        &self,
        broker: &dyn Broker,
        topic: &TopicDescription,
    ) -> Result<RecordList, ErrorResponse> {
        let chosen = form::parse::<u32>("partition", &self.partition)?;
        let mut partitions = topic.partitions.clone();
        partitions.retain(|description| chosen.is_none_or(|one| one == description.partition));
        if let Some(chosen) = chosen
            && partitions.is_empty()
        {
            return Err(ErrorResponse::bad(format!("partition {chosen} does not exist")));
        }

        let before = form::parse::<u64>("offset", &self.before)?.map(Offset);
        if !self.corrected.is_empty() {
            let from = form::position(&self.from)?.unwrap_or(StartPosition::Earliest);
            let after = form::parse::<u64>("offset", &self.after)?.map(Offset);
            return find_corrected(broker, &topic.name, &partitions, from, after).await;
        }
        match form::position(&self.from)? {
            Some(from) => from_position(broker, &topic.name, &partitions, from).await,
            None => find_newest(broker, &topic.name, &partitions, before).await,
        }
    }
}

/// Lists the first records from a position, merged from several partitions by their append time.
async fn from_position(
    broker: &dyn Broker,
    topic: &TopicName,
    partitions: &[PartitionDescription],
    from: StartPosition,
) -> Result<RecordList, ErrorResponse> {
    let mut rows = Vec::new();
    let mut reads = Vec::new();
    for description in partitions.iter().take(PARTITIONS_READ) {
        let partition = description.partition;
        let read = match broker.read(topic, partition, from, RECORDS_SHOWN).await {
            // Other partitions may have this offset.
            Err(rejection)
                if rejection.status == StatusCode::RANGE_NOT_SATISFIABLE
                    && partitions.len() > 1 =>
            {
                continue;
            }
            read => read?,
        };
        rows.extend(read.records.iter().map(|stored| Row::new(partition, stored)));
        reads.push((partition, read.next, read.end));
    }

    rows.sort_by_key(|row| (row.append_ts, row.partition, row.offset));
    let left_out = rows.split_off(rows.len().min(RECORDS_SHOWN));
    let mut next_pages = Vec::new();
    for (partition, read_end, end) in reads {
        let first_left_out = left_out.iter().find(|row| row.partition == partition);
        let next = first_left_out.map_or(read_end, |row| row.offset);
        if next < end {
            next_pages.push((partition, format!("from={next}")));
        }
    }
    let more = links(next_pages, partitions.len(), "Next records");
    Ok(RecordList { title: format!("From {from}"), rows, more })
}

/// Lists the first records of the corrected view of each partition. They are not sorted, since the
/// view's order is not that of offsets or times: a record that a repair has moved keeps its offset.
async fn find_corrected(
    broker: &dyn Broker,
    topic: &TopicName,
    partitions: &[PartitionDescription],
    from: StartPosition,
    after: Option<Offset>,
) -> Result<RecordList, ErrorResponse> {
    // An offset is meaningful only within one partition.
    let after = if partitions.len() == 1 { after } else { None };
    let shown = &partitions[..partitions.len().min(PARTITIONS_READ)];
    let rows_each = RECORDS_SHOWN.div_ceil(shown.len().max(1));

    let mut rows = Vec::new();
    let mut next = Vec::new();
    for &PartitionDescription { partition, .. } in shown {
        let page = broker.read_corrected(topic, partition, from, after, rows_each).await?;
        rows.extend(page.records.iter().map(|stored| Row::new(partition, stored)));
        if let Some(last) = page.records.last()
            && page.has_more
        {
            next.push((partition, format!("corrected=yes&from={from}&after={}", last.offset)));
        }
    }
    let more = links(next, partitions.len(), "Next records");
    Ok(RecordList { title: format!("Corrected view from {from}"), rows, more })
}

/// Lists the newest records, merged from several partitions by their append time. For a single
/// partition, `before` limits them to lower offsets.
async fn find_newest(
    broker: &dyn Broker,
    topic: &TopicName,
    partitions: &[PartitionDescription],
    before: Option<Offset>,
) -> Result<RecordList, ErrorResponse> {
    // An offset is meaningful only within one partition.
    let before = if partitions.len() == 1 { before } else { None };

    let mut rows = Vec::new();
    let mut reads = Vec::new();
    for description in partitions.iter().take(PARTITIONS_READ) {
        let end = before.unwrap_or(description.end).min(description.end);
        let row = |stored: &ReadRecord| Some(Row::new(description.partition, stored));
        let (found, from) = newest(broker, topic, description, end, LISTED_BYTES_MAX, row).await?;
        rows.extend(found);
        reads.push((description, from));
    }

    rows.sort_by_key(|row| Reverse((row.append_ts, row.partition, row.offset)));
    let left_out = rows.split_off(rows.len().min(RECORDS_SHOWN));
    let mut earlier_pages = Vec::new();
    for (description, scan_start) in reads {
        let first_left_out = left_out.iter().find(|row| row.partition == description.partition);
        let before = first_left_out.map_or(scan_start, |row| row.offset.next());
        if before > description.start {
            earlier_pages.push((description.partition, format!("before={before}")));
        }
    }
    let more = links(earlier_pages, partitions.len(), "Earlier records");

    let title = match before {
        Some(before) => format!("Before {before}"),
        None => "Newest records".to_owned(),
    };
    Ok(RecordList { title, rows, more })
}

/// Builds one pagination link for each partition in `queries`, because only a partition has an
/// order. The text of a link is `label`, followed by its partition if the page covers several.
fn links(queries: Vec<(u32, String)>, partitions: usize, label: &str) -> Vec<Link> {
    let link = |(partition, query)| {
        let place =
            if partitions == 1 { String::new() } else { format!(" in partition {partition}") };
        Link { query: format!("partition={partition}&{query}"), text: format!("{label}{place}") }
    };
    queries.into_iter().map(link).collect()
}

/// Returns the offsets of the newest records with this key before the offset `before`, newest
/// first. The scan is limited, so it may miss old ones.
pub(crate) async fn earlier_of_key(
    broker: &dyn Broker,
    topic: &TopicName,
    description: &PartitionDescription,
    before: Offset,
    key: Option<&Bytes>,
) -> Result<Vec<Offset>, ErrorResponse> {
    let with_key = |stored: &ReadRecord| {
        if stored.record.key.as_ref() == key { Some(stored.offset) } else { None }
    };
    let (offsets, _) =
        newest(broker, topic, description, before, SEARCHED_BYTES_MAX, with_key).await?;
    Ok(offsets)
}

/// Scans a partition backward from the offset `before`, and collects up to [`RECORDS_SHOWN`]
/// results of `take`, newest first. Stops after about `bytes_max` bytes. Also returns the offset
/// before which a further scan can continue.
async fn newest<T>(
    broker: &dyn Broker,
    topic: &TopicName,
    description: &PartitionDescription,
    before: Offset,
    bytes_max: u64,
    take: impl Fn(&ReadRecord) -> Option<T>,
) -> Result<(Vec<T>, Offset), ErrorResponse> {
    let mut rows = Vec::new();
    let mut end = before;
    let mut seen = ScanProgress::new(description);
    while rows.len() < RECORDS_SHOWN && end > description.start && !seen.is_enough(bytes_max) {
        let from = Offset(end.0.saturating_sub(seen.next())).max(description.start);
        let mut found = Vec::new();
        let visit = |stored: &ReadRecord| {
            seen.add(&stored.record);
            found.extend(take(stored).map(|item| (stored.offset, item)));
        };
        broker.scan(topic, description.partition, from..end, visit).await?;
        rows.extend(found.into_iter().rev());
        seen.offsets += from.distance_to(end);
        end = from;
    }

    rows.truncate(RECORDS_SHOWN);
    if rows.len() == RECORDS_SHOWN
        && let Some((last_offset, _)) = rows.last()
    {
        end = *last_offset;
    }
    Ok((rows.into_iter().map(|(_, row)| row).collect(), end))
}

/// The progress of a backward scan, which decides the size of its next range and when it stops.
struct ScanProgress {
    /// The number of offsets that were scanned, including those that compaction has removed.
    offsets: u64,
    /// The uncompressed size of the scanned records, in bytes.
    bytes: u64,
    /// The average stored size of a record in the partition, in bytes.
    stored: u64,
}

impl ScanProgress {
    fn new(description: &PartitionDescription) -> Self {
        Self { offsets: 0, bytes: 0, stored: description.bytes / description.records().max(1) }
    }

    fn add(&mut self, record: &Record) {
        self.bytes += BatchBuilder::encoded_bytes(record) as u64;
    }

    fn is_enough(&self, bytes_max: u64) -> bool {
        self.offsets >= SEARCHED_MAX || self.bytes >= bytes_max
    }

    /// Returns the number of offsets in the next range, so that its records have about
    /// [`SEARCHED_BYTES_AT_ONCE`] bytes. The first range is small, because the stored size of
    /// compressed records says little about their real size.
    fn next(&self) -> u64 {
        let (average, max) = match self.offsets {
            0 => (self.stored, SEARCHED_FIRST),
            offsets => (self.bytes / offsets, SEARCHED_AT_ONCE),
        };
        (SEARCHED_BYTES_AT_ONCE / average.max(1)).clamp(1, max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_adapts_read_size_and_stops_at_byte_limit() {
        let mut seen = ScanProgress { offsets: 0, bytes: 0, stored: 1 << 20 };
        assert_eq!(seen.next(), 1);
        seen.stored = 100;
        assert_eq!(seen.next(), SEARCHED_FIRST);
        seen.add(&Record { value: Some("small".into()), ..Record::default() });
        seen.offsets += 1;
        assert_eq!(seen.next(), SEARCHED_AT_ONCE);
        let large = Record { value: Some(vec![0; 1 << 20].into()), ..Record::default() };
        let mut count = 0;
        while !seen.is_enough(SEARCHED_BYTES_MAX) {
            seen.add(&large);
            seen.offsets += 1;
            count += 1;
        }
        assert_eq!((seen.next(), count), (1, 16));
    }

    #[test]
    fn scan_stops_in_compacted_range() {
        let seen = ScanProgress { offsets: SEARCHED_MAX, bytes: 0, stored: 100 };
        assert!(seen.is_enough(SEARCHED_BYTES_MAX));
        assert_eq!(seen.next(), SEARCHED_AT_ONCE, "it passes them in large steps");
    }
}
