//! Serves produce streams, on which a client pipelines frames with batches for one topic, and gets
//! a response to each.
//!
//! One task reads a frame, reserving memory as it arrives, and then the small frames that already
//! wait behind it. It validates them and submits them to the engine, which fixes their order: in
//! one shared commit if that changes no frame's result, or else one by one. A second task responds
//! in stream order once each commit is durable. Reading stops when memory runs out, which applies
//! backpressure to the client.

use std::pin::Pin;
use std::sync::Arc;

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{ProducerStamp, ShardId};
use logmill_service::{MemoryPermit, Produce, TopicWriter, metrics};
use logmill_wire::{
    Accepts, Ack, Append, AppendBatch, ErrorCode, Fault, Frame, Message, ProduceOpen, ProduceOpened,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tracing::debug;

use crate::client::Client;
use crate::error::StreamError;
use crate::limits;
use crate::stream::{FrameReader, FrameWriter};

/// A future that resolves to the responses to the frames of one commit, once that is durable or has
/// failed.
type PendingResponse = Pin<Box<dyn Future<Output = Vec<Frame>> + Send>>;

/// The receiving half of a produce stream.
struct Receiver<'a> {
    client: &'a Client,
    open: ProduceOpen,
    topic: TopicWriter,
    responses: mpsc::Sender<PendingResponse>,
}

/// The memory of frames that were read together, and their share of the stream's limit on
/// unacknowledged frames. Both are held until all of those frames are durable.
struct Permits {
    _memory: MemoryPermit,
    _frames: OwnedSemaphorePermit,
}

/// Consecutive frames whose batches are valid.
#[derive(Default)]
struct Checked {
    frames: Vec<CheckedFrame>,
    /// The batches of all the frames, in order.
    batches: Vec<Produce>,
}

/// The information needed to respond to a frame whose batches were moved to [`Checked::batches`].
#[derive(Clone, Copy)]
struct CheckedFrame {
    /// The ID by which the client matches responses to the frame.
    request: u64,
    batch_count: usize,
}

/// Serves a produce stream whose opening message is encoded in `bytes`.
pub(crate) async fn produce(
    client: &Client,
    bytes: &[u8],
    mut reader: FrameReader,
    mut writer: FrameWriter,
) {
    let (open, topic, opened) = match open(client, bytes).await {
        Ok(opened) => opened,
        Err(error) => return error.end(&mut reader, writer).await,
    };
    if writer.reply(&opened).await.is_err() {
        return;
    }

    debug!(topic = %open.topic, "produce stream opened");
    reader.accept(Accepts::PRODUCER);
    let (queue, responses) = mpsc::channel(limits::PRODUCE_FRAMES_MAX);
    let responder =
        logmill_task::spawn_awaited("responses to a producer", send_responses(writer, responses));
    let end = Receiver { client, open, topic, responses: queue }.run(&mut reader).await;

    if let Err(StreamError::Fault(fault)) = &end {
        reader.stop(fault.code);
    }
    let Ok(Some(writer)) = responder.await else { return };
    match end {
        Err(StreamError::Fault(fault)) => writer.reject(fault).await,
        _ => writer.finish().await,
    }
}

async fn open(
    client: &Client,
    bytes: &[u8],
) -> Result<(ProduceOpen, TopicWriter, ProduceOpened), StreamError> {
    let open = ProduceOpen::from_bytes(bytes)?;
    let topic = client.caller.writer(&open.topic)?;
    let partitions = topic.partitions(open.partition).await?;
    let shards = client.caller.metadata().spread_shards(&open.topic)?;
    Ok((open, topic, ProduceOpened { partitions, shards }))
}

