//! Selects the records on a topic's page: the newest, from a position, or by key.

use std::cmp::Reverse;

use axum::http::StatusCode;
use bytes::Bytes;
use logmill_model::{
    BatchBuilder, Offset, PartitionDescription, Record, StartPosition, Timestamp, TopicDescription,
    TopicName, partition_of_key,
};
use serde::Deserialize;

use crate::broker::{Broker, ReadRecord, Refusal};
use crate::{form, text, value};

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
pub(super) struct Wanted {
    #[serde(default)]
    pub(super) partition: String,
    #[serde(default)]
    pub(super) from: String,
    #[serde(default)]
    pub(super) key: String,
    /// Only records before this offset.
    #[serde(default)]
    before: String,
}

pub(super) struct RecordList {
    /// The heading of the list.
    pub(super) title: String,
    pub(super) rows: Vec<Row>,
    /// The text shown if the list is empty.
    pub(super) hint: &'static str,
    /// Pagination links.
    pub(super) more: Vec<Link>,
}

/// A link to other records of the topic.
pub(super) struct Link {
    pub(super) query: String,
    pub(super) text: String,
}

/// A record in a list, truncated to the displayed length.
pub(super) struct Row {
    pub(super) partition: u32,
    pub(super) offset: Offset,
    pub(super) append_ts: Timestamp,
    pub(super) key: String,
    pub(super) value: String,
}

impl Row {
    fn of(partition: u32, ReadRecord { offset, append_ts, record }: &ReadRecord) -> Self {
        let (key, value) =
            (value::start(record.key.as_deref()), value::start(record.value.as_deref()));
        Self { partition, offset: *offset, append_ts: *append_ts, key, value }
    }
}

impl Wanted {
    pub(super) async fn find(
        &self,
        broker: &dyn Broker,
        topic: &TopicDescription,
    ) -> Result<RecordList, Refusal> {
        let mut chosen = form::parse::<u32>("partition", &self.partition)?;
        // A key may begin or end with spaces.
        let key = Some(&*self.key).filter(|key| !key.is_empty());
        if let Some(key) = key {
            let count = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
            chosen = chosen.or_else(|| Some(partition_of_key(key.as_bytes(), count)));
        }
        let all = topic.partitions.iter();
        let places: Vec<_> =
            all.filter(|it| chosen.is_none_or(|one| one == it.partition)).collect();
        if let (Some(chosen), true) = (chosen, places.is_empty()) {
            return Err(Refusal::bad(format!("there is no partition {chosen}")));
        }
        let before = form::parse::<u64>("offset", &self.before)?.map(Offset);
        match (key, &places[..], form::position(&self.from)?) {
            (Some(key), [place], _) => of_key(broker, &topic.name, place, before, key).await,
            (_, _, Some(from)) => from_position(broker, &topic.name, &places, from).await,
            _ => newest_of(broker, &topic.name, &places, before).await,
        }
    }
}

async fn of_key(
    broker: &dyn Broker,
    topic: &TopicName,
    place: &PartitionDescription,
    before: Option<Offset>,
    key: &str,
) -> Result<RecordList, Refusal> {
    let end = before.unwrap_or(place.end).min(place.end);
    let (partition, encoded) = (place.partition, text::encoded(key));
    let row = |it: &ReadRecord| {
        let is_it = it.record.key.as_deref() == Some(key.as_bytes());
        is_it.then(|| Row::of(partition, it))
    };
    let (rows, from) = newest(broker, topic, place, end, SEARCHED_BYTES_MAX, row).await?;
    let query = format!("key={encoded}&partition={partition}&before={from}");
    let earlier = (from > place.start).then(|| Link { query, text: "Search earlier ones".into() });
    let searched = text::counted(&from.distance_to(end), "record");
    let title = match before {
        Some(before) => {
            format!("Key {key}, in the {searched} of partition {partition} before {before}")
        }
        None => format!("Key {key}, in the last {searched} of partition {partition}"),
    };
    let hint = "There are none. The whole key is needed, as it is; if its records were sent to another partition, choose that.";
    Ok(RecordList { title, rows, hint, more: earlier.into_iter().collect() })
}

async fn from_position(
    broker: &dyn Broker,
    topic: &TopicName,
    places: &[&PartitionDescription],
    from: StartPosition,
) -> Result<RecordList, Refusal> {
    let (mut rows, mut reads) = (Vec::new(), Vec::new());
    for place in places.iter().take(PARTITIONS_READ) {
        let partition = place.partition;
        let read = match broker.read(topic, partition, from, RECORDS_SHOWN).await {
            // Other partitions may have this offset.
            Err(refusal)
                if refusal.status == StatusCode::RANGE_NOT_SATISFIABLE && places.len() > 1 =>
            {
                continue;
            }
            read => read?,
        };
        rows.extend(read.records.iter().map(|it| Row::of(partition, it)));
        reads.push((partition, read.next, read.end));
    }
    rows.sort_by_key(|row| (row.append_ts, row.partition, row.offset));
    let left_out = rows.split_off(rows.len().min(RECORDS_SHOWN));
    let next = reads.into_iter().filter_map(|(partition, next, end)| {
        let left_out = left_out.iter().find(|it| it.partition == partition);
        let next = left_out.map_or(next, |it| it.offset);
        (next < end).then(|| (partition, format!("from={next}")))
    });
    let more = links(next.collect(), places.len(), "The next ones");
    Ok(RecordList { title: format!("From {from}"), rows, hint: "There are none.", more })
}

