//! A lane that ends by itself is restarted.

use bytes::Bytes;
use logmill_model::{DeploymentPatch, World};
use logmill_wire::{DeployRequest, DeploymentStatus};

use super::changes::Changes as _;
use super::*;

const MODULE: &[u8] = include_bytes!("../../../../../tests/golden/modules/stateful-1.0.0.wasm");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lane_that_takes_an_error_for_a_shutdown_fails_like_one_that_panics() {
    let directory = tempfile::tempdir().unwrap();
    let log = JournalStore::new(Arc::new(FaultyStorage::new()), Settings::default());
    let options = Options::new(Arc::new(log), directory.path().to_owned());
    let engine = Engine::open(Options { create_topics: true, ..options }).await.unwrap();
    let uploaded = engine.components().upload(Bytes::from_static(MODULE)).await.unwrap();
    let request = DeployRequest {
        world: Some(World::Consumer),
        patch: DeploymentPatch { on: Some(vec![topic()]), ..DeploymentPatch::default() },
        ..DeployRequest::new("m".parse().unwrap(), uploaded.digest)
    };
    engine.deploy(request).await.unwrap();

    // Each invocation now fails as it would during a shutdown.
    engine.executor().supervisor.workers.close();
    send(&engine, "a").await;
    let state = || engine.reports().describe(&"m".parse().unwrap()).unwrap().state;
    let restarting = async {
        while state() == DeploymentStatus::Running {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), restarting).await.unwrap();
    assert_eq!(engine.status().await.panics[0].task, "lane");
    engine.shutdown().await.unwrap();
}
