//! Produces the records of a benchmark at full speed or at a fixed rate, and measures the latency
//! of each.
//!
//! Each connection has one task that sends batches, and one that waits for their acks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use indicatif::ProgressBar;
use logmill_client::{Client, ConnectOptions, DeliveryHandle, Producer, ProducerOptions};
use logmill_model::TopicName;
use logmill_model::limits::PRODUCER_BATCHES_MAX;
use logmill_task::TaskSet;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::latency::Latencies;
use super::pace::{Pace, beat};
use super::payload::Payload;
use super::plan::Plan;
use crate::Result;
use crate::codec::Codec;

/// The connected producers of a benchmark, before they have sent anything.
pub(super) struct Load {
    plan: Plan,
    payload: Arc<Payload>,
    connections: Vec<(Client, Producer)>,
}

/// The latencies and duration of producing or reading a benchmark's records.
#[derive(Debug, Clone)]
pub(super) struct LoadResult {
    /// Per-record latencies.
    pub(super) latencies: Latencies,
    /// The time from the start of the run until its last record was acknowledged or read.
    pub(super) elapsed: Duration,
}

/// A batch that was sent, and awaits its ack.
struct Sent {
    /// The scheduled send time, or the actual one without a rate limit.
    since: Instant,
    records: u32,
    delivery: DeliveryHandle,
    /// The batch's share of the in-flight limit, which is released when its ack has arrived.
    _slot: OwnedSemaphorePermit,
}

/// The sending side of one connection.
struct LoadConnection {
    plan: Plan,
    payload: Arc<Payload>,
    producer: Producer,
    connection: u32,
    started: Instant,
    /// With a rate limit, the schedule and the number of batches that are due so far.
    beat: Option<(Pace, watch::Receiver<u64>)>,
    /// Where to store each batch's send time, if subscribers measure end-to-end latency.
    sent_at: Option<Arc<SendTimes>>,
}

impl Load {
    /// Opens the plan's connections, each with a producer for `topic`. Each will write its own
    /// partition.
    pub(super) async fn connect(
        plan: Plan,
        payload: Arc<Payload>,
        options: &ConnectOptions,
        topic: &TopicName,
    ) -> Result<Self> {
        let bytes = Payload::batch_bytes(plan.size, plan.batch as usize);
        let bounds = ProducerOptions {
            in_flight: plan.in_flight as usize,
            buffer_bytes: plan.in_flight as usize * bytes,
            // The broker deduplicates only a producer's most recent batches per partition. With
            // more in flight, retries are unsafe, so idempotence is disabled.
            idempotent: plan.in_flight as usize <= PRODUCER_BATCHES_MAX,
            ..ProducerOptions::default()
        };
        let mut connections = Vec::with_capacity(plan.connections as usize);
        for _ in 0..plan.connections {
            let client = Client::connect(options.clone()).await?;
            let producer = client.producer_with(topic.clone(), bounds.clone()).await?;
            connections.push((client, producer));
        }
        Ok(Self { plan, payload, connections })
    }

    /// Sends all records, and returns after the last ack or the first failure. If `sent_at` is
    /// given, stores each batch's send time there.
    pub(super) async fn run(
        self,
        sent_at: Option<Arc<SendTimes>>,
        progress: &ProgressBar,
    ) -> Result<LoadResult> {
        let Self { plan, payload, connections } = self;
        let (due, due_batches) = watch::channel(0);
        let pace = plan.rate.map(|rate| Pace::new(rate, plan.batch));
        let started = Instant::now();

        let mut receiving = TaskSet::new("bench");
        let mut sending = TaskSet::new("bench");
        for ((_, producer), connection) in connections.iter().zip(0..) {
            let producer = producer.clone();
            let payload = Arc::clone(&payload);
            let beat = pace.map(|pace| (pace, due_batches.clone()));
            let sent_at = sent_at.clone();
            let sender =
                LoadConnection { plan, payload, producer, connection, started, beat, sent_at };
            let (sent, batches) = mpsc::channel(plan.in_flight as usize);
            sending.spawn(sender.send(sent));
            receiving.spawn(receive(batches, progress.clone()));
        }

        drop(due_batches);
        if let Some(pace) = pace {
            let total = plan.batches();
            std::thread::Builder::new()
                .name("pace".to_owned())
                .spawn(move || beat(pace, total, started, &due))
                .context("failed to spawn the pacing thread")?;
        }

        let mut latencies = Latencies::new();
        while let Some(received) = receiving.join_next().await {
            latencies.add(&received??);
        }
        let elapsed = started.elapsed();
        while let Some(sent) = sending.join_next().await {
            sent??;
        }
        close(connections.into_iter().map(|(client, _)| client)).await;
        Ok(LoadResult { latencies, elapsed })
    }
}

