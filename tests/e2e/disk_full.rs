//! The file system fills up: the broker rejects writes according to the disk level, keeps all
//! acknowledged data, and resumes automatically when space is freed.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use logmill_client::{Error, ErrorCode, World};
use logmill_tests::kafka::Connection;
use logmill_tests::{Broker, DataDir, Setup, get, guest, read_all, record, text, until};
use serde_json::Value;

use crate::PROGRAM;

const MIB: u64 = 1 << 20;
/// Two thirds of it are the reserve, at its minimum.
pub(crate) const DISK_BYTES: u64 = 96 * MIB;
/// Has space for a topic larger than the reserve, and for larger files.
const LARGE_DISK_BYTES: u64 = 320 * MIB;
/// Time limit to accept records again.
const RESUME_TIME_MAX: Duration = Duration::from_secs(5);

/// Small journal files, set through environment variables because a settings file cannot be written
/// to a full disk.
pub(crate) fn setup(data: &DataDir) -> Setup {
    with_file_size("1MiB", data)
}

fn with_file_size(size: &str, data: &DataDir) -> Setup {
    let size = format!("LOGMILL_JOURNAL_FILE_BYTES={size}");
    let wrapper = ["env".to_owned(), size, "LOGMILL_RESERVE_BYTES=64MiB".to_owned()];
    Setup { wrapper: wrapper.into(), has_own_code_cache: true, ..Setup::on(data) }
}

/// Produces until the disk is full; returns the number of acknowledged records.
pub(crate) async fn fill(broker: &Broker, topic: &str) -> usize {
    let client = broker.client().await;
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for acked in 0.. {
        let value = format!("{acked:08}").repeat(8 << 10);
        let sent = producer.send(record("k", value)).await.unwrap();
        match sent.wait().await {
            Ok(_) => {
                assert!(
                    acked * 64 * 1024 < LARGE_DISK_BYTES,
                    "acked more bytes than the disk holds"
                )
            }
            Err(error) => {
                assert_eq!(error.code(), Some(ErrorCode::DiskFull), "{error}");
                assert!(error.is_retryable() && error.has_no_side_effects(), "{error}");
                return usize::try_from(acked).unwrap();
            }
        }
    }
    unreachable!("the disk fills up first")
}

async fn level(broker: &Broker) -> String {
    let status: Value = broker.json("status").await;
    status["disk_level"].as_str().unwrap().to_owned()
}

/// Waits until a record is accepted again, and returns how long that took.
async fn resumed(broker: &Broker, topic: &str) -> Duration {
    let begin = Instant::now();
    let client = broker.client().await;
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    until("records are accepted again", async || {
        match producer.send(record("k", "again")).await.unwrap().wait().await {
            Ok(_) => Some(()),
            Err(Error::Rejected { code: ErrorCode::DiskFull, .. }) => None,
            Err(error) => panic!("{error}"),
        }
    })
    .await;
    begin.elapsed()
}

