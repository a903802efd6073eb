//! With default settings, an outage is retried for an hour, and a module that raises on every record
//! is paused before its traffic becomes dead letters.

use std::collections::BTreeSet;

use logmill_client::{DeploymentStatus, World};
use logmill_tests::amqp::{Connection, consumer};
use logmill_tests::{Broker, Receiver, Reply, START_TIME_VARIABLE, Setup, guest};
use serde_json::{Value, json};

use crate::PROGRAM;

/// Returns the inputs `ID VERB` of the scripted module for these IDs.
fn records(ids: std::ops::Range<u32>, verb: &str) -> Vec<String> {
    ids.map(|id| format!("{id} {verb}")).collect()
}

/// Deploys the scripted module as `m`, from `in` to `out`.
async fn deploy(broker: &Broker, flags: &str) {
    let flags = format!("--on in --out out {flags}");
    broker.deploy("m", World::Consumer, &guest("scripted").await, &flags).await;
}

async fn start_module(flags: &str) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    deploy(&broker, flags).await;
    broker
}

/// Returns the number of attempts of each open dead letter of a deployment.
async fn dead_letter_attempts(broker: &Broker, name: &str) -> Vec<u64> {
    let shown: Vec<Value> = broker.run(&format!("dlq show {name} -o json")).await.ok().json();
    shown.iter().map(|letter| letter["dlq"]["attempts"].as_u64().unwrap()).collect()
}

/// Kills the broker, and starts it with a clock that is this far ahead.
async fn restart_after(broker: Broker, minutes: u64) -> Broker {
    let mut setup = Setup::on(&broker.kill().await);
    let start_ms = logmill_engine::clock::now().plus_ms(minutes * 60_000).0;
    setup.variables.push((START_TIME_VARIABLE.to_owned(), start_ms.to_string()));
    Broker::start_with(PROGRAM, setup).await
}

#[tokio::test]
async fn all_jobs_of_a_queue_survive_an_outage_of_what_their_worker_needs() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create jobs --on in").await.ok();
    let jobs = records(0..25, "job");
    broker.produce("in", &jobs).await;

    // The command fails while the directory is missing.
    let scratch = tempfile::tempdir().unwrap();
    let service = scratch.path().join("service");
    let script = format!("cat > {}/$$", service.display());
    let mut command = PROGRAM.command();
    command.env("LOGMILL_CONNECT", &broker.connection().path).kill_on_drop(true);
    command.args(["queue", "work", "jobs", "--concurrency", "4", "--", "sh", "-c", &script]);
    let _worker = command.stderr(std::process::Stdio::null()).spawn().unwrap();
    broker.described("jobs", |it| it.counts.retried + it.counts.dead_lettered >= 5 * 25).await;
    std::fs::create_dir(&service).unwrap();

    assert_eq!(broker.settled("jobs").await.counts.dead_lettered, 0);
    let files = std::fs::read_dir(&service).unwrap();
    let received: BTreeSet<_> =
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    assert_eq!(received, jobs.into_iter().collect());
}

#[tokio::test]
async fn a_job_that_crashes_its_workers_gets_five_attempts() {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_amqp()).await;
    broker.run("queue create jobs --on in").await.ok();
    broker.produce("in", &["lethal"]).await;
    for _ in 0..5 {
        let mut worker = Connection::open(&broker).await;
        worker.call(consumer("jobs")).await;
        worker.message().await;
    }
    broker.settled("jobs").await;
    assert_eq!(dead_letter_attempts(&broker, "jobs").await, [5]);
}

#[tokio::test]
async fn the_verdict_retry_outlasts_five_attempts_and_the_records_keep_their_order() {
    let broker = start_module("").await;
    let inputs = records(0..25, "retry");
    broker.produce("in", &inputs).await;
    broker.described("m", |it| it.counts.retried >= 5).await;
    deploy(&broker, "--config fixed=yes").await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, inputs);
}

#[tokio::test]
async fn consecutive_records_share_the_hour_across_restarts_and_a_replay_agrees() {
    let broker = start_module("").await;
    broker.produce("in", &["0 retry"]).await;
    broker.described("m", |it| it.counts.retried >= 1).await;
    let broker = restart_after(broker, 31).await;
    broker.described("m", |it| it.counts.retried >= 3).await;
    let broker = restart_after(broker, 62).await;
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 1);

    let broker = restart_after(broker, 63).await;
    broker.produce("in", &["1 retry", "2 done"]).await;
    let counts = broker.settled("m").await.counts;
    assert_eq!(broker.values("out").await, ["2 done"]);
    assert_eq!(dead_letter_attempts(&broker, "m").await[1], 5);

    let replayed: Vec<Value> = broker.run("replay m --from earliest -o json").await.ok().json();
    let verdicts =
        json!({"done": 1, "drop": 0, "dead_letter": 2, "retry": counts.retried, "duplicate": 0});
    assert_eq!((replayed.len(), &replayed[0]["verdicts"]), (1, &verdicts));
}

