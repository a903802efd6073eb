//! A broker for the guest `stream`, whose documentation describes its scripts. It is deployed as `s`, and
//! writes to `out`.

use std::ops::Deref;

use logmill_client::{Ack, Client, DeploymentDescription, Header, Record, Timestamp, World};
use logmill_tests::{
    Broker, DataDir, START_TIME_VARIABLE, Setup, guest, read_all, record, text, until, within,
};
use serde_json::Value;

use crate::PROGRAM;

pub(super) const MINUTE_MS: u64 = 60_000;
/// The flags with which the step `gate` parks a record until the test opens the gate.
pub(super) const GATED: &str = "--table gates --max-attempts 10000";
/// The flags with which records have the event time of [`timed`].
pub(super) const TIMED: &str = "--event-time header:time --grace 0s";

pub(super) struct Fixture {
    pub(super) broker: Broker,
    pub(super) client: Client,
}

impl Deref for Fixture {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.broker
    }
}

/// A record with an event time.
pub(super) fn timed(key: &str, time_ms: u64, script: &str) -> Record {
    Record { headers: vec![Header::new("time", time_ms.to_string())], ..record(key, script) }
}

pub(super) fn tombstone(key: &str) -> Record {
    Record { value: None, ..record(key, "") }
}

/// The first of the keys `k0`, `k1`, … that `holds` accepts.
pub(super) fn find_key(holds: impl Fn(&[u8]) -> bool) -> String {
    (0..1000).map(|index| format!("k{index}")).find(|key| holds(key.as_bytes())).unwrap()
}

/// The outputs of one key, without that key.
pub(super) fn of_key<'a>(outputs: &'a [String], key: &str) -> Vec<&'a str> {
    outputs.iter().filter_map(|output| output.strip_prefix(key)?.strip_prefix(' ')).collect()
}

pub(super) fn parked(deployment: &DeploymentDescription) -> u64 {
    deployment.lanes.iter().map(|lane| lane.parked).sum()
}

/// Starts a broker on this directory with its clock at `time`. The broker confirms the clock by itself
/// only within an hour of its last commit.
pub(super) fn at_time(data: &DataDir, time: Timestamp) -> Setup {
    let variables = vec![(START_TIME_VARIABLE.to_owned(), time.0.to_string())];
    Setup { variables, ..Setup::on(data) }
}

impl Fixture {
    /// Starts a broker with `out` and these topics and partition counts.
    pub(super) async fn start(topics: &[(&str, u32)]) -> Self {
        Self::start_with(Setup::default(), topics).await
    }

    pub(super) async fn start_with(setup: Setup, topics: &[(&str, u32)]) -> Self {
        let fixture = Self::open(setup).await;
        fixture.create_topic("out", 1).await;
        for (topic, partitions) in topics {
            fixture.create_topic(topic, *partitions).await;
        }
        fixture
    }

    pub(super) async fn open(setup: Setup) -> Self {
        let broker = Broker::start_with(PROGRAM, setup).await;
        Self { client: broker.client().await, broker }
    }

    /// Kills the broker, and starts it again with its clock at `time`.
    pub(super) async fn restart_at(self, time: Timestamp) -> Self {
        let data = self.broker.kill().await;
        Self::open(at_time(&data, time)).await
    }

    /// Deploys `s`, or changes its settings.
    pub(super) async fn deploy_script(&self, flags: &str) {
        let flags = format!("--out out {flags}");
        self.deploy("s", World::Consumer, &guest("stream").await, &flags).await;
    }

    pub(super) async fn send(&self, topic: &str, record: Record) -> Ack {
        self.send_all(topic, [record]).await.remove(0)
    }

    /// Produces records, and waits until they are durable.
    pub(super) async fn send_all(
        &self,
        topic: &str,
        records: impl IntoIterator<Item = Record>,
    ) -> Vec<Ack> {
        let producer = self.client.producer(topic.parse().unwrap()).await.unwrap();
        let mut deliveries = Vec::new();
        for record in records {
            deliveries.push(producer.send(record).await.unwrap());
        }
        let mut acks = Vec::new();
        for delivery in deliveries {
            acks.push(within("an ack", delivery.wait()).await.unwrap());
        }
        acks
    }

    /// Waits until `out` has at least `count` records, and returns all of them.
    pub(super) async fn outputs(&self, count: usize) -> Vec<String> {
        let admin = self.client.admin();
        until(&format!("{count} outputs are written"), async || {
            let out = admin.topic("out".parse().unwrap()).await.unwrap();
            (out.partitions[0].end.0 >= count as u64).then_some(())
        })
        .await;
        let records = read_all(&self.client, "out").await;
        records.iter().map(|consumed| text(&consumed.record).to_owned()).collect()
    }

    /// Sends a record that has one output, and returns that. No other output may be pending.
    pub(super) async fn ask(&self, topic: &str, record: Record) -> String {
        let before = self.outputs(0).await.len();
        self.send(topic, record).await;
        self.outputs(before + 1).await.remove(before)
    }

    /// Waits until `s` has dead-lettered `count` records or timers. Returns the open dead letters, each as
    /// `REASON: VALUE`, and their details.
    pub(super) async fn dead_letters(&self, count: u64) -> (Vec<String>, Vec<String>) {
        self.described("s", |found| found.counts.dead_lettered >= count).await;
        let letters: Vec<Value> = self.run("dlq show s -o json").await.ok().json();
        let describe = |letter: &Value| {
            let [reason, value, detail] =
                [&letter["dlq"]["reason"], &letter["value"], &letter["dlq"]["detail"]]
                    .map(|field| field.as_str().unwrap());
            (format!("{reason}: {value}"), detail.to_owned())
        };
        letters.iter().map(describe).unzip()
    }

    /// The entries of a key, each as `NAME=VALUE`.
    pub(super) async fn entries(&self, key: &str) -> Vec<String> {
        let entries = self.client.admin().state("s".parse().unwrap(), key).await.unwrap();
        let entries = entries.into_iter().map(|entry| (entry.name.unwrap(), entry.value));
        entries.map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(&value))).collect()
    }
}