/// Uses up all free space.
pub(crate) fn fill_remaining_space(path: &Path) {
    let mut ballast = std::fs::File::options().create(true).append(true).open(path).unwrap();
    for bytes in [&[1; 1 << 20][..], &[1; 4096]] {
        while ballast.write_all(bytes).is_ok() {}
    }
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_full_disk_rejects_records_but_not_cursors_until_a_topic_is_deleted() {
    let data = DataDir::on_small_disk(DISK_BYTES);
    let component = guest("scripted").await;
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    for topic in ["t", "in", "big"] {
        broker.create_topic(topic, 1).await;
    }
    broker.run("produce t before").await.ok();
    let drops = (0..40).map(|id| format!("{id} drop"));
    let lines: Vec<String> = drops.chain(["40 done".to_owned(), "41 drop".to_owned()]).collect();
    let produce = ["produce", "in", "--file", "-"];
    broker.logmill_with_stdin(&produce, lines.join("\n").as_bytes()).await.ok();
    let flags = "--on in --out out --from earliest --paused";
    broker.deploy("c", World::Consumer, &component, flags).await;

    assert!(fill(&broker, "big").await > 100);
    assert_eq!(level(&broker).await, "full");
    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("disk full: "), "{status}");
    assert_eq!(get(&broker, "/readyz").await, (200, "ready; the disk is full\n".to_owned()));
    assert!(get(&broker, "/metrics").await.1.contains("logmill_disk_level 1"));
    broker.run("produce t v").await.rejected(1, "disk full; ");
    broker.run("topic create more").await.rejected(1, "disk full; ");
    broker.run("consume t").await.ok();

    broker.run("module resume c").await.ok();
    let waiting = broker.described("c", |status| status.lanes[0].waiting.is_some()).await;
    assert_eq!(waiting.lanes[0].waiting.as_deref(), Some("disk full"));
    assert_eq!((waiting.counts.dropped, waiting.counts.done), (40, 0));
    assert_eq!(level(&broker).await, "full", "there was room for cursors");

    broker.run("topic delete big --yes").await.ok();
    let took = resumed(&broker, "t").await;
    eprintln!("records were accepted again {took:?} after the topic was deleted");
    assert!(took < RESUME_TIME_MAX, "{took:?}");
    let counts = broker.settled("c").await.counts;
    assert_eq!((counts.dropped, counts.done), (41, 1));
    let client = broker.client().await;
    let values = |records: Vec<logmill_client::ConsumedRecord>| -> Vec<String> {
        records.iter().map(|stored| text(&stored.record).to_owned()).collect()
    };
    assert_eq!(values(read_all(&client, "t").await), ["before", "again"]);
    assert_eq!(values(read_all(&client, "out").await), ["40 done"]);
    let (status, took, _) = broker.terminate().await;
    assert!(status.success() && took < Duration::from_secs(10), "{status} after {took:?}");
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_broker_killed_on_a_full_disk_starts_and_can_free_space() {
    let data = DataDir::on_small_disk(DISK_BYTES);
    let component = guest("scripted").await;
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    for topic in ["t", "in", "unused"] {
        broker.create_topic(topic, 1).await;
    }
    broker.logmill(&["produce", "in", "0 drop"]).await.ok();
    let flags = "--on in --out out --from earliest --paused";
    broker.deploy("c", World::Consumer, &component, flags).await;
    // Other files use some of the space.
    let ballast = data.path().join("ballast");
    std::fs::write(&ballast, vec![1; 4 << 20]).unwrap();
    let acked = fill(&broker, "t").await;
    fill_remaining_space(&ballast);
    broker.kill().await;

    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    fill_remaining_space(&ballast);
    until("the disk level is critical", async || {
        (level(&broker).await == "critical").then_some(())
    })
    .await;
    broker.run("produce t v").await.rejected(1, "disk full; ");
    broker.run("module resume c").await.rejected(1, "disk full; ");
    // Only a small member of a group may use the reserve.
    let mut kafka = Connection::authenticated(&broker, "").await;
    kafka.join("small", "t", b"").await.unwrap();
    kafka.join("large", "t", &vec![0; 20_000]).await.unwrap_err();
    broker.run("topic delete unused --yes").await.ok();
    assert_eq!(read_all(&broker.client().await, "t").await.len(), acked);
    let data = broker.kill().await;

    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    assert!(!broker.has_topic("unused").await);
    assert_eq!(read_all(&broker.client().await, "t").await.len(), acked);
    std::fs::remove_file(&ballast).unwrap();
    let took = resumed(&broker, "t").await;
    eprintln!("records were accepted again {took:?} after space was freed");
    assert!(took < RESUME_TIME_MAX, "{took:?}");
    broker.run("module resume c").await.ok();
    broker.settled("c").await;
    let (status, ..) = broker.terminate().await;
    assert!(status.success(), "{status}");
}

/// Entries already assigned to a file wait for space, but don't block a stop.
#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_broker_on_a_full_disk_stops_cleanly() {
    let data = DataDir::on_small_disk(DISK_BYTES);
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    broker.create_topic("t", 1).await;
    let acked = fill(&broker, "t").await;
    fill_remaining_space(&data.path().join("ballast"));
    let (status, took, _) = broker.terminate().await;
    assert!(status.success() && took < Duration::from_secs(10), "{status} after {took:?}");
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    assert_eq!(read_all(&broker.client().await, "t").await.len(), acked);
}

/// Uses up all space as it becomes free, until it is dropped.
struct SpaceFiller {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SpaceFiller {
    fn fill(path: PathBuf) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                fill_remaining_space(&path);
                std::thread::yield_now();
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for SpaceFiller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_broker_restarts_repeatedly_on_a_full_disk_and_can_delete_a_topic() {
    let data = DataDir::on_small_disk(LARGE_DISK_BYTES);
    // Large enough that the broker's own entries are in other files than the deleted topic.
    let setup = |data| with_file_size("16MiB", data);
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    for topic in ["t", "big"] {
        broker.create_topic(topic, 1).await;
    }
    broker.run("produce t before").await.ok();
    fill(&broker, "big").await;
    let filler = SpaceFiller::fill(data.path().join("ballast"));
    broker.kill().await;
    // More starts than spare files fit in the reserve.
    for number in 0..6 {
        let broker = Broker::start_with(PROGRAM, setup(&data)).await;
        broker.run("consume t").await.ok();
        if number % 3 == 2 {
            assert!(broker.terminate().await.0.success());
        } else {
            broker.kill().await;
        }
    }
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    drop(filler);
    broker.run("produce t v").await.rejected(1, "disk full; ");
    broker.run("topic delete big --yes").await.ok();
    let took = resumed(&broker, "t").await;
    eprintln!("records were accepted again {took:?} after the topic was deleted");
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 2);
}
