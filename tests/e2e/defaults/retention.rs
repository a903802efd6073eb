//! Retention and compaction take nothing from a deployment that falls behind, unless a user has
//! chosen that. What they hold or remove, and a held watermark, are reported.

use std::collections::BTreeSet;
use std::ops::{Deref, Range};

use logmill_client::{Header, Record, Timestamp, World};
use logmill_tests::manual_clock::ManualClock;
use logmill_tests::{
    Broker, Cluster, ObjectStore, Receiver, Reply, Setup, guest, metric, read_all, record, until,
};
use serde_json::Value;

use crate::PROGRAM;

const MINUTE_MS: u64 = 60_000;
const CHOICES: &str = "--on-unprocessed wait to keep";

/// A broker whose clock stands still until the test advances it.
struct Timed {
    broker: Broker,
    clock: ManualClock,
}

impl Deref for Timed {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.broker
    }
}

impl Timed {
    async fn start() -> Self {
        let clock = ManualClock::at(Timestamp(1_800_000_000_000));
        Self { broker: Broker::start_with(PROGRAM, setup(&clock)).await, clock }
    }

    async fn crash(self) -> Self {
        let data = self.broker.kill().await;
        let Setup { config, variables, .. } = setup(&self.clock);
        let setup = Setup { config, variables, ..Setup::on(&data) };
        Self { broker: Broker::start_with(PROGRAM, setup).await, clock: self.clock }
    }

    /// Advances the clock in steps, each of which the broker sees.
    async fn pass_minutes(&mut self, minutes: u64) {
        let end = self.clock.now().plus_ms(minutes * MINUTE_MS);
        let admin = self.broker.admin().await;
        for _ in 0..minutes.div_ceil(50) {
            self.clock.advance_to(end.min(self.clock.now().plus_ms(50 * MINUTE_MS)));
            admin.status().await.unwrap();
        }
    }
}

fn setup(clock: &ManualClock) -> Setup {
    let config = Some("retention_interval_ms = 20".to_owned());
    Setup { config, variables: vec![clock.variable()], ..Setup::default() }
}

fn jobs(numbers: Range<u32>) -> Vec<String> {
    numbers.map(|number| format!("{number} done")).collect()
}

/// Waits until the gauge `logmill_deployment_NAME` of a deployment has this value.
async fn gauge_is(broker: &Broker, name: &str, deployment: &str, value: u64) {
    let series = format!("logmill_deployment_{name}{{deployment=\"{deployment}\"}}");
    until(&format!("{series} is {value}"), async || {
        (metric(broker, &series).await == value).then_some(())
    })
    .await;
}

async fn assert_status_has(broker: &Broker, text: &str) {
    let status = broker.run("status").await.ok();
    assert!(status.stdout.contains(text), "{text}: {status}");
}

/// Leases the next record of the queue `q`, and returns its value and the ID of its lease.
async fn receive(broker: &Broker) -> (String, String) {
    let leased: Value = broker.json("queue receive q --wait 10s").await;
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    (text(&leased["value"]), text(&leased["lease"]["id"]))
}

#[tokio::test]
async fn a_topic_with_a_limit_and_a_deployment_must_choose() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create limited --retention-time 1h").await.ok();
    broker.run("queue create a --on limited").await.rejected(1, CHOICES);
    broker.run("topic alter limited --on-unprocessed wait").await.ok();
    broker.run("queue create a --on limited").await.ok();

    broker.run("queue create b --on read").await.ok();
    broker.run("topic alter read --retention-bytes 1GiB --yes").await.rejected(1, CHOICES);
    broker.run("topic alter read --retention-bytes 1GiB --on-unprocessed drop --yes").await.ok();

    let dir = tempfile::tempdir().unwrap();
    let run = async |command: &str, keys: &str| {
        let file = format!(
            "project = 'p'\n[[queue]]\nname = 'c'\non = ['declared']\n\
             [[topic]]\nname = 'declared'\nretention_time = '1h'\n{keys}"
        );
        std::fs::write(dir.path().join("logmill.toml"), file).unwrap();
        broker.logmill(&[command, dir.path().to_str().unwrap()]).await
    };
    run("plan", "").await.rejected(1, CHOICES);
    run("apply", "").await.rejected(1, CHOICES);
    assert!(!broker.has_topic("declared").await);
    run("apply", "on_unprocessed = 'wait'").await.ok();
    run("plan", "").await.ok();
    let exported = broker.run("export --project any").await.ok();
    assert_eq!(exported.stdout.matches("on_unprocessed = ").count(), 3, "{exported}");
}

