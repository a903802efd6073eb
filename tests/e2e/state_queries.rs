//! Applications read module state through every interface, and wait for their own records.

use std::time::Duration;

use logmill_client::{Admin, ErrorCode, StateValue, World};
use logmill_tests::{
    Broker, Cluster, Connector, HttpResponse, ObjectStore, guest, http, until, within,
};
use serde_json::{Value, json};

use crate::PROGRAM;

const LONG: Duration = Duration::from_secs(30);

/// Deploys the module `r` from the topic `in` to `out`, and waits until it has processed these records.
async fn start(inputs: &[&str]) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    deploy(&broker, "r", "--on in --out out --from earliest").await;
    broker.produce("in", inputs).await;
    broker.settled("r").await;
    broker
}

async fn deploy(broker: &Broker, name: &str, flags: &str) {
    broker.deploy(name, World::Consumer, &guest("stateful").await, flags).await;
}

async fn get(client: &Connector, path: &str) -> HttpResponse {
    let bearer = format!("Bearer {}", client.token());
    http(client, &format!("GET {path}"), &[("authorization", bearer.as_str())], b"").await
}

/// Waits for a record of `r`, and returns the error code.
async fn wait(admin: &Admin, record: &str, timeout: Duration) -> Option<ErrorCode> {
    let waited = admin.wait_until_processed("r".parse().unwrap(), record.parse().unwrap(), timeout);
    within("the wait ends", waited).await.err().map(|error| error.code().unwrap())
}

fn keys(values: &[StateValue]) -> Vec<&str> {
    values.iter().map(|value| std::str::from_utf8(&value.key).unwrap()).collect()
}

#[tokio::test]
async fn keys_and_prefixes_are_read_through_every_interface() {
    let broker = start(&["0 count eu/é", "1 count eu/b", "2 count eu/b", "3 count us"]).await;
    let line = json!({"topic": "in", "partition": 0, "key": "eu/é", "value": 1});
    assert_eq!(get(&broker, "/modules/r/state/eu%2F%C3%A9").await.json::<Value>(200), [line]);
    get(&broker, "/modules/r/state/eu").await.rejected(404, "unknown key");
    get(&broker, "/modules/r/state/%FF").await.rejected(404, "unknown key");
    get(&broker, "/modules/q/state/us").await.rejected(404, "unknown deployment");
    get(&broker, "/modules/r/state/us?entry=n").await.rejected(400, "of a stream module");

    let mut after = String::new();
    for expected in [vec!["eu/b"], vec!["eu/é"], vec![]] {
        let response = get(&broker, &format!("/modules/r/state?prefix=eu/&max=1{after}")).await;
        let lines: Vec<Value> = response.json(200);
        assert_eq!(
            Vec::from_iter(lines.iter().map(|line| line["key"].as_str().unwrap())),
            expected
        );
        let next = response.head.lines().find_map(|line| line.strip_prefix("logmill-next-page: "));
        assert_eq!(next.is_none(), expected.is_empty());
        after = format!("&after={}", next.unwrap_or_default());
    }

    let printed = broker.run("module state r ls --prefix eu/").await.ok();
    assert_eq!(printed.stdout, "in/0  eu/b  2\nin/0  eu/é  1\n");
    let admin = broker.admin().await;
    assert_eq!(admin.state("r".parse().unwrap(), "eu/b").await.unwrap()[0].value, "2");
    assert!(admin.state("r".parse().unwrap(), "eu").await.unwrap().is_empty());
    let listed = admin.state_prefix("r".parse().unwrap(), "eu/").await.unwrap();
    assert_eq!(keys(&listed), ["eu/b", "eu/é"]);
}

#[tokio::test]
async fn a_query_loads_the_state_of_a_paused_deployment() {
    let broker = Broker::start(PROGRAM).await;
    // Its lanes do not start again, so a query must not wait for each of them.
    broker.create_topic("in", 8).await;
    deploy(&broker, "r", "--on in --out out").await;
    broker.produce("in", &["0 count a"]).await;
    broker.settled("r").await;
    broker.run("module pause r").await.ok();
    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    let response = until("the state is loaded", async || {
        Some(get(&broker, "/modules/r/state/a").await).filter(|response| response.status != 503)
    })
    .await;
    assert_eq!(response.json::<Value>(200)[0]["value"], 1);
}

#[tokio::test]
async fn a_read_waits_until_a_record_is_processed() {
    let broker = start(&["0 count a"]).await;
    broker.run("module pause r").await.ok();
    broker.produce("in", &["1 count a"]).await;
    let early = get(&broker, "/modules/r/state/a?processed=in/0@1&wait=1ms").await;
    early.rejected(503, "not processed");
    assert!(early.head.contains("retry-after: 1"), "{early:?}");
    let early = broker.run("module state r get a --processed in/0@1 --wait 1ms").await;
    early.rejected(1, "r has not processed in/0@1");
    let (response, resumed) = tokio::join!(
        get(&broker, "/modules/r/state/a?processed=in/0@1&wait=30s"),
        broker.run("module resume r")
    );
    resumed.ok();
    assert_eq!(response.json::<Value>(200)[0]["value"], 2);

    for (query, status, expected) in [
        ("processed=out/0@0", 400, "topic out is not a source of r"),
        ("processed=missing/0@0", 400, "topic missing is not a source of r"),
        ("processed=in/1@0", 404, "partition 1 does not exist"),
        ("processed=in/0@2", 400, "beyond the end"),
        ("processed=in/0@0&wait=31s", 400, "at most 30s"),
    ] {
        get(&broker, &format!("/modules/r/state?{query}")).await.rejected(status, expected);
    }
}

