//! Checks `PROTOCOL.md` against the code: its examples byte for byte, its table of frames row by
//! row, and its limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use logmill_model::{
    Compression, Csn, DuplicateRecord, Envelope, Epoch, Header, Offset, ProducerIdentity, Record,
    RecordBatch, ShardId, StartPosition, Timestamp, TopicPolicy,
};

use crate::{
    Accepts, Ack, Append, AppendBatch, Data, DeadLetterEdit, Decoded, Decoder, ErrorCode, Fault,
    Frame, FrameType, Hello, Limits, Message, Produce, ProduceOpen, ProduceOpened, Progress,
    Request, Response, StreamKind, SubscribeOpen, SubscribeOpened, Upload, Welcome, limits, ops,
};

const DOCUMENT: &str = include_str!("../PROTOCOL.md");

/// The bytes of each ```` ```golden NAME ```` block: hex up to two spaces, then a comment.
fn golden_blocks() -> BTreeMap<&'static str, Vec<u8>> {
    let mut blocks = BTreeMap::new();
    let mut lines = DOCUMENT.lines();
    while let Some(line) = lines.next() {
        let Some(name) = line.strip_prefix("```golden ") else { continue };
        let mut bytes = Vec::new();
        for line in lines.by_ref().take_while(|line| *line != "```") {
            let hex = line.split_once("  ").map_or(line, |(hex, _)| hex);
            for byte in hex.split(' ').filter(|byte| !byte.is_empty()) {
                assert_eq!(byte.len(), 2, "{name}: {line}");
                bytes.push(u8::from_str_radix(byte, 16).expect(line));
            }
        }
        assert!(blocks.insert(name, bytes).is_none(), "duplicate example {name}");
    }
    blocks
}

fn batch() -> RecordBatch {
    let record = Record {
        key: Some(Bytes::from_static(b"k")),
        value: Some(Bytes::from_static(b"hi")),
        headers: vec![Header::new("n", &b"v"[..])],
        create_ts: Timestamp(1000),
    };
    RecordBatch::from_records([&record]).unwrap()
}

