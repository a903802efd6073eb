//! Round-robin reading of topics with more partitions than a connection may have streams.
//!
//! Each round reads the records that existed at its start, [`READERS_MAX`] partitions at a time,
//! lowest numbers first. A busy partition therefore cannot starve the others, and memory is limited
//! to that of [`READERS_MAX`] partitions.

use std::time::Duration;

use logmill_model::{Offset, StartPosition, as_ms};
use logmill_wire::{PartitionDescription, TopicDescription};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::partition_reader::Event;
use super::{SubscribeOptions, open_reader};
use crate::retry::Retry;
use crate::{Client, Error};

/// The most partitions that are read at a time, which leaves streams for other requests.
const READERS_MAX: usize = 64;
/// The delay before the next round, after one that has found no new records.
const POLL_WAIT: Duration = Duration::from_millis(200);

/// Reads the partitions of a topic round-robin, including those that are added.
pub(super) struct RoundRobinReader {
    client: Client,
    options: SubscribeOptions,
    events: mpsc::Sender<Event>,
    /// The time at which the subscription was opened, to which a relative start position refers.
    opened: Instant,
    /// The position at which to continue in each partition, by number. `None` if the partition has
    /// reached the end that the options set, or has a reader of its own.
    positions: Vec<Option<StartPosition>>,
}

impl RoundRobinReader {
    pub(super) async fn open(
        client: &Client,
        options: SubscribeOptions,
        events: mpsc::Sender<Event>,
        topic: &TopicDescription,
    ) -> Result<Self, Error> {
        // Checks the request on one partition: a rejection applies to all of them.
        let topic_id = open_reader(client, &options, 0, 1, events.clone()).await?.open.topic_id;
        let options = SubscribeOptions { topic_id, ..options };
        let position = |partition: &PartitionDescription| match options.from {
            from @ StartPosition::Offset(_) => from,
            from if from != StartPosition::Latest && partition.start < partition.end => from,
            // Like the broker's `Latest`: an open transaction is still to come.
            _ => StartPosition::Offset(partition.stable_end.unwrap_or(partition.end)),
        };
        let positions =
            topic.partitions.iter().map(|partition| Some(position(partition))).collect();
        Ok(Self { client: client.clone(), options, events, opened: Instant::now(), positions })
    }

    /// Creates a reader for the added partitions after the first `streamed` ones, which have their
    /// own readers.
    pub(super) fn after(
        client: Client,
        options: SubscribeOptions,
        events: mpsc::Sender<Event>,
        streamed: usize,
    ) -> Self {
        Self { client, options, events, opened: Instant::now(), positions: vec![None; streamed] }
    }

    /// Runs until the requested end, an error, or until the subscriber is dropped. `topic` is the
    /// topic's description for the first round.
    pub(super) async fn run(mut self, topic: TopicDescription) {
        if let Err(error) = self.read(topic).await {
            // Sending fails if the subscriber was dropped.
            let _ = self.events.send(Err(error)).await;
        }
    }

    async fn read(&mut self, mut topic: TopicDescription) -> Result<(), Error> {
        loop {
            let count = topic.partitions.len().max(self.positions.len());
            self.positions.resize(count, Some(self.options.start_of_added_partition()));
            let has_read = self.round(&topic).await?;

            let is_over = self.options.until_end || self.positions.iter().all(Option::is_none);
            if is_over || self.events.is_closed() {
                return Ok(());
            }
            if !has_read {
                tokio::select! {
                    () = sleep(POLL_WAIT) => {}
                    () = self.events.closed() => return Ok(()),
                }
            }
            topic = self.describe().await?;
        }
    }

    /// Requests the topic's current description, after reconnecting if necessary.
    async fn describe(&self) -> Result<TopicDescription, Error> {
        let mut retry = Retry::new(self.client.clone(), self.options.retry_limit());
        let admin = self.client.admin();
        retry.run(Error::is_transient, |_| admin.topic(self.options.topic.clone())).await
    }

    /// Reads each partition up to its end in `topic`. Returns whether any position has moved.
    async fn round(&mut self, topic: &TopicDescription) -> Result<bool, Error> {
        let mut readers = JoinSet::new();
        let before = self.positions.clone();
        for PartitionDescription { partition, end, .. } in topic.partitions.iter().copied() {
            let Some(from) = self.positions.get(partition as usize).copied().flatten() else {
                continue;
            };
            if from == StartPosition::Offset(end) {
                continue;
            }

            if readers.len() >= READERS_MAX {
                self.join_reader(&mut readers).await?;
            }
            let client = self.client.clone();
            let events = self.events.clone();
            let options = self.options.clone().from(self.since_opened(from));
            readers.spawn(read_partition(client, events, options, partition, end));
        }
        while !readers.is_empty() {
            self.join_reader(&mut readers).await?;
        }
        Ok(self.positions != before)
    }

    /// Adjusts a relative start position so that it refers to the time at which the subscription
    /// was opened.
    fn since_opened(&self, from: StartPosition) -> StartPosition {
        let elapsed = as_ms(self.opened.elapsed());
        match from {
            StartPosition::Ago(ms) => StartPosition::Ago(ms.saturating_add(elapsed)),
            other => other,
        }
    }

    /// Waits for the next of the running readers to finish, and stores its partition's new
    /// position.
    async fn join_reader(
        &mut self,
        readers: &mut JoinSet<Result<NextPosition, Error>>,
    ) -> Result<(), Error> {
        if let Some(Ok(result)) = readers.join_next().await {
            let NextPosition { partition, position } = result?;
            self.positions[partition as usize] = position;
        }
        Ok(())
    }
}

/// The result of reading one partition in a round.
struct NextPosition {
    partition: u32,
    /// Where to continue, or `None` if the partition has reached the end that the options set.
    position: Option<StartPosition>,
}

/// Reads one partition up to `end`, or up to an open transaction.
async fn read_partition(
    client: Client,
    events: mpsc::Sender<Event>,
    options: SubscribeOptions,
    partition: u32,
    end: Offset,
) -> Result<NextPosition, Error> {
    let to = options.to;
    let credit = options.credit_per_partition(READERS_MAX);
    let stop = to.map_or(end, |to| to.min(end));
    let options = options.to(stop).for_one_turn();
    let mut reader = open_reader(&client, &options, partition, credit, events).await?;
    let stop = reader.to.unwrap_or(stop);
    let next = reader.read_round().await?;

    // A reader that stops before `stop` has found the first record that is past `to_time`.
    let is_over = next < stop || to.is_some_and(|to| next >= to);
    let position = if is_over { None } else { Some(StartPosition::Offset(next)) };
    Ok(NextPosition { partition, position })
}