impl Receiver<'_> {
    /// Reads frames until the client ends the stream. Fails if the stream cannot continue.
    async fn run(self, reader: &mut FrameReader) -> Result<(), StreamError> {
        let shard = self.client.caller.identity().home();
        let unacknowledged = Arc::new(Semaphore::new(limits::PRODUCE_FRAMES_MAX));
        while let Some((first, mut memory)) = shard.unless_stopping(self.next(reader)).await?? {
            let mut frames = vec![first];
            let more = add_waiting(reader, &mut frames, &mut memory);
            let count = u32::try_from(frames.len()).expect("at most SHARED_FRAMES_MAX");
            let slots = Arc::clone(&unacknowledged).acquire_many_owned(count).await;
            let slots = slots.expect("this semaphore is never closed");
            self.submit(frames, &Arc::new(Permits { _memory: memory, _frames: slots })).await?;
            // The frames that arrived before an error are still appended.
            more?;
        }
        Ok(())
    }

    /// Reads the next frame, and reserves the memory for it. Returns `None` at the end of the
    /// stream.
    async fn next(
        &self,
        reader: &mut FrameReader,
    ) -> Result<Option<(Append, MemoryPermit)>, StreamError> {
        let Some((frame, mut memory)) =
            reader.next_within(self.client.caller.identity().requests(), 0).await?
        else {
            return Ok(None);
        };
        let append = into_append(frame)?;
        let bytes = total_bytes(&append);
        memory.shrink(bytes);
        memory.grow(bytes, 0).await;
        Ok(Some((append, memory)))
    }

    /// Validates frames, rejects the invalid ones, and appends each sequence of valid frames
    /// between those to the log.
    async fn submit(&self, frames: Vec<Append>, permits: &Arc<Permits>) -> Result<(), StreamError> {
        let mut valid = Checked::default();
        valid.batches.reserve(frames.len());
        for frame in frames {
            let request = frame.request;
            let before = valid.batches.len();
            match check(&self.topic, &self.open, frame, &mut valid.batches).await {
                Ok(()) => {
                    let batch_count = valid.batches.len() - before;
                    valid.frames.push(CheckedFrame { request, batch_count });
                }
                Err(fault) => {
                    valid.batches.truncate(before);
                    self.append(std::mem::take(&mut valid), permits).await?;
                    self.slot().await?.send(rejection(fault, request));
                }
            }
        }
        self.append(valid, permits).await
    }

    /// Appends frames to the log, in one shared commit if possible, and queues their responses.
    /// When this returns, their order is fixed.
    async fn append(
        &self,
        Checked { frames, batches }: Checked,
        permits: &Arc<Permits>,
    ) -> Result<(), StreamError> {
        if frames.len() > 1 {
            let slot = self.slot().await?;
            if let Some(durable) = self.topic.try_append_together(&batches).await {
                let partitions = batches.iter().map(|produce| produce.partition).collect();
                slot.send(self.response(frames, partitions, durable, permits));
                return Ok(());
            }
        }

        let mut rest = batches.into_iter();
        for frame in frames {
            let slot = self.slot().await?;
            let batches: Vec<_> = rest.by_ref().take(frame.batch_count).collect();
            let partitions = batches.iter().map(|produce| produce.partition).collect();
            slot.send(match self.topic.append(batches.into()).await {
                Ok(durable) => self.response(vec![frame], partitions, durable, permits),
                Err(fault) => rejection(fault, frame.request),
            });
        }
        Ok(())
    }

    /// Waits for room in the queue of pending responses. Fails if the shard stops, or the responder
    /// task has exited.
    async fn slot(&self) -> Result<mpsc::Permit<'_, PendingResponse>, StreamError> {
        let slot =
            self.client.caller.identity().home().unless_stopping(self.responses.reserve()).await?;
        slot.map_err(|_| StreamError::Disconnected)
    }

    /// Creates the pending response to the `frames` of one commit: an ack for each batch if
    /// `durable` succeeds, or else a fault for each frame. `partitions` has the partition of each
    /// batch.
    fn response(
        &self,
        frames: Vec<CheckedFrame>,
        partitions: Vec<u32>,
        durable: impl Future<Output = Result<Vec<logmill_service::Ack>, Fault>> + Send + 'static,
        permits: &Arc<Permits>,
    ) -> PendingResponse {
        let shard = self.client.caller.identity().home().id();
        let permits = Arc::clone(permits);
        Box::pin(async move {
            let outcome = durable.await;
            drop(permits);
            let frames = frames.into_iter();
            match outcome {
                Ok(acks) => {
                    let requests = frames
                        .flat_map(|frame| std::iter::repeat_n(frame.request, frame.batch_count));
                    let acks = acks.into_iter().zip(requests).zip(partitions);
                    acks.map(|((ack, request), partition)| {
                        ack_frame(ack, request, partition, shard)
                    })
                    .collect()
                }
                Err(fault) => {
                    frames.map(|frame| fault_frame(fault.clone(), frame.request)).collect()
                }
            }
        })
    }
}

/// Adds to `frames` the further frames that have already arrived, as far as the limits of a shared
/// commit and the free memory allow. Never waits.
fn add_waiting(
    reader: &mut FrameReader,
    frames: &mut Vec<Append>,
    memory: &mut MemoryPermit,
) -> Result<(), StreamError> {
    let mut room = limits::SHARED_BYTES_MAX.saturating_sub(frames.iter().map(total_bytes).sum());
    while room > 0 && frames.len() < limits::SHARED_FRAMES_MAX {
        let mut bytes = reader.waiting_bytes()?.min(room);
        if bytes == 0 || !memory.try_add(bytes) {
            break;
        }
        room -= bytes;
        while frames.len() < limits::SHARED_FRAMES_MAX
            && let Some(frame) = reader.decode_within(&mut bytes)?
        {
            frames.push(into_append(frame)?);
        }
    }
    Ok(())
}