async fn newest_of(
    broker: &dyn Broker,
    topic: &TopicName,
    places: &[&PartitionDescription],
    before: Option<Offset>,
) -> Result<RecordList, Refusal> {
    // An offset is one of a partition.
    let before = before.filter(|_| places.len() == 1);
    let (mut rows, mut reads) = (Vec::new(), Vec::new());
    for place in places.iter().take(PARTITIONS_READ) {
        let end = before.unwrap_or(place.end).min(place.end);
        let row = |it: &ReadRecord| Some(Row::of(place.partition, it));
        let (found, from) = newest(broker, topic, place, end, LISTED_BYTES_MAX, row).await?;
        rows.extend(found);
        reads.push((place, from));
    }
    rows.sort_by_key(|row| Reverse((row.append_ts, row.partition, row.offset)));
    let left_out = rows.split_off(rows.len().min(RECORDS_SHOWN));
    let earlier = reads.into_iter().filter_map(|(place, from)| {
        let left_out = left_out.iter().find(|it| it.partition == place.partition);
        let before = left_out.map_or(from, |it| it.offset.next());
        (before > place.start).then(|| (place.partition, format!("before={before}")))
    });
    let more = links(earlier.collect(), places.len(), "Earlier ones");
    let title = match before {
        Some(before) => format!("Before {before}"),
        None => "The newest records".to_owned(),
    };
    Ok(RecordList { title, rows, hint: "There are none.", more })
}

/// Builds one pagination link per partition, because only partitions are ordered.
fn links(queries: Vec<(u32, String)>, partitions: usize, only: &str) -> Vec<Link> {
    let link = |(partition, query)| Link {
        query: format!("partition={partition}&{query}"),
        text: if partitions == 1 {
            only.to_owned()
        } else {
            format!("{only} in partition {partition}")
        },
    };
    queries.into_iter().map(link).collect()
}

/// The offsets of the newest records before an offset that have the same key.
pub(crate) async fn earlier_of_key(
    broker: &dyn Broker,
    topic: &TopicName,
    place: &PartitionDescription,
    before: Offset,
    key: Option<&Bytes>,
) -> Result<Vec<Offset>, Refusal> {
    let same = |it: &ReadRecord| (it.record.key.as_ref() == key).then_some(it.offset);
    Ok(newest(broker, topic, place, before, SEARCHED_BYTES_MAX, same).await?.0)
}

/// Scans backward from `before`, collecting the results of `take`. Also returns the offset before
/// which the scan can continue.
async fn newest<T>(
    broker: &dyn Broker,
    topic: &TopicName,
    place: &PartitionDescription,
    before: Offset,
    bytes_max: u64,
    take: impl Fn(&ReadRecord) -> Option<T>,
) -> Result<(Vec<T>, Offset), Refusal> {
    let (mut rows, mut end, mut seen) = (Vec::new(), before, Seen::of(place));
    while rows.len() < RECORDS_SHOWN && end > place.start && !seen.is_enough(bytes_max) {
        let from = Offset(end.0.saturating_sub(seen.next())).max(place.start);
        let (mut at, mut found) = (from, Vec::new());
        // A response may be short if its records are large.
        while at < end {
            let max = usize::try_from(at.distance_to(end)).unwrap_or(usize::MAX);
            let read = broker.read(topic, place.partition, StartPosition::Offset(at), max).await?;
            for record in read.records.iter().take_while(|it| it.offset < end) {
                seen.add(&record.record);
                found.extend(take(record).map(|it| (record.offset, it)));
            }
            if read.next <= at {
                break;
            }
            at = read.next;
        }
        rows.extend(found.into_iter().rev());
        seen.offsets += from.distance_to(end);
        end = from;
    }
    rows.truncate(RECORDS_SHOWN);
    let last = rows.last().filter(|_| rows.len() == RECORDS_SHOWN);
    let end = last.map_or(end, |(offset, _)| *offset);
    Ok((rows.into_iter().map(|(_, row)| row).collect(), end))
}

/// What a search has looked at.
struct Seen {
    /// Also those whose records compaction has removed.
    offsets: u64,
    bytes: u64,
    /// Average stored size of a record, in bytes.
    stored: u64,
}

impl Seen {
    fn of(place: &PartitionDescription) -> Self {
        Self { offsets: 0, bytes: 0, stored: place.bytes / place.records().max(1) }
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
    fn a_search_takes_few_large_records_at_once_and_ends_after_some_megabytes() {
        let mut seen = Seen { offsets: 0, bytes: 0, stored: 1 << 20 };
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
    fn a_search_ends_among_offsets_without_records() {
        let seen = Seen { offsets: SEARCHED_MAX, bytes: 0, stored: 100 };
        assert!(seen.is_enough(SEARCHED_BYTES_MAX));
        assert_eq!(seen.next(), SEARCHED_AT_ONCE, "it passes them in large steps");
    }
}
