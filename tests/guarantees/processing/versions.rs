//! Versions are listed, compared and rolled back; a deploy can be checked first.

use logmill_client::{Deployed, DeploymentStatus, World};
use logmill_tests::{Broker, guest};
use serde_json::{Value, json};

use crate::PROGRAM;

/// A broker whose consumer has two versions, which have handled three records and one.
async fn two_versions() -> Broker {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 done", "1 drop", "2 reject"]).await;
    let flags = "--on in --out out --from earliest --note first";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &component, "--config tag=x").await;
    broker.produce("in", &["3 done"]).await;
    broker.settled("m").await;
    broker
}

async fn versions(broker: &Broker) -> Vec<Value> {
    broker.run("module versions m -o json").await.ok().json()
}

#[tokio::test]
async fn a_rollback_activates_an_earlier_version_which_continues_with_the_next_record() {
    let broker = two_versions().await;
    let found = versions(&broker).await;
    let facts = |entry: &Value| {
        json!([
            entry["version"],
            entry["active"],
            entry["records"],
            entry["note"],
            entry["changed"][0]["setting"]
        ])
    };
    assert_eq!(facts(&found[0]), json!([2, true, 1, null, "config.tag"]));
    assert_eq!(facts(&found[1]), json!([1, false, 3, "first", null]));
    let diff: Vec<Value> = broker.run("module diff m 1 2 -o json").await.ok().json();
    assert_eq!(diff, [json!({"setting": "config.tag", "before": null, "after": "x"})]);
    let rolled_back: Deployed = broker.json("module rollback m").await;
    assert_eq!((rolled_back.version, rolled_back.previous_version), (1, Some(2)));
    assert_eq!((rolled_back.start[0].offset.0, rolled_back.start[0].parked), (4, 0));
    broker.produce("in", &["4 done"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["0 done", "3 done x", "4 done"]);
    let records: Vec<Value> =
        versions(&broker).await.iter().map(|entry| entry["records"].clone()).collect();
    assert_eq!(records, [1, 4]);
    broker.run("module rollback m --to 7").await.rejected(1, "m has no version 7");
    broker.run("module diff m 1 7").await.rejected(1, "m has no version 7");
    // A deploy after it is a new version.
    let component = guest("scripted").await;
    let next = broker.deploy("m", World::Consumer, &component, "--config tag=y").await;
    assert_eq!((next.version, next.previous_version), (3, Some(1)));
}

#[tokio::test]
async fn limits_apply_immediately_and_must_fit_the_machine() {
    let broker = two_versions().await;
    let limits: Value = broker.json("module limits m --memory 32MiB --deadline 3s").await;
    assert_eq!((&limits["memory_bytes"], &limits["deadline_ms"]), (&json!(32 << 20), &json!(3000)));
    let described = broker.describe("m").await;
    assert_eq!((described.active_version, described.limits.deadline_ms), (2, 3000));
    broker.produce("in", &["4 done"]).await;
    assert_eq!(broker.settled("m").await.state, DeploymentStatus::Running);
    broker
        .run("module limits m --memory 1KiB")
        .await
        .rejected(1, "memory must be between 64 KiB and 4 GiB");
    // Only the limits of the routers of one topic add up.
    let component = guest("scripted").await;
    let machine = logmill_platform::current().memory_bytes();
    let limit = (machine / 2).min(4 << 30);
    let flags = format!("--on in --out out --memory {limit} --paused");
    assert!(machine / limit < 100, "400 GiB fit this machine");
    for number in 0..=machine / limit {
        let flags = format!("{flags} --from latest");
        broker.deploy(&format!("m{number}"), World::Consumer, &component, &flags).await;
    }
    for number in 0..machine / 2 / limit {
        broker.deploy(&format!("r{number}"), World::Router, &component, &flags).await;
    }
    broker
        .try_deploy("r", World::Router, &component, &flags)
        .await
        .rejected(1, "but the machine has");
}

#[tokio::test]
async fn a_deploy_that_would_change_outcomes_is_rejected_when_it_is_checked() {
    let broker = two_versions().await;
    let component = guest("scripted").await;
    let deploy =
        async |flags: &str| broker.try_deploy("m", World::Consumer, &component, flags).await;
    let rejected = deploy("--config tag=z --check-last 1h").await;
    rejected.rejected(
        3,
        "m was not deployed; --yes deploys it anyway: in the replay, the output differs for 2 records",
    );
    assert_eq!(versions(&broker).await.len(), 2);
    deploy("--max-attempts 7 --config tag=x --check-last 1h --yes").await.ok();
    assert_eq!(versions(&broker).await.len(), 3);
    let new = "--on in --out out --from latest --check-last 1h";
    broker.try_deploy("new", World::Consumer, &component, new).await.ok();
}

#[tokio::test]
async fn a_check_fails_if_its_records_were_removed_but_not_if_there_were_none() {
    let broker = two_versions().await;
    broker.run("topic alter in --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.starts_at("in", 4).await;
    broker.run("topic alter in --retention-time unlimited").await.ok();
    let (_, _, data) = broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    let component = guest("scripted").await;
    let deploy =
        async |flags: &str| broker.try_deploy("m", World::Consumer, &component, flags).await;

    deploy("--config tag=z --check-last 1h").await.rejected(3, "nothing was compared");
    assert_eq!(versions(&broker).await.len(), 2);
    let replayed = broker.run("replay m --from -1h").await.ok();
    for expected in ["in/0: retention removed the records up to", "before offset 4"] {
        assert!(replayed.stdout.contains(expected), "{replayed}");
    }
    // Retention removed the records when they were older than this.
    deploy("--config tag=z --check-last 1ms").await.ok();
    deploy("--config tag=y --check-last 1h --yes").await.ok();

    broker.produce("in", &["4 done"]).await;
    broker.settled("m").await;
    deploy("--max-attempts 7 --config tag=y --check-last 1h").await.ok();
    let replayed: Value = broker.json("replay m --from -1h").await;
    assert_eq!((&replayed["records"], &replayed["removed"][0]["start"]), (&json!(1), &json!(4)));
}

#[tokio::test]
async fn accepting_changed_outcomes_confirms_no_loss() {
    let broker = two_versions().await;
    let component = guest("scripted").await;
    let deploy = async |flags: &str| {
        let flags = format!("--config tag=z --dlq other {flags}");
        broker.try_deploy("m", World::Consumer, &component, &flags).await
    };
    deploy("--check-last 1h").await.rejected(3, "--yes deploys it anyway");
    deploy("--check-last 1h --yes").await.rejected(2, "leave open dead letters (1)");
    assert_eq!(versions(&broker).await.len(), 2);
    deploy("--yes").await.ok();
}

#[tokio::test]
async fn the_world_stream_is_rejected_with_its_replacement() {
    let broker = Broker::start(PROGRAM).await;
    let result = broker.run("module deploy m --world stream").await;
    result.rejected(2, "a stream module is deployed as a consumer");
}

#[tokio::test]
async fn a_diff_states_that_limits_are_not_versioned() {
    let broker = two_versions().await;
    let shown = broker.run("module diff m 1 2").await.ok().stdout;
    assert!(shown.contains("limits are not versioned; `logmill module limits m`"), "{shown}");
}

#[tokio::test]
async fn a_check_tries_each_record_alone_on_the_state_of_a_quiet_consumer() {
    let broker = Broker::start(PROGRAM).await;
    let component = guest("stateful").await;
    let deploy = async |flags| broker.try_deploy("m", World::Consumer, &component, flags).await;
    deploy("--on in --out out").await.ok();
    broker.produce("in", &["0 count k", "1 count k"]).await;
    broker.settled("m").await;
    deploy("--config max=2 --check-last 1ms").await.rejected(3, "fails on the current state");
    deploy("--config max=3 --check-last 1ms").await.ok();

    broker.run("topic alter in --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.starts_at("in", 2).await;
    deploy("--config max=2 --check-last 1ms").await.rejected(3, "nothing was compared");
}