fn rejection(fault: Fault, request: u64) -> PendingResponse {
    Box::pin(std::future::ready(vec![fault_frame(fault, request)]))
}

/// Converts a produce or append frame to an [`Append`]. An error ends the stream.
fn into_append(frame: Frame) -> Result<Append, Fault> {
    let append = match frame {
        Frame::Append(append) => append,
        Frame::Produce(logmill_wire::Produce { request, partition, crc, batch }) => {
            let batch =
                AppendBatch { partition, crc, first_sequence: None, expected_end: None, batch };
            Append { request, batches: vec![batch] }
        }
        _ => {
            let text = "only produce and append frames may follow the opening of a produce stream";
            return Err(Fault::bad_request(text));
        }
    };
    if append.request == 0 {
        let text = "the request ID of a produce frame must be at least 1, got request 0";
        return Err(Fault::bad_request(text));
    }
    Ok(append)
}

fn total_bytes(append: &Append) -> usize {
    append.batches.iter().map(|part| part.batch.len()).sum()
}

fn ack_frame(ack: logmill_service::Ack, request: u64, partition: u32, shard: ShardId) -> Frame {
    let logmill_service::Ack {
        base_offset, append_ts, csn, epoch, is_duplicate, duplicates, ..
    } = ack;
    Frame::Ack(Ack {
        request,
        base_offset,
        append_ts,
        csn,
        epoch,
        partition,
        shard,
        is_duplicate,
        duplicates,
    })
}

/// Validates the batches of a frame, and adds them to `batches`.
async fn check(
    topic: &TopicWriter,
    open: &ProduceOpen,
    append: Append,
    batches: &mut Vec<Produce>,
) -> Result<(), Fault> {
    let bad = |text: String| Fault::bad_request(text);
    if append.batches.len() > 1 && total_bytes(&append) > SHARED_BATCH_BYTES_MAX {
        let text = format!(
            "the batches of a frame are too large; at most {SHARED_BATCH_BYTES_MAX} bytes are allowed"
        );
        return Err(Fault::new(ErrorCode::BatchTooLarge, text));
    }

    let first = batches.len();
    for AppendBatch { partition, crc, first_sequence, expected_end, batch } in append.batches {
        if let Some(only) = open.partition.filter(|only| *only != partition) {
            return Err(bad(format!(
                "the stream was opened for partition {only}, but the frame is for partition {partition}"
            )));
        }
        if batches[first..].iter().any(|earlier| earlier.partition == partition) {
            return Err(bad(format!("a frame has two batches for partition {partition}")));
        }

        let producer = match (first_sequence, open.producer) {
            (None, _) => None,
            (Some(first_sequence), Some(identity)) => {
                Some(ProducerStamp { id: identity.id, epoch: identity.epoch, first_sequence })
            }
            (Some(_), None) => {
                let text = "a batch has a sequence, but the stream was opened without a producer";
                return Err(bad(text.to_owned()));
            }
        };
        let valid = topic.validate(partition, batch, crc).await?;
        batches.push(Produce { producer, expected_end, ..valid });
    }
    Ok(())
}

fn fault_frame(fault: Fault, request: u64) -> Frame {
    metrics::fault(fault.code);
    Frame::Fault(fault.for_request(request))
}

/// Sends responses in order, and flushes only before it would wait, so that ready responses share a
/// write. Returns the writer once all are sent, or `None` if the client does not receive them.
async fn send_responses(
    mut writer: FrameWriter,
    mut responses: mpsc::Receiver<PendingResponse>,
) -> Option<FrameWriter> {
    while let Some(mut response) = responses.recv().await {
        loop {
            let ready = tokio::select! {
                biased;
                frames = &mut response => Some(frames),
                () = std::future::ready(()) => None,
            };
            let frames = match ready {
                Some(frames) => frames,
                None => {
                    flush(&mut writer).await?;
                    response.await
                }
            };
            for frame in &frames {
                writer.push(frame);
            }
            if writer.buffered() >= limits::RESPONSES_BYTES {
                flush(&mut writer).await?;
            }
            match responses.try_recv() {
                Ok(next) => response = next,
                Err(_) => break,
            }
        }
        flush(&mut writer).await?;
    }
    Some(writer)
}

/// Flushes with a timeout, so that a client that stops reading cannot hold on to the memory of its
/// batches. Returns `None` on failure.
async fn flush(writer: &mut FrameWriter) -> Option<()> {
    timeout(limits::REPLY_DEADLINE, writer.flush()).await.ok()?.ok()
}
