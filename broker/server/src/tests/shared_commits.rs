//! Frames that arrive together share a commit, which changes none of their results.

use logmill_engine::Isolation;
use logmill_model::{
    Csn, Header, Idempotency, Offset, OnFull, Record, RecordBatch, Timestamp, TopicPolicy,
};
use logmill_wire::{
    Ack, Append, AppendBatch, ErrorCode, Frame, ProduceOpen, ProduceOpened, StreamKind,
};

use super::produce::ack;
use super::sequences::{register, sequenced};
use super::support::{Client, Site, Stream, batch, record};

/// Opens a stream of a new producer to a new topic.
async fn open(client: &Client, topic: &str, policy: TopicPolicy) -> Stream {
    client.create_with(topic, 2, policy).await;
    let producer = Some(register(client, None).await);
    let open = ProduceOpen { topic: topic.parse().unwrap(), partition: None, producer };
    let mut stream = client.open_with(StreamKind::Produce, &open).await;
    stream.reply::<ProduceOpened>().await.unwrap();
    stream
}

fn plain(partition: u32) -> AppendBatch {
    AppendBatch::new(partition, &batch(&["a"]))
}

fn encode(request: u64, batches: &[AppendBatch]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Frame::Append(Append { request, batches: batches.to_vec() }).encode(&mut bytes).unwrap();
    bytes
}

/// Sends a frame for each batch, `at_once` in each packet. Returns the results without their commits.
async fn results(
    mut stream: Stream,
    batches: &[AppendBatch],
    at_once: usize,
) -> Vec<Result<Ack, (u64, ErrorCode)>> {
    let frames: Vec<_> =
        (1..).zip(batches.chunks(1)).map(|(request, batch)| encode(request, batch)).collect();
    let mut results = Vec::new();
    for frames in frames.chunks(at_once) {
        stream.send_bytes(&frames.concat()).await;
        for _ in frames {
            results.push(match stream.frame().await {
                Frame::Ack(ack) => Ok(Ack { csn: Csn::ZERO, append_ts: Timestamp::ZERO, ..ack }),
                Frame::Fault(fault) => Err((fault.request, fault.code)),
                other => panic!("{other:?}"),
            });
        }
    }
    results
}

#[tokio::test]
async fn waiting_frames_share_a_commit_even_before_a_frame_that_ends_the_stream() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for (topic, end) in [("unnumbered", encode(0, &[plain(0)])), ("malformed", vec![9; 8])] {
        let mut stream = open(&client, topic, TopicPolicy::default()).await;
        let frames = [
            encode(1, &[sequenced(0, 0)]),
            encode(2, &[plain(1), plain(0)]),
            encode(3, &[sequenced(0, 2)]),
            end,
        ];
        stream.send_bytes(&frames.concat()).await;
        let mut csn = None;
        for expected in [(1, 0, 0), (2, 1, 0), (2, 0, 2), (3, 0, 3)] {
            let ack = ack(&mut stream).await;
            assert_eq!((ack.request, ack.partition, ack.base_offset.0), expected);
            assert_eq!(*csn.get_or_insert(ack.csn), ack.csn);
        }
        assert_eq!(stream.fault().await.request, 0);
    }
}

#[tokio::test]
async fn each_frame_has_the_result_that_it_has_alone() {
    let expecting = |end| AppendBatch { expected_end: Some(Offset(end)), ..plain(0) };
    let keyed = |key: &'static str, sequence| {
        let record = Record { headers: vec![Header::new(Idempotency::HEADER, key)], ..record("a") };
        let batch = RecordBatch::from_records([&record]).unwrap();
        AppendBatch { first_sequence: Some(sequence), ..AppendBatch::new(0, &batch) }
    };
    let unsequenced = |key| AppendBatch { first_sequence: None, ..keyed(key, 0) };
    let sequences = |firsts: &[u64]| firsts.iter().map(|first| sequenced(0, *first)).collect();
    let default = TopicPolicy::default();
    let limited = TopicPolicy { retention_bytes: Some(150), on_full: OnFull::Reject, ..default };
    let deduplicated = TopicPolicy { dedupe_window_ms: Some(3_600_000), ..default };
    let cases = [
        (
            "corrupt",
            default,
            vec![plain(0), plain(0), AppendBatch { crc: 0, ..plain(0) }, plain(0)],
        ),
        ("no-partition", default, vec![plain(0), plain(2), plain(0)]),
        ("conditional", default, vec![expecting(0), expecting(0), plain(0)]),
        ("repeated", default, sequences(&[0, 0, 2])),
        ("gap", default, sequences(&[0, 4, 2])),
        ("resent", default, sequences(&[0, 2, 4, 6, 4, 6, 8, 10])),
        (
            "resent-with-other",
            default,
            vec![sequenced(0, 0), plain(0), plain(0), plain(0), sequenced(0, 0), plain(0)],
        ),
        ("joined-keys", deduplicated, ["a", "a", "b", "b", "c", "a", "d"].map(unsequenced).into()),
        ("full", limited, vec![plain(0), plain(0), plain(0), plain(1)]),
        (
            "keys",
            deduplicated,
            vec![keyed("a", 0), keyed("a", 1), keyed("b", 2), keyed("a", 3), keyed("a", 1)],
        ),
    ];
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for (name, policy, batches) in cases {
        let alone = results(open(&client, name, policy).await, &batches, 1).await;
        let stream = open(&client, &format!("{name}-together"), policy).await;
        assert_eq!(results(stream, &batches, 4).await, alone, "{name}");
        let is_stored = |ack: Ack| !ack.is_duplicate && ack.duplicates.is_empty();
        assert!(!alone.into_iter().all(|result| result.is_ok_and(is_stored)), "{name}");
    }
}

#[tokio::test]
async fn more_frames_than_a_commit_takes_keep_their_order() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for (topic, value, count) in [("many", String::new(), 1500), ("large", "x".repeat(3000), 50)] {
        let stream = open(&client, topic, TopicPolicy::default()).await;
        let batches = vec![AppendBatch::new(0, &batch(&[&value])); count];
        for (offset, result) in (0..).zip(results(stream, &batches, count).await) {
            let ack = result.unwrap();
            assert_eq!((ack.request, ack.base_offset), (offset + 1, Offset(offset)));
        }
    }
}

#[tokio::test]
async fn joined_batches_keep_their_records() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    let headers = vec![Header::new("h", "1"), Header::new("h", "")];
    let records = [
        record(""),
        Record { key: Some("k".into()), value: None, headers, create_ts: Timestamp(7) },
        record("c"),
    ];
    let batches = [&records[..2], &records[2..]]
        .map(|records| AppendBatch::new(0, &RecordBatch::from_records(records).unwrap()));
    let acks = results(open(&client, "t", TopicPolicy::default()).await, &batches, 2).await;
    assert_eq!(acks[1].as_ref().unwrap().base_offset, Offset(2));
    let (topics, topic) = (server.engine().topics(), "t".parse().unwrap());
    let read =
        topics.read_partition(&topic, 0, Offset::ZERO, 1, Isolation::Committed).await.unwrap();
    assert_eq!(read.batches[0].batch, RecordBatch::from_records(&records).unwrap());
}
