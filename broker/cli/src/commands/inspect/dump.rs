//! `logmill inspect dump`: prints the log entry by entry. An *entry* is one write to the log, such
//! as a commit with its record batches.

use std::ops::ControlFlow;
use std::path::Path;

use anyhow::bail;
use logmill_client::ConsumedRecord;
use logmill_log::{DumpedBatch, DumpedEntry};
use logmill_model::{Csn, Epoch, Offset, RecordBatch, Timestamp};
use serde::Serialize;

use super::{Directory, failed};
use crate::quantity::format_time;
use crate::record_json::PositionedRecord;
use crate::{Output, Result, record_text};

#[derive(Serialize)]
struct Entry<'a> {
    file: &'a str,
    position: u64,
    bytes: u32,
    kind: &'a str,
    csn: Csn,
    epoch: Epoch,
    time: Timestamp,
    durable_csn: Csn,
    batches: Vec<Batch<'a>>,
}

#[derive(Serialize)]
struct Batch<'a> {
    topic: &'a str,
    partition: u32,
    base_offset: Offset,
    end_offset: Offset,
    bytes: u32,
    compression: String,
    /// The batch's records; `None` if it is corrupt.
    records: Option<Vec<PositionedRecord<'a>>>,
}

/// Prints the entries of the log. With a `topic`, prints only that topic's batches and the entries
/// that have any.
pub(super) fn run(
    output: &mut Output,
    dir: &Path,
    directory: &Directory,
    topic: Option<&str>,
) -> Result<()> {
    let exists =
        |topic: &str| topic.starts_with('_') || directory.topics.values().any(|name| name == topic);
    if let Some(topic) = topic
        && !exists(topic)
    {
        let dir = dir.display();
        bail!(
            "topic {topic} never existed in {dir}; `logmill inspect dump {dir}` prints all topics"
        );
    }

    let mut result = Ok(());
    let mut visit = |mut entry: DumpedEntry| {
        let name = |batch: &DumpedBatch| directory.name(batch.partition.topic);
        if let Some(topic) = topic {
            entry.batches.retain(|batch| name(batch) == topic);
        }
        if topic.is_none() || !entry.batches.is_empty() {
            let topics: Vec<String> = entry.batches.iter().map(name).collect();
            result = show(output, &entry, &topics);
        }
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    logmill_log::dump(&directory.storage, &mut visit).map_err(failed)?;
    result
}

/// Prints one entry with its records. `topics` has the topic name of each of its batches.
fn show(output: &mut Output, entry: &DumpedEntry, topics: &[String]) -> Result<()> {
    if output.is_json() {
        let records: Vec<_> = entry.batches.iter().map(records_of).collect();
        return output.json(&as_json(entry, topics, &records));
    }
    let DumpedEntry { path, position, kind, csn, bytes, batches, .. } = entry;
    let at = format_time(entry.time);
    output.text(format_args!("{path} at byte {position}: {kind} {csn}, {bytes} bytes, {at}"))?;
    batches.iter().zip(topics).try_for_each(|(batch, topic)| show_batch(output, batch, topic))
}

fn show_batch(output: &mut Output, batch: &DumpedBatch, topic: &str) -> Result<()> {
    let partition = batch.partition.index;
    let Some(records) = records_of(batch) else {
        let base = batch.envelope.base_offset;
        let end = batch.envelope.end_offset();
        return output.text(format_args!("  {topic}/{partition} {base} to {end}: corrupt"));
    };
    for ConsumedRecord { offset, record, .. } in records {
        let record = record_text::format_record(&record);
        output.text(format_args!("  {topic}/{partition} {offset}: {record}"))?;
    }
    Ok(())
}

/// Returns the JSON form of an entry. `topics` and `records` have one element for each of its
/// batches.
fn as_json<'a>(
    entry: &'a DumpedEntry,
    topics: &'a [String],
    records: &'a [Option<Vec<ConsumedRecord>>],
) -> Entry<'a> {
    let mut batches = Vec::new();
    for ((batch, topic), records) in entry.batches.iter().zip(topics).zip(records) {
        let DumpedBatch { partition, envelope, .. } = batch;
        let positioned = |consumed| PositionedRecord::new(topic, consumed);
        batches.push(Batch {
            topic,
            partition: partition.index,
            base_offset: envelope.base_offset,
            end_offset: envelope.end_offset(),
            bytes: envelope.bytes,
            compression: format!("{:?}", envelope.compression).to_lowercase(),
            records: records.as_ref().map(|records| records.iter().map(positioned).collect()),
        });
    }

    Entry {
        file: &entry.path,
        position: entry.position,
        bytes: entry.bytes,
        kind: entry.kind,
        csn: entry.csn,
        epoch: entry.epoch,
        time: entry.time,
        durable_csn: entry.durable_csn,
        batches,
    }
}

/// Returns the records of a batch, or `None` if it is corrupt.
fn records_of(batch: &DumpedBatch) -> Option<Vec<ConsumedRecord>> {
    let DumpedBatch { partition, envelope, batch } = batch;
    let plain = batch.as_ref()?.decompressed().ok()?;
    let record = |(delta, record)| ConsumedRecord {
        partition: partition.index,
        offset: RecordBatch::offset_at(envelope.base_offset, delta),
        append_ts: envelope.append_ts,
        record,
    };
    Some(plain.to_records().map(record).collect())
}