#[tokio::test]
async fn a_waiting_topic_gives_every_expired_record_to_a_paused_module_and_webhook() {
    let mut broker = Timed::start().await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    broker.run("topic create t --retention-time 1m --on-unprocessed wait").await.ok();
    broker
        .deploy("m", World::Consumer, &guest("scripted").await, "--on t --out out --paused")
        .await;
    let webhook = format!("webhook create w --on t --allow-private --url {}", receiver.url("/"));
    broker.run(&webhook).await.ok();
    broker.run("module pause w").await.ok();
    broker.produce("t", &jobs(0..20)).await;

    broker.pass_minutes(5).await;
    let mut broker = broker.crash().await;
    gauge_is(&broker, "held_records", "m", 20).await;
    assert_status_has(&broker, "retention: m: topic t keeps records beyond its limit (20)").await;

    broker.run("module resume m").await.ok();
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, jobs(0..20));
    gauge_is(&broker, "held_records", "m", 0).await;
    broker.run("module resume w").await.ok();
    let bodies = receiver.received(20).await.into_iter().map(|request| request.body);
    assert_eq!(BTreeSet::from_iter(bodies), BTreeSet::from_iter(jobs(0..20)));

    broker.settled("w").await;
    broker.pass_minutes(1).await;
    broker.starts_at("t", 20).await;
}

#[tokio::test]
async fn a_waiting_topic_keeps_leased_and_parked_records() {
    let mut broker = Timed::start().await;
    broker.run("topic create t --retention-time 1m --on-unprocessed wait").await.ok();
    broker.run("queue create q --on t --lease 1h --backoff fixed:10m").await.ok();
    broker.produce("t", &["acked", "leased", "parked"]).await;
    let leases = [receive(&broker).await, receive(&broker).await, receive(&broker).await];
    broker.run(&format!("queue ack q {}", leases[0].1)).await.ok();
    broker.run(&format!("queue retry q {}", leases[2].1)).await.ok();

    broker.pass_minutes(2).await;
    broker.starts_at("t", 1).await;
    broker.run(&format!("queue ack q {}", leases[1].1)).await.ok();
    broker.pass_minutes(2).await;
    broker.starts_at("t", 2).await;
    broker.pass_minutes(10).await;
    assert_eq!(receive(&broker).await.0, "parked");
}

#[tokio::test]
async fn a_waiting_topic_keeps_the_corrections_of_the_records_that_it_holds() {
    let mut broker = Timed::start().await;
    broker.run("topic create out --retention-time 1m --on-unprocessed wait").await.ok();
    broker.run("queue create q --on out").await.ok();
    let module = guest("stream").await;
    broker.deploy("m", World::Consumer, &module, "--on in --out out").await;
    send(&broker, "in", record("k", "old say wrong; new say right")).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &module, "--config fixed=1").await;
    broker.run("replay m --from earliest --apply --yes").await;

    broker.pass_minutes(5).await;
    broker.run("clean").await.ok();
    assert_eq!(broker.corrected("out").await, ["k right"]);

    broker.run("queue delete q --yes").await.ok();
    broker.pass_minutes(5).await;
    broker.starts_at("out", 1).await;
    broker.pass_minutes(5).await;
    broker.starts_at("out.corrections", 1).await;
}

#[tokio::test]
async fn a_waiting_topic_rejects_producers_only_while_it_is_full_of_unprocessed_records() {
    let broker = Timed::start().await;
    broker.run("topic create t --retention-bytes 256KiB --on-unprocessed wait").await.ok();
    broker
        .deploy("m", World::Consumer, &guest("scripted").await, "--on t --out out --paused")
        .await;
    // Retention by size does not remove small batches one by one.
    let job = |number: u32| format!("{number} done 1 {}", "x".repeat(100_000));
    let produce = async |number| broker.logmill(&["produce", "t", &job(number)]).await;
    for number in 0..3 {
        produce(number).await.ok();
    }
    produce(3).await.rejected(1, "topic full");
    gauge_is(&broker, "full_partitions", "m", 1).await;
    assert_status_has(&broker, "topic full: m: topic t rejects producers").await;

    broker.run("module resume m").await.ok();
    for number in 3..9 {
        broker.settled("m").await;
        produce(number).await.ok();
    }
    broker.settled("m").await;
    assert!(broker.values("out").await == Vec::from_iter((0..9).map(job)));
    broker.starts_at("t", 6).await;
    gauge_is(&broker, "full_partitions", "m", 0).await;

    // The processed records make room for three more, and no further.
    broker.run("module pause m").await.ok();
    for number in 9..12 {
        produce(number).await.ok();
    }
    broker.starts_at("t", 9).await;
    produce(12).await.rejected(1, "topic full");
}

