//! The task that reads one partition: it receives batches and returns credit, on one stream at a
//! time. Opens a new stream if it is lost.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::{Envelope, Offset, RecordBatch, StartPosition, Timestamp};
use logmill_wire::{Accepts, Data, Frame, StreamKind, SubscribeOpen, SubscribeOpened, Unevaluated};
use quinn::Connection;
use tokio::sync::{Notify, mpsc};

use super::UnevaluatedRecords;
use crate::Error;
use crate::retry::Retry;
use crate::stream::{self, FrameReader, FrameWriter, unexpected};

/// A frame, or why reading failed.
pub(super) type Event = Result<Received, Error>;

/// A frame that uses credit.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) content: Content,
    /// Where to return the credit that it uses.
    pub(super) returned: Arc<ReturnedCredit>,
    pub(super) cost: u64,
}

#[derive(Debug)]
pub(super) enum Content {
    /// A batch that may be compressed.
    Batch {
        partition: u32,
        envelope: Envelope,
        batch: RecordBatch,
        /// The requested offsets that were not yet delivered.
        wanted: Range<u64>,
    },
    /// Requested records that were not yet reported, if the frame has any.
    Unevaluated(Option<UnevaluatedRecords>),
}

/// Credit to return, from the application to the stream's task.
#[derive(Debug, Default)]
pub(super) struct ReturnedCredit {
    bytes: AtomicU64,
    wake: Notify,
}

impl ReturnedCredit {
    pub(super) fn give_back(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.wake.notify_one();
    }

    async fn take(&self) -> u64 {
        self.wake.notified().await;
        self.bytes.swap(0, Ordering::Relaxed)
    }
}

/// A stream, in both directions.
pub(super) type Stream = (FrameWriter, FrameReader);

/// Opens a subscribe stream.
pub(super) async fn open(
    connection: Connection,
    open: SubscribeOpen,
) -> Result<(Stream, SubscribeOpened), Error> {
    let (writer, mut reader) = stream::open(&connection, StreamKind::Subscribe, &open).await?;
    let opened = reader.reply(Accepts::DATA).await?;
    Ok(((writer, reader), opened))
}

/// Reads one partition.
pub(super) struct PartitionReader {
    /// The message to open a stream, except for the offset.
    pub(super) open: SubscribeOpen,
    pub(super) stream: Stream,
    /// The first offset not yet delivered.
    pub(super) next: Offset,
    /// The last offset reported as unevaluated. A resumed stream may repeat it.
    pub(super) last_unevaluated: Option<Offset>,
    /// Where to stop, if anywhere.
    pub(super) to: Option<Offset>,
    /// Stop before the first batch appended at this time or later.
    pub(super) to_time: Option<Timestamp>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) returned: Arc<ReturnedCredit>,
    /// Credit of batches that the application has not finished.
    pub(super) held: u64,
    /// Attempts to resume since the last frame.
    pub(super) retry: Retry,
}

impl PartitionReader {
    /// Runs until the end, a permanent error, or until the subscriber is dropped.
    pub(super) async fn run(mut self) {
        if let Err(error) = self.read_to_stop().await {
            // Sending fails if the subscriber was dropped.
            let _ = self.events.send(Err(error)).await;
        }
    }

    /// Reads until the stop or until the subscriber is dropped, and ends the stream.
    pub(super) async fn read_to_stop(&mut self) -> Result<(), Error> {
        let events = self.events.clone();
        let read_all = async {
            while let Err(error) = self.read().await {
                self.resume(error).await?;
            }
            Ok(())
        };
        let end = tokio::select! {
            end = read_all => end,
            () = events.closed() => Ok(()),
        };
        let (writer, reader) = &mut self.stream;
        reader.stop();
        writer.finish();
        end
    }

