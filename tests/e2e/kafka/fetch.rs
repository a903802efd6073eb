//! Fetch and ListOffsets: compression, the order of partitions, and lookups by timestamp.

use bytes::{Buf as _, Bytes};
use logmill_tests::kafka::{Api, Connection, Fields, after_partition, fields, produce, record};
use logmill_tests::{Broker, CommandResult, require};
use tokio::process::Command;

use crate::PROGRAM;

/// Produces one record with a timestamp to a partition of `t`.
async fn produce_at(kafka: &mut Connection, partition: i32, time: i64) {
    let mut request = produce("t", -1, -1, &record("v", &[])).0;
    let batch = 8 + fields().partition("t").0.len() + 4;
    request[batch - 8..batch - 4].copy_from_slice(&partition.to_be_bytes());
    request[batch + 27..batch + 43].copy_from_slice(&fields().i64(time).i64(time).0);
    let crc = crc32c::crc32c(&request[batch + 21..]);
    request[batch + 17..batch + 21].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(after_partition(kafka.call(Api::Produce, 3, &Fields(request)).await).get_i16(), 0);
}

/// Fetches at most one batch from these partitions and offsets of `t`, waiting for up to 30 seconds. Returns
/// the partition that it is from.
async fn fetch_one(kafka: &mut Connection, from: &[(i32, i64)]) -> Option<i32> {
    let topic = fields().i32(1).string("t").i32(from.len().try_into().unwrap());
    let mut request = fields().i32(-1).i32(30_000).i32(1).i32(1).raw(&[0]).raw(&topic.0);
    for (partition, offset) in from {
        request = request.i32(*partition).i64(*offset).i32(1 << 20);
    }
    let mut response = kafka.call(Api::Fetch, 4, &request).await.slice(4 + topic.0.len()..);
    let mut served = None;
    for (partition, _) in from {
        assert_eq!((response.get_i32(), response.get_i16()), (*partition, 0));
        response.advance(20);
        let length = response.get_u32() as usize;
        response.advance(length);
        assert!(length == 0 || served.replace(*partition).is_none());
    }
    served
}

#[tokio::test]
async fn partitions_take_turns_and_an_omitted_backlog_ends_the_wait() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 4).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    for partition in [0, 1, 2].repeat(3) {
        produce_at(&mut kafka, partition, 1).await;
    }
    let mut from = [(0, 0), (1, 0), (2, 0)];
    for turn in [0, 1, 2].repeat(2) {
        assert_eq!(fetch_one(&mut kafka, &from).await, Some(from[turn].0));
        from[turn].1 += 1;
    }
    let started = std::time::Instant::now();
    assert_eq!(fetch_one(&mut kafka, &[(3, 0)]).await, None);
    assert!(started.elapsed().as_secs() < 25);
}

/// The offset and timestamp that ListOffsets finds in partition 0 of `t`.
async fn find(kafka: &mut Connection, time: i64) -> (i64, i64) {
    let request = fields().i32(-1).partition("t").i64(time);
    let mut response = after_partition(kafka.call(Api::ListOffsets, 1, &request).await);
    assert_eq!(response.get_i16(), 0);
    let time = response.get_i64();
    (response.get_i64(), time)
}

#[tokio::test]
async fn offsets_are_found_by_create_time() {
    const MAX_TIMESTAMP: i64 = -3;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    assert_eq!(find(&mut kafka, MAX_TIMESTAMP).await, (-1, -1));
    for time in [200, 100, 500, 500, 300] {
        produce_at(&mut kafka, 0, time).await;
    }
    for (time, found) in
        [(MAX_TIMESTAMP, (2, 500)), (0, (0, 200)), (201, (2, 500)), (501, (-1, -1))]
    {
        assert_eq!(find(&mut kafka, time).await, found, "{time}");
    }
    let _ = kafka.call(Api::DeleteRecords, 0, &fields().partition("t").i64(4).i32(0)).await;
    assert_eq!(find(&mut kafka, MAX_TIMESTAMP).await, (4, 300));
    produce_at(&mut kafka, 0, 600).await;
    assert_eq!(find(&mut kafka, 400).await, (5, 600));
}

/// The compression bits of the first batch.
fn codec(batches: &Bytes) -> u8 {
    batches[22] & 7
}

#[tokio::test]
#[ignore = "needs kcat"]
async fn consumers_get_the_codec_of_the_producer() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("token create anonymous --allow produce --allow consume --topic *").await.ok();
    let mut kafka = Connection::authenticated(&broker, "").await;
    let lines = format!("{}\n", "again ".repeat(1000)).repeat(20);
    // Version 4 of Fetch predates zstd.
    for (name, bits) in [("gzip", 1), ("snappy", 2), ("lz4", 3), ("zstd", 1)] {
        broker.create_topic(name, 1).await;
        let kcat = |args: &[&str]| {
            let mut command = Command::new(require("kcat"));
            let address = broker.connection().kafka.as_deref().unwrap();
            command.args(["-b", address, "-t", name]).args(args).kill_on_drop(true);
            command
        };
        let setting = format!("compression.codec={name}");
        let produced =
            CommandResult::run(&mut kcat(&["-P", "-X", &setting]), lines.as_bytes()).await;
        assert_eq!(produced.code, Some(0), "{produced}");
        let batches = kafka.fetch(name).await;
        assert_eq!(codec(&batches), bits, "{name}");
        assert!(batches.len() < lines.len() / 10, "{name}");
        let consumed =
            CommandResult::run(&mut kcat(&["-C", "-o", "beginning", "-e", "-q"]), b"").await;
        assert_eq!(consumed.stdout, lines, "{name}");
    }
}