#[tokio::test]
async fn a_read_fails_while_the_awaited_record_is_a_dead_letter() {
    let broker = start(&["0 count a", "1 count a reject", "2 count a drop"]).await;
    let read = async |offset: u64| {
        get(&broker, &format!("/modules/r/state/a?processed=in/0@{offset}")).await
    };
    for offset in [0, 2] {
        assert_eq!(read(offset).await.json::<Value>(200)[0]["value"], 1);
    }
    let failure = "r has dead-lettered in/0@1 (reason: rejected)";
    read(1).await.rejected(422, failure);
    broker.run("module state r get a --processed in/0@1").await.rejected(1, failure);
    assert_eq!(wait(&broker.admin().await, "in/0@1", LONG).await, Some(ErrorCode::RecordFailed));

    let value = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(value.path(), "1 count a").unwrap();
    broker.run(&format!("dlq edit r 0 --value-file {}", value.path().display())).await.ok();
    broker.run("dlq redrive r").await.ok();
    assert_eq!(read(1).await.json::<Value>(200)[0]["value"], 2);

    // The source still has the value that fails.
    broker.run("module reset r --to earliest --forget-state --yes").await.ok();
    read(1).await.rejected(422, failure);
}

#[tokio::test]
async fn a_read_fails_if_the_awaited_record_was_skipped() {
    let broker = start(&["0 count a"]).await;
    let read = async |name: &str, offset: u64| {
        get(&broker, &format!("/modules/{name}/state/a?processed=in/0@{offset}")).await
    };
    deploy(&broker, "late", "--on in --out out --from latest").await;
    broker.run("module pause r").await.ok();
    broker.produce("in", &["1 count a"]).await;
    assert_eq!(read("late", 1).await.json::<Value>(200)[0]["value"], 1);
    read("late", 0).await.rejected(422, "late has skipped in/0@0");

    broker.run("module reset r --to latest --yes").await.ok();
    assert_eq!(read("r", 0).await.json::<Value>(200)[0]["value"], 1);
    read("r", 1).await.rejected(422, "r has skipped in/0@1");
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    read("r", 0).await.rejected(422, "r has skipped in/0@0");
}

#[tokio::test]
async fn a_parked_record_is_not_processed_and_a_deletion_ends_the_wait() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    deploy(&broker, "r", "--on in --out out --order key").await;
    for (key, value) in [("y", "0 count a"), ("x", "1 wait 3600000"), ("y", "2 count a")] {
        broker.logmill(&["produce", "in", value, "--key", key]).await.ok();
    }
    let admin = broker.admin().await;
    assert_eq!(wait(&admin, "in/0@2", LONG).await, None);
    assert_eq!(admin.state("r".parse().unwrap(), "a").await.unwrap()[0].value, "2");
    assert_eq!(wait(&admin, "in/0@1", Duration::ZERO).await, Some(ErrorCode::NotProcessed));
    let (code, deleted) =
        tokio::join!(wait(&admin, "in/0@1", LONG), broker.run("module delete r --yes"));
    deleted.ok();
    assert_eq!(code, Some(ErrorCode::UnknownDeployment));
}

#[tokio::test]
async fn the_right_to_read_state_allows_nothing_else() {
    let broker = start(&["0 count a"]).await;
    deploy(&broker, "other", "--on in --out out --from latest").await;
    broker.run("queue create jobs --on in").await.ok();
    let topics = "--topic in --topic out";
    let any = broker.with_token("any", &format!("--allow read-state {topics}")).await;
    let flags = format!("--allow read-state {topics} --grant read-state:deployment:r");
    let reader = broker.with_token("reader", &flags).await;
    let deployer = broker.with_token("deployer", &format!("--allow deploy {topics}")).await;
    let consumer = broker.with_token("consumer", "--allow consume --allow produce").await;
    let path = "/modules/r/state/a?processed=in/0@0";
    for (client, status) in [(&any, 200), (&reader, 200), (&deployer, 200), (&consumer, 403)] {
        assert_eq!(get(client, path).await.status, status);
    }
    get(&reader, "/modules/other/state").await.rejected(403, "read-state");
    for line in ["module describe r", "module pause r", "topic describe in", "consume in"] {
        any.run(line).await.rejected(1, "lacks the");
    }
    for line in ["topic ls", "module ls", "queue ls"] {
        assert_eq!(any.run(&format!("{line} -o json")).await.ok().stdout, "", "{line}");
    }

    // Neither a missing deployment nor another tenant's is readable, and the denials are the same.
    broker.run("module delete r --yes").await.ok();
    let missing = get(&reader, "/modules/r/state/a").await;
    deploy(&broker, "r", "--on secret --out secret.out").await;
    let foreign = get(&reader, "/modules/r/state/a").await;
    foreign.rejected(403, "deployment r, or on one of its source and output topics");
    assert_eq!(missing.body, foreign.body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_reach_the_owner_of_the_deployment() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    cluster.brokers[&0].run("topic create in --shard-offset 1").await.ok();
    deploy(&cluster.brokers[&0], "r", "--on in --out out --from earliest").await;
    let number = cluster.owner_of(1).await;
    let other = cluster.other(number);
    other.produce("in", &["0 count a"]).await;
    let printed = other.run("module state r get a --processed in/0@0 --wait 30s").await.ok();
    assert_eq!(printed.stdout, "in/0  a  1\n");

    for broker in cluster.brokers.values() {
        let response = get(broker, "/modules/r/state/a?processed=in/0@0").await;
        assert_eq!(response.json::<Value>(200)[0]["value"], 1);
    }
}
