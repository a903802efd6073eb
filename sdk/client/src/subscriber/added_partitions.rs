//! Reads the partitions that are added to a topic while a subscription follows it.

use std::time::Duration;

use logmill_wire::TopicDescription;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::partition_reader::Event;
use super::round_robin::RoundRobinReader;
use super::{SubscribeOptions, open_reader};
use crate::{Client, Error};

/// The interval at which the watcher polls the topic's number of partitions.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// The time limit of one poll, so that the watcher's task exits even if the client reconnects
/// forever.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of streams that a subscription without an end leaves free, for polls and for
/// partitions that are read round-robin.
const SPARE_STREAMS: u32 = 8;

/// Returns the most partitions that a subscription reads with one stream each. If the topic has
/// more, they are read round-robin.
pub(super) fn streamed_max(client: &Client, options: &SubscribeOptions) -> u32 {
    let spare = if options.until_end { 0 } else { SPARE_STREAMS };
    client.welcome().limits.streams_max.saturating_sub(spare)
}

/// The task that polls a topic for added partitions, and starts a reader for each.
pub(super) struct PartitionWatcher {
    pub(super) client: Client,
    /// The options for reading added partitions, with the ID of the topic.
    pub(super) options: SubscribeOptions,
    /// The channel to the subscriber. It is weak, so that the subscription ends with its last
    /// reader.
    pub(super) events: mpsc::WeakSender<Event>,
    /// The number of partitions that have a reader.
    pub(super) partitions: u32,
}

impl PartitionWatcher {
    /// Runs until the subscription ends.
    pub(super) async fn run(mut self) {
        loop {
            sleep(POLL_WAIT).await;
            if self.events.upgrade().is_none() {
                return;
            }
            let Some(topic) = self.describe().await else { continue };
            let Some(events) = self.events.upgrade() else { return };

            let count = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
            if count > streamed_max(&self.client, &self.options) {
                let streamed = self.partitions as usize;
                let reader = RoundRobinReader::after(self.client, self.options, events, streamed);
                return reader.run(topic).await;
            }
            let started = tokio::select! {
                started = self.start_readers(count, &events) => started,
                () = events.closed() => return,
            };
            if let Err(error) = started {
                // Sending fails if the subscriber was dropped.
                let _ = events.send(Err(error)).await;
                return;
            }
        }
    }

    /// Requests the topic's current description, or returns `None` if that fails. The partition
    /// readers report a lasting failure, such as a deleted topic or a lost connection, and only
    /// they can tell whether the topic was replaced.
    async fn describe(&self) -> Option<TopicDescription> {
        let admin = self.client.admin();
        let described =
            timeout(POLL_TIMEOUT, admin.topic(self.options.topic.clone())).await.ok()?;
        described.inspect_err(|error| tracing::debug!(%error, "failed to poll for partitions")).ok()
    }

    /// Starts a reader for each of the first `count` partitions that has none yet.
    async fn start_readers(
        &mut self,
        count: u32,
        events: &mpsc::Sender<Event>,
    ) -> Result<(), Error> {
        let credit = self.options.credit_per_partition(count as usize);
        while self.partitions < count {
            let opening =
                open_reader(&self.client, &self.options, self.partitions, credit, events.clone());
            let reader = opening.await?;
            tokio::spawn(reader.run());
            self.partitions += 1;
        }
        Ok(())
    }
}
