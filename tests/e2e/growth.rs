//! Unused modules are removed, and large listings work.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use logmill_client::{TopicDescription, World};
use logmill_tests::{Broker, DataDir, Setup, guest};
use serde_json::Value;

use crate::PROGRAM;

/// The digests in a directory's file names.
fn modules(data: &DataDir, dir: &str) -> BTreeSet<String> {
    let files = std::fs::read_dir(data.path().join(dir)).unwrap();
    let names = files.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.map(|name| name.split(['-', '.']).next().unwrap().to_owned()).collect()
}

/// The same component with an additional empty section, which makes it another module.
fn varied(component: &Path, dir: &Path) -> PathBuf {
    let mut bytes = std::fs::read(component).unwrap();
    bytes.extend([0, 3, 1, b'x', 7]);
    let path = dir.join("varied.wasm");
    std::fs::write(&path, bytes).unwrap();
    path
}

#[tokio::test]
async fn a_module_is_removed_with_the_last_version_that_uses_it() {
    let first = guest("scripted").await;
    let dir = tempfile::tempdir().unwrap();
    let second = varied(&first, dir.path());
    let broker =
        Broker::start_with(PROGRAM, Setup { has_own_code_cache: true, ..Setup::default() }).await;
    let data = broker.data().clone();
    let old = broker.deploy("m", World::Consumer, &first, "--on in --out out").await;
    let deploy = async |number: u32| {
        let config = format!("--config tag={number}");
        broker.deploy("m", World::Consumer, &second, &config).await
    };
    for number in 2..=20 {
        assert_eq!(deploy(number).await.version, number);
    }
    assert_eq!(modules(&data, "modules").len(), 2, "twenty versions are kept");
    assert!(modules(&data, "modules").contains(&old.digest.unwrap().to_string()));
    let new = BTreeSet::from([deploy(21).await.digest.unwrap().to_string()]);
    assert_eq!(modules(&data, "modules"), new);
    assert_eq!(modules(&data, "cache"), new);

    let to = broker.back_up().await;
    assert_eq!(modules(&to, "modules"), new);
    // It was uploaded for a deploy that has not happened yet.
    let uploaded = broker.admin().await.upload(std::fs::read(&first).unwrap().into()).await;
    broker.admin().await.delete_deployment("m".parse().unwrap()).await.unwrap();
    let pending = BTreeSet::from([uploaded.unwrap().digest.to_string()]);
    assert_eq!(modules(&data, "modules"), pending);
    broker.deploy("again", World::Consumer, &first, "--on in --out out").await;
}

/// Their descriptions exceed one frame.
#[tokio::test]
#[ignore = "long"]
async fn long_running_hundreds_of_thousands_of_partitions_can_be_listed() {
    const TOPICS: usize = 110;
    const PARTITIONS: u32 = 4096;
    let broker = Broker::start(PROGRAM).await;
    let admin = broker.admin().await;
    for number in 0..TOPICS {
        let topic = format!("{number:03}").parse().unwrap();
        admin.create_topic(topic, PARTITIONS).await.unwrap();
    }
    let partitions = |topics: &[TopicDescription]| -> usize {
        topics.iter().map(|topic| topic.partitions.len()).sum()
    };
    let all = TOPICS * PARTITIONS as usize;
    assert_eq!(partitions(&admin.status().await.unwrap().topics), all);
    let listed: Vec<Value> = broker.run("topic ls -o json").await.ok().json();
    assert_eq!(listed.len(), TOPICS);
}
