//! Fetches of the empty batches that compaction leaves.

use bytes::Buf as _;
use logmill_log::StoredBatch;
use logmill_model::{Compression, Csn, PartitionId, Record, TopicId};

use super::*;

const FORMAT: Format = Format {
    codec: None,
    uses_append_time: false,
    is_route_only: false,
    version: 11,
    isolation: Isolation::Uncommitted,
};

/// A chunk with one batch per offset, each with this number of records.
fn chunk(counts: &[usize], end: u64) -> PartitionChunk {
    let batches = counts.iter().zip(0..).map(|(count, offset)| {
        let batch = RecordBatch::from_records(&vec![Record::default(); *count]).unwrap();
        let envelope = Envelope {
            base_offset: Offset(offset),
            append_ts: Timestamp(9),
            csn: Csn(1),
            producer: None,
            last_delta: 0,
            records: batch.record_count(),
            bytes: 0,
            crc: batch.crc(),
            rewritten: false,
            awaits_routing: false,
            has_lineage: false,
            watermark: None,
            compression: Compression::None,
            hops: 0,
            transaction: None,
        };
        StoredBatch { partition: PartitionId::new(TopicId(32), 0), envelope, batch }
    });
    let end = Offset(end);
    PartitionChunk { batches: batches.collect(), start: Offset(0), end, stable_end: end }
}

/// The offset of each batch that is sent, whether it is a control batch, and its number of records.
fn sent(chunk: &PartitionChunk, format: Format) -> Vec<(i64, bool, i32)> {
    let tally = Tally { left: RESPONSE_BYTES_MAX, ..Tally::default() };
    let (mut bytes, ..) = translate(chunk, format, RESPONSE_BYTES_MAX, tally).unwrap();
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let length = 12 + bytes.slice(8..).get_u32() as usize;
        let batch = bytes.split_to(length);
        let is_control = batch[22] & 0x20 != 0;
        batches.push((batch.slice(..8).get_i64(), is_control, batch.slice(57..).get_i32()));
    }
    batches
}

#[test]
fn empty_batches_are_omitted_if_there_are_records() {
    assert_eq!(sent(&chunk(&[0, 0, 1, 0, 1, 0], 6), FORMAT), [(2, false, 1), (4, false, 1)]);
}

#[test]
fn only_empty_batches_become_one_control_record() {
    for end in [3, 9] {
        assert_eq!(sent(&chunk(&[0; 3], end), FORMAT), [(2, true, 1)]);
    }
    let kafka_go = Format { version: KAFKA_GO_VERSION, ..FORMAT };
    assert_eq!(sent(&chunk(&[0; 3], 3), kafka_go), [(2, true, 0)]);
    assert_eq!(sent(&chunk(&[0; 3], 9), kafka_go), [(2, true, 1)]);
}

#[test]
fn a_read_continues_after_empty_batches_until_the_end() {
    assert_eq!(after_empty_batches(&chunk(&[0, 0], 9), FORMAT), Some(Offset(2)));
    assert_eq!(after_empty_batches(&chunk(&[0, 0], 2), FORMAT), None);
    assert_eq!(after_empty_batches(&chunk(&[1, 0], 9), FORMAT), None);
}