#[tokio::test]
async fn a_module_test_follows_the_same_rule_without_waiting() {
    let component = guest("scripted").await;
    let dir = tempfile::tempdir().unwrap();
    let project = format!(
        "name = 'm'\nworld = 'consumer'\ncomponent = {component:?}\n\
         input = {{ file = 'in.ndjson', topic = 'in', value = '/v' }}\n\
         deploy = {{ on = ['in'], out = ['out'] }}\nexpect = {{ file = 'expected.ndjson' }}\n"
    );
    let inputs = ["0 retry", "1 retry", "2 done", "3 retry", "4 fail"];
    let inputs = inputs.map(|value| format!("{}\n", json!({"v": value})));
    std::fs::write(dir.path().join("logmill.toml"), project).unwrap();
    std::fs::write(dir.path().join("in.ndjson"), inputs.concat()).unwrap();
    PROGRAM.run(&["module", "test", dir.path().to_str().unwrap(), "--update"]).await.ok();

    let results = std::fs::read_to_string(dir.path().join("expected.ndjson")).unwrap();
    let results = results.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let attempts: Vec<_> = results.map(|it| it["attempts"].as_array().unwrap().len()).collect();
    assert!(matches!(attempts[..], [29..=34, 5, 1, 29..=34, 5]), "{attempts:?}");
}

#[tokio::test]
async fn a_limit_of_attempts_covers_the_verdict_retry() {
    let broker = start_module("--max-attempts 2").await;
    broker.produce("in", &["0 retry"]).await;
    broker.settled("m").await;
    assert_eq!(dead_letter_attempts(&broker, "m").await, [2]);
}

#[tokio::test]
async fn a_version_that_raises_on_every_record_is_paused_and_its_fix_gets_the_rest() {
    let broker = start_module("--order key").await;
    let inputs = records(0..2000, "fail");
    broker.produce("in", &inputs).await;
    let paused = broker.described("m", |it| it.state == DeploymentStatus::Paused).await;
    assert_eq!((paused.counts.dead_lettered, paused.counts.errors), (20, 20 * 5));
    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("Deploy a fixed module, or `logmill module resume m`"), "{status}");

    deploy(&broker, "--config fixed=yes").await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, inputs[20..]);
}

#[tokio::test]
async fn redrives_do_not_pause_a_module() {
    let broker = start_module("--backoff fixed:1ms").await;
    broker.produce("in", &records(0..30, "fail")).await;
    let paused = broker.described("m", |it| it.state == DeploymentStatus::Paused).await;
    assert_eq!(paused.counts.dead_lettered, 20);
    broker.run("module resume m").await.ok();
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 30);

    broker.run("dlq redrive m").await.ok();
    broker.produce("in", &["30 done"]).await;
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 60);
    assert_eq!(broker.values("out").await, ["30 done"]);
}

#[tokio::test]
async fn temporary_and_scattered_exceptions_do_not_pause_a_module() {
    let broker = start_module("--order key").await;
    // The 50 records that always fail become dead letters together, after all others are done.
    let scattered =
        (100..600).map(|id| format!("{id} {}", if id % 10 == 0 { "fail" } else { "done" }));
    broker.produce("in", &records(0..100, "flaky 1")).await;
    broker.settled("m").await;
    broker.produce("in", &scattered.collect::<Vec<_>>()).await;
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 50);
    broker.produce("in", &["600 done"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await.len(), 100 + 450 + 1);
}

#[tokio::test]
async fn under_key_order_one_bad_key_pauses_a_module_only_if_nothing_else_succeeds() {
    let broker = start_module("--order key --backoff fixed:5ms").await;
    let produce = async |verbs: &[&str]| {
        let line =
            |(id, verb)| format!("{}\n", json!({"key": verb, "value": format!("{id} {verb}")}));
        let lines: String = verbs.repeat(30).into_iter().enumerate().map(line).collect();
        let args = ["produce", "in", "--file", "-", "--format", "record"];
        broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
    };
    produce(&["fail", "done"]).await;
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 30);
    assert_eq!(broker.values("out").await.len(), 30);

    produce(&["fail"]).await;
    let paused = broker.described("m", |it| it.state == DeploymentStatus::Paused).await;
    assert_eq!(paused.counts.dead_lettered, 30 + 20);
}

#[tokio::test]
async fn failed_calls_do_not_pause_a_module() {
    // Each failed call is followed by a good response, so that the host is not held back.
    let receiver = Receiver::start(|request, _| {
        Reply::status(if request.target.ends_with("/down") { 500 } else { 200 })
    })
    .await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags =
        format!("--on in --out out --max-attempts 1 --http-max-attempts 1 {}", receiver.grants());
    broker.deploy("m", World::Consumer, &guest("stream").await, &flags).await;
    let script = format!("fetch {}; charge {}", receiver.url("/up"), receiver.url("/down"));
    let lines = format!("{}\n", json!({"key": "k", "value": script})).repeat(25);
    let args = ["produce", "in", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.failed_calls, counts.errors, counts.dead_lettered), (25, 25, 25));
}