fn envelope() -> Envelope {
    let batch = batch();
    Envelope {
        base_offset: Offset(42),
        append_ts: Timestamp(1001),
        csn: Csn(7),
        producer: None,
        last_delta: batch.last_delta(),
        records: batch.record_count(),
        bytes: u32::try_from(batch.bytes().len()).unwrap(),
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

fn ack() -> Ack {
    Ack {
        request: 1,
        base_offset: Offset(42),
        append_ts: Timestamp(1001),
        csn: Csn(7),
        epoch: Epoch(3),
        partition: 2,
        shard: ShardId(0),
        is_duplicate: false,
        duplicates: Vec::new(),
    }
}

fn append() -> Append {
    let first = AppendBatch { first_sequence: Some(5), ..AppendBatch::new(2, &batch()) };
    let second = AppendBatch { expected_end: Some(Offset(42)), ..AppendBatch::new(3, &batch()) };
    Append { request: 2, batches: vec![first, second] }
}

fn welcome() -> Welcome {
    Welcome {
        version: crate::VERSION,
        server: "0.1.0".into(),
        shard: ShardId(0),
        epoch: Epoch(3),
        limits: Limits {
            record_bytes_max: 1_048_576,
            batch_bytes_max: 2_097_152,
            module_bytes_max: 67_108_864,
            streams_max: 256,
            produce_bytes_max: 8_388_608,
        },
        owner: None,
        shards: vec![],
        token_name: None,
        brokers: Vec::new(),
    }
}

fn open<M: Message>(kind: StreamKind, message: &M) -> Frame {
    Frame::Open(kind, message.to_bytes().unwrap())
}

fn reply<M: Message>(message: &M) -> Frame {
    Frame::Reply(message.to_bytes().unwrap())
}

fn openings() -> Vec<(&'static str, Frame)> {
    let topic = || "t".parse().unwrap();
    let hello = Hello {
        version: crate::VERSION,
        client: "c".into(),
        token: "abc".into(),
        shard: ShardId(0),
    };
    let policy = TopicPolicy::default();
    let create = Request::TopicCreate(ops::TopicCreate {
        topic: topic(),
        partitions: 3,
        policy,
        placement: logmill_model::PlacementRequest::default(),
        owner: None,
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
    });
    let produce = ProduceOpen { topic: topic(), partition: None, producer: None };
    let identity = ProducerIdentity { id: 7, epoch: 1 };
    let sequenced = ProduceOpen { producer: Some(identity), ..produce.clone() };
    let register =
        Request::ProducerRegister(ops::ProducerRegister { name: Some("p".parse().unwrap()) });
    let from = StartPosition::Offset(Offset(42));
    let partition = 2;
    let credit = 65536;
    let subscribe = SubscribeOpen {
        topic: topic(),
        partition,
        from,
        filter: None,
        credit,
        topic_id: None,
        corrected: None,
    };
    let edit = DeadLetterEdit { name: "d".parse().unwrap(), partition: 0, offset: Offset(7) };
    vec![
        ("hello", open(StreamKind::Hello, &hello)),
        ("request", open(StreamKind::Control, &create)),
        ("register", open(StreamKind::Control, &register)),
        ("produce-open", open(StreamKind::Produce, &produce)),
        ("produce-open-sequenced", open(StreamKind::Produce, &sequenced)),
        ("subscribe-open", open(StreamKind::Subscribe, &subscribe)),
        ("upload", open(StreamKind::Upload, &Upload::for_module(46_000))),
        (
            "upload-edit",
            open(StreamKind::Upload, &Upload { length: 5, edit: Some(edit), schedule: None }),
        ),
    ]
}

fn examples() -> Vec<(&'static str, Frame)> {
    let rejected =
        Fault::new(ErrorCode::RouterRejected, "no route").for_request(1).at_record(Some(0));
    let unknown = Fault::new(ErrorCode::UnknownTopic, "unknown topic t");
    let opened =
        SubscribeOpened { start: Offset(42), end: Offset(43), topic_id: Some(7), snapshot: None };
    let duplicate = DuplicateRecord { index: 1, partition: 0, offset: Offset(9) };
    let mut examples = openings();
    examples.extend([
        ("welcome", reply(&welcome())),
        ("reply", reply(&Response::Done)),
        ("page", Frame::Page(Response::Done.to_bytes().unwrap().slice(..3))),
        ("last-page", Frame::Reply(Response::Done.to_bytes().unwrap().slice(3..))),
        ("produce-opened", reply(&ProduceOpened { partitions: 3, shards: Vec::new() })),
        ("subscribe-opened", reply(&opened)),
        ("produce", Frame::Produce(Produce::new(1, 2, &batch()))),
        ("append", Frame::Append(append())),
        ("ack", Frame::Ack(ack())),
        (
            "ack-duplicates",
            Frame::Ack(Ack { is_duplicate: true, duplicates: vec![duplicate], ..ack() }),
        ),
        ("registered", reply(&Response::Producer(ProducerIdentity { id: 7, epoch: 1 }))),
        ("fault", Frame::Fault(rejected)),
        ("fault-end", Frame::Fault(unknown)),
        ("credit", Frame::Credit(119)),
        ("data", Frame::Data(Data { envelope: envelope(), batch: batch().bytes().clone() })),
        ("progress", Frame::Progress(Progress { next: Offset(43), end: Offset(43) })),
        (
            "unevaluated",
            Frame::Unevaluated(crate::Unevaluated {
                append_ts: Timestamp(1001),
                offsets: vec![Offset(42)],
                first_error: "no".to_owned(),
            }),
        ),
    ]);
    examples
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x} ")).collect()
}

#[test]
fn the_examples_match_the_encoded_frames() {
    let mut blocks = golden_blocks();
    COMPRESSED.iter().for_each(|name| drop(blocks.remove(*name)));
    for (name, frame) in examples() {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes).unwrap();
        let golden = blocks.remove(name).unwrap_or_default();
        assert_eq!(hex(&golden), hex(&bytes), "the example {name} differs from the encoded frame");
        let decoded = Decoder::new(Accepts::new(FrameType::ALL)).feed(&mut Bytes::from(golden));
        assert_eq!(decoded, Decoded::Frame(frame));
    }
    assert!(blocks.is_empty(), "examples without a test: {:?}", blocks.keys());
}

/// Examples written by hand, because a library is free to choose how it compresses.
const COMPRESSED: [&str; 2] = ["produce-lz4", "data-zstd"];

