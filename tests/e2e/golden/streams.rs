//! The stream modules of the golden data. `tests/golden/streams.rs` writes them.

use logmill_tests::golden::{Manifest, Store, produce, produce_timed};
use logmill_tests::{Broker, DataDir, files, http, metric, until};
use serde_json::Value;

use super::features::{ends_with, read_manifest, start};
use super::unpack;

const OUT: &str = "streamed.out";
const CHECKPOINT_FAILURES: &str = "logmill_state_checkpoint_failures_total";

/// The log can substitute for a checkpoint, so only damage shows that the broker reads it.
#[tokio::test]
async fn golden_checkpoints_are_read() {
    for store in [Store::Directory, Store::Bucket] {
        let golden = unpack();
        let path = golden.path().join(store.name());
        let log = DataDir::copy_of(&path);
        let mut chunks = files(log.path());
        chunks.retain(|file| {
            file.parent().is_some_and(|dir| dir.ends_with("checkpoints"))
                && file.extension().is_some_and(|extension| extension != "manifest")
        });
        assert!(!chunks.is_empty(), "the golden {store:?} has no checkpoint");
        for chunk in chunks {
            let mut bytes = std::fs::read(&chunk).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(chunk, bytes).unwrap();
        }
        let broker = start(store, &log, read_manifest(&path).time).await;
        wait_until_loaded(&broker).await;
        assert!(metric(&broker, CHECKPOINT_FAILURES).await > 0, "{}", path.display());
    }
}

pub(super) async fn wait_until_loaded(broker: &Broker) {
    for name in ["lossy", "repaired", "streamer"] {
        broker.running(name).await;
        broker.described(name, |found| found.stream_lanes[0].state_bytes.is_some()).await;
    }
}

/// At the time when the data was written.
pub(super) async fn streams_continue(broker: &Broker, manifest: &Manifest) {
    assert_eq!(metric(broker, CHECKPOINT_FAILURES).await, 0);
    let bearer = format!("Bearer {}", manifest.state_token);
    let get = async |path: &str| {
        http(broker, &format!("GET {path}"), &[("authorization", &bearer)], b"").await
    };
    assert_eq!(get("/modules/streamer/state/k?entry=n").await.json::<Value>(200)[0]["value"], 2);
    for path in ["/modules/counter/state", "/topics/streamed/records"] {
        assert_eq!(get(path).await.status, 403, "{path}");
    }

    // An old record leaves the watermark where it was.
    let script = "count n; get brief; get large; lookup gates rate; times";
    produce_timed(broker, "k", 1, script).await;
    let expected = ["k n=2", "k n=3", "k brief=v", "k large=-", "k rate=7", "k 1/5000"];
    ends_with(broker, OUT, &expected).await;
    produce_timed(broker, "k", 70_000, "nothing").await;
    ends_with(broker, OUT, &["k 1/5000", "window closed"]).await;
    produce(broker, "gates", "broken", &["open"]).await;
    broker.run("dlq redrive streamer").await.ok();
    ends_with(broker, OUT, &["window closed", "broken redriven"]).await;
}

/// Hours later. The parked record has the clocks of its arrival.
pub(super) async fn timers_and_retries_become_due(broker: &Broker) {
    // Processing time stands still after a clock jump.
    broker.run("clock accept --yes").await.ok();
    until("the timer fires and the parked record is retried", async || {
        let mut outputs = broker.values(OUT).await;
        let mut last = outputs.split_off(outputs.len() - 2);
        last.sort();
        (last == ["parked 6000/5000", "timeout fired"]).then_some(())
    })
    .await;
    produce_timed(broker, "k", 70_000, "get brief").await;
    ends_with(broker, OUT, &["k brief=-"]).await;
    let replay = broker.run("replay streamer --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
    for name in ["repaired", "streamer"] {
        broker.assert_needs_no_repair(name).await;
    }
    assert_eq!(broker.corrected("moved.out").await, ["k missing", "k right"]);
}
