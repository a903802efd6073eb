//! Reads one partition for a group member.

use std::sync::Arc;

use logmill_model::StartPosition;
use logmill_wire::ErrorCode;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::super::partition_reader::{Event, PartitionReader};
use super::super::{SubscribeOptions, open_reader};
use super::{Progress, ROUND_ROBIN_WAIT};
use crate::{Client, Error};

/// One partition that this member reads.
pub(super) struct Reading {
    pub(super) client: Client,
    pub(super) options: SubscribeOptions,
    pub(super) partition: u32,
    pub(super) credit: u64,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) progress: Arc<Progress>,
    /// Whether the group has a committed offset for the partition.
    pub(super) is_committed: bool,
}

impl Reading {
    /// Starts reading; round-robin if `slots` limits the number of concurrent readers.
    pub(super) async fn start(self, slots: Option<Arc<Semaphore>>) -> Result<JoinSet<()>, Error> {
        let mut running = JoinSet::new();
        match slots {
            None => {
                let reader = self.open(&self.options).await?;
                running.spawn(reader.run());
            }
            Some(slots) => {
                self.progress.expect(self.partition);
                running.spawn(async move {
                    if let Err(error) = self.read_round_robin(&slots).await {
                        // Sending fails if the subscriber was dropped.
                        let _ = self.events.send(Err(error)).await;
                    }
                });
            }
        }
        Ok(running)
    }

    async fn open(&self, options: &SubscribeOptions) -> Result<PartitionReader, Error> {
        let events = self.events.clone();
        let open = async |options: &SubscribeOptions| {
            open_reader(&self.client, options, self.partition, self.credit, events.clone()).await
        };
        let reader = match (open(options).await, options.from) {
            // Retention removed the next record, or the committed offset is invalid.
            (Err(error), StartPosition::Offset(wanted))
                if error.code() == Some(ErrorCode::OffsetOutOfRange) && self.is_committed =>
            {
                let topic = self.client.admin().topic(options.topic.clone()).await?;
                let partition = topic.partitions.get(self.partition as usize).ok_or(error)?;
                let nearest = wanted.min(partition.end).max(partition.start);
                open(&options.clone().from(StartPosition::Offset(nearest))).await?
            }
            (opened, _) => opened?,
        };
        self.progress.track(self.partition, reader.next, &reader.returned, self.is_committed);
        Ok(reader)
    }

    async fn read_round_robin(&self, slots: &Semaphore) -> Result<(), Error> {
        let mut from = self.options.from;
        loop {
            let permit = slots.acquire().await;
            let reader = self.open(&self.options.clone().from(from).until_end()).await?;
            from = StartPosition::Offset(reader.read_round().await?);
            drop(permit);
            if self.options.until_end {
                return Ok(());
            }
            sleep(ROUND_ROBIN_WAIT).await;
        }
    }
}