#[test]
fn the_compressed_examples_are_decoded() {
    let record = Record {
        value: Some(Bytes::from_static(&[b'a'; 32])),
        create_ts: Timestamp(1000),
        ..Record::default()
    };
    let mut blocks = golden_blocks();
    for name in COMPRESSED {
        let mut golden = Bytes::from(blocks.remove(name).unwrap());
        let decoded = Decoder::new(Accepts::new(FrameType::ALL)).feed(&mut golden);
        let (batch, compression) = match decoded {
            Decoded::Frame(Frame::Produce(produce)) => {
                (RecordBatch::check(produce.batch, produce.crc), Compression::Lz4)
            }
            Decoded::Frame(Frame::Data(data)) => {
                let bytes = data.envelope.bytes;
                let crc = data.envelope.crc;
                let compression = Compression::Zstd;
                assert_eq!(data.envelope, Envelope { bytes, crc, compression, ..envelope() });
                assert_eq!(bytes as usize, data.batch.len());
                (data.envelope.check_batch(data.batch), Compression::Zstd)
            }
            other => panic!("{name} is not a batch: {other:?}"),
        };
        let batch = batch.unwrap();
        assert_eq!(batch.compression(), compression, "{name}");
        let records = batch.decompressed().unwrap();
        assert_eq!(records.to_records().collect::<Vec<_>>(), [(0, record.clone())], "{name}");
    }
}

/// The rows of five cells that begin with a number, in the section with this heading.
fn rows(heading: &str) -> Vec<Vec<&'static str>> {
    let start = DOCUMENT.find(heading).expect(heading);
    let section = &DOCUMENT[start + heading.len()..];
    let section = &section[..section.find("\n## ").unwrap_or(section.len())];
    section
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"))
        .map(|line| line.split(" | ").collect::<Vec<_>>())
        .filter(|cells| cells.len() == 5 && cells[0].parse::<u32>().is_ok())
        .collect()
}

#[test]
fn the_table_of_frames_matches_the_code() {
    let documented: Vec<_> = rows("\n## Frames")
        .iter()
        .map(|cells| (cells[0].to_owned(), cells[1].to_owned(), cells[2].replace(',', "")))
        .collect();
    let coded: Vec<_> = FrameType::ALL
        .iter()
        .map(|frame| {
            let max = frame.body_bytes_max().to_string();
            (frame.number().to_string(), frame.to_string(), max)
        })
        .collect();
    assert_eq!(documented, coded);
}

#[test]
fn the_limits_in_the_text_match_the_code() {
    let document = DOCUMENT.split_whitespace().collect::<Vec<_>>().join(" ");
    for (text, value) in [
        ("nested at most 16 deep", limits::NESTING_MAX as u64),
        ("a client name has at most 200 bytes", limits::CLIENT_NAME_BYTES_MAX as u64),
        ("waits at most 30000 ms", limits::LOG_WAIT_MS_MAX),
        ("at most 1000 lines", u64::from(limits::LOG_LINES_MAX)),
        ("more than 16777216 bytes", limits::REPLY_BYTES_MAX as u64),
        ("at most 1073741824 bytes", limits::RESPONSE_BYTES_MAX as u64),
        ("at most 4194304 bytes of the component", limits::COMPONENT_CHUNK_BYTES_MAX as u64),
        ("at most 1000 keys", u64::from(limits::STATE_ENTRIES_MAX)),
        ("`wait_ms` is at most 30000", limits::STATE_WAIT_MS_MAX),
        ("at most 1000 dead letters", logmill_model::limits::DEAD_LETTERS_PAGE_MAX as u64),
        ("at most 256 dead letters", logmill_model::limits::DEAD_LETTERS_MAX as u64),
        ("more than 67108864 counts as that", limits::CREDIT_BYTES_MAX),
        ("at most 1024 batches", limits::APPEND_BATCHES_MAX as u64),
        ("its last 16 batches", logmill_model::limits::PRODUCER_BATCHES_MAX as u64),
        ("More than 67108864 bytes is refused", logmill_model::limits::MODULE_BYTES_MAX as u64),
    ] {
        assert!(document.contains(text), "{text}");
        assert!(text.contains(&value.to_string()), "{text}: {value}");
    }
}