    /// Opens a new stream at the next offset. First waits until the application has finished all
    /// batches, so it never holds more than the credit, however often the connection is lost.
    async fn resume(&mut self, error: Error) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        while self.held > 0 {
            self.held = self.held.saturating_sub(self.returned.take().await);
        }
        self.retry.wait(error).await?;
        let opening = SubscribeOpen { from: StartPosition::Offset(self.next), ..self.open.clone() };
        let open = |connection| open(connection, opening.clone());
        (self.stream, _) = self.retry.run(Error::is_transient, open).await?;
        Ok(())
    }

    /// Reads to the stop offset, and waits until the application has finished all of it, to free its
    /// memory for other partitions. Returns the offset to continue at.
    pub(super) async fn read_round(&mut self) -> Result<Offset, Error> {
        self.read_to_stop().await?;
        self.wait_until_processed().await;
        Ok(self.to.map_or(self.next, |to| self.next.min(to)))
    }

    /// Waits until the application has finished all batches, or the subscriber is dropped.
    pub(super) async fn wait_until_processed(&mut self) {
        while self.held > 0 {
            tokio::select! {
                bytes = self.returned.take() => self.held = self.held.saturating_sub(bytes),
                () = self.events.closed() => break,
            }
        }
    }

    async fn read(&mut self) -> Result<(), Error> {
        while self.to.is_none_or(|to| self.next < to) {
            let returned = Arc::clone(&self.returned);
            tokio::select! {
                frame = self.stream.1.next() => match frame? {
                    Some(Frame::Data(data)) => self.take(data).await?,
                    Some(Frame::Unevaluated(records)) => self.take_unevaluated(records).await,
                    Some(Frame::Progress(progress)) => {
                        self.retry.succeeded();
                        self.next = self.next.max(progress.next);
                    }
                    Some(Frame::Fault(fault)) => return Err(fault.into()),
                    Some(other) => return Err(unexpected(&other)),
                    None => return Err(ended()),
                },
                bytes = returned.take() => self.give_back(bytes).await?,
            }
        }
        Ok(())
    }

    async fn give_back(&mut self, bytes: u64) -> Result<(), Error> {
        self.held = self.held.saturating_sub(bytes);
        match self.stream.0.send(&Frame::Credit(bytes)).await {
            // Stopped: the broker has ended the subscription, and its last frame has the reason.
            Ok(()) | Err(quinn::WriteError::Stopped(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn take(&mut self, data: Data) -> Result<(), Error> {
        self.retry.succeeded();
        let cost = data.body_bytes();
        let partition = self.open.partition;
        let Data { envelope, batch } = data;
        let batch = envelope
            .check_batch(batch)
            .map_err(|error| bad_batch(envelope.base_offset, partition, &error))?;
        if self.to_time.is_some_and(|time| envelope.append_ts >= time) {
            self.to = Some(self.next);
            return Ok(());
        }
        let mut wanted = self.next.0..self.to.map_or(u64::MAX, |to| to.0);
        match &mut self.open.corrected {
            // The offsets do not ascend, so the broker has left out the unwanted records.
            Some(read) => {
                read.after = Some(envelope.last_offset());
                wanted.start = 0;
            }
            None => self.next = self.next.max(envelope.end_offset()),
        }
        self.deliver(Content::Batch { partition, envelope, batch, wanted }, cost).await;
        Ok(())
    }

    async fn take_unevaluated(&mut self, records: Unevaluated) {
        let cost = records.body_bytes() as u64;
        let Unevaluated { append_ts, mut offsets, first_error } = records;
        offsets.retain(|offset| {
            (Some(*offset) > self.last_unevaluated || self.open.corrected.is_some())
                && self.to.is_none_or(|to| *offset < to)
                && self.to_time.is_none_or(|time| append_ts < time)
        });
        self.last_unevaluated = self.last_unevaluated.max(offsets.last().copied());
        let records = offsets.first().map(|first| UnevaluatedRecords {
            count: offsets.len() as u64,
            first_partition: self.open.partition,
            first_offset: *first,
            first_error,
        });
        self.deliver(Content::Unevaluated(records), cost).await;
    }

    async fn deliver(&mut self, content: Content, cost: u64) {
        self.held += cost;
        let returned = Arc::clone(&self.returned);
        let received = Received { content, returned, cost };
        // Sending fails if the subscriber was dropped, which ends the loop.
        let _ = self.events.send(Ok(received)).await;
    }
}

/// The error for an invalid batch.
pub(super) fn bad_batch(base: Offset, partition: u32, error: &logmill_model::Error) -> Error {
    Error::Protocol(format!("the batch at offset {base} of partition {partition}: {error}"))
}

fn ended() -> Error {
    Error::Disconnected { code: None, reason: "the broker closed the subscription".to_owned() }
}
