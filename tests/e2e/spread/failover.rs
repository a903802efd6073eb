//! When the brokers of a cluster compile modules.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use logmill_model::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, until};

use crate::PROGRAM;

/// The compiled modules in a cache, with their inodes, which a compilation replaces.
fn compiled(cache: &Path) -> Vec<(PathBuf, u64)> {
    let paths = fs::read_dir(cache).into_iter().flatten().map(|entry| entry.unwrap().path());
    let code = paths.filter(|path| path.extension().is_some_and(|extension| extension == "code"));
    let mut files = Vec::from_iter(code.map(|path| (path.clone(), path.metadata().unwrap().ino())));
    files.sort();
    files
}

async fn wait_for_outputs(broker: &Broker, count: usize) {
    until("the outputs", async || (broker.values("out").await.len() == count).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_compiles_nothing_and_a_compilation_delays_no_change() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    cluster.has_own_code_caches = true;
    let mut cluster = cluster.add_spreading(3, 2).await;
    let (controller, owner) = (cluster.owner().await, cluster.owner_of(1).await);
    let standby = (0..3).find(|number| ![controller, owner].contains(number)).unwrap();
    let data = cluster.brokers[&standby].data().path().to_owned();
    let cache = data.join("cache");
    let owner = cluster.brokers.remove(&owner).unwrap();
    let broker = &cluster.brokers[&controller];
    broker.run("topic create in --shard-offset 1").await.ok();
    for (count, module) in [(1, "scripted"), (2, "stateful")] {
        broker.deploy("m", World::Consumer, &guest(module).await, "--on in --out out").await;
        assert_eq!(compiled(&owner.data().path().join("cache")).len(), count);
        until("the standby has compiled", async || (compiled(&cache).len() == count).then_some(()))
            .await;
    }

    let before = compiled(&cache);
    owner.kill().await;
    assert_eq!(cluster.owner_of(1).await, standby);
    broker.produce("in", &["1 done"]).await;
    wait_for_outputs(broker, 1).await;
    assert_eq!(compiled(&cache), before);
    assert_eq!(compiled(&data.join("shards/1/cache")), []);

    // No compilation ends while the cache is locked.
    let lock = File::open(&cache).unwrap();
    lock.lock().unwrap();
    before.iter().for_each(|(path, _)| fs::remove_file(path).unwrap());
    broker.run("module rollback m").await.ok();
    broker.run("topic create later --shard-offset 1").await.ok();
    broker.produce("in", &["2 done 2"]).await;
    lock.unlock().unwrap();
    wait_for_outputs(broker, 3).await;
}
