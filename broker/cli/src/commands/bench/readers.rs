//! The subscribers of a benchmark: one for each of its connections, each reading its own partition.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail};
use indicatif::ProgressBar;
use logmill_client::{Client, ConnectOptions, SubscribeOptions, Subscriber};
use logmill_model::{StartPosition, TopicName};
use logmill_task::TaskSet;

use super::latency::Latencies;
use super::load::{LoadResult, SendTimes, close};
use super::plan::Plan;
use crate::Result;

/// Subscribers that are about to read the records of a run.
pub(super) struct Readers {
    plan: Plan,
    subscribers: Vec<(Client, Subscriber)>,
}

impl Readers {
    pub(super) async fn connect(
        plan: Plan,
        options: &ConnectOptions,
        topic: &TopicName,
        from: StartPosition,
    ) -> Result<Self> {
        let mut subscribers = Vec::with_capacity(plan.connections as usize);
        for partition in 0..plan.connections {
            let client = Client::connect(options.clone()).await?;
            let options = SubscribeOptions::new(topic.clone()).partition(partition).from(from);
            let subscriber = client.subscribe(options).await?;
            subscribers.push((client, subscriber));
        }
        Ok(Self { plan, subscribers })
    }

    /// Reads all records, and measures the duration from `started`. If they are being produced
    /// concurrently, `sent` has their send times, from which this measures latency.
    pub(super) async fn run(
        self,
        started: Instant,
        sent: Option<Arc<SendTimes>>,
        progress: &ProgressBar,
    ) -> Result<LoadResult> {
        let mut reading = TaskSet::new("bench");
        let mut clients = Vec::new();
        for ((client, subscriber), connection) in self.subscribers.into_iter().zip(0..) {
            clients.push(client);
            reading.spawn(read(self.plan, connection, subscriber, sent.clone(), progress.clone()));
        }
        let mut latencies = Latencies::new();
        while let Some(read) = reading.join_next().await {
            latencies.add(&read??);
        }
        let elapsed = started.elapsed();
        close(clients).await;
        Ok(LoadResult { latencies, elapsed })
    }
}

/// Reads the batches that the producer with the number `connection` sends to its partition. Returns
/// their end-to-end latencies, which are empty without `sent`.
async fn read(
    plan: Plan,
    connection: u32,
    mut subscriber: Subscriber,
    sent: Option<Arc<SendTimes>>,
    progress: ProgressBar,
) -> Result<Latencies> {
    let mut latencies = Latencies::new();
    for number in plan.batches_of(connection) {
        let batch = subscriber.next_batch().await.context("the subscription closed early")??;
        let records = batch.records().count() as u64;
        if records != u64::from(plan.records_of(number)) {
            bail!("another client is producing to the benchmark topic");
        }
        if let Some(sent) = &sent {
            latencies.record(sent.elapsed(number), records);
        }
        progress.inc(records);
    }
    Ok(latencies)
}
