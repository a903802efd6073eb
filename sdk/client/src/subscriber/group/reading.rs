//! Reads one assigned partition for a member of a consumer group.
//!
//! If retention has removed the next records, the member reports them and continues after them.

use std::sync::Arc;

use logmill_model::{Offset, StartPosition};
use logmill_wire::ErrorCode;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::super::partition_reader::{Event, PartitionReader};
use super::super::{SubscribeOptions, open_reader};
use super::{Progress, ROUND_ROBIN_WAIT};
use crate::{Client, Error};

/// The settings for reading one partition that is assigned to a group member.
pub(super) struct Reading {
    pub(super) client: Client,
    pub(super) options: SubscribeOptions,
    pub(super) partition: u32,
    /// The most bytes that the broker may send for this partition ahead of the application.
    pub(super) credit: u64,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) progress: Arc<Progress>,
    /// Whether the group has a committed offset for the partition.
    pub(super) is_committed: bool,
}

/// The origin of the position at which a partition's reader starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// The application chose the position, so it is an error if that is out of range.
    Requested,
    /// The position is the group's own progress. If it is out of range, reading continues at the
    /// nearest offset that exists.
    Resumed,
}

impl Reading {
    /// Starts the task that reads the partition. Without `slots`, the task keeps a stream open.
    /// Otherwise it reads round-robin, and opens a stream only while it holds one of the slots.
    pub(super) async fn start(self, slots: Option<Arc<Semaphore>>) -> Result<JoinSet<()>, Error> {
        let mut running = JoinSet::new();
        match slots {
            None => {
                let reader = self.open(&self.options, self.initial_start()).await?;
                running.spawn(async move {
                    let result = self.read_stream(reader).await;
                    self.report(result).await;
                });
            }
            Some(slots) => {
                self.progress.expect(self.partition);
                running.spawn(async move {
                    let result = self.read_round_robin(&slots).await;
                    self.report(result).await;
                });
            }
        }
        Ok(running)
    }

    async fn report(&self, result: Result<(), Error>) {
        if let Err(error) = result {
            // Sending fails if the subscriber was dropped.
            let _ = self.events.send(Err(error)).await;
        }
    }

    fn initial_start(&self) -> Start {
        if self.is_committed { Start::Resumed } else { Start::Requested }
    }

    /// Opens a reader at the start position of `options`, and makes it the partition's current one.
    async fn open(
        &self,
        options: &SubscribeOptions,
        start: Start,
    ) -> Result<PartitionReader, Error> {
        let events = self.events.clone();
        let open = async |options: &SubscribeOptions| {
            open_reader(&self.client, options, self.partition, self.credit, events.clone()).await
        };
        let (reader, missing) = match (open(options).await, options.from) {
            // Retention removed the next record, or the committed offset is invalid.
            (Err(error), StartPosition::Offset(wanted))
                if start == Start::Resumed && is_out_of_range(&error) =>
            {
                let topic = self.client.admin().persistent().topic(options.topic.clone()).await?;
                let partition = topic.partitions.get(self.partition as usize).ok_or(error)?;
                // The start may move again before the stream is open.
                let nearest = if wanted < partition.start {
                    StartPosition::Earliest
                } else {
                    StartPosition::Offset(wanted.min(partition.end))
                };
                (open(&options.clone().from(nearest)).await?, Some(wanted))
            }
            (opened, _) => (opened?, None),
        };

        self.progress.track(self.partition, reader.next, &reader.returned, self.is_committed);
        if let Some(wanted) = missing {
            self.report_move(wanted, reader.next);
        }
        Ok(reader)
    }

    /// Logs and counts that the group continues at `next` instead of `wanted`.
    fn report_move(&self, wanted: Offset, next: Offset) {
        let topic = &self.options.topic;
        let partition = self.partition;
        let skipped = next.0.saturating_sub(wanted.0);
        if skipped > 0 {
            let last = next.0 - 1;
            tracing::warn!(
                "retention removed offsets {wanted} to {last} of {topic}/{partition} before the group processed them; continuing at {next}; increase the topic's retention or add members"
            );
        } else if next < wanted {
            tracing::warn!(
                "the group's offset {wanted} is beyond the end of {topic}/{partition}; continuing at {next}"
            );
        }
        self.progress.move_to(partition, next, skipped);
    }

    /// Reads the partition on one stream, which it opens again whenever retention has overtaken the
    /// reader.
    async fn read_stream(&self, mut reader: PartitionReader) -> Result<(), Error> {
        loop {
            match reader.read_to_stop().await {
                Err(error) if is_out_of_range(&error) => reader.wait_until_processed().await,
                result => return result,
            }
            let from = StartPosition::Offset(reader.next);
            let topic_id = reader.open.topic_id;
            let options = SubscribeOptions { from, topic_id, ..self.options.clone() };
            reader = self.open(&options, Start::Resumed).await?;
        }
    }

    /// Repeatedly takes one of the `slots`, reads the partition to its current end, and releases
    /// the slot.
    async fn read_round_robin(&self, slots: &Semaphore) -> Result<(), Error> {
        let mut from = self.options.from;
        let mut start = self.initial_start();
        loop {
            let permit = slots.acquire().await;
            let options = self.options.clone().from(from).for_one_turn();
            let mut reader = self.open(&options, start).await?;
            start = Start::Resumed;
            match reader.read_round().await {
                Err(error) if is_out_of_range(&error) => {
                    reader.wait_until_processed().await;
                    from = StartPosition::Offset(reader.next);
                    continue;
                }
                next => from = StartPosition::Offset(next?),
            }
            drop(reader);
            drop(permit);

            if self.options.until_end {
                return Ok(());
            }
            sleep(ROUND_ROBIN_WAIT).await;
        }
    }
}

fn is_out_of_range(error: &Error) -> bool {
    error.code() == Some(ErrorCode::OffsetOutOfRange)
}
