//! Record batch tests: round trips, corruption and golden bytes.

use logmill_model::{Compression, Csn, Offset};
use proptest::prelude::*;

use super::*;

const PLAIN: Encoding =
    Encoding { codec: KafkaCodec::Uncompressed, uses_append_time: false, allows_empty: false };

fn envelope(batch: &RecordBatch) -> Envelope {
    Envelope {
        base_offset: Offset(40),
        append_ts: Timestamp(9),
        csn: Csn(1),
        producer: None,
        last_delta: batch.last_delta(),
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
    }
}

fn written(batch: &RecordBatch) -> Bytes {
    encoded(batch, PLAIN)
}

fn encoded(batch: &RecordBatch, encoding: Encoding) -> Bytes {
    let mut bytes = BytesMut::new();
    write_batch(&mut bytes, &envelope(batch), &batch.plain().unwrap(), encoding);
    bytes.freeze()
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    let bytes =
        || prop::option::of(prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from));
    // Kafka's `ttl` header is data, so it does not return as a native one.
    let name = "[a-zé]{0,5}".prop_filter("a control header", |name| name != "ttl");
    let header = (name, prop::collection::vec(any::<u8>(), 0..70));
    let headers = prop::collection::vec(header, 0..4);
    let record = (bytes(), bytes(), headers, 1..1_u64 << 42);
    let record = record.prop_map(|(key, value, headers, time)| Record {
        key,
        value,
        headers: headers.into_iter().map(|(name, value)| Header::new(name, value)).collect(),
        create_ts: Timestamp(time),
    });
    prop::collection::vec(record, 1..20)
}

