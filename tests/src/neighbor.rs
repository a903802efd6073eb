//! A well-behaved client that measures its latency.

use std::time::{Duration, Instant};

use logmill_client::{Client, Producer, SubscribeOptions, Subscriber, World};
use tokio::sync::mpsc;

use crate::{Broker, guest, record, within};

/// Produces to a topic with a consumer, and reads the consumer's outputs.
pub struct Neighbor {
    producer: Producer,
    outputs: Subscriber,
    client: Client,
}

/// Per-record latencies, sorted.
#[derive(Debug, Clone, Default)]
pub struct Latencies {
    /// From sending a record to its ack.
    pub acks: Vec<Duration>,
    /// From sending it to the consumer's output.
    pub outputs: Vec<Duration>,
}

impl Neighbor {
    /// Creates its topics and its consumer.
    pub async fn new(broker: &Broker) -> Self {
        broker.create_topic("orders", 1).await;
        broker.create_topic("done", 1).await;
        let component = guest("hostile").await;
        broker.deploy("honest", World::Consumer, &component, "--on orders --out done").await;
        broker.running("honest").await;
        let client = broker.client().await;
        let producer = client.producer("orders".parse().unwrap()).await.unwrap();
        let outputs =
            client.subscribe(SubscribeOptions::new("done".parse().unwrap())).await.unwrap();
        Self { producer, outputs, client }
    }

    /// Pauses and resumes the consumer. Returns how long each took, in order.
    pub async fn pause_consumer(&self, times: usize) -> Vec<Duration> {
        let admin = self.client.admin();
        let name = || "honest".parse().unwrap();
        let mut took = Vec::new();
        for _ in 0..times {
            let started = Instant::now();
            admin.pause(name()).await.unwrap();
            took.push(started.elapsed());
            admin.resume(name()).await.unwrap();
        }
        took.sort_unstable();
        took
    }

    /// Sends records for this long at this rate, or as fast as it can. Latencies count from when a record was due.
    /// Returns them and the outputs per second.
    pub async fn send_steadily(
        &mut self,
        rate: Option<f64>,
        duration: Duration,
    ) -> (Latencies, f64) {
        let started = Instant::now();
        let (sent, mut unacknowledged) = mpsc::channel(1 << 16);
        let (acknowledged, mut unread) = mpsc::channel(1 << 16);
        let producer = &self.producer;
        let send = async move {
            let mut records = 0.0;
            while started.elapsed() < duration {
                let due =
                    rate.map_or(records + 100.0, |rate| started.elapsed().as_secs_f64() * rate);
                let now = Instant::now();
                while records < due {
                    let at =
                        rate.map_or(now, |rate| started + Duration::from_secs_f64(records / rate));
                    let handle = producer.send(record("k", "k outputs 1")).await.unwrap();
                    sent.send((at, handle)).await.unwrap();
                    records += 1.0;
                }
                crate::pause(Duration::from_micros(if rate.is_some() { 500 } else { 0 })).await;
            }
        };
        let mut latencies = Latencies::default();
        let acks = async {
            while let Some((due, handle)) = unacknowledged.recv().await {
                within("an ack", handle.wait()).await.unwrap();
                latencies.acks.push(due.elapsed());
                acknowledged.send(due).await.unwrap();
            }
            drop(acknowledged);
        };
        let outputs = async {
            while let Some(due) = unread.recv().await {
                within("an output", self.outputs.next()).await.unwrap().unwrap();
                latencies.outputs.push(due.elapsed());
            }
        };
        tokio::join!(send, acks, outputs);
        let per_second = latencies.outputs.len() as f64 / started.elapsed().as_secs_f64();
        latencies.acks.sort_unstable();
        latencies.outputs.sort_unstable();
        (latencies, per_second)
    }

    /// Sends this many records with a pause after each.
    pub async fn work(&mut self, records: usize, pause: Duration) -> Latencies {
        let mut latencies = Latencies::default();
        for _ in 0..records {
            let sent = Instant::now();
            let handle = self.producer.send(record("k", "k outputs 1")).await.unwrap();
            within("an ack", handle.wait()).await.unwrap();
            latencies.acks.push(sent.elapsed());
            within("an output", self.outputs.next()).await.unwrap().unwrap();
            latencies.outputs.push(sent.elapsed());
            crate::pause(pause).await;
        }
        latencies.acks.sort_unstable();
        latencies.outputs.sort_unstable();
        latencies
    }
}
