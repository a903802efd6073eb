//! `replay` runs routers and filters over a stored topic, to compare two versions or to write shadow topics.

use logmill_client::{ReplayState, World};
use logmill_tests::{Broker, Cluster, ObjectStore, guest, until};
use serde_json::{Value, json};

use crate::PROGRAM;

/// A broker whose topic `t` has these records, and then gets one version of `m` for each set of flags.
async fn deployed(world: World, values: &[impl AsRef<str>], versions: &[&str]) -> Broker {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", values).await;
    for flags in versions {
        broker.deploy("m", world, &component, flags).await;
    }
    broker
}

/// The differences of a replay of `m`, and its summary.
async fn replay(broker: &Broker, flags: &str) -> (Vec<Value>, Value) {
    let result = broker.run(&format!("replay m {flags} -o json")).await;
    let mut lines: Vec<Value> = result.json();
    let summary = lines.pop().unwrap_or_else(|| panic!("{result:?}"));
    assert_eq!(summary["state"], json!("done"), "{summary}");
    (lines, summary)
}

fn offsets(differences: &[Value]) -> Vec<u64> {
    differences.iter().map(|difference| difference["offset"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn two_versions_of_a_router_are_compared_from_any_offset() {
    let values = ["0 to a", "1 to b", "2 none", "3 later 60000", "4 to b"];
    let versions = ["--on t --out a --out b", "--out a --out b=c --unrouted refuse --yes"];
    let broker = deployed(World::Router, &values, &versions).await;

    let (differences, _) = replay(&broker, "--from 0 --compare 1").await;
    assert_eq!(offsets(&differences), [1, 2, 4]);
    assert_eq!(differences[0]["before"]["outputs"][0]["topic"], json!("b"));
    assert_eq!(differences[0]["after"]["outputs"][0]["topic"], json!("c"));
    assert_eq!(differences[1]["after"]["reason"], json!("rejected"));
    broker.run("replay m --from 0 --compare 1").await.rejected(3, "differs for 2 records");

    let (differences, summary) = replay(&broker, "--from 2 --to 4 --version 1 --compare 2").await;
    assert_eq!((offsets(&differences), &summary["records"]), (vec![2], &json!(2)));
    broker.run("replay m --from 0 --topic t --partition 0 --compare 2").await.ok();
    assert!(broker.values("a").await.is_empty());
}

#[tokio::test]
async fn a_shadow_replay_writes_what_the_live_router_wrote_but_without_delays() {
    let broker =
        deployed(World::Router, &["0 later 600000"], &["--on t --out a --alternate rest"]).await;
    broker.running("m").await;
    broker.produce("t", &["1 to a", "2 none", "3 fail"]).await;

    let (_, summary) = replay(&broker, "--from 0 --shadow").await;
    assert_eq!(summary["topics"], json!(["a.replay-1", "rest.replay-1"]));
    assert_eq!(broker.values("a.replay-1").await, ["0 later 600000", "1 to a"]);
    assert_eq!(broker.values("a").await, ["1 to a"]);
    for topic in ["rest", "rest.replay-1"] {
        assert_eq!(broker.values(topic).await, ["2 none", "3 fail"]);
    }
    // The delayed output is due at the same time in both calls.
    broker.run("replay m --from 0 --compare 1").await.ok();
}

#[tokio::test]
async fn a_router_skips_the_records_that_no_producer_wrote() {
    let broker = deployed(World::Router, &["0 to a"], &[]).await;
    broker.create_topic("earlier", 1).await;
    broker.run("binding create copy --on earlier --out t").await.ok();
    broker.produce("earlier", &["1 to a"]).await;
    broker.run("binding delete copy --yes").await.ok();
    broker.deploy("m", World::Router, &guest("scripted").await, "--on t --out a").await;

    let (_, summary) = replay(&broker, "--from 0 --shadow").await;
    assert_eq!((&summary["records"], &summary["skipped"]), (&json!(1), &json!(1)));
    assert_eq!(broker.values("a.replay-1").await, ["0 to a"]);
}

#[tokio::test]
async fn a_filter_is_compared_and_its_matches_go_to_a_shadow_of_its_source() {
    let values = ["0 red", "1 blue", "2 red blue", "3 fail", "4 green"];
    let versions = ["--on t --config keep=red", "--config keep=blue"];
    let broker = deployed(World::Filter, &values, &versions).await;

    let (differences, summary) = replay(&broker, "--from 0 --compare 1 --shadow").await;
    assert_eq!(offsets(&differences), [0, 1]);
    assert_eq!(differences[0]["before"]["outputs"][0]["value"], json!("0 red"));
    assert_eq!(differences[0]["after"]["verdict"], json!("drop"));
    let verdicts = json!({"done": 2, "drop": 2, "dead_letter": 1, "retry": 0, "duplicate": 0});
    assert_eq!(summary["verdicts"], verdicts);
    assert_eq!(broker.values("t.replay-1").await, ["1 blue", "2 red blue"]);
}

#[tokio::test]
async fn a_shadow_replay_writes_once_through_a_pause_and_kills() {
    let values: Vec<String> = (0..900).map(|id| format!("{id} to a")).collect();
    let broker = deployed(World::Router, &values, &["--on t --out a"]).await;
    let request = json!({"name": "m", "from": "earliest", "mode": "shadow", "rate": 300});
    let request = serde_json::from_value(request).unwrap();
    let replay = broker.admin().await.replay(request).await.unwrap().replay;
    let progress = async |broker: &Broker, records: u64| {
        let admin = broker.admin().await;
        until("the replay progresses", async || {
            let found = admin.describe_replay(replay, false).await.unwrap();
            (found.counts.records >= records).then_some(found)
        })
        .await
    };

    progress(&broker, 1).await;
    broker.run(&format!("replay pause {replay}")).await.ok();
    let paused = progress(&broker, 1).await;
    assert_eq!((paused.state, paused.counts.records < 900), (ReplayState::Paused, true));

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    broker.run(&format!("replay resume {replay}")).await.ok();
    progress(&broker, paused.counts.records + 1).await;

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(progress(&broker, 900).await.counts.records, 900);
    assert_eq!(broker.values(&format!("a.replay-{replay}")).await, values);

    let slow = json!({"name": "m", "from": "earliest", "compare": "1", "rate": 1});
    let slow = broker.admin().await.replay(serde_json::from_value(slow).unwrap()).await.unwrap();
    broker.run(&format!("replay cancel {}", slow.replay)).await.ok();
}

#[tokio::test]
async fn a_rare_kind_of_difference_is_kept_and_shown_after_many_others() {
    let mut values: Vec<String> = (0..1100).map(|id| format!("{id} red")).collect();
    values.push("1100 blue".to_owned());
    let versions = ["--on t --config keep=red", "--config keep=blue"];
    let broker = deployed(World::Filter, &values, &versions).await;

    let result = broker.run("replay m --from 0 --compare 1").await;
    assert!(result.stdout.contains("t/0@1100: drop → done"), "{result}");
    assert!(result.stdout.contains("shows 1001 differences"), "{result}");
}

#[tokio::test]
async fn a_token_needs_the_sources_to_start_or_see_a_replay() {
    let versions = ["--on t --config keep=red", "--on other --config keep=blue --yes"];
    let broker = deployed(World::Filter, &["0 red"], &versions).await;
    broker.run("replay m --from earliest --version 1 --compare 1").await.ok();

    let limited = broker.with_token("limited", "--grant deploy:topic:other*").await;
    limited.run("replay m --from earliest --compare 2").await.ok();
    for command in [
        "replay m --from earliest --version 1 --compare 2",
        "replay m --from earliest --version 1 --shadow",
        "replay describe 1",
    ] {
        limited.run(command).await.rejected(1, "deploy");
    }
}

#[tokio::test]
async fn an_impossible_replay_is_rejected_with_the_reason() {
    let broker = deployed(World::Router, &["0 to a"], &["--on t --out a"]).await;
    broker.run("topic create exchange --route-only").await.ok();
    let flags = "--on exchange --out a --unrouted keep";
    broker.deploy("r", World::Router, &guest("scripted").await, flags).await;
    broker.run("queue create q --on t").await.ok();
    broker.run("binding create b --on t --out a").await.ok();

    for (line, message) in [
        ("replay m --from 0", "--compare VERSION to compare two versions, or --shadow"),
        ("replay m --from 0 --apply", "--apply cannot repair it"),
        ("replay m --from 0 --compare 7", "m has no version 7"),
        ("replay r --from earliest --shadow", "topic exchange is route-only"),
        ("replay q --from 0 --shadow", "q is a queue"),
        ("replay b --from 0 --compare 1", "b is a binding"),
    ] {
        broker.run(line).await.rejected(1, message);
    }
    assert_eq!(broker.run("replay ls -o json").await.ok().stdout, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spread_router_is_replayed_in_all_shards() {
    let component = guest("scripted").await;
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("t", 2).await;
    for partition in ["0", "1"] {
        let args = ["produce", "t", "--partition", partition, "--file", "-"];
        broker.logmill_with_stdin(&args, b"0 to a\n1 to a").await.ok();
    }
    broker.deploy("m", World::Router, &component, "--on t --out a").await;
    broker.deploy("m", World::Router, &component, "--config tag=x").await;

    let (differences, _) = replay(broker, "--from earliest --compare 1 --shadow").await;
    assert_eq!(offsets(&differences), [0, 1, 0, 1]);
    until("all shadow outputs are forwarded", async || {
        (broker.values("a.replay-1").await.len() == 4).then_some(())
    })
    .await;
}
