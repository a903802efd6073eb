//! The broker reads the golden data as it was written, and continues its unfinished work. See
//! `tests/golden/README.md`.

mod choices;
mod effects;
mod features;
mod gateways;
mod kafka;
mod modules;
mod spread;
mod streams;
mod upgrade;

use std::fs::File;

use flate2::read::GzDecoder;
use logmill_client::{ConsumedRecord, LaneState};
use logmill_log::{FORMAT_MIN, FORMAT_VERSION};
use logmill_tests::golden::{UPGRADE_FLAG, archive};
use logmill_tests::{Broker, DataDir, Setup, listing, read_all, text};

use crate::PROGRAM;

/// Unpacks the golden data of the current format into a temporary directory.
pub(super) fn unpack() -> DataDir {
    unpack_format(FORMAT_VERSION)
}

/// Unpacks the golden data of each format that the broker reads, one after the other.
fn each_format() -> impl Iterator<Item = DataDir> {
    (FORMAT_MIN..=FORMAT_VERSION).map(|format| {
        eprintln!("the golden data of format {format}");
        unpack_format(format)
    })
}

/// Unpacks the golden data of a format into a temporary directory.
fn unpack_format(format: impl std::fmt::Display) -> DataDir {
    let file = File::open(archive(format)).expect("each format has golden data");
    let mut archive = tar::Archive::new(GzDecoder::new(file));
    // The age of an object in a bucket decides when it is collected as garbage.
    archive.set_preserve_mtime(false);
    let dir = DataDir::new();
    archive.unpack(dir.path()).unwrap();
    dir
}

async fn start(data: &DataDir) -> Broker {
    let config = Some("journal_file_bytes = \"1MiB\"\nretention_interval_ms = 20\n".to_owned());
    let flags = vec![UPGRADE_FLAG.to_owned()];
    let broker = Broker::start_with(PROGRAM, Setup { config, flags, ..Setup::on(data) }).await;
    broker.described("worker", |status| status.lanes.iter().all(|lane| lane.lag == 0)).await;
    broker
}

/// Compares the broker's content with the expected listing.
async fn assert_listing(broker: &Broker, expected: &str, context: &str) {
    let found = listing(&broker.client().await).await;
    let mut lines = found.lines().zip(expected.lines());
    if let Some((found, expected)) = lines.find(|(found, expected)| found != expected) {
        panic!("{context}:\nfound    {found}\nexpected {expected}");
    }
    assert_eq!(found.lines().count(), expected.lines().count(), "{context}");
}

async fn last(broker: &Broker, topic: &str) -> ConsumedRecord {
    read_all(&broker.client().await, topic).await.pop().unwrap()
}

async fn wait_until_lost(broker: &Broker) {
    broker.described("lagging", |status| status.lanes[0].state == LaneState::Lost).await;
}

/// Finishes everything that was in progress.
async fn work(broker: &Broker) {
    for (topic, value) in [
        ("plain", "after the restart"),
        ("compacted", "after the restart"),
        ("in", "100 done"),
        ("routed", "101 to elsewhere"),
    ] {
        let line = ["produce", topic, value, "--key", "key 2", "--partition", "0"];
        broker.logmill(&line).await.ok();
    }
    assert_eq!(text(&last(broker, "compacted").await.record), "after the restart");
    assert_eq!(text(&last(broker, "elsewhere").await.record), "101 to elsewhere");
    let filtered = broker.run("consume routed --filter filter").await.ok().stdout;
    let routed = read_all(&broker.client().await, "routed").await.len();
    assert!((2..routed).contains(&filtered.lines().count()), "{filtered}");
    assert!(filtered.lines().all(|line| line.contains("to elsewhere")), "{filtered}");

    broker.described("worker", |status| status.lanes[0].lag == 0).await;
    assert_eq!(text(&last(broker, "out").await.record), "100 done again");
    broker.run("module resume patient").await.ok();
    let counts = broker.settled("patient").await.counts;
    // One of its three attempts was made before.
    assert_eq!((counts.errors, counts.dead_lettered, counts.done), (3, 1, 1));
    let dead_letter = last(broker, "patient.dlq").await.record;
    assert_eq!(dead_letter.header("dlq-attempts").map(|value| &value[..]), Some(&b"3"[..]));
    broker.run("module resume lagging --skip-lost").await.ok();
    let counts = broker.settled("lagging").await.counts;
    assert_eq!((counts.lost, counts.done), (2, 1));
}

#[tokio::test]
async fn golden_data_directories_are_read_unchanged_and_continue() {
    for unpacked in each_format() {
        Box::pin(directories_continue(&unpacked)).await;
    }
}

async fn directories_continue(unpacked: &DataDir) {
    for name in ["stopped", "killed"] {
        let golden = unpacked.path().join(name);
        let expected = std::fs::read_to_string(golden.with_extension("txt")).unwrap();
        for derived in [true, false] {
            let context = format!("{}, with derived files: {derived}", golden.display());
            let copy = DataDir::copy_of(&golden);
            let data = if derived { copy } else { copy.copy_of_log() };
            let broker = start(&data).await;
            wait_until_lost(&broker).await;
            assert_listing(&broker, &expected, &context).await;
            work(&broker).await;
            let after = listing(&broker.client().await).await;
            let broker = start(&broker.kill().await).await;
            assert_listing(&broker, &after, &context).await;
            let (status, _, data) = broker.terminate().await;
            assert!(status.success(), "{context}");
            assert_listing(&start(&data).await, &after, &context).await;
        }
    }
}