#[tokio::test]
async fn a_confirmed_shortening_deletes_once_and_the_loss_is_reported() {
    let mut broker = Timed::start().await;
    broker.run("queue create q --on t").await.ok();
    broker
        .deploy("m", World::Consumer, &guest("scripted").await, "--on t --out out --paused")
        .await;
    broker.produce("t", &jobs(0..20)).await;
    broker.pass_minutes(30).await;
    broker.run("topic alter t --retention-time 20m --on-unprocessed wait --yes").await.ok();
    gauge_is(&broker, "held_records", "q", 20).await;
    broker.produce("t", &jobs(20..21)).await;

    let shorten = "topic alter t --retention-time 10m";
    broker.run(shorten).await.rejected(2, "records of topic t (20), processed or not");
    broker.run(&format!("{shorten} --yes")).await.ok();
    let mut broker = broker.crash().await;
    broker.starts_at("t", 20).await;
    broker.described("q", |queue| queue.counts.lost == 20).await;
    gauge_is(&broker, "lost_partitions", "q", 1).await;
    assert_status_has(&broker, "lost: q: retention removed unprocessed records (20 so far)").await;

    broker.pass_minutes(30).await;
    gauge_is(&broker, "held_records", "q", 1).await;
    assert_eq!(receive(&broker).await.0, "20 done");
    gauge_is(&broker, "lost_partitions", "m", 1).await;
    broker.run("module resume m --skip-lost").await.ok();
    gauge_is(&broker, "lost_partitions", "m", 0).await;
}

async fn send(broker: &Broker, topic: &str, record: Record) {
    let producer = broker.client().await.producer(topic.parse().unwrap()).await.unwrap();
    producer.send(record).await.unwrap().wait().await.unwrap();
}

/// Deploys the stream module `s` with the table `rates`, lets it copy the row `eur`, pauses it, and
/// deletes that row.
async fn delete_a_row_while_paused(broker: &Broker) {
    send(broker, "rates", record("eur", "1")).await;
    let flags = "--on in --table rates --out out";
    broker.deploy("s", World::Consumer, &guest("stream").await, flags).await;
    assert_eq!(look_up(broker).await, "k eur=1");
    broker.run("module pause s").await.ok();
    send(broker, "rates", Record { value: None, ..record("eur", "") }).await;
    send(broker, "rates", record("usd", "2")).await;
}

/// Returns what the module `s` finds for `eur` in its table.
async fn look_up(broker: &Broker) -> String {
    send(broker, "in", record("k", "lookup rates eur")).await;
    broker.settled("s").await;
    broker.values("out").await.pop().unwrap()
}

async fn record_count(broker: &Broker, topic: &str) -> usize {
    read_all(&broker.client().await, topic).await.len()
}

#[tokio::test]
async fn a_stopped_deployment_gets_the_tombstones_of_its_table_and_source() {
    let mut broker = Timed::start().await;
    broker.run("topic create rates --compact").await.ok();
    delete_a_row_while_paused(&broker).await;
    broker.run("topic create users --compact").await.ok();
    broker.run("queue create q --on users").await.ok();
    send(&broker, "users", Record { value: None, ..record("ada", "") }).await;

    broker.pass_minutes(25 * 60).await;
    broker.run("clean").await.ok();
    broker.run("module resume s").await.ok();
    assert_eq!(look_up(&broker).await, "k eur=-");
    let leased: Value = broker.json("queue receive q --wait 10s").await;
    assert_eq!((&leased["key"], &leased["value"]), (&"ada".into(), &Value::Null));

    broker.run("clean").await.ok();
    assert_eq!(record_count(&broker, "rates").await, 1, "the processed tombstone is removed");
}

#[tokio::test]
async fn a_table_waits_for_a_stopped_module_in_another_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create rates --shard-offset 1").await.ok();
    broker.create_topic("in", 1).await;
    delete_a_row_while_paused(broker).await;

    broker.run("topic alter rates --retention-time 1ms --on-unprocessed wait --yes").await.ok();
    broker.starts_at("rates", 1).await;
    gauge_is(broker, "held_records", "s", 2).await;
    broker.run("module resume s").await.ok();
    assert_eq!(look_up(broker).await, "k eur=-");
    broker.starts_at("rates", 3).await;
}

#[tokio::test]
async fn a_quiet_partition_that_keeps_a_window_open_is_reported() {
    let mut broker = Timed::start().await;
    let flags = "--on a b --out out --event-time header:time --grace 0s";
    broker.deploy("s", World::Consumer, &guest("stream").await, flags).await;
    let count = async |broker: &Timed, topic: &str| {
        let headers = vec![Header::new("time", broker.clock.now().0.to_string())];
        send(broker, topic, Record { headers, ..record("k", "window 60000") }).await;
        broker.settled("s").await;
    };
    count(&broker, "a").await;
    count(&broker, "b").await;
    broker.pass_minutes(5).await;
    count(&broker, "a").await;
    gauge_is(&broker, "stalled_lanes", "s", 0).await;

    broker.pass_minutes(15).await;
    count(&broker, "a").await;
    gauge_is(&broker, "stalled_lanes", "s", 1).await;
    assert_status_has(&broker, "stalled: s: the watermark of lane 0 is held by b/0").await;

    count(&broker, "b").await;
    gauge_is(&broker, "stalled_lanes", "s", 0).await;
}
