//! Selects the records on a topic's page: the newest, or those from a position.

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

const RECORDS_SHOWN: usize = 50;
/// Partitions that are read if none is chosen.
const PARTITIONS_READ: usize = 16;
/// Maximum records searched for a key, in total and per read.
const SEARCHED_MAX: u64 = 20_000;
const SEARCHED_AT_ONCE: u64 = 1000;
const SEARCHED_FIRST: u64 = 10;
/// Byte limits for a key search, and for listing a partition, which browsers poll every few
/// seconds.
const SEARCHED_BYTES_MAX: u64 = 16 << 20;
const LISTED_BYTES_MAX: u64 = 1 << 20;
const SEARCHED_BYTES_AT_ONCE: u64 = 1 << 20;

/// Which records to show.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct RecordQuery {
    pub(super) partition: String,
    pub(super) from: String,
    /// Redirects to the search page.
    pub(super) key: String,
    /// Only records before this offset.
    before: String,
    /// Not empty to show the corrected view.
    pub(super) corrected: String,
    /// In the corrected view, only the records after the one with this offset or ID.
    after: String,
}

pub(super) struct RecordList {
    /// The heading of the list.
    pub(super) title: String,
    pub(super) rows: Vec<Row>,
    /// Pagination links.
    pub(super) more: Vec<Link>,
}

/// A link to other records of the topic.
pub(super) struct Link {
    pub(super) query: String,
    pub(super) text: String,
}

/// A record in a list, truncated to the displayed length.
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
    pub(super) async fn find(
        &self,
        broker: &dyn Broker,
        topic: &TopicDescription,
    ) -> Result<RecordList, ErrorResponse> {
        let chosen = form::parse::<u32>("partition", &self.partition)?;
        let mut partitions = topic.partitions.clone();
        partitions.retain(|description| chosen.is_none_or(|one| one == description.partition));
        if let (Some(chosen), true) = (chosen, partitions.is_empty()) {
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
    let next = reads.into_iter().filter_map(|(partition, next, end)| {
        let left_out = left_out.iter().find(|row| row.partition == partition);
        let next = left_out.map_or(next, |row| row.offset);
        (next < end).then(|| (partition, format!("from={next}")))
    });
    let more = links(next.collect(), partitions.len(), "Next records");
    Ok(RecordList { title: format!("From {from}"), rows, more })
}

/// Lists the first records of the corrected view of each partition. They stay in that order, since a moved record keeps its
/// offset.
async fn find_corrected(
    broker: &dyn Broker,
    topic: &TopicName,
    partitions: &[PartitionDescription],
    from: StartPosition,
    after: Option<Offset>,
) -> Result<RecordList, ErrorResponse> {
    // Offsets are per partition.
    let after = after.filter(|_| partitions.len() == 1);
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

async fn find_newest(
    broker: &dyn Broker,
    topic: &TopicName,
    partitions: &[PartitionDescription],
    before: Option<Offset>,
) -> Result<RecordList, ErrorResponse> {
    // Offsets are per partition.
    let before = before.filter(|_| partitions.len() == 1);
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
    let earlier = reads.into_iter().filter_map(|(description, from)| {
        let left_out = left_out.iter().find(|row| row.partition == description.partition);
        let before = left_out.map_or(from, |row| row.offset.next());
        (before > description.start).then(|| (description.partition, format!("before={before}")))
    });
    let more = links(earlier.collect(), partitions.len(), "Earlier records");
    let title = match before {
        Some(before) => format!("Before {before}"),
        None => "Newest records".to_owned(),
    };
    Ok(RecordList { title, rows, more })
}

/// Builds one pagination link per partition, because only partitions are ordered.
fn links(queries: Vec<(u32, String)>, partitions: usize, only: &str) -> Vec<Link> {
    let link = |(partition, query)| {
        let place =
            if partitions == 1 { String::new() } else { format!(" in partition {partition}") };
        Link { query: format!("partition={partition}&{query}"), text: format!("{only}{place}") }
    };
    queries.into_iter().map(link).collect()
}

/// The offsets of the newest records before an offset that have the same key.
pub(crate) async fn earlier_of_key(
    broker: &dyn Broker,
    topic: &TopicName,
    description: &PartitionDescription,
    before: Offset,
    key: Option<&Bytes>,
) -> Result<Vec<Offset>, ErrorResponse> {
    let same = |stored: &ReadRecord| (stored.record.key.as_ref() == key).then_some(stored.offset);
    Ok(newest(broker, topic, description, before, SEARCHED_BYTES_MAX, same).await?.0)
}

/// Scans backward from `before`, collecting the results of `take`. Also returns the offset before
/// which the scan can continue.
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
    let last = rows.last().filter(|_| rows.len() == RECORDS_SHOWN);
    let end = last.map_or(end, |(offset, _)| *offset);
    Ok((rows.into_iter().map(|(_, row)| row).collect(), end))
}

/// The progress of a scan.
struct ScanProgress {
    /// Scanned offsets, including those removed by compaction.
    offsets: u64,
    bytes: u64,
    /// Average stored size of a record, in bytes.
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

    /// Returns the size of the next read, about one response's worth. Starts small, because records
    /// may be compressed.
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
