//! Random numbers and ids belong to a record, not to a position that another record can get.

use logmill_client::World;
use logmill_tests::{Broker, DataDir, guest};

use crate::PROGRAM;

async fn back_up(broker: &Broker) -> DataDir {
    let backup = DataDir::new();
    broker.run(&format!("backup {}", backup.path().display())).await.ok();
    // A backup does not include the secrets key.
    let key = |data: &DataDir| data.path().join("secrets.key");
    std::fs::copy(key(broker.data()), key(&backup)).unwrap();
    backup
}

#[tokio::test]
async fn random_numbers_depend_on_a_stored_secret_and_the_append_time() {
    let module = guest("scripted").await;
    let deploy = async |broker: &Broker| {
        broker
            .deploy("m", World::Consumer, &module, "--on in --out out --from earliest --paused")
            .await;
    };
    let numbers = async |broker: &Broker| {
        broker.produce("in", &["2 random"]).await;
        broker.run("module resume m").await.ok();
        broker.settled("m").await;
        broker.values("out").await
    };
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["1 random"]).await;
    let without_secret = back_up(&broker).await;
    deploy(&broker).await;
    let with_secret = back_up(&broker).await;
    let original = numbers(&broker).await;
    let replay: serde_json::Value = broker.json("replay m --from earliest").await;
    assert_eq!(replay["differences"], 0, "{replay}");

    let restored = numbers(&Broker::start_on(PROGRAM, &with_secret).await).await;
    assert_eq!(restored[0], original[0], "the same record");
    assert_ne!(restored[1], original[1], "another record at the same offset");
    let other = Broker::start_on(PROGRAM, &without_secret).await;
    deploy(&other).await;
    assert_ne!(numbers(&other).await[0], original[0], "another secret");
}
