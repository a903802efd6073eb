//! The task that reads one partition for a subscriber. It uses one stream at a time, and opens a
//! new one if that is lost.
//!
//! *Credit* is the number of bytes that the broker may send. Each frame with records uses some, and
//! the task returns it to the broker once the application has finished that frame. A record is
//! *unevaluated* if the subscription's filter expression failed on it, so that the broker omitted
//! it.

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

/// A message from a partition's reader to the subscriber: a received frame, or the error that ended
/// the reading.
pub(super) type Event = Result<Received, Error>;

/// A received frame that uses credit, on its way to the application.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) content: Content,
    /// The handle through which the frame's credit is returned to its reader.
    pub(super) returned: Arc<ReturnedCredit>,
    /// The credit that the frame uses, in bytes.
    pub(super) cost: u64,
}

/// The payload of a received frame.
#[derive(Debug)]
pub(super) enum Content {
    /// A batch of records, which may be compressed.
    Batch {
        partition: u32,
        envelope: Envelope,
        batch: RecordBatch,
        /// The offsets that the subscription has requested and not yet delivered.
        wanted: Range<u64>,
    },
    /// A report of unevaluated records. `None` if all records in the frame have been reported
    /// before, or are outside of the requested range.
    Unevaluated(Option<UnevaluatedRecords>),
}

/// The credit that the application has freed, until the partition's reader passes it on to the
/// broker.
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

    /// Waits until the application has returned credit, and takes all of it.
    async fn take(&self) -> u64 {
        self.wake.notified().await;
        self.bytes.swap(0, Ordering::Relaxed)
    }
}

/// The two halves of a subscribe stream.
pub(super) struct Stream {
    writer: FrameWriter,
    reader: FrameReader,
}

/// Opens a subscribe stream, and waits for the broker's response.
pub(super) async fn open(
    connection: Connection,
    open: SubscribeOpen,
) -> Result<(Stream, SubscribeOpened), Error> {
    let (writer, mut reader) = stream::open(&connection, StreamKind::Subscribe, &open).await?;
    let opened = reader.reply(Accepts::DATA).await?;
    Ok((Stream { writer, reader }, opened))
}

/// Reads one partition, and passes its frames to the subscriber.
pub(super) struct PartitionReader {
    /// The message that opens a stream. Resuming replaces its start position.
    pub(super) open: SubscribeOpen,
    pub(super) stream: Stream,
    /// The first offset that has not been passed to the subscriber yet.
    pub(super) next: Offset,
    /// The last offset that was reported as unevaluated, if any. A resumed stream may repeat it.
    pub(super) last_unevaluated: Option<Offset>,
    /// The offset before which reading stops, or `None` to read indefinitely.
    pub(super) to: Option<Offset>,
    /// If set, reading stops before the first batch that was appended at this time or later.
    pub(super) to_time: Option<Timestamp>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) returned: Arc<ReturnedCredit>,
    /// The credit of the delivered frames that the application has not finished, in bytes.
    pub(super) held: u64,
    /// The backoff and time limit for opening another stream, which are reset when the broker sends
    /// records or progress.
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

    /// Reads until the stop offset or time, or until the subscriber is dropped, and then ends the
    /// stream. Resumes after transient errors.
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
        self.stream.reader.stop();
        self.stream.writer.finish();
        end
    }

    /// Opens a new stream at the next offset after a transient error, and returns any other error.
    /// First waits until the application has finished all batches, so that it never holds more than
    /// the credit, however often the connection is lost.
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

    /// Reads to the stop offset, and waits until the application has finished all those records,
    /// which frees their memory for other partitions. Returns the offset at which to continue.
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

    /// Receives frames and returns credit on the current stream, until the stop offset or an error.
    async fn read(&mut self) -> Result<(), Error> {
        while self.to.is_none_or(|to| self.next < to) {
            let returned = Arc::clone(&self.returned);
            tokio::select! {
                frame = self.stream.reader.next() => match frame? {
                    Some(Frame::Data(data)) => self.handle_data(data).await?,
                    Some(Frame::Unevaluated(records)) => self.handle_unevaluated(records).await,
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
        match self.stream.writer.send(&Frame::Credit(bytes)).await {
            // Stopped: the broker has ended the subscription, and its last frame has the reason.
            Ok(()) | Err(quinn::WriteError::Stopped(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Verifies a received batch and passes it to the subscriber, unless it is past the stop time.
    async fn handle_data(&mut self, data: Data) -> Result<(), Error> {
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
            // The offsets of a corrected view do not ascend, so the broker has left out the
            // unwanted records.
            Some(read) => {
                read.after = Some(envelope.last_offset());
                wanted.start = 0;
            }
            None => self.next = self.next.max(envelope.end_offset()),
        }
        self.deliver(Content::Batch { partition, envelope, batch, wanted }, cost).await;
        Ok(())
    }

    /// Passes a report of unevaluated records to the subscriber, without those that were reported
    /// before or are outside of the requested range.
    async fn handle_unevaluated(&mut self, records: Unevaluated) {
        let cost = records.body_bytes() as u64;
        let Unevaluated { append_ts, mut offsets, first_error } = records;
        offsets.retain(|offset| {
            // The offsets of a corrected view do not ascend.
            let is_new = Some(*offset) > self.last_unevaluated || self.open.corrected.is_some();
            is_new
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

/// Returns the protocol error for a batch that fails its checks, or cannot be decompressed.
pub(super) fn bad_batch(base: Offset, partition: u32, error: &logmill_model::Error) -> Error {
    Error::Protocol(format!("the batch at offset {base} of partition {partition}: {error}"))
}

fn ended() -> Error {
    Error::Disconnected { code: None, reason: "the broker closed the subscription".to_owned() }
}