/// Closes connections concurrently, because each close waits for the broker's response.
pub(super) async fn close(clients: impl IntoIterator<Item = Client>) {
    let mut closing = TaskSet::new("bench");
    clients.into_iter().for_each(|client| closing.spawn(client.close()));
    while closing.join_next().await.is_some() {}
}

impl LoadConnection {
    /// Sends this connection's batches within the rate and in-flight limits, and passes each to
    /// `sent` for its ack to be awaited.
    async fn send(mut self, sent: mpsc::Sender<Sent>) -> Result<()> {
        let slots = Arc::new(Semaphore::new(self.plan.in_flight as usize));
        let partition = self.connection % self.producer.partitions();
        for number in self.plan.batches_of(self.connection) {
            let records = self.plan.records_of(number);
            let first = number * u64::from(self.plan.batch);
            let now = logmill_engine::clock::now();
            let batch = self.payload.batch(first, records, now)?;
            let batch = match self.plan.compression {
                Codec::None => batch,
                codec => tokio::task::block_in_place(|| batch.compress(codec.into())),
            };

            let due = self.wait_until_due(number).await;
            let slot = Arc::clone(&slots).acquire_owned().await.context("semaphore closed")?;
            let since = due.unwrap_or_else(Instant::now);
            if let Some(times) = &self.sent_at {
                times.set(number, since);
            }
            let delivery = self.producer.send_batch(partition, batch).await?;
            if sent.send(Sent { since, records, delivery, _slot: slot }).await.is_err() {
                // The ack task failed and reports the error.
                return Ok(());
            }
        }
        Ok(())
    }

    /// Waits until a batch is due and returns its scheduled time, or `None` without a rate limit.
    async fn wait_until_due(&mut self, number: u64) -> Option<Instant> {
        let (pace, due) = self.beat.as_mut()?;
        // An error means that all batches are due and the pacing thread has exited.
        let _ = due.wait_for(|due| *due > number).await;
        Some(self.started + pace.due(number))
    }
}

/// Waits for the acks of one connection's batches, which come in order, and returns their
/// latencies.
async fn receive(mut batches: mpsc::Receiver<Sent>, progress: ProgressBar) -> Result<Latencies> {
    let mut latencies = Latencies::new();
    while let Some(sent) = batches.recv().await {
        sent.delivery.wait().await?;
        latencies.record(sent.since.elapsed(), sent.records.into());
        progress.inc(sent.records.into());
    }
    Ok(latencies)
}

/// The send time of each batch, from which subscribers compute end-to-end latency. With a rate
/// limit, it is the scheduled time.
#[derive(Debug)]
pub(super) struct SendTimes {
    started: Instant,
    /// The send times by batch number, in nanoseconds since `started`.
    times: Vec<AtomicU64>,
}

impl SendTimes {
    pub(super) fn new(plan: Plan) -> Self {
        let times = (0..plan.batches()).map(|_| AtomicU64::new(0)).collect();
        Self { started: Instant::now(), times }
    }

    pub(super) fn set(&self, batch: u64, time: Instant) {
        let ns = u64::try_from(time.duration_since(self.started).as_nanos()).unwrap_or(u64::MAX);
        self.times[batch as usize].store(ns, Ordering::Release);
    }

    /// Returns the time since the batch with this number was sent.
    pub(super) fn elapsed(&self, batch: u64) -> Duration {
        let sent = Duration::from_nanos(self.times[batch as usize].load(Ordering::Acquire));
        self.started.elapsed().saturating_sub(sent)
    }
}
