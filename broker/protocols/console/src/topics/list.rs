//! Selects the records on a topic's page: the newest ones, those from a position, or those of the
//! *corrected view*, which has the corrections of repairs applied.
//!
//! The log can only be read forward. So the newest records are found by *scanning* short ranges of
//! offsets, from the end of a partition toward its start.

use axum::http::StatusCode;
use bytes::Bytes;
use logmill_model::{
    BatchBuilder, Correction, Offset, ReadRecord, Record, SearchMatch, StartPosition, Timestamp,
    TopicName,
};
use logmill_wire::{PartitionDescription, TopicDescription};
use serde::Deserialize;

use crate::broker::{Broker, ErrorResponse};
use crate::download::Download;
use crate::paging::partitions::{self, Anchor, Direction, PartitionReader};
use crate::paging::{Address, Labels, Pager};
use crate::{form, value};

/// The maximum number of records on one page.
const RECORDS_SHOWN: usize = 50;
/// The maximum number of partitions on one page of the corrected view.
const CORRECTED_PARTITIONS_SHOWN: usize = 16;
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
    pub(super) pager: Pager,
    /// The partitions of the corrected view that have more records, with the address of those.
    pub(super) more: Vec<(u32, Address)>,
    /// The address that downloads all rows, unless each has its own.
    pub(super) download: Option<Address>,
}

/// A record in a list, with its key and value shortened for display.
pub(crate) struct Row {
    pub(crate) partition: u32,
    pub(crate) offset: Offset,
    pub(crate) append_ts: Timestamp,
    pub(crate) key: String,
    pub(crate) value: String,
    /// The address that downloads a record of the corrected view, which has no page of its own.
    pub(crate) download: Option<Address>,
}

impl From<&SearchMatch> for Row {
    fn from(found: &SearchMatch) -> Self {
        Self {
            partition: found.partition,
            offset: found.offset,
            append_ts: found.append_ts,
            key: value::key(found.key.as_deref()),
            value: value::preview(found.value.as_deref()),
            download: None,
        }
    }
}

impl Row {
    /// Whether a repair has added the record, so that it has an ID in place of an offset.
    pub(crate) fn is_added(&self) -> bool {
        Correction::is_added_id(self.offset)
    }

    /// Returns the partition and the offset of each row.
    pub(crate) fn positions(rows: &[Self]) -> Vec<(u32, Offset)> {
        rows.iter().map(|row| (row.partition, row.offset)).collect()
    }

    fn new(partition: u32, ReadRecord { offset, append_ts, record }: &ReadRecord) -> Self {
        let key = value::key(record.key.as_deref());
        let value = value::preview(record.value.as_deref());
        Self { partition, offset: *offset, append_ts: *append_ts, key, value, download: None }
    }
}

impl RecordQuery {
    /// Reads the records that this query selects: oldest first if it has a position, and otherwise
    /// newest first.
    pub(super) async fn find(
        &self,
        broker: &dyn Broker,
        topic: &TopicDescription,
        address: &Address,
    ) -> Result<RecordList, ErrorResponse> {
        let selected = self.partitions(topic)?;
        if !self.corrected.is_empty() {
            return self.find_corrected(broker, &topic.name, selected, address).await;
        }

        let reader = RecordReader { broker, topic: &topic.name };
        let from = form::position(&self.from)?;
        let (anchor, title) = match (Anchor::linked(address, &selected)?, from) {
            (Some(anchor), Some(_)) => (anchor, "Records, oldest first".to_owned()),
            (Some(anchor), None) => (anchor, "Records, newest first".to_owned()),
            (None, Some(from)) => (reader.anchor(&selected, from).await?, format!("From {from}")),
            (None, None) => (Anchor::newest(&selected), "Newest records".to_owned()),
        };
        let listing = partitions::list(&reader, &selected, anchor, RECORDS_SHOWN).await?;
        let pager = listing.pager(address, "Earlier records", "Later records");
        let mut rows = listing.items;
        if from.is_some() {
            rows.reverse();
        }
        let download = Some(Download::Json.of(address));
        Ok(RecordList { title, rows, pager, more: Vec::new(), download })
    }

    /// Returns the chosen partition, or all. Each ends where its readers stop.
    fn partitions(
        &self,
        topic: &TopicDescription,
    ) -> Result<Vec<PartitionDescription>, ErrorResponse> {
        let chosen = form::partition(&self.partition)?;
        let mut partitions = topic.partitions.clone();
        partitions.retain(|description| chosen.is_none_or(|one| one == description.partition));
        if let Some(chosen) = chosen
            && partitions.is_empty()
        {
            return Err(ErrorResponse::bad(format!("partition {chosen} does not exist")));
        }
        for partition in &mut partitions {
            partition.end = partition.stable_end.unwrap_or(partition.end);
        }
        Ok(partitions)
    }

    /// Returns the start of the corrected view, and the record after which it continues.
    fn corrected_position(
        &self,
        partitions: &[PartitionDescription],
    ) -> Result<(StartPosition, Option<Offset>), ErrorResponse> {
        let from = form::position(&self.from)?.unwrap_or(StartPosition::Earliest);
        let after = form::parse::<u64>("offset", &self.after)?.map(Offset);
        if after.is_some() && partitions.len() > 1 {
            return Err(ErrorResponse::bad("an offset requires a partition"));
        }
        Ok((from, after))
    }

