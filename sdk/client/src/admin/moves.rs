//! Moving a topic between the shards of a cluster.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use logmill_model::{Offset, ShardId, StartPosition, TopicName};
use logmill_wire::limits::COPY_BYTES_MAX;
use logmill_wire::{
    Data, Frame, MoveStep, Response, TopicDescription, TopicPartition, Upload, ops,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::{call_once, send, unexpected_response};
use crate::{Admin, Client, Error, SubscribeOptions};

/// Target size of one upload; a single batch may exceed it.
const COPY_BYTES: usize = COPY_BYTES_MAX / 2;
/// Maximum batches per upload.
const COPY_BATCHES: usize = 1000;
/// How many partitions are copied at the same time.
const CONCURRENT_PARTITIONS_MAX: usize = 8;
/// Maximum catch-up rounds before producers are paused.
const ROUNDS_MAX: usize = 10;
/// Maximum lag, in records, at which the topic is sealed; copying that many takes only a moment.
const LAG_MAX: u64 = 10_000;

impl Admin {
    /// Moves a topic to another shard, preserving record offsets and group offsets. Producers and
    /// subscribers continue; producers pause for a few seconds at the end. If the move is
    /// interrupted, call this again. No deployment may use the topic.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown topic, topic in use; bad request without a cluster, or if the topic is there already.
    pub async fn move_topic(
        &self,
        topic: TopicName,
        to: ShardId,
    ) -> Result<TopicDescription, Error> {
        let step = |step| ops::TopicMove { topic: topic.clone(), shard: to, step };
        let mut locate = self.client.retry();
        let begin = |connection| call_once(connection, step(MoveStep::Begin));
        locate.run(Error::is_connection_error, begin).await?;
        let source = locate.client().admin();
        let target = self.client.shard(to).await?.admin();
        let receive = MoveStep::Receive { from: source.client.shard_id() };
        let mut copied: Vec<Offset> = ends(&target.call(step(receive)).await?);
        for _ in 0..ROUNDS_MAX {
            let now = source.topic(topic.clone()).await?;
            let lag = copied.iter().zip(&now.partitions);
            let lag: u64 = lag
                .map(|(next, partition)| next.max(&partition.start).distance_to(partition.end))
                .sum();
            if lag < LAG_MAX {
                break;
            }
            copied = copy(&source.client, &target.client, &now, copied).await?;
        }
        let sealed = source.call(step(MoveStep::Seal)).await?;
        copy(&source.client, &target.client, &sealed, copied).await?;
        let starts = sealed.partitions.iter().map(|partition| partition.start).collect();
        let moved = target.call(step(MoveStep::Finish { starts })).await?;
        source.call(step(MoveStep::End)).await?;
        Ok(moved)
    }
}

fn ends(topic: &TopicDescription) -> Vec<Offset> {
    topic.partitions.iter().map(|partition| partition.end).collect()
}

/// Copies all partitions from the given offsets to their current ends. Returns the new end offsets.
async fn copy(
    source: &Client,
    target: &Client,
    topic: &TopicDescription,
    mut copied: Vec<Offset>,
) -> Result<Vec<Offset>, Error> {
    let slots = Arc::new(Semaphore::new(CONCURRENT_PARTITIONS_MAX));
    let mut copying = JoinSet::new();
    for (partition, next) in topic.partitions.iter().zip(&copied) {
        let index = partition.partition as usize;
        let next = partition.start.max(*next);
        if next >= partition.end {
            continue;
        }
        let to = TopicPartition { topic: topic.name.clone(), partition: partition.partition };
        let source = source.clone();
        let target = target.clone();
        let slots = Arc::clone(&slots);
        copying.spawn(async move {
            let _slot = slots.acquire().await;
            (index, copy_partition(&source, &target, to, next).await)
        });
    }
    while let Some(done) = copying.join_next().await {
        let (index, end) = done.map_err(|error| Error::Options(error.to_string()))?;
        copied[index] = end?;
    }
    Ok(copied)
}

async fn copy_partition(
    source: &Client,
    target: &Client,
    to: TopicPartition,
    mut next: Offset,
) -> Result<Offset, Error> {
    let options = SubscribeOptions::new(to.topic.clone()).partition(to.partition);
    let options = options.from(StartPosition::Offset(next)).until_end();
    let mut reading = source.subscribe(options).await?;
    let mut frames = BytesMut::new();
    let mut batches = 0;
    loop {
        let batch = reading.next_batch().await.transpose()?;
        let frame = batch.as_ref().map(|consumed| {
            Frame::Data(Data { envelope: consumed.envelope, batch: consumed.batch.bytes().clone() })
        });
        let is_full = frames.len() >= COPY_BYTES || batches >= COPY_BATCHES;
        if batches > 0 && (is_full || frame.is_none()) {
            next = append_copy(target, &to, frames.split().freeze()).await?;
            batches = 0;
        }
        let Some(frame) = frame else { return Ok(next) };
        frame.encode(&mut frames)?;
        batches += 1;
    }
}

/// Appends copied batches. On a retry, batches that already exist are skipped.
async fn append_copy(client: &Client, to: &TopicPartition, frames: Bytes) -> Result<Offset, Error> {
    let upload = Upload { length: frames.len() as u64, edit: None, copy: Some(to.clone()) };
    let sent = client.run(|connection| send(connection, upload.clone(), frames.clone())).await?;
    let Response::Copied(end) = sent else { return Err(unexpected_response()) };
    Ok(end)
}