proptest! {
    /// Null keys, tombstones, repeated headers and times survive in both directions.
    #[test]
    fn batch_round_trips(records in records()) {
        let batch = RecordBatch::from_records(&records).unwrap();
        let read = read_batch(&written(&batch), Timestamp(1)).unwrap();
        prop_assert_eq!(read, Produced { batches: vec![batch], producer: None, is_transactional: false });
    }

    #[test]
    fn corrupt_batch_is_rejected(records in records(), at: prop::sample::Index, bit in 0..8_u32) {
        let mut bytes = written(&RecordBatch::from_records(&records).unwrap()).to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        // The base offset and the leader epoch are the broker's.
        prop_assert_eq!(read_batch(&bytes.into(), Timestamp(1)).is_ok(), at < 8 || (12..16).contains(&at));
    }

    /// The checksum is valid, so the records are parsed.
    #[test]
    fn decoding_never_panics(count: i32, attributes in 0..8_i16, body: Vec<u8>) {
        let mut bytes = written(&RecordBatch::from_records(&[Record::default()]).unwrap()).to_vec();
        bytes.truncate(HEADER_BYTES);
        bytes.extend(body);
        let length = u32::try_from(bytes.len() - 12).unwrap();
        bytes[8..12].copy_from_slice(&length.to_be_bytes());
        bytes[21..23].copy_from_slice(&attributes.to_be_bytes());
        bytes[57..61].copy_from_slice(&count.to_be_bytes());
        let crc = crc32c::crc32c(&bytes[CHECKED_FROM..]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        let _ = read_batch(&bytes.into(), Timestamp(1));
    }
}

#[test]
fn every_codec_round_trips() {
    let value = Some("again ".repeat(50).into());
    let record = Record { value, create_ts: Timestamp(1), ..Record::default() };
    let batch = RecordBatch::from_records(&vec![record; 500]).unwrap();
    let empty = RecordBatch::from_records(&[]).unwrap();
    for codec in [KafkaCodec::Gzip, KafkaCodec::Snappy, KafkaCodec::Lz4, KafkaCodec::Zstd] {
        let encoding = Encoding { codec, ..PLAIN };
        let read = read_batch(&encoded(&batch, encoding), Timestamp(1)).unwrap().batches.remove(0);
        assert_eq!(read.codec(), codec);
        assert_eq!(read.decompressed().ok(), batch.plain());
        assert_eq!(encoded(&empty, encoding), written(&empty));
    }
}

#[test]
fn the_append_time_is_the_last_timestamp() {
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let encoding = Encoding { uses_append_time: true, ..PLAIN };
    let bytes = encoded(&batch, encoding);
    assert_eq!((bytes.slice(21..).get_i16(), bytes.slice(35..).get_i64()), (HAS_APPEND_TIME, 9));
}

#[test]
fn an_empty_batch_is_rejected() {
    let batch = RecordBatch::from_records(&[]).unwrap();
    let mut bytes = BytesMut::new();
    write(&mut bytes, &envelope(&batch), &batch.plain().unwrap(), PLAIN, 0);
    let result = read_batch(&bytes.freeze(), Timestamp(1));
    assert!(matches!(result, Err(BadBatch::Invalid(_))), "{result:?}");
}

#[test]
fn a_batch_without_records_becomes_a_control_batch_that_ends_at_its_last_offset() {
    for (allows_empty, records) in [(true, 0), (false, 1)] {
        let bytes = encoded(&RecordBatch::empty(5), Encoding { allows_empty, ..PLAIN });
        assert_eq!(bytes.slice(21..).get_i16(), IS_CONTROL);
        assert_eq!(bytes.slice(..).get_i64() + i64::from(bytes.slice(23..).get_i32()), 45);
        assert_eq!((bytes.slice(43..).get_i64(), bytes.slice(57..).get_i32()), (-1, records));
    }
}

#[test]
fn a_reserved_header_name_becomes_data() {
    let batch = |header| {
        RecordBatch::from_records([&Record { headers: vec![header], ..Record::default() }]).unwrap()
    };
    let bytes = written(&batch(Header::new("logmill-attempt", "1")));
    let produced = read_batch(&bytes, Timestamp(1)).unwrap();
    assert_eq!(produced.batches, [batch(Header::data("logmill-attempt", "1"))]);
}

/// Clients split a rejected batch by size only, so many small records would never get through.
#[test]
fn a_batch_with_too_many_bytes_or_records_is_stored_in_several_parts() {
    let record = |bytes| Record {
        value: Some(vec![7; bytes].into()),
        create_ts: Timestamp(1),
        ..Record::default()
    };
    for (first, rest, record) in [(2, 1, record(900_000)), (1 << 16, 3, record(0))] {
        let parts = [vec![record.clone(); first], vec![record; rest]];
        let parts = parts.map(|records| RecordBatch::from_records(&records).unwrap());
        // Join both into one Kafka batch.
        let mut bytes = written(&parts[0]).to_vec();
        bytes.extend(&written(&parts[1])[HEADER_BYTES..]);
        let length = u32::try_from(bytes.len() - 12).unwrap();
        bytes[8..12].copy_from_slice(&length.to_be_bytes());
        bytes[57..61].copy_from_slice(&u32::try_from(first + rest).unwrap().to_be_bytes());
        let crc = crc32c::crc32c(&bytes[CHECKED_FROM..]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(read_batch(&bytes.into(), Timestamp(1)).unwrap().batches, parts);
    }
}

#[test]
fn a_batch_has_golden_bytes() {
    let record = Record {
        key: Some(Bytes::from_static(b"k")),
        value: None,
        headers: vec![Header::new("h", &b"v"[..])],
        create_ts: Timestamp(1000),
    };
    let bytes = written(&RecordBatch::from_records([&record]).unwrap());
    let expected = [
        &[0, 0, 0, 0, 0, 0, 0, 40, 0, 0, 0, 61, 0, 0, 0, 0, 2][..],
        &bytes[17..21],
        &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 232, 0, 0, 0, 0, 0, 0, 3, 232],
        &[255; 14],
        &[0, 0, 0, 1],
        b"\x16\0\0\0\x02k\x01\x02\x02h\x02v",
    ];
    assert_eq!(bytes, expected.concat());
}