    /// Lists the first records of the corrected view of each partition. They are not merged, since
    /// the view's order is not that of offsets or times: a record that a repair has moved keeps its
    /// offset.
    async fn find_corrected(
        &self,
        broker: &dyn Broker,
        topic: &TopicName,
        mut partitions: Vec<PartitionDescription>,
        address: &Address,
    ) -> Result<RecordList, ErrorResponse> {
        let (from, after) = self.corrected_position(&partitions)?;
        let is_single = partitions.len() == 1;
        let mut pager = address.slice("page", &mut partitions, CORRECTED_PARTITIONS_SHOWN)?;
        let rows_each = RECORDS_SHOWN.div_ceil(partitions.len().max(1));

        let (mut rows, mut more) = (Vec::new(), Vec::new());
        for &PartitionDescription { partition, .. } in &partitions {
            let page = broker.read_corrected(topic, partition, from, after, rows_each).await?;
            let mut rest = address.with("page", "").with("partition", partition);
            for stored in &page.records {
                let download = Some(Download::Json.of(&rest));
                rows.push(Row { download, ..Row::new(partition, stored) });
                rest = rest.with("after", stored.offset);
            }

            let last = if page.has_more { page.records.last() } else { None };
            if is_single {
                let next = last.map(|last| last.offset.to_string());
                pager = address.continued("after", next, &Labels::PAGES);
            } else if last.is_some() {
                more.push((partition, rest));
            }
        }
        let title = format!("Corrected view from {from}");
        Ok(RecordList { title, rows, pager, more, download: None })
    }

    /// Reads the first record of the corrected view that this query selects, with its partition.
    pub(super) async fn first_corrected(
        &self,
        broker: &dyn Broker,
        topic: &TopicDescription,
    ) -> Result<(u32, ReadRecord), ErrorResponse> {
        let partitions = self.partitions(topic)?;
        let (from, after) = self.corrected_position(&partitions)?;
        let [PartitionDescription { partition, .. }] = partitions[..] else {
            return Err(ErrorResponse::bad(
                "a download of the corrected view requires a partition",
            ));
        };
        let page = broker.read_corrected(&topic.name, partition, from, after, 1).await?;
        let stored = page.records.into_iter().next().ok_or_else(|| {
            ErrorResponse::new(StatusCode::NOT_FOUND, "the corrected view has no record there")
        })?;
        Ok((partition, stored))
    }
}

/// Reads the records of a topic as rows.
struct RecordReader<'a> {
    broker: &'a dyn Broker,
    topic: &'a TopicName,
}

impl RecordReader<'_> {
    /// Returns the anchor of the page that starts at a position.
    async fn anchor(
        &self,
        partitions: &[PartitionDescription],
        from: StartPosition,
    ) -> Result<Anchor, ErrorResponse> {
        let mut cut = Vec::new();
        for partition in partitions {
            cut.push(match from {
                StartPosition::Earliest => partition.start,
                // It is no error that only some of the partitions have this offset.
                StartPosition::Offset(offset) if partitions.len() > 1 => offset,
                _ => {
                    let read = self.broker.read(self.topic, partition.partition, from, 1).await?;
                    read.records.first().map_or(read.next, |first| first.offset)
                }
            });
        }
        Ok(Anchor { direction: Direction::Later, cut })
    }
}

impl PartitionReader for RecordReader<'_> {
    type Item = Row;

    fn place(row: &Row) -> (Timestamp, Offset) {
        (row.append_ts, row.offset)
    }

    async fn read(
        &self,
        description: &PartitionDescription,
        direction: Direction,
        position: Offset,
        wanted: usize,
    ) -> Result<(Vec<Row>, Offset), ErrorResponse> {
        let Self { broker, topic } = *self;
        let partition = description.partition;
        match direction {
            Direction::Earlier => {
                let row = |stored: &ReadRecord| Some(Row::new(partition, stored));
                newest(broker, topic, description, position, wanted, LISTED_BYTES_MAX, row).await
            }
            Direction::Later => {
                let from = StartPosition::Offset(position);
                let read = broker.read(topic, partition, from, wanted).await?;
                let rows = read.records.iter().map(|stored| Row::new(partition, stored));
                Ok((rows.collect(), read.next))
            }
        }
    }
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
        newest(broker, topic, description, before, RECORDS_SHOWN, SEARCHED_BYTES_MAX, with_key)
            .await?;
    Ok(offsets)
}

/// Scans a partition backward from the offset `before`, and collects up to `wanted`
/// results of `take`, newest first. Stops after about `bytes_max` bytes. Also returns the offset
/// before which a further scan can continue.
async fn newest<T>(
    broker: &dyn Broker,
    topic: &TopicName,
    description: &PartitionDescription,
    before: Offset,
    wanted: usize,
    bytes_max: u64,
    take: impl Fn(&ReadRecord) -> Option<T>,
) -> Result<(Vec<T>, Offset), ErrorResponse> {
    let mut rows = Vec::new();
    let mut end = before;
    let mut seen = ScanProgress::new(description);
    while rows.len() < wanted && end > description.start && !seen.is_enough(bytes_max) {
        // Reading more than is wanted pays off only once many offsets have yielded nothing.
        let count = seen.next().min(seen.offsets.max((wanted - rows.len()) as u64));
        let from = Direction::Earlier.range(description, end, count).start;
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

    rows.truncate(wanted);
    if rows.len() == wanted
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
